//! The error that header lookups and data reads share.

use potluck_proto::id::StripeId;

/// Why bytes could not be read. They are never wrong instead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Fewer than k different shards can be had now.
    #[error("block {} cannot be read: {needed} of its pieces are needed, {reachable} can be reached", stripe.short())]
    Unreadable {
        /// The stripe.
        stripe: StripeId,
        /// k.
        needed: usize,
        /// Different sound shards found.
        reachable: usize,
    },
    /// No node that can be reached has any shard of the stripe.
    #[error("block {} cannot be read: none of {asked} nodes has a piece of it that can be reached", stripe.short())]
    NotFound {
        /// The stripe.
        stripe: StripeId,
        /// Members asked.
        asked: usize,
    },
    /// Its writer's parity does not fit its data, and a data shard is gone: no reader can help that.
    #[error("block {} was not coded as its header says", stripe.short())]
    Malformed {
        /// The stripe.
        stripe: StripeId,
    },
    /// The range reaches past the stripe's data: the pointer is wrong.
    #[error("bytes {start}..{end} are not in block {} of {data_len} bytes", stripe.short())]
    Range {
        /// The stripe.
        stripe: StripeId,
        /// First byte asked for.
        start: u64,
        /// End of the bytes asked for.
        end: u64,
        /// Bytes of data that the stripe has.
        data_len: u64,
    },
    /// This process is stopping, or a decoder failed in a way that no input should cause.
    #[error("reading failed: {0}")]
    Internal(String),
}
