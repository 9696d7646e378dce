//! `potluck cluster status`: the nodes, and in plain words whether the data is safe.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use owo_colors::Style;
use potluck_proto::clocks;
use potluck_proto::id::NodeId;
use potluck_proto::member::{FILL_PARTS, Standing};
use potluck_proto::short::{self, Reason};
use potluck_proto::wire::{Short, StatusReply};
use serde_json::json;

use super::context::Context;
use super::meter::Meter;
use super::options::Options;
use super::plan::{self, Plan};
use super::screen::Screen;
#[cfg(feature = "embedded")]
use super::simulate::{self, Simulate};
use super::table::{Cell, Table};
use crate::cluster::NodeStatus;
use crate::human;
use crate::session::Session;

/// An older survey is stale. Nodes survey once a minute by default.
const SURVEY_OLD_MS: u64 = 10 * 60_000;

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Show every node, and whether the data is safe
    Status(StatusOptions),
    /// Work out which schemes keep a file readable
    Plan(Plan),
    /// Simulate years of a cluster in seconds, to see losses and repair traffic
    #[cfg(feature = "embedded")]
    Simulate(Simulate),
}

#[derive(Debug, Args)]
pub(super) struct StatusOptions {
    #[command(flatten)]
    options: Options,
}

impl ClusterCommand {
    pub(super) fn options(&self) -> &Options {
        match self {
            Self::Status(status) => &status.options,
            Self::Plan(plan) => &plan.options,
            #[cfg(feature = "embedded")]
            Self::Simulate(simulate) => &simulate.options,
        }
    }
}

pub(super) async fn run(context: &Context<'_>, command: ClusterCommand) -> anyhow::Result<u8> {
    match command {
        ClusterCommand::Status(_) => status(context).await,
        ClusterCommand::Plan(plan) => plan::plan(context, plan).await,
        #[cfg(feature = "embedded")]
        ClusterCommand::Simulate(simulate) => simulate::simulate(context, simulate).await,
    }
}

/// Stripes by condition, summed over the nodes that answered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Stripes {
    whole: u64,
    waiting: u64,
    degraded: u64,
    at_risk: u64,
    unreadable: u64,
    unconfirmed: u64,
    malformed: u64,
    unknown: u64,
    /// Members, whether they answered or not.
    members: u64,
    /// Members that did not answer.
    silent: u64,
    /// So many are silent that some stripes may be counted by no node.
    blind: bool,
    /// The nodes that a whole stripe needs, if fewer than that answered.
    too_few_for: Option<u64>,
    /// Nodes whose count is missing, old, or from before nodes came up.
    unsurveyed: u64,
    /// Shards that the nodes hold.
    shards: u64,
    /// The remaining repair time of the busiest node, in milliseconds.
    repair_left_ms: u64,
    /// Stripes queued for repair, counted once by each node that may have to repair them.
    queued: u64,
    /// Stripes by the number of shards that they can still lose. The last bucket includes higher numbers.
    by_spare: Vec<u64>,
    /// Shards that are still to move from nodes that leave.
    leaving_shards: u64,
    /// Shards moving to new homes because nodes joined or left.
    moving_shards: u64,
    /// Why stripes still lack shards; reasons that need an operator come first. Older nodes do not report this.
    short: Vec<Short>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Safe,
    /// Nothing is missing, but some stripes have no parity.
    Bare,
    Repairing,
    AtRisk,
    Unreadable,
    NotYetKnown,
}

