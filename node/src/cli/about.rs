//! `potluck node about`. A set-up of 0.5.0 calls it, and may find a newer program in its place.

use clap::Args;

use super::{DONE, Own, connect};
use crate::control::{about, survey};

/// Options of `about`.
#[derive(Debug, Args)]
pub struct AboutArgs {
    #[command(flatten)]
    own: Own,
    /// Wait until the node runs, reaches another member, and has heard from the router
    #[arg(long)]
    wait: bool,
    /// Print instead what would follow if the running node gave so many bytes, or left with 0
    #[arg(long, value_name = "BYTES")]
    giving: Option<u64>,
}

/// Prints an [`About`](super::About), or `null` if the folder holds no node.
pub(super) async fn about(AboutArgs { own: Own { data }, wait, giving }: AboutArgs) -> anyhow::Result<u8> {
    let Some(capacity) = giving else {
        say!("{}", serde_json::to_string(&about::facts(&data, wait).await?.map(|facts| facts.about))?);
        return Ok(DONE);
    };
    let operator = connect(&data)?;
    say!("{}", serde_json::to_string(&survey::giving(&operator, capacity).await?)?);
    operator.close().await;
    Ok(DONE)
}
