//! The rules that answer "is the data safe?" with Yes, Careful, No or Unknown, and the sentences that explain it.
//!
//! The input is the *findings* on the weakest data, which come from the head replicas' *counts* of who holds each
//! stripe. `spare` is the number of further node failures that this data tolerates. A node is *silent* or *away* if it
//! has not answered, and an *entry point* if it is publicly reachable.
//!
//! `decide` has the rules in order of priority, as in README.md. Repair is *stuck* if it needs a person's help. Most
//! advice has two versions: one for the terminal, which names commands, and one for the web UI, which avoids technical
//! terms.

use std::collections::BTreeSet;

use super::cluster::ClusterFacts;
use super::entry_points::EntryPoints;
use super::findings::{DataAmount, Findings};
use super::shortfall::Reason;
use super::verdict_text::{VerdictAdvice, VerdictRemedy, VerdictText};
use super::{SafetyAnswer, StripeTotals, Verdict};
use crate::human::{format_size, pluralize};
use crate::id::{NodeId, VaultId};
use crate::placement::quorum::HEAD_REPLICAS_LIMIT;
use crate::text::node_name::is_one_word;

/// The most nodes that one sentence names.
const MAX_NAMED_NODES: usize = 6;

const BRING_BACK: &str = "Bring machines back, or check the network.";
const SWITCH_ON: &str = "Ask your friends to switch their machines on, and check your own connection.";

const NO_ENTRY_POINT: &str =
    "no machine that is up can be reached from outside its home, so backups and restores may fail";

/// The audience of a verdict.
#[derive(Clone, Copy)]
pub(super) struct Audience {
    /// Whether the findings are about the reader's own vault.
    pub(crate) is_vault_owner: bool,
    pub(crate) place: ReadingPlace,
}

/// Where a verdict is shown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadingPlace {
    Terminal,
    /// The dashboard, which shows the terminal's sentences as a headline. Names of one word have no quotes there.
    Dashboard,
    /// A member's web UI. Its text names no commands, ids, zones or vaults.
    WebUi,
}

impl Audience {
    fn is_web_ui(self) -> bool {
        self.place == ReadingPlace::WebUi
    }
}

/// Builds the sentences about one set of findings, for one reader.
struct SentenceBuilder<'a> {
    cluster: &'a ClusterFacts<'a>,
    findings: &'a Findings,
    stripes: &'a StripeTotals,
    audience: Audience,
}

/// Returns the verdict for the cluster's operator.
pub(super) fn verdict(cluster: &ClusterFacts<'_>, findings: &Findings) -> Verdict {
    decide(cluster, findings, Audience { is_vault_owner: false, place: ReadingPlace::Terminal }).into()
}

/// Applies the first rule that matches the findings.
pub(super) fn decide(cluster: &ClusterFacts<'_>, findings: &Findings, audience: Audience) -> VerdictText {
    let builder = SentenceBuilder { cluster, findings, stripes: &cluster.stripes, audience };
    if let Some(amount) = &findings.unreadable {
        return builder.verdict_unreadable(amount);
    }
    if let Some(verdict) = builder.unknown_if_readability_is_unproven() {
        return verdict;
    }
    if findings.spare == Some(0) {
        return builder.verdict_at_risk(0);
    }
    if findings.is_count_pending {
        return VerdictText::pending("the machines are still counting what they hold", builder.advise_asking_again());
    }
    if findings.spare == Some(1) && cluster.is_at_risk(findings) {
        return builder.verdict_at_risk(1);
    }
    if let Some(verdict) = builder.careful_if_service_is_impaired() {
        return verdict;
    }
    match findings.spare {
        Some(spare) => builder.verdict_safe(spare),
        None => VerdictText::new(SafetyAnswer::Yes, "Nothing is stored yet.".into(), None, None),
    }
}

