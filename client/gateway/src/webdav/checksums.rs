//! ownCloud's checksum extension to WebDAV. rclone uses it to detect that a file of the same size has changed. The
//! checksums are computed during an upload, and stored as a note (a string attribute) of the file.

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use md5::{Digest, Md5};
use potluck_engine::human::hex;
use potluck_engine::session::objects::ObjectNotes;

use crate::error::{GatewayError, GatewayResult};

/// The note with a file's checksums, such as `SHA1:… MD5:…`, and the property that shows it.
pub(super) const NOTE: &str = "oc-checksum";
pub(super) const PROPERTY: &str = "{http://owncloud.org/ns}checksums";

/// The running checksums of one upload. Both are needed, since rclone sends one kind and compares the other.
pub(super) struct Checksums {
    sha1: Context,
    md5: Md5,
    /// The checksums that the client has sent in the header `OC-Checksum`, in the same form as the note.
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

    /// Returns the note's value. Fails if the client has sent a checksum that differs.
    pub(super) fn finish(self) -> GatewayResult<String> {
        let sums = [("SHA1", hex(self.sha1.finish().as_ref())), ("MD5", hex(&self.md5.finalize()))];
        let header = self.given.as_deref().unwrap_or_default();
        for (given_kind, given_sum) in header.split(' ').filter_map(|item| item.split_once(':')) {
            // Checksums of other kinds are ignored.
            let computed = sums.iter().find(|(kind, _)| kind.eq_ignore_ascii_case(given_kind));
            if computed.is_some_and(|(_, sum)| !sum.eq_ignore_ascii_case(given_sum)) {
                return Err(GatewayError::bad_request("the bytes do not have this OC-Checksum. Nothing was stored"));
            }
        }
        Ok(sums.map(|(kind, sum)| format!("{kind}:{sum}")).join(" "))
    }
}

/// Returns the property's XML. For a file that was stored through S3 in one part, the ETag supplies the MD5.
pub(super) fn property(notes: &ObjectNotes) -> Option<String> {
    let from_s3 = || notes.get("etag").filter(|tag| tag.len() == 32).map(|md5| format!("MD5:{md5}"));
    let sums = notes.get(NOTE).cloned().or_else(from_s3)?;
    Some(format!("<oc:checksums xmlns:oc=\"http://owncloud.org/ns\"><oc:checksum>{sums}</oc:checksum></oc:checksums>"))
}
