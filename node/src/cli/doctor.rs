//! `potluck node doctor`: asks the running node to test its reachability, and prints the findings.

use anyhow::Context;
use potluck_proto::whereabouts::Way;
use potluck_proto::wire::admin;

use super::{DONE, Operator, StatusArgs};
use crate::network::reach;

/// The exit code if the node is unreachable.
const NO_WAY: u8 = 5;

pub(super) async fn doctor(args: StatusArgs) -> anyhow::Result<u8> {
    let operator = Operator::connect(&args.own.data)?;
    operator.admin(admin::Kind::Examine(admin::Examine {})).await?;
    let found = operator.status().await?.reach.context("the node does not say how it is reached")?;
    operator.close().await;
    if args.json {
        say!("{:#}", reach::json(&found));
    } else {
        for finding in &found.findings {
            say!("- {finding}");
        }
        say!("\nReached: {}.", reach::told(&found));
    }
    Ok(if found.way() == Way::Nobody { NO_WAY } else { DONE })
}