impl SentenceBuilder<'_> {
    /// Returns an Unknown if the reports leave open whether all data can be read.
    fn unknown_if_readability_is_unproven(&self) -> Option<VerdictText> {
        let findings = self.findings;
        let unknown = |why: &str, advice| {
            Some(VerdictText::new(
                SafetyAnswer::Unknown,
                format!("{why}.{}", self.describe_last_count()),
                Some(advice),
                None,
            ))
        };
        if self.stripes.silent == self.stripes.members {
            return unknown("no machine answers", self.advise_bringing_back());
        }
        if !findings.possible_sole_holders.is_empty() {
            let names = self.list_nodes(&findings.possible_sole_holders);
            let advice = self.advise(
                "Bring them back. If they are gone for good, run 'potluck node lost', and 'potluck check' for each \
                 vault.",
                "Ask their owners to switch them on. If a machine is gone for good, the founder retires it under Club.",
            );
            return unknown(&format!("some data may lie only on machines that do not answer: {names}"), advice);
        }
        // `spare` is only a lower bound, so a negative value does not prove that data is unreadable.
        if findings.spare.is_some_and(|spare| spare < 0) {
            return unknown(
                "so many machines have just gone or restarted that some data may be unreadable",
                self.advise_bringing_back(),
            );
        }
        // An unfinished count normally gives a *pending* verdict, for which commands exit with code 0. Here the result
        // is already certain to be Careful or worse, so it is a plain Unknown.
        if findings.spare == Some(0) && findings.is_count_pending {
            return unknown(
                "machines have just found each other, and some data may be unreadable",
                self.advise_asking_again(),
            );
        }
        None
    }

    /// Returns a Careful if the stored data has enough redundancy, but backups, restores or repair may fail.
    fn careful_if_service_is_impaired(&self) -> Option<VerdictText> {
        let spare = self.findings.spare;
        let careful = |why: &str, advice, spare| {
            Some(VerdictText::new(SafetyAnswer::Careful, format!("{why}."), Some(advice), spare))
        };
        if self.has_no_entry_point() {
            return careful(&self.describe_no_entry_point(), self.advise_opening_port(), spare);
        }
        if !self.cluster.has_majority {
            return careful(
                &format!("{}, so backups may fail", self.describe_reachable_count()),
                self.advise_bringing_back(),
                spare,
            );
        }
        if self.stripes.malformed > 0 {
            return careful("some data cannot be repaired", self.advise_on_stuck_repair(Reason::Malformed), None);
        }
        if !self.findings.without_quorum.is_empty() {
            let why = format!("{}. What is stored can still be read", self.describe_missing_quorum());
            return careful(&why, self.advise_bringing_back(), spare);
        }
        None
    }

    fn advise_asking_again(&self) -> VerdictAdvice {
        self.advise("Ask again in a moment.", "This page asks again in a moment.")
    }
    /// Picks the version of some advice that suits the reader.
    fn advise(&self, at_terminal: &str, in_web_ui: &str) -> VerdictAdvice {
        VerdictAdvice { text: if self.audience.is_web_ui() { in_web_ui } else { at_terminal }.into(), remedy: None }
    }

    fn advise_bringing_back(&self) -> VerdictAdvice {
        self.advise(BRING_BACK, SWITCH_ON)
    }

    /// Returns the No for data that cannot be read.
    fn verdict_unreadable(&self, amount: &DataAmount) -> VerdictText {
        let findings = self.findings;
        // At least `needed` of the `awaited` nodes must return.
        let needed = self.findings.nodes_needed as usize;
        let awaited = &findings.awaited;
        let names = self.list_nodes(awaited);
        let verb = if needed == 1 { "is" } else { "are" };
        let bring_back_advice = self.advise("Bring machines back. 'potluck check' names the files.", SWITCH_ON);
        let (condition, advice) = if awaited.len() < needed {
            let advice = self.advise(
                "'potluck check' names the files: back them up again.",
                "Keep your files as they are: the next backups store again what you still have.",
            );
            (", as too many of its pieces are lost".into(), advice)
        } else if awaited.len() == needed {
            (format!(" until {names} {verb} back"), bring_back_advice)
        } else {
            (
                format!(" until at least {} of these machines {verb} back: {names}", spell_number(needed)),
                bring_back_advice,
            )
        };
        let reason = format!(
            "{} cannot be read{condition}.{}{}",
            self.describe_amount(amount),
            self.describe_owners(amount),
            self.describe_limited_view()
        );
        VerdictText::new(SafetyAnswer::No, reason, Some(advice), Some(0))
    }

    /// Returns the Careful for data that tolerates only `spare` more failures.
    fn verdict_at_risk(&self, spare: i64) -> VerdictText {
        let amount = self.describe_amount(&self.findings.weakest);
        // A node that is away may still have the other shards.
        let outcome = if self.cluster.away.is_empty() { "may be lost" } else { "cannot be read" };
        let risk = match spare {
            0 if self.audience.is_web_ui() && self.cluster.away.is_empty() => {
                format!("if one machine fails, {amount} {outcome}")
            }
            0 => format!("if one more machine fails, {amount} {outcome}"),
            _ if self.audience.is_web_ui() => format!("if two more machines fail, {amount} {outcome}"),
            _ => format!("one more machine may fail, after that {amount} {outcome}"),
        };
        let absent_nodes =
            self.describe_absent_nodes().map(|absent_nodes| format!(" {absent_nodes}.")).unwrap_or_default();
        let other_problem = if self.has_no_entry_point() {
            format!(" Also, {NO_ENTRY_POINT}.")
        } else if self.cluster.has_majority && !self.findings.without_quorum.is_empty() {
            format!(" Also, {}.", self.describe_missing_quorum())
        } else {
            String::new()
        };
        let reason = format!(
            "{risk}.{}{absent_nodes}{other_problem}{}",
            self.describe_owners(&self.findings.weakest),
            self.describe_limited_view()
        );
        VerdictText::new(SafetyAnswer::Careful, reason, Some(self.advise_more_redundancy()), Some(spare))
    }

    /// Returns the advice on how to get more redundancy. It depends on why repair is stuck, or else on whether it is
    /// running.
    fn advise_more_redundancy(&self) -> VerdictAdvice {
        const WEB_UI_ADVICE: &str =
            "Potluck adds spare copies by itself. If this stays for a day, the club needs another machine.";
        match (self.cluster.stuck_reason, self.describe_repair()) {
            _ if self.has_no_entry_point() => self.advise_opening_port(),
            (Some(reason), _) => self.advise_on_stuck_repair(reason),
            (None, Some(repair)) => {
                VerdictAdvice { text: format!("Keep the machines on while {repair}."), remedy: None }
            }
            (None, None) if !self.cluster.away.is_empty() => self.advise_bringing_back(),
            (None, None) if self.stripes.queued > 0 || !self.cluster.being_rebuilt.is_empty() => {
                VerdictAdvice { text: "Keep the machines on, so that repair can begin.".into(), remedy: None }
            }
            (None, None) if self.stripes.members == 1 => self
                .advise(
                    "One machine cannot keep a spare copy: add machines with 'potluck invite'. Then 'potluck vault \
                     recode --prune' spreads the older data.",
                    "One machine cannot keep a spare copy. Invite a friend.",
                )
                .with_remedy(VerdictRemedy::Invite),
            (None, None) if self.audience.is_vault_owner => self.advise(
                "Run 'potluck vault recode --prune'. If that changes nothing, add machines first.",
                WEB_UI_ADVICE,
            ),
            (None, None) => self.advise(
                "Its owner should run 'potluck vault recode --prune'. If that changes nothing, add machines first.",
                WEB_UI_ADVICE,
            ),
        }
    }

    /// Returns the Yes for data that tolerates `spare` more failures.
    fn verdict_safe(&self, spare: i64) -> VerdictText {
        let repair = match (self.cluster.stuck_reason, self.describe_repair()) {
            // Repair has no work: a node has left, and each remaining node already has a shard of the stripe.
            (Some(Reason::TooFewNodes), _) if self.cluster.away.is_empty() => None,
            (Some(_), _) => Some("but repair cannot go on".into()),
            (None, Some(repair)) if self.audience.is_web_ui() => Some(repair),
            (None, repair) => repair.map(|repair| format!("and {repair}")),
        };
        let margin = match self.describe_absent_nodes() {
            Some(away) => format!("{away}; {} more may fail.", spell_number(spare as usize)),
            None if self.audience.is_web_ui() => {
                format!("Your backups survive the loss of {}.", spell_count(spare as usize, "machine"))
            }
            None => format!("Any {} may fail.", spell_count(spare as usize, "machine")),
        };
        let advice = self
            .cluster
            .stuck_reason
            .map(|reason| self.advise_on_stuck_repair(reason))
            .or_else(|| self.warn_of_single_entry_point());
        let wording =
            VerdictText::new(SafetyAnswer::Yes, margin + &self.describe_critical_zones(), advice, Some(spare));
        match repair {
            Some(repair) => wording.qualified(&repair),
            None => wording,
        }
    }

    /// Returns the advice for a reason that blocks repair. If all nodes are up, it never says to bring one back.
    fn advise_on_stuck_repair(&self, reason: Reason) -> VerdictAdvice {
        let are_all_up = self.cluster.away.is_empty();
        match reason {
            Reason::TooFewShards if are_all_up => self.advise(
                "'potluck check' tells whether files are affected.",
                "The nightly checks find out whether files are affected.",
            ),
            Reason::TooFewNodes if are_all_up => self
                .advise(
                    "To replace the spare copies of a machine that has gone, add one.",
                    "The club needs one more machine, to replace the spare copies of one that has gone.",
                )
                .with_remedy(VerdictRemedy::Invite),
            Reason::CutOff if are_all_up => self.advise(
                "Some machines miss each other: check the network.",
                "Some machines cannot reach each other. Under Club, each member can test the own machine.",
            ),
            Reason::Full => self
                .advise("Repair needs room: ask for more space.", "Repair needs room, so members must give more space.")
                .with_remedy(VerdictRemedy::GiveSpace),
            Reason::Quota => self.advise(
                "A quota stops repair on older machines: update them, or raise it ('potluck node quota').",
                "Some machines run an old Potluck, which stops the repair. Ask their owners to upgrade.",
            ),
            Reason::TooFewNodes => self
                .advise(
                    "Repair needs more machines: bring some back, or add some.",
                    "Repair needs more machines. Have some switched on, or have a friend invited.",
                )
                .with_remedy(VerdictRemedy::Invite),
            Reason::Malformed => self.advise(
                "A faulty program stored some data: back up the files again that 'potluck check' names.",
                "A faulty program has stored that data. Upgrade Potluck on your computers, and back up again.",
            ),
            Reason::Unknown => self.advise(
                "Repair stops for a reason that this version does not know: update it.",
                "Repair has stopped for a reason that this Potluck does not know. Upgrade it.",
            ),
            Reason::CutOff | Reason::TooFewShards | Reason::Away | Reason::Repairing => self.advise_bringing_back(),
        }
    }

    /// Returns a sentence about the zones whose failure would make data unreadable, if there are any.
    fn describe_critical_zones(&self) -> String {
        let zones = self.findings.critical_zones.iter().map(|zone| match self.audience.place {
            ReadingPlace::Dashboard if is_one_word(zone) => zone.to_string(),
            _ => format!("'{}'", zone.escape_debug()),
        });
        let which = match self.findings.critical_zones.len() {
            0 => return String::new(),
            1 if self.audience.is_web_ui() => "the home",
            _ if self.audience.is_web_ui() => "one of the homes",
            1 => "the zone",
            _ => "one of the zones",
        };
        format!(
            " But if all machines of {which} {} fail together, some data cannot be read.",
            join_names(zones.collect())
        )
    }

    /// Says which nodes must return before every vault has a quorum of its head replicas again.
    fn describe_missing_quorum(&self) -> String {
        let quorums = &self.findings.without_quorum;
        let lacking = quorums.values().map(|quorum| quorum.needed - quorum.up).max().unwrap_or(0);
        let away: BTreeSet<NodeId> = quorums.values().flat_map(|quorum| quorum.away.iter().copied()).collect();
        // In a small cluster, all vaults have the same replicas.
        let of_which_vaults = if self.audience.is_vault_owner || self.cluster.members.len() <= HEAD_REPLICAS_LIMIT {
            String::new()
        } else {
            format!(" of {}", spell_count(quorums.len(), if self.audience.is_web_ui() { "member" } else { "vault" }))
        };
        let verb = if lacking == 1 { "is" } else { "are" };
        let names = self.list_nodes(&away);
        format!(
            "no backup{of_which_vaults} can be saved until at least {} of these machines {verb} back: {names}",
            spell_number(lacking)
        )
    }

    fn has_no_entry_point(&self) -> bool {
        matches!(self.cluster.entry_points, EntryPoints::Missing(_))
    }

    fn describe_no_entry_point(&self) -> String {
        let away = self.describe_absent_nodes().map(|away| format!(". {away}")).unwrap_or_default();
        format!("{NO_ENTRY_POINT}{away}")
    }

    fn advise_opening_port(&self) -> VerdictAdvice {
        let advice = match &self.cluster.entry_points {
            EntryPoints::Missing(absent) if !absent.is_empty() => {
                let names = self.list_nodes(absent);
                self.advise(
                    &format!("Bring {names} back, or open a port for another machine: 'potluck node doctor' says how."),
                    &format!("Have {names} switched on, or let your friends reach another machine."),
                )
            }
            _ => self.advise(
                "Open a port for a machine: 'potluck node doctor' says how.",
                "Let your friends reach one of the machines.",
            ),
        };
        advice.with_remedy(VerdictRemedy::OpenPort)
    }

    /// Returns a warning if only one node is publicly reachable.
    fn warn_of_single_entry_point(&self) -> Option<VerdictAdvice> {
        let EntryPoints::One(node) = self.cluster.entry_points else { return None };
        let name = self.list_nodes([&node]);
        Some(self.advise(
            &format!(
                "Only {name} can be reached from outside: while it is away, a machine that starts cannot find the \
                 others. Open a port for a second machine: 'potluck node doctor' says how."
            ),
            &format!(
                "Only {name} can be reached from other homes. While it is off, a new computer cannot find the \
                 club. It helps if any other member chooses “Set the address” under Club."
            ),
        ))
    }

    /// Describes the running repair, if there is one.
    fn describe_repair(&self) -> Option<String> {
        let replaced = &self.cluster.being_rebuilt;
        let what = match replaced.len() {
            0 => "is missing".into(),
            1 => format!("was on the disk of {}", self.list_nodes(replaced)),
            _ => format!("was on the disks of {}", self.list_nodes(replaced)),
        };
        let left_ms = self.stripes.repairing_ms;
        (left_ms > 0).then(|| format!("repair puts back what {what}: {} left", format_duration(left_ms)))
    }

    /// Names the absent nodes, if there are any.
    fn describe_absent_nodes(&self) -> Option<String> {
        match self.cluster.away.len() {
            0 => None,
            1 => Some(format!("The machine {} is away", self.list_nodes(&self.cluster.away))),
            2..=MAX_NAMED_NODES => Some(format!("The machines {} are away", self.list_nodes(&self.cluster.away))),
            away => Some(format!("{away} of {} machines are away", self.stripes.members)),
        }
    }

    /// Returns a warning that few nodes can be reached from here, or an empty text if that does not limit the verdict.
    fn describe_limited_view(&self) -> String {
        match (self.cluster.has_majority, self.findings.possible_sole_holders.is_empty()) {
            (true, true) => String::new(),
            (false, true) => format!(" From here, {}.", self.describe_reachable_count()),
            (_, false) => format!(" From here, {}, and more data may be affected.", self.describe_reachable_count()),
        }
    }

    fn describe_reachable_count(&self) -> String {
        let StripeTotals { members, silent, .. } = self.stripes;
        format!("only {} of {members} machines can be reached", members - silent)
    }

    /// Describes an amount of data, such as "5 GB of two vaults".
    fn describe_amount(&self, amount: &DataAmount) -> String {
        let bytes = match amount.bytes {
            0 => "some data".into(),
            bytes if self.findings.is_understated => format!("about {} or more", format_size(bytes)),
            bytes => format_size(bytes),
        };
        match amount.vaults.len() {
            _ if self.audience.is_web_ui() => bytes,
            0 => bytes,
            vaults => format!("{bytes} of {}", spell_count(vaults, "vault")),
        }
    }

    /// Returns a sentence about whose data this is, if there is more than one vault.
    fn describe_owners(&self, amount: &DataAmount) -> String {
        let table = self.cluster.table;
        let owner = |vault: &VaultId| match table.admin_records().owner_name(vault) {
            Some(name) => name.escape_debug().to_string(),
            None if self.audience.is_web_ui() => "another member".into(),
            None => format!("the vault {}", vault.short()),
        };
        let owners: BTreeSet<String> = amount.vaults.iter().map(owner).collect();
        if self.audience.is_vault_owner || owners.is_empty() || table.vaults().count() == 1 {
            return String::new();
        }
        format!(" It belongs to {}.", join_names(owners.into_iter().collect()))
    }

    /// Returns a sentence about the age of the last complete count, unless that is recent or there was none.
    fn describe_last_count(&self) -> String {
        let age = self.cluster.complete_age_ms.filter(|ms| *ms >= 60_000);
        age.map(|ms| format!(" The last complete count was {} ago.", format_duration(ms))).unwrap_or_default()
    }

    /// Lists nodes by the labels that suit the reader.
    fn list_nodes<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
        let table = self.cluster.table;
        let labels = match self.audience.place {
            ReadingPlace::WebUi => {
                return join_names(nodes.into_iter().map(|node| table.names().plain_label(node)).collect());
            }
            ReadingPlace::Dashboard => &table.names().word_labels(),
            ReadingPlace::Terminal => &self.cluster.labels,
        };
        join_names(nodes.into_iter().map(|node| labels.get(node).cloned().unwrap_or_else(|| node.short())).collect())
    }
}

fn format_duration(ms: u64) -> String {
    match ms.div_ceil(60_000) {
        minutes @ ..120 => pluralize(minutes, "minute", "minutes"),
        minutes @ 120..2880 => format!("{} hours", minutes.div_ceil(60)),
        minutes => format!("{} days", minutes.div_ceil(1440)),
    }
}

/// Joins names as in "A, B and C", and replaces those beyond the limit by their number.
fn join_names(mut names: Vec<String>) -> String {
    let count = names.len();
    names.sort();
    names.truncate(MAX_NAMED_NODES);
    if count > MAX_NAMED_NODES {
        names.push(format!("{} more", count - MAX_NAMED_NODES));
    }
    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
}

/// Spells out a number below ten.
fn spell_number(count: usize) -> String {
    let words = ["no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"];
    words.get(count).map_or_else(|| count.to_string(), |word| (*word).into())
}

fn spell_count(count: usize, thing: &str) -> String {
    format!("{} {thing}{}", spell_number(count), if count == 1 { "" } else { "s" })
}
