//! Lists one page of a bucket's keys in byte order, for all of S3's list operations. The cost depends on the page, not
//! on the bucket's size.
//!
//! It merges two ordered scans of the bucket's folder. One finds the objects at *plain* paths, which equal their S3
//! keys. The other finds those at *escaped* paths, which encode the keys that cannot be paths (see `names`).

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use potluck_engine::session::EntryScan;
use potluck_engine::vault::path::after_prefix;
use s3s::S3ErrorCode;
use s3s::dto::{CommonPrefix, EncodingType};

use super::bucket::{Bucket, Object};
use super::names;
use crate::error::{GatewayError, GatewayResult};

/// Most items on a page.
pub(super) const MAX_PAGE_LEN: i32 = 1000;

const URL_ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');

/// Returns the page size for a request: what it asks for, up to `MAX_PAGE_LEN`.
pub(super) fn page_len(requested_len: Option<i32>) -> GatewayResult<usize> {
    requested_len
        .unwrap_or(MAX_PAGE_LEN)
        .min(MAX_PAGE_LEN)
        .try_into()
        .map_err(|_| GatewayError::s3(S3ErrorCode::InvalidArgument, "a count is negative"))
}

/// The parameters that all list operations have in common.
pub(super) struct ListQuery {
    pub(super) prefix: String,
    delimiter: Option<String>,
    pub(super) page_len: usize,
    is_encoded: bool,
}

/// One page of a listing.
#[derive(Default)]
pub(super) struct ListPage {
    /// The objects, with their keys encoded for the response.
    pub(super) objects: Vec<(Option<String>, Object)>,
    pub(super) prefixes: Vec<CommonPrefix>,
    /// The last key or prefix, if more follow.
    pub(super) next: Option<String>,
}

impl ListQuery {
    pub(super) fn new(
        prefix: Option<String>,
        delimiter: Option<String>,
        count: Option<i32>,
        encoding: Option<&EncodingType>,
    ) -> GatewayResult<Self> {
        let prefix = prefix.unwrap_or_default();
        let delimiter = delimiter.filter(|delimiter| !delimiter.is_empty());
        Ok(Self { prefix, delimiter, page_len: page_len(count)?, is_encoded: encoding.is_some() })
    }

    /// Encodes a key for the response, as the request's `encoding-type` demands. The result is always `Some`, because
    /// the response's fields are optional.
    pub(super) fn encode_key(&self, key: &str) -> Option<String> {
        Some(if self.is_encoded { utf8_percent_encode(key, URL_ENCODED).to_string() } else { key.into() })
    }

    pub(super) fn delimiter(&self) -> Option<String> {
        self.encode_key(self.delimiter.as_ref()?)
    }