impl Stripes {
    /// Sums the members' answers. While fewer than `n` are silent, a live node counts every stripe of `n` shards.
    pub(crate) fn sum<'a>(answers: impl IntoIterator<Item = Option<&'a StatusReply>>, n: usize) -> Self {
        let answers: Vec<Option<&StatusReply>> = answers.into_iter().collect();
        let heard: Vec<&StatusReply> = answers.iter().flatten().copied().collect();
        // A survey from before a node came up, or before that was noticed, describes an outdated ring.
        let youngest_ms = heard.iter().map(|status| status.uptime_ms).min().unwrap_or(0);
        // A node that still thinks the silent ones are up has not checked their shards either.
        let answered = |node: &Bytes| heard.iter().any(|other| other.node == *node);
        let unnoticed = |status: &StatusReply| {
            let others = heard.iter().filter(|other| other.node != status.node);
            others.into_iter().any(|other| !status.up.contains(&other.node)) || !status.up.iter().all(answered)
        };
        let mut sum = Self { members: answers.len() as u64, ..Self::default() };
        sum.silent = (answers.len() - heard.len()) as u64;
        sum.blind = sum.silent >= n as u64;
        sum.too_few_for = (heard.len() < n).then_some(n as u64);
        sum.short = short::sum(heard.iter().flat_map(|status| &status.short));
        for status in &heard {
            sum.whole += status.stripes_whole;
            sum.waiting += status.stripes_waiting;
            sum.degraded += status.stripes_degraded;
            sum.at_risk += status.stripes_at_risk;
            sum.unreadable += status.stripes_unreadable;
            sum.unconfirmed += status.stripes_unconfirmed;
            sum.malformed += status.stripes_malformed;
            sum.unknown += status.stripes_unknown;
            sum.shards += status.shards;
            sum.repair_left_ms = sum.repair_left_ms.max(status.repair_left_ms);
            sum.queued += status.repair_queue;
            sum.moving_shards += status.moving_shards;
            sum.leaving_shards += if status.leaving { status.shards } else { 0 };
            sum.by_spare.resize(sum.by_spare.len().max(status.stripes_by_spare.len()), 0);
            sum.by_spare.iter_mut().zip(&status.stripes_by_spare).for_each(|(sum, count)| *sum += count);
            // A node that has never surveyed reports the maximum age.
            let old = status.survey_age_ms > SURVEY_OLD_MS || status.survey_age_ms > youngest_ms;
            sum.unsurveyed += u64::from(old || status.survey_outdated || unnoticed(status));
        }
        sum
    }

    /// Allows for stripes with only this many shards, written while the cluster was smaller.
    pub(crate) fn with_stripes_of(mut self, shards: usize) -> Self {
        self.blind |= self.silent > 0 && self.silent >= shards as u64;
        self
    }

    /// Stripes that become unreadable if one more holder fails.
    fn at_their_last(&self) -> u64 {
        self.by_spare.first().copied().unwrap_or(0)
    }

    pub(crate) fn verdict(&self) -> Verdict {
        if self.unreadable > 0 {
            Verdict::Unreadable
        } else if self.at_risk > 0 {
            Verdict::AtRisk
        } else if self.blind
            || self.unsurveyed > 0
            || self.unknown > 0
            || self.in_doubt()
            || (self.total() == 0 && self.shards > 0)
        {
            Verdict::NotYetKnown
        } else if self.degraded > 0 {
            Verdict::Repairing
        } else if self.at_their_last() > 0 {
            Verdict::Bare
        } else {
            Verdict::Safe
        }
    }

    /// How many stripes have how many shards to spare: `none: 3, 1: 20, 7: 400`; `None` if no stripe is known.
    fn spares(&self) -> Option<String> {
        let last = self.by_spare.len().saturating_sub(1);
        let spare = |number: usize| match number {
            0 => "none".into(),
            number if number == last => format!("{number} or more"),
            number => number.to_string(),
        };
        let counts = self.by_spare.iter().enumerate().filter(|(_, count)| **count > 0);
        let counts: Vec<String> = counts.map(|(number, count)| format!("{}: {count}", spare(number))).collect();
        (!counts.is_empty()).then(|| counts.join(", "))
    }

    /// The verdict in plain words.
    pub(crate) fn sentence(&self) -> String {
        match self.verdict() {
            Verdict::Safe if self.total() == 0 => "Nothing is stored yet.".into(),
            Verdict::Safe if self.waiting > 0 => format!(
                "Yes: no shard is lost; {} of {} wait for nodes that are away.",
                self.waiting,
                human::count(self.total(), "stripe"),
            ),
            Verdict::Safe if self.whole == 1 => "Yes: the only stripe has all its shards.".into(),
            Verdict::Safe => format!("Yes: all {} have all their shards.", human::count(self.whole, "stripe")),
            Verdict::Bare => format!(
                "Only while no node goes: {} of {} cannot be read any more once one does. Add nodes, run 'potluck \
                 vault recode', and then 'potluck prune'.",
                self.at_their_last(),
                human::count(self.total(), "stripe")
            ),
            Verdict::Repairing => match (self.foremost(), self.too_few_for) {
                (Some(short), _) => format!("Yes, with less to spare: {}, and {}.", self.lacking(), short.told()),
                (None, None) => format!("Yes, with less to spare: {}.", self.lacking()),
                (None, Some(nodes)) => format!(
                    "Yes, with less to spare: {}. To be whole they take {nodes} nodes, and {} up: bring nodes back, \
                     or add some.",
                    self.lacking(),
                    match self.members - self.silent {
                        1 => "1 is".into(),
                        up => format!("{up} are"),
                    }
                ),
            },
            Verdict::AtRisk if self.at_their_last() > 0 => format!(
                "At risk: {} cannot be read if one more node fails. {}{}",
                human::count(self.at_their_last(), "stripe"),
                self.advice(),
                self.missing()
            ),
            Verdict::AtRisk => format!(
                "At risk: {} can be read only while at most one more node fails. {}{}",
                human::count(self.at_risk, "stripe"),
                self.advice(),
                self.missing()
            ),
            Verdict::Unreadable => format!(
                "NO: {} cannot be read with the nodes that are up. Bring nodes back.{}",
                human::count(self.unreadable, "stripe"),
                self.missing()
            ),
            Verdict::NotYetKnown => format!("Not known yet: {}", self.doubt()),
        }
    }

    /// Whether silent nodes may hold the rest of unconfirmed stripes. Otherwise those are interrupted uploads.
    fn in_doubt(&self) -> bool {
        self.unconfirmed > 0 && self.silent > 0
    }

    /// Why there is no verdict, and what to do.
    fn doubt(&self) -> String {
        let so_far = match (self.total(), self.degraded) {
            (0, _) => String::new(),
            (total, 0) => format!(" The others report {}, and none lacks shards.", human::count(total, "stripe")),
            _ => format!(" The others report that {}.", self.lacking()),
        };
        match (self.blind, self.unsurveyed) {
            (false, 0) if self.unknown == 0 && self.in_doubt() => format!(
                "{} cannot be read, and nobody has seen them whole: interrupted uploads, or stored just before nodes \
                 went. Bring nodes back to know.",
                human::count(self.unconfirmed, "stripe")
            ),
            (false, 0) => "nodes are still looking through their stripes. Ask again in a minute.".into(),
            (false, late) => format!(
                "{} not looked through {} stripes since nodes came or went. Ask again in a minute.",
                if late == 1 { "1 node has".into() } else { format!("{late} nodes have") },
                if late == 1 { "its" } else { "their" },
            ),
            _ => format!(
                "{}{so_far} Bring the silent nodes back, or declare them lost ('potluck node lost').",
                self.missing().trim_start()
            ),
        }
    }

    /// Advice about the stripes at risk.
    fn advice(&self) -> String {
        self.foremost().map_or("Bring nodes back, or add some.".into(), |short| format!("{}.", short.told()))
    }

    /// The reason to show first. Merely waiting for absent nodes ranks last.
    fn foremost(&self) -> Option<&Short> {
        self.short.iter().find(|short| short.reason() != Reason::Away).or(self.short.first())
    }

    fn lacking(&self) -> String {
        let verb = if self.degraded == 1 { "lacks" } else { "lack" };
        format!("{} of {} {verb} shards", self.degraded, human::count(self.total(), "stripe"))
    }

    /// A sentence about the reports missing from the sums, if they matter.
    fn missing(&self) -> String {
        if !self.blind {
            return String::new();
        }
        let nodes = human::count(self.members, "node");
        format!(" {} of {nodes} do not answer: what only they have is not counted.", self.silent)
    }

    fn total(&self) -> u64 {
        self.whole + self.waiting + self.degraded + self.at_risk + self.unreadable
    }
}

