//! Reads one state of a vault: lookups, listings and file contents. Every byte is verified before it is returned.

pub mod fetch;
pub mod file;
pub mod footprint;
pub mod holes;
pub mod lists;
pub mod portion;
pub mod read_ahead;
pub mod reader;
pub mod survey;
pub mod traversal;

use std::sync::Arc;

use potluck_proto::blocks::BLOCK_LEN;
use potluck_sys::executor::Executor;

use self::fetch::Fetcher;
use crate::vault::keys::VaultKeys;

/// The bytes that a long job keeps in flight. The read schedule needs to see the stripe after the current one whole.
pub(super) const WINDOW: u64 = 48 << 20;

/// What a read of so many bytes takes of a window. Nodes send whole blocks.
pub(super) fn window_cost(bytes: u64) -> u64 {
    bytes.max(BLOCK_LEN as u64)
}

/// What the readers of one session share.
pub(super) struct Shared {
    pub(in crate::session) keys: VaultKeys,
    executor: Executor,
    fetcher: Arc<Fetcher>,
    lists: lists::Lists,
    pub(super) ahead: read_ahead::Budget,
}

impl Shared {
    pub(super) fn new(keys: VaultKeys, executor: Executor, fetcher: Arc<Fetcher>) -> Self {
        Self { keys, executor, fetcher, lists: Default::default(), ahead: Default::default() }
    }
}
