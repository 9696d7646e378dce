//! Tests the client against in-memory nodes over real loopback endpoints, with one injected fault at a time.

pub(crate) mod fake;
mod heads;
mod put;
mod read;

use bytes::Bytes;
use potluck_proto::id::StripeId;

use super::{Cluster, ReadError};

impl Cluster {
    /// All data bytes of a stripe.
    async fn read_whole(&self, stripe: StripeId) -> Result<Bytes, ReadError> {
        let header = self.reader().header(stripe).await?;
        self.reader().read(stripe, 0..u64::from(header.data_len)).await
    }
}
