//! ownCloud's checksums, by which rclone tells that a file of the same size has changed.

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use md5::{Digest, Md5};
use potluck_engine::human::hex;
use potluck_engine::session::objects::Notes;

use crate::fault::{Fault, Outcome};

/// The note with a file's checksums, such as `SHA1:… MD5:…`, and the property that shows it.
pub(super) const NOTE: &str = "oc-checksum";
pub(super) const PROPERTY: &str = "{http://owncloud.org/ns}checksums";

/// The sums of one upload. It needs both, since rclone sends the one and compares the other.
pub(super) struct Checksums {
    sha1: Context,
    md5: Md5,
    /// The header `OC-Checksum`.
    given: Option<String>,
}

impl Checksums {
    pub(super) fn new(given: Option<String>) -> Self {
        Self { sha1: Context::new(&SHA1_FOR_LEGACY_USE_ONLY), md5: Md5::new(), given }
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.sha1.update(bytes);
        self.md5.update(bytes);
    }

    /// The note's text, unless the client has given another sum of one of these kinds.
    pub(super) fn finish(self) -> Outcome<String> {
        let sums = [("SHA1", hex(self.sha1.finish().as_ref())), ("MD5", hex(&self.md5.finalize()))];
        for (kind, given) in self.given.iter().flat_map(|all| all.split(' ')).filter_map(|one| one.split_once(':')) {
            if sums.iter().any(|(own, sum)| own.eq_ignore_ascii_case(kind) && !sum.eq_ignore_ascii_case(given)) {
                return Err(Fault::bad("the bytes do not have this OC-Checksum. Nothing was stored"));
            }
        }
        Ok(sums.map(|(kind, sum)| format!("{kind}:{sum}")).join(" "))
    }
}

/// The property's XML. A file that S3 has stored in one piece has its MD5 as its ETag.
pub(super) fn property(notes: &Notes) -> Option<String> {
    let from_s3 = || notes.get("etag").filter(|tag| tag.len() == 32).map(|md5| format!("MD5:{md5}"));
    let sums = notes.get(NOTE).cloned().or_else(from_s3)?;
    Some(format!("<oc:checksums xmlns:oc=\"http://owncloud.org/ns\"><oc:checksum>{sums}</oc:checksum></oc:checksums>"))
}
