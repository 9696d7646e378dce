//! Moves a table that is too long for one message: in pages, and only the entries that the other side lacks.
//!
//! There is no cursor. Each call has the marks of all that its sender has by then, so an exchange can stop anywhere,
//! and go on with any member.

use bytes::Bytes;
use prost::Message;

use super::MemberTable;
use crate::id::{Digest, NodeId};
use crate::wire::{self, Code, MESSAGE_LIMIT};

/// A peer kept sending pages after more calls than the largest table needs.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("its member table has no end")]
pub struct EndlessTable;

/// Most machines that a cluster admits, former members included.
pub const MEMBER_LIMIT: usize = 12_000;

/// Nobody is admitted to a table of so many bytes. A node keeps its table in one record, of at most 16 MiB.
const TABLE_LIMIT: usize = 14 << 20;

/// Bytes of entries in a page.
const PAGE: usize = 1 << 20;

/// Most calls of one exchange: enough for the longest table in both directions.
const CALLS: usize = 64;

/// With more entries than this, the other side's marks are fetched only if it lacks something.
const MANY: usize = 1024;

/// Members that a newcomer is told of if the table is too long.
const FIRST_CONTACTS: usize = 64;

/// Bytes of a message that are kept for a certificate and the frame.
const SLACK: usize = 4096;

/// Cuts a table down to a page, and returns whether anything was cut. No entry comes before one that it needs.
fn cut_to_page(table: &mut wire::Table) -> bool {
    let wire::Table {
        delegations,
        records,
        vaults,
        statements,
        advertisement,
        votes,
        revocations,
        endings,
        admin_records,
        vault_policies,
    } = table;
    let mut bytes = 0;
    for part in [
        delegations,
        records,
        vaults,
        statements,
        advertisement,
        votes,
        revocations,
        endings,
        admin_records,
        vault_policies,
    ] {
        part.retain(|entry| {
            bytes += entry.len();
            bytes <= PAGE
        });
    }
    bytes > PAGE
}

impl MemberTable {
    /// Fails if the table has no room for another machine or vault.
    pub fn check_room(&self) -> Result<(), wire::Error> {
        if self.records.len() < MEMBER_LIMIT && self.to_wire().encoded_len() < TABLE_LIMIT {
            return Ok(());
        }
        let message = format!(
            "this cluster is as large as it can be: it takes {MEMBER_LIMIT} machines, former ones included, and {} MiB \
             of records. Found another one",
            TABLE_LIMIT >> 20
        );
        Err(wire::Error::new(Code::Full, message))
    }

    /// What a newcomer gets: the whole table if one message holds it, or else the way to the first of the `contacts`.
    #[must_use]
    pub fn for_newcomer(&self, contacts: impl Iterator<Item = NodeId>) -> wire::Table {
        let whole = self.to_wire();
        if whole.encoded_len() + SLACK <= MESSAGE_LIMIT { whole } else { self.ways_to(contacts) }
    }

    fn ways_to(&self, contacts: impl Iterator<Item = NodeId>) -> wire::Table {
        let mut table = wire::Table::default();
        for node in contacts.take(FIRST_CONTACTS) {
            table.records.extend(self.records.get(&node).map(|record| record.bytes.clone()));
            table.advertisement.extend(self.advertisement(&node).map(|signed| signed.bytes.clone()));
        }
        table
    }

    /// Adds what the sender of `call` lacks to a `reply` that is otherwise complete. One that knows nothing yet hears
    /// of the `contacts` first.
    pub fn answer(
        &self,
        call: &wire::Members,
        mut reply: wire::MembersReply,
        contacts: impl Iterator<Item = NodeId>,
    ) -> Result<wire::MembersReply, wire::Error> {
        let mut news = self.news_to(&call.digest, &call.marks);
        reply.more = call.paged && cut_to_page(&mut news);
        if reply.more {
            reply.up.clear();
        }
        reply.table = Some(if reply.more && call.marks.is_empty() { self.ways_to(contacts) } else { news });
        if reply.encoded_len() + SLACK > MESSAGE_LIMIT {
            let message = "this cluster has too many members for your version of Potluck: upgrade it";
            return Err(wire::Error::new(Code::UnsupportedVersion, message));
        }
        Ok(reply)
    }
}

/// The caller's side of an exchange of tables. It first fetches what is missing here, then sends what is missing there.
#[derive(Debug, Default)]
pub struct TableSync {
    news: Option<wire::Table>,
    calls: usize,
    /// The own digest at the last call.
    digest: Digest,
    wants_marks: bool,
    has_sent_all: bool,
}

impl TableSync {
    /// Begins an exchange, with the entries that the other side probably lacks.
    #[must_use]
    pub fn new(mut news: Option<wire::Table>) -> Self {
        news.iter_mut().for_each(|news| _ = cut_to_page(news));
        Self { news, ..Self::default() }
    }

    /// The next call, from the own table's present digest and [marks](MemberTable::marks).
    pub fn call(&mut self, digest: Digest, marks: Vec<u64>) -> wire::Members {
        (self.calls, self.digest) = (self.calls + 1, digest);
        let digest = Bytes::copy_from_slice(digest.as_bytes());
        let pulls = marks.len() > MANY && !self.wants_marks;
        wire::Members { digest, table: self.news.take(), marks, probe: false, paged: true, pulls }
    }

    /// Whether the exchange is over, once the `reply` is merged into the own `table`, which has this `digest`.
    pub fn is_over(
        &mut self,
        table: &MemberTable,
        digest: Digest,
        reply: &wire::MembersReply,
    ) -> Result<bool, EndlessTable> {
        if !reply.more && (self.has_sent_all || reply.digest == digest.as_bytes()[..]) {
            return Ok(true);
        }
        if self.calls >= CALLS {
            return Err(EndlessTable);
        }
        // A page without news has only entries that are outdated here, so the other side must hear the newer ones.
        if !reply.more || digest == self.digest {
            let has_marks = self.wants_marks || !reply.marks.is_empty();
            self.wants_marks = true;
            if has_marks {
                self.has_sent_all = !cut_to_page(self.news.insert(table.news_to(&reply.digest, &reply.marks)));
            }
        }
        Ok(false)
    }
}