impl Verdict {
    pub(crate) fn style(self) -> Style {
        match self {
            Self::Safe => Style::new().green().bold(),
            Self::Bare | Self::Repairing | Self::NotYetKnown => Style::new().yellow().bold(),
            Self::AtRisk | Self::Unreadable => Style::new().red().bold(),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Safe => "safe",
            Self::Bare => "nothing to spare",
            Self::Repairing => "repairing",
            Self::AtRisk => "at risk",
            Self::Unreadable => "unreadable",
            Self::NotYetKnown => "not yet known",
        }
    }
}

/// Each member's answer, or `None` if it is silent. Former members are skipped.
fn answers(nodes: &[NodeStatus]) -> impl Iterator<Item = Option<&StatusReply>> {
    nodes.iter().filter_map(|node| Some(node.answer.as_ref()?.as_ref().ok()))
}

async fn status(context: &Context<'_>) -> anyhow::Result<u8> {
    let session = context.open().await?;
    let meter = Meter::things(context.screen, "asking the nodes", 0);
    session.cluster().refresh().await.map_err(crate::session::SessionError::from)?;
    let mut nodes = session.cluster().status().await;
    drop(meter);
    nodes.sort_by(|left, right| (left.record.cert.zone(), left.node).cmp(&(right.record.cert.zone(), right.node)));
    let stripes = Stripes::sum(answers(&nodes), session.scheme().n()).with_stripes_of(session.fewest_shards());
    let doubts = doubts(answers(&nodes).flatten());
    let screen = context.screen;
    if screen.json {
        for node in &nodes {
            screen.object(&node_object(node, doubts.get(&node.node).copied().unwrap_or_default()))?;
        }
        screen.object(&json!({
            "cluster": session.cluster_id().to_string(),
            "verdict": stripes.verdict().name(),
            "stripes": {
                "whole": stripes.whole,
                "waiting": stripes.waiting,
                "degraded": stripes.degraded,
                "at_risk": stripes.at_risk,
                "unreadable": stripes.unreadable,
                "unconfirmed": stripes.unconfirmed,
                "malformed": stripes.malformed,
                "unknown": stripes.unknown,
            },
            "short_stripes": short_object(&stripes.short),
            "stripes_by_spare_shards": stripes.by_spare,
            "repair_queue": stripes.queued,
            "repair_left_ms": stripes.repair_left_ms,
            "leaving_shards": stripes.leaving_shards,
            "moving_shards": stripes.moving_shards,
            "trash_bytes": answers(&nodes).flatten().map(|status| status.trash).sum::<u64>(),
            "trash_ready_bytes": answers(&nodes).flatten().map(|status| status.trash_ready).sum::<u64>(),
            "nodes": stripes.members,
            "nodes_silent": stripes.silent,
            "nodes_unsurveyed": stripes.unsurveyed,
            "few_zones": session.cluster().members().ring().has_few_zones(session.scheme()),
        }))?;
        session.close().await;
        return Ok(0);
    }
    let mut table = Table::new(0, &[3, 4, 5]);
    table.head(&["node", "zone", "state", "used", "of", "shards", "version", "reached"]);
    for node in &nodes {
        table.row(row(node));
    }
    screen.line(table.render(screen))?;
    screen.line("")?;
    screen.line(facts(&session, &nodes, &stripes).render(screen))?;
    warn_of_risks(screen, &session, &nodes, &doubts);
    session.close().await;
    Ok(0)
}