    /// Returns the common prefix into which a key is rolled up, if the delimiter occurs after the query's prefix. With
    /// the prefix `a/` and the delimiter `/`, the key `a/b/c` is rolled up into `a/b/`.
    pub(super) fn common_prefix<'a>(&self, key: &'a str) -> Option<&'a str> {
        let delimiter = self.delimiter.as_ref()?;
        let delimiter_start = self.prefix.len() + key.strip_prefix(&self.prefix)?.find(delimiter)?;
        Some(&key[..delimiter_start + delimiter.len()])
    }

    /// Returns the lowest key that may be listed after the item `last`. After a common prefix, that is the first key
    /// that does not begin with it. After a key, it is the key with a NUL byte appended.
    fn successor(&self, last: &str) -> Vec<u8> {
        let after_common_prefix =
            self.common_prefix(last).and_then(|common_prefix| after_prefix(common_prefix.as_bytes()));
        after_common_prefix.map_or_else(|| [last.as_bytes(), &[0]].concat(), Vec::from)
    }

    /// Returns the page that starts after `marker`. Each item is the lower of the next plain and the next escaped key,
    /// or the common prefix of that key. After a common prefix, all other keys that begin with it are skipped.
    pub(super) async fn page(&self, bucket: &Bucket, marker: Option<&str>) -> GatewayResult<ListPage> {
        let view = bucket.view().await?;
        let mut cursors = [PathForm::Plain, PathForm::Escaped].map(|form| ObjectCursor {
            scan: view.scan(form.path_prefix(bucket, self.prefix.as_bytes())),
            form,
            peeked: None,
            is_exhausted: false,
        });
        let mut page = ListPage::default();
        let mut last_item = marker.filter(|marker| !marker.is_empty()).map(String::from);
        if self.page_len == 0 {
            return Ok(page);
        }
        // One item more than the page holds is fetched, to learn whether the listing is truncated.
        for listed_count in 0..=self.page_len {
            let from = last_item.as_ref().map(|last| self.successor(last)).unwrap_or_default();
            for cursor in &mut cursors {
                cursor.advance(bucket, &from).await?;
            }
            let lowest_cursor = cursors
                .iter_mut()
                .filter(|cursor| cursor.peeked.is_some())
                .min_by(|a, b| a.peeked_key().cmp(&b.peeked_key()));
            let Some((key, object)) = lowest_cursor.and_then(|cursor| cursor.peeked.take()) else { break };
            if listed_count == self.page_len {
                page.next = last_item;
                break;
            }
            match self.common_prefix(&key) {
                Some(common_prefix) => page.prefixes.push(CommonPrefix { prefix: self.encode_key(common_prefix) }),
                None => page.objects.push((self.encode_key(&key), object)),
            }
            last_item = Some(self.common_prefix(&key).unwrap_or(&key).into());
        }
        Ok(page)
    }
}

/// How an object's S3 key is turned into its path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PathForm {
    Plain,
    Escaped,
}

impl PathForm {
    /// Returns the common prefix of the vault paths of all keys that begin with `key_prefix`.
    fn path_prefix(self, bucket: &Bucket, key_prefix: &[u8]) -> bytes::Bytes {
        match self {
            Self::Plain => bucket.path_of(key_prefix),
            Self::Escaped => bucket.path_of(names::escaped_prefix(key_prefix)),
        }
    }

    /// Returns the S3 key of a path within the bucket; `None` if the path does not have this form.
    fn key_of(self, path: &[u8]) -> Option<String> {
        match self {
            Self::Plain => str::from_utf8(path).ok().filter(|key| names::is_valid_path(key)).map(String::from),
            Self::Escaped => names::unescape(path),
        }
    }
}

/// A cursor over either the plain or the escaped objects of a bucket.
struct ObjectCursor<'a> {
    scan: EntryScan<'a>,
    form: PathForm,
    /// The next object, with its S3 key.
    peeked: Option<(String, Object)>,
    is_exhausted: bool,
}

impl ObjectCursor<'_> {
    fn peeked_key(&self) -> Option<&str> {
        self.peeked.as_ref().map(|(key, _)| key.as_str())
    }

    /// Makes `peeked` the first object whose key is at least `from`. It stays `None` at the end of the scan.
    async fn advance(&mut self, bucket: &Bucket, from: &[u8]) -> GatewayResult {
        self.peeked.take_if(|(key, _)| key.as_bytes() < from);
        while self.peeked.is_none() && !self.is_exhausted {
            // A scan never moves backwards, so this has no effect once it is past `from`.
            self.scan.seek(self.form.path_prefix(bucket, from));
            let Some((vault_path, entry)) = Box::pin(self.scan.next()).await? else {
                self.is_exhausted = true;
                break;
            };
            let path = &vault_path[bucket.folder.len()..];
            let key = self.form.key_of(path);
            // The plain scan skips the folder of escaped objects in one step.
            if key.is_none() && self.form == PathForm::Plain && path.starts_with(names::escaped_prefix(b"").as_bytes())
            {
                let escaped_folder = PathForm::Escaped.path_prefix(bucket, b"");
                self.scan.seek(after_prefix(&escaped_folder).unwrap_or_default());
            }
            self.peeked = key.zip(bucket.object_from_entry(entry));
        }
        Ok(())
    }
}
