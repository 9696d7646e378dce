//! A client against nodes in memory, over real endpoints on loopback, with faults that are switched on one by one.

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
        let header = self.header(stripe).await?;
        self.read(stripe, 0..u64::from(header.data_len)).await
    }
}