/// The summary below the table of nodes.
fn facts(session: &Session, nodes: &[NodeStatus], stripes: &Stripes) -> Table {
    let counts = [
        (stripes.whole, "whole"),
        (stripes.waiting, "waiting for nodes that are away"),
        (stripes.degraded, "degraded"),
        (stripes.at_risk, "at risk"),
        (stripes.unreadable, "unreadable"),
        (stripes.unconfirmed, "unconfirmed (never seen whole: most likely interrupted uploads)"),
        (stripes.malformed, "malformed"),
        (stripes.unknown, "not looked at yet"),
    ];
    let mut counts: Vec<String> =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")).collect();
    if stripes.blind {
        counts.push("those that only silent nodes have".into());
    }
    let mut facts = Table::new(0, &[]);
    facts.fact("cluster", session.cluster_id().to_string());
    facts.fact("stripes", if counts.is_empty() { "none".into() } else { counts.join(", ") });
    if let Some(spares) = stripes.spares() {
        facts.fact("to spare", format!("{spares} (stripes, by the shards that each may still lose)"));
    }
    for short in &stripes.short {
        facts.fact("short", short.told());
    }
    for status in answers(nodes).flatten().filter(|status| status.excess > 0) {
        let node = NodeId::from_slice(&status.node).map(|node| node.short()).unwrap_or_default();
        facts.fact("too much", format!("{node} holds {}", short::excess_told(status.excess, status.excess_left_ms)));
    }
    let moving = [
        (stripes.leaving_shards, "from nodes that leave"),
        (stripes.moving_shards, "to where they belong since nodes have come or gone (more may follow)"),
    ];
    let moving: Vec<String> = moving
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, why)| format!("{} {why}", human::count(*count, "shard")))
        .collect();
    if !moving.is_empty() {
        facts.fact("moving", moving.join(", "));
    }
    if stripes.repair_left_ms > 0 {
        let left = human::span(Duration::from_millis(stripes.repair_left_ms));
        facts.fact("repair", format!("has about {left} of work, once it no longer waits for nodes that may come back"));
    }
    if let Some(trash) = trash(answers(nodes).flatten()) {
        facts.fact("trash", trash);
    }
    facts.fact("safe?", Cell::styled(stripes.sentence(), stripes.verdict().style()));
    facts
}

