//! `potluck node doctor`: asks the running node to test its reachability, and prints the findings.

use std::time::Duration;

use anyhow::Context;
use potluck_proto::human::Span;
use potluck_proto::verdict::CUT_OFF;
use potluck_proto::whereabouts::Way;
use potluck_proto::wire::admin;

use super::{DONE, Operator, StatusArgs};
use crate::network::reach;

/// Findings that are older are not those of this test.
const FRESH: Duration = Duration::from_secs(1);

/// The exit code if the node is unreachable.
const NO_WAY: u8 = 5;

pub(super) async fn doctor(args: StatusArgs) -> anyhow::Result<u8> {
    // These come first, as they may be why the node does not answer.
    let checks = crate::os::examine(&args.own.data);
    for check in &checks {
        match check {
            Ok(_) if args.json => {}
            Ok(good) => say!("- {good}"),
            Err(flaw) => eprintln!("warning: {flaw}"),
        }
    }
    let operator = Operator::connect(&args.own.data)?;
    operator.admin(admin::Kind::Examine(admin::Examine {})).await?;
    let status = operator.status().await?;
    let found = status.reach.context("the node does not say how it is reached")?;
    operator.close().await;
    if args.json {
        let mut all = reach::json(&found);
        if !checks.is_empty() {
            all["flaws"] = checks.into_iter().filter_map(Result::err).collect();
        }
        say!("{all:#}");
    } else {
        for finding in &found.findings {
            say!("- {finding}");
        }
        say!("\nReached: {}.", reach::told(&found));
        match found.age_ms.map(|ms| Duration::from_secs(ms / 1000)) {
            Some(age) if age < FRESH => say!("Other members have tried this just now."),
            Some(age) => say!("No member could try this now: the dialling and the addresses are of {} ago.", Span(age)),
            None => say!("No member has tried this since the node started."),
        }
        if (status.members > 1 && status.members_up == 1) || found.way() == Way::Nobody {
            say!(
                "It reaches {} of {} other members. {CUT_OFF}.",
                status.members_up.saturating_sub(1),
                status.members.saturating_sub(1)
            );
        }
    }
    Ok(if found.way() == Way::Nobody { NO_WAY } else { DONE })
}
