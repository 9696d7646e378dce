//! One page of a bucket's keys, in the order of their bytes. It costs what it returns, whatever the bucket's size.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use potluck_engine::session::Scan;
use potluck_engine::vault::path::after_prefix;
use s3s::S3ErrorCode;
use s3s::dto::{CommonPrefix, EncodingType};

use super::bucket::{Bucket, Object};
use super::names;
use crate::fault::{Fault, Outcome};

/// Most items on a page.
pub(super) const PAGE: i32 = 1000;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');

/// The number of items that a request may have.
pub(super) fn most(asked: Option<i32>) -> Outcome<usize> {
    asked
        .unwrap_or(PAGE)
        .min(PAGE)
        .try_into()
        .map_err(|_| Fault::s3(S3ErrorCode::InvalidArgument, "a count is negative"))
}

/// What all kinds of lists ask for.
pub(super) struct Query {
    pub(super) prefix: String,
    delimiter: Option<String>,
    pub(super) most: usize,
    is_encoded: bool,
}

#[derive(Default)]
pub(super) struct Page {
    /// With their keys as the answer writes them.
    pub(super) objects: Vec<(Option<String>, Object)>,
    pub(super) prefixes: Vec<CommonPrefix>,
    /// The last key or prefix, if more follow.
    pub(super) next: Option<String>,
}

impl Query {
    pub(super) fn new(
        prefix: Option<String>,
        delimiter: Option<String>,
        count: Option<i32>,
        encoding: Option<&EncodingType>,
    ) -> Outcome<Self> {
        let prefix = prefix.unwrap_or_default();
        let delimiter = delimiter.filter(|it| !it.is_empty());
        Ok(Self { prefix, delimiter, most: most(count)?, is_encoded: encoding.is_some() })
    }

    /// A key as the answer writes it.
    pub(super) fn shown(&self, key: &str) -> Option<String> {
        Some(if self.is_encoded { utf8_percent_encode(key, ESCAPED).to_string() } else { key.into() })
    }

    pub(super) fn delimiter(&self) -> Option<String> {
        self.shown(self.delimiter.as_ref()?)
    }

    /// The common prefix that stands for a key.
    pub(super) fn group<'a>(&self, key: &'a str) -> Option<&'a str> {
        let delimiter = self.delimiter.as_ref()?;
        Some(&key[..self.prefix.len() + key.strip_prefix(&self.prefix)?.find(delimiter)? + delimiter.len()])
    }

    /// The least key that may follow this key or prefix.
    fn after(&self, last: &str) -> Vec<u8> {
        let after_group = self.group(last).and_then(|group| after_prefix(group.as_bytes()));
        after_group.map_or_else(|| [last.as_bytes(), &[0]].concat(), Vec::from)
    }

    pub(super) async fn page(&self, bucket: &Bucket, marker: Option<&str>) -> Outcome<Page> {
        let view = bucket.view().await?;
        let mut rows = [false, true].map(|is_aside| Row {
            scan: view.scan(Row::place(bucket, is_aside, self.prefix.as_bytes())),
            is_aside,
            first: None,
            is_over: false,
        });
        let mut page = Page::default();
        let mut last = marker.filter(|it| !it.is_empty()).map(String::from);
        for count in (0..=self.most).filter(|_| self.most > 0) {
            let from = last.as_ref().map(|last| self.after(last)).unwrap_or_default();
            for row in &mut rows {
                row.advance(bucket, &from).await?;
            }
            let firsts = rows.iter_mut().map(|row| &mut row.first).filter(|first| first.is_some());
            let least = firsts.min_by(|one, other| one.as_ref().map(|it| &it.0).cmp(&other.as_ref().map(|it| &it.0)));
            let Some((key, object)) = least.and_then(Option::take) else { break };
            match self.group(&key) {
                _ if count == self.most => page.next = last,
                Some(group) => page.prefixes.push(CommonPrefix { prefix: self.shown(group) }),
                None => page.objects.push((self.shown(&key), object)),
            }
            last = Some(self.group(&key).unwrap_or(&key).into());
        }
        Ok(page)
    }
}

/// The objects that lie at their paths, or those that lie aside.
struct Row<'a> {
    scan: Scan<'a>,
    is_aside: bool,
    first: Option<(String, Object)>,
    is_over: bool,
}

impl Row<'_> {
    fn place(bucket: &Bucket, is_aside: bool, start: &[u8]) -> bytes::Bytes {
        if is_aside { bucket.at(names::aside_prefix(start)) } else { bucket.at(start) }
    }

    /// Finds the first object whose key is at least `from`.
    async fn advance(&mut self, bucket: &Bucket, from: &[u8]) -> Outcome {
        self.first.take_if(|(key, _)| key.as_bytes() < from);
        while self.first.is_none() && !self.is_over {
            self.scan.seek(Self::place(bucket, self.is_aside, from));
            let Some((place, entry)) = Box::pin(self.scan.next()).await? else {
                self.is_over = true;
                break;
            };
            let place = &place[bucket.folder.len()..];
            let own = || str::from_utf8(place).ok().filter(|key| names::is_path(key)).map(String::from);
            let key = if self.is_aside { names::key_at(place) } else { own() };
            if key.is_none() && !self.is_aside && place.starts_with(names::aside_prefix(b"").as_bytes()) {
                self.scan.seek(after_prefix(&Self::place(bucket, true, b"")).unwrap_or_default());
            }
            self.first = key.zip(bucket.object(entry));
        }
        Ok(())
    }
}