fn warn_of_risks(screen: &Screen, session: &Session, nodes: &[NodeStatus], doubts: &BTreeMap<NodeId, Doubts>) {
    for (node, Doubts { suspect, excluded }) in doubts {
        screen.warn(format!(
            "{} did not prove shards that it says it holds, or is rarely up: {}",
            node.short(),
            consequence(*suspect, *excluded)
        ));
    }
    for status in answers(nodes).flatten().filter(|status| !status.key_also_at.is_empty()) {
        let node = NodeId::from_slice(&status.node).map(|node| node.short()).unwrap_or_default();
        let there = status.key_also_at.join(", ");
        screen.warn(format!(
            "{node} ran at {there} too in the last hour, with the same key: if it still does, stop one of them, or \
             neither can be relied on"
        ));
    }
    for status in answers(nodes).flatten() {
        let Some(off) = clocks::wrong(status.clock_ahead_ms) else { continue };
        let node = NodeId::from_slice(&status.node).map(|node| node.short()).unwrap_or_default();
        screen.warn(format!("the clock of {node} is {off} of the other nodes' clocks: {}", clocks::ADVICE));
    }
    let scheme = session.scheme();
    if session.cluster().members().ring().has_few_zones(scheme) {
        screen.warn(format!(
            "there are too few zones for {scheme}: one may hold more than {} of a stripe's shards, all lost when a \
             house burns down. Nodes in other places help",
            scheme.zone_cap()
        ));
    }
    if let Some(doubt) = session.coding_doubt() {
        screen.warn(doubt);
    }
}

/// Describes the size of the trash and how much of it can be freed at once. `None` if it is empty.
fn trash<'a>(answers: impl Iterator<Item = &'a StatusReply>) -> Option<String> {
    let sum = answers.fold((0, 0), |(all, ready), status| (all + status.trash, ready + status.trash_ready));
    match sum {
        (0, _) => None,
        (all, 0) => Some(format!("{}, deleted when the trash time is over", human::size(all))),
        (all, ready) => {
            Some(format!("{}, of which {} go as soon as space is needed", human::size(all), human::size(ready)))
        }
    }
}

