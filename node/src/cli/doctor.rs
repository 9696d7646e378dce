//! `potluck node doctor`: asks the running node to test its reachability, and prints the findings.

use std::env::consts::{ARCH, OS};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use potluck_proto::human::{NODE_PORT, Span};
use potluck_proto::id::NodeId;
use potluck_proto::member::MemberTable;
use potluck_proto::os::sleep_warning;
use potluck_proto::verdict::CUT_OFF;
use potluck_proto::whereabouts::Way;
use potluck_proto::wire::admin;

use super::{DONE, Operator, StatusArgs};
use crate::identity;
use crate::network::reach;
use crate::os::Check;
use crate::os::route::how_to_forward;

/// Findings that are older are not those of this test.
const FRESH: Duration = Duration::from_secs(1);

/// The exit code if the node is unreachable.
const NO_WAY: u8 = 5;

/// What is left to do until the cluster outlives any one house: two open machines, and two that may invite. Also
/// returns the id of a member that would make a good deputy.
fn steps(table: &MemberTable, own: NodeId, way: Way, port: u16, is_founder: bool) -> (Vec<String>, Option<String>) {
    let (open, labels) = (Vec::from_iter(table.open_doors().into_iter().map(|(node, _)| node)), table.labels());
    let (mut steps, mut deputy) = (Vec::new(), None);
    if table.way(&own) == Way::Unknown || labels.len() < 2 {
        return (steps, deputy);
    }
    if open.len() < 2 && way.is_open() {
        steps.push(
            "Only this machine can be reached from outside, so all depend on it. Ask a friend in another house to run \
             'potluck node doctor', which says what to forward there."
                .into(),
        );
    } else if open.len() < 2 {
        steps.push(format!(
            "Fewer than two machines can be reached from outside. To open this one, {}. Then run this test again. \
             'potluck join --port-mapping' asks the router instead.",
            how_to_forward(port)
        ));
    }
    if is_founder && table.members().all(|record| record.node() == own || table.mandate(&record.node()).is_none()) {
        let best = open.iter().find(|node| **node != own).map(|node| (node.short(), &labels[node]));
        deputy = best.as_ref().map(|(id, _)| id.clone());
        let (id, who) = best.map_or(("NAME".into(), "that friend".into()), |(id, label)| (id, label.clone()));
        steps.push(format!("Only this machine can invite. To make {who} your deputy: potluck node delegate {id}"));
    }
    (steps, deputy)
}

/// A line for those who help. It is made of fixed words and numbers, and so has no key, name, path or address.
fn report(checks: &[Check], node: &str) -> String {
    let release = crate::os::release().unwrap_or_default();
    let release = release.split(|sign: char| !sign.is_ascii_digit() && sign != '.').next().unwrap_or_default();
    let checks = checks.iter().map(|(name, check)| format!("{name}={} ", if check.is_ok() { "ok" } else { "FLAW" }));
    format!("potluck {} {OS} {release} {ARCH} {}{node}", env!("CARGO_PKG_VERSION"), String::from_iter(checks))
}

const SEND: &str = "If you ask for help, send this line. It has no key, name or address:";

pub(super) async fn doctor(args: StatusArgs) -> anyhow::Result<u8> {
    // These come first, as they may be why the node does not answer.
    let mut checks = crate::os::examine(&args.own.data);
    checks.extend(sleep_warning().map(|warning| ("sleep", Err(warning))));
    for (_, check) in &checks {
        match check {
            Ok(_) if args.json => {}
            Ok(good) => say!("- {good}"),
            Err(flaw) => eprintln!("warning: {flaw}"),
        }
    }
    let examined = examine(&args, &checks).await;
    if examined.is_err() && !args.json {
        say!("{SEND}\n  {}\n", report(&checks, "node=silent"));
    }
    examined
}

async fn examine(args: &StatusArgs, checks: &[Check]) -> anyhow::Result<u8> {
    let operator = Operator::connect(&args.own.data)?;
    operator.admin(admin::Kind::Examine(admin::Examine {})).await?;
    let status = operator.status().await?;
    let found = status.reach.context("the node does not say how it is reached")?;
    let operator_node = NodeId::from(operator.peer.key);
    let (table, port) =
        (operator.members().await?, operator.peer.addresses.first().map_or(NODE_PORT, SocketAddr::port));
    operator.close().await;
    let is_founder = identity::governs(&args.own.data) || identity::is_key_locked(&args.own.data);
    let (steps, deputy) = steps(&table, operator_node, found.way(), port, is_founder);
    let (up, open) = (status.members_up, table.open_doors().len());
    let report = report(checks, &format!("way={:?} up={up}/{} open={open}", found.way(), status.members));
    if args.json {
        let mut all = reach::json(&found);
        (all["steps"], all["deputy"], all["report"]) = (steps.into(), deputy.into(), report.into());
        if !checks.is_empty() {
            all["flaws"] = checks.iter().filter_map(|(_, check)| check.clone().err()).collect();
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
        for step in steps {
            say!("\n{step}");
        }
        say!("\n{SEND}\n  {report}");
    }
    Ok(if found.way() == Way::Nobody { NO_WAY } else { DONE })
}