/// The stripes that still lack shards, keyed by reason.
fn short_object(short: &[Short]) -> serde_json::Value {
    let parts = short.iter().map(|part| {
        let told = json!({ "stripes": part.stripes, "bytes": part.bytes, "wait_ms": part.wait_ms });
        (part.reason().name().to_string(), told)
    });
    parts.collect::<serde_json::Map<_, _>>().into()
}

/// How many nodes distrust a given node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Doubts {
    suspect: u64,
    excluded: u64,
}

/// Describes how the other nodes treat a node that they distrust.
fn consequence(suspect: u64, excluded: u64) -> String {
    let give = |count| potluck_proto::human::many(count, "node gives", "nodes give");
    let none = (excluded > 0).then(|| format!("{} it no new shards", give(excluded)));
    let last = (suspect > 0).then(|| format!("{} it shards only as a last resort", give(suspect)));
    none.into_iter().chain(last).collect::<Vec<_>>().join(", ")
}

/// The distrusted nodes, from each node's own observations.
fn doubts<'a>(answers: impl Iterator<Item = &'a StatusReply>) -> BTreeMap<NodeId, Doubts> {
    let mut doubts: BTreeMap<NodeId, Doubts> = BTreeMap::new();
    for status in answers {
        for node in status.suspect.iter().filter_map(|id| NodeId::from_slice(id)) {
            doubts.entry(node).or_default().suspect += 1;
        }
        for node in status.excluded.iter().filter_map(|id| NodeId::from_slice(id)) {
            doubts.entry(node).or_default().excluded += 1;
        }
    }
    doubts
}

fn state_of(node: &NodeStatus) -> (&'static str, Style) {
    match (node.standing, &node.answer) {
        (Standing::Left, _) => ("left", Style::new().dimmed()),
        (Standing::Lost, _) => ("lost", Style::new().red()),
        (Standing::Evicted, _) => ("evicted", Style::new().dimmed()),
        (Standing::Member, Some(Ok(status))) if status.leaving => ("leaving", Style::new().yellow()),
        (Standing::Member, Some(Ok(status))) if status.full => ("up, full", Style::new().yellow()),
        (Standing::Member, Some(Ok(_))) => ("up", Style::new().green()),
        (Standing::Member, _) => ("down", Style::new().red().bold()),
    }
}

fn row(node: &NodeStatus) -> Vec<Cell> {
    let (state, style) = state_of(node);
    let mut cells: Vec<Cell> =
        vec![node.node.short().into(), node.record.cert.zone().into(), Cell::styled(state, style)];
    if let Some(Ok(status)) = &node.answer {
        cells.extend([
            human::size(status.used).into(),
            human::size(status.capacity).into(),
            status.shards.to_string().into(),
            human::name(status.software.as_bytes()).into(),
            reached(status).unwrap_or_default().into(),
        ]);
    } else if node.standing == Standing::Member {
        // Use the node's last record, which has no shard count.
        let used = match node.record.used() {
            0 => format!("under {}", human::size(node.record.capacity / FILL_PARTS)),
            used => format!("about {}", human::size(used)),
        };
        cells.extend([
            used.into(),
            human::size(node.record.weight()).into(),
            "".into(),
            human::name(node.record.software.as_bytes()).into(),
        ]);
    }
    cells
}

/// How others reach a node, by its own account. Older nodes do not report this.
fn reached(status: &StatusReply) -> Option<String> {
    status.reach.as_ref().map(|reach| reach.way().name())
}

fn node_object(node: &NodeStatus, doubts: Doubts) -> serde_json::Value {
    let mut value = json!({
        "node": node.node.to_string(),
        "zone": node.record.cert.zone(),
        "state": state_of(node).0,
        "addresses": node.record.addresses,
        "suspect_to": doubts.suspect,
        "excluded_by": doubts.excluded,
    });
    match &node.answer {
        Some(Ok(status)) => {
            value["used_bytes"] = status.used.into();
            value["reached"] = reached(status).into();
            value["trash_bytes"] = status.trash.into();
            value["trash_ready_bytes"] = status.trash_ready.into();
            value["capacity_bytes"] = status.capacity.into();
            value["shards"] = status.shards.into();
            value["excess_bytes"] = status.excess.into();
            value["excess_left_ms"] = Some(status.excess_left_ms).filter(|left| *left != u64::MAX).into();
            value["software"] = status.software.clone().into();
            value["uptime_ms"] = status.uptime_ms.into();
            value["repaired_bytes"] = status.repaired_bytes.into();
            value["corrupt_shards"] = status.corrupt_shards.into();
            value["clock_ahead_ms"] = status.clock_ahead_ms.into();
        }
        silent => {
            value["about_used_bytes"] = node.record.used().into();
            value["capacity_bytes"] = node.record.weight().into();
            value["software"] = node.record.software.clone().into();
            if let Some(Err(error)) = silent {
                value["error"] = error.to_string().into();
            }
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubts_are_said_as_they_are() {
        assert_eq!(consequence(1, 0), "1 node gives it shards only as a last resort");
        assert_eq!(consequence(0, 2), "2 nodes give it no new shards");
        assert_eq!(consequence(3, 1), "1 node gives it no new shards, 3 nodes give it shards only as a last resort");
    }

    fn node(whole: u64, degraded: u64, at_risk: u64, unreadable: u64) -> StatusReply {
        StatusReply {
            stripes_whole: whole,
            stripes_degraded: degraded,
            stripes_at_risk: at_risk,
            stripes_unreadable: unreadable,
            ..StatusReply::default()
        }
    }

    #[test]
    fn the_worst_stripe_gives_the_verdict() {
        let verdict = |nodes: &[StatusReply]| Stripes::sum(nodes.iter().map(Some), 2).verdict();
        assert_eq!(verdict(&[node(5, 0, 0, 0), node(3, 0, 0, 0)]), Verdict::Safe);
        assert_eq!(verdict(&[node(5, 0, 0, 0), node(3, 1, 0, 0)]), Verdict::Repairing);
        assert_eq!(verdict(&[node(5, 1, 1, 0)]), Verdict::AtRisk);
        assert_eq!(verdict(&[node(5, 1, 1, 1)]), Verdict::Unreadable);
        let fresh = StatusReply { shards: 4, ..node(0, 0, 0, 0) };
        assert_eq!(verdict(&[fresh]), Verdict::NotYetKnown, "shards came after the last survey");
        let never = StatusReply { survey_age_ms: u64::MAX, ..node(0, 0, 0, 0) };
        assert_eq!(verdict(&[node(5, 0, 0, 0), never]), Verdict::NotYetKnown);
    }

    #[test]
    fn sentences_name_numbers_and_silent_nodes() {
        let one = node(5, 0, 0, 0);
        let sum = Stripes::sum([Some(&one)], 2);
        assert_eq!(sum.sentence(), "Yes: all 5 stripes have all their shards.");
        let asleep = StatusReply { stripes_waiting: 3, ..one };
        let text = Stripes::sum([Some(&asleep), None], 2).sentence();
        assert_eq!(text, "Yes: no shard is lost; 3 of 8 stripes wait for nodes that are away.");
        let two = node(4, 2, 0, 0);
        let text = Stripes::sum([Some(&two)], 1).sentence();
        assert_eq!(text, "Yes, with less to spare: 2 of 6 stripes lack shards.", "an older node does not say why");
        let text = Stripes::sum([Some(&two), None], 2).sentence();
        assert!(text.ends_with("To be whole they take 2 nodes, and 1 is up: bring nodes back, or add some."), "{text}");
        let last = StatusReply { stripes_by_spare: vec![5], ..node(5, 0, 0, 0) };
        let text = Stripes::sum([Some(&last)], 1).sentence();
        assert!(text.starts_with("Only while no node goes: 5 of 5 stripes"), "{text}");
        // Older stripes have fewer shards, which may all be on silent nodes.
        assert_eq!(Stripes::sum([Some(&two), None], 2).with_stripes_of(1).verdict(), Verdict::NotYetKnown);
        let risky = node(4, 0, 2, 0);
        let text = Stripes::sum([Some(&risky), None, None], 2).sentence();
        assert!(text.ends_with("2 of 3 nodes do not answer: what only they have is not counted."), "{text}");
    }

    #[test]
    fn what_is_not_being_repaired_is_not_said_to_be() {
        let short = |reason: Reason, stripes| Short { reason: reason.into(), stripes, bytes: 0, wait_ms: 0 };
        let told = |parts: &[Short]| {
            let status = StatusReply { short: parts.to_vec(), ..node(4, 2, 0, 0) };
            Stripes::sum([Some(&status)], 1).sentence()
        };
        let lacking = "Yes, with less to spare: 2 of 6 stripes lack shards, and";
        assert_eq!(told(&[short(Reason::Repairing, 2)]), format!("{lacking} 2 are being repaired."));
        let beside = told(&[short(Reason::Repairing, 2), short(Reason::Away, 4)]);
        assert_eq!(beside, format!("{lacking} 2 are being repaired."), "what sleepers have is not missing");
        let full = told(&[short(Reason::Repairing, 1), short(Reason::Full, 1)]);
        assert!(full.starts_with(lacking) && full.ends_with("offer more space, or add nodes."), "{full}");
        for reason in Reason::ALL.into_iter().filter(|reason| *reason != Reason::Repairing) {
            assert!(!told(&[short(reason, 2)]).contains("being repaired"), "{reason:?}");
        }
        let parts = [short(Reason::Full, 1)];
        assert_eq!(short_object(&parts), json!({ "full": { "stripes": 1, "bytes": 0, "wait_ms": 0 } }));
    }

    #[test]
    fn nobody_is_told_yes_while_too_many_are_silent_or_one_has_not_looked_again() {
        for heard in [node(5, 0, 0, 0), node(4, 2, 0, 0), node(0, 0, 0, 0)] {
            let sum = Stripes::sum([Some(&heard), None, None], 2);
            assert_eq!(sum.verdict(), Verdict::NotYetKnown);
            let text = sum.sentence();
            assert!(text.starts_with("Not known yet: 2 of 3 nodes do not answer: what only they have"), "{text}");
        }
        // One node came up after the other's last survey.
        let named = |name: &'static [u8], up: &[&'static [u8]], uptime_ms, survey_age_ms| StatusReply {
            node: name.into(),
            up: up.iter().map(|name| (*name).into()).collect(),
            uptime_ms,
            survey_age_ms,
            ..node(5, 0, 0, 0)
        };
        let verdict = |one: StatusReply, two: StatusReply| Stripes::sum([Some(&one), Some(&two)], 2).verdict();
        let fresh = || named(b"b", &[b"a"], 9_000, 8_000);
        assert_eq!(verdict(named(b"a", &[b"b"], 900_000, 7_000), fresh()), Verdict::Safe);
        assert_eq!(verdict(named(b"a", &[b"b"], 900_000, 20_000), fresh()), Verdict::NotYetKnown);
        assert_eq!(verdict(named(b"a", &[], 900_000, 7_000), fresh()), Verdict::NotYetKnown, "not noticed yet");
        let late = named(b"a", &[b"b", b"c"], 900_000, 7_000);
        assert_eq!(verdict(late, fresh()), Verdict::NotYetKnown, "that c has gone is not noticed yet");
        let outdated = StatusReply { survey_outdated: true, ..named(b"a", &[b"b"], 900_000, 7_000) };
        assert_eq!(verdict(outdated, fresh()), Verdict::NotYetKnown);
        let sum = Stripes::sum([Some(&named(b"a", &[], 900_000, 7_000)), Some(&fresh())], 2);
        assert!(sum.sentence().contains("1 node has not looked through its stripes"), "{}", sum.sentence());
    }
}
