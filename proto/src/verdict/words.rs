//! Picks the answer that the findings allow, and says it in the words of a vault's user.

use std::collections::BTreeSet;

use super::cluster::Cluster;
use super::entrances::Entrances;
use super::findings::{Amount, Findings};
use super::{Answer, Stripes, Verdict};
use crate::human::{many, rough};
use crate::id::{NodeId, VaultId};
use crate::quorum::HEAD_REPLICAS_LIMIT;
use crate::short::Reason;

/// Most machines that one sentence names.
const NAMED: usize = 6;

const BRING_BACK: &str = "Bring machines back, or check the network.";

const SHUT: &str = "no machine that is up can be reached from outside its home, so backups and restores may fail";

struct Case<'a> {
    cluster: &'a Cluster<'a>,
    found: &'a Findings,
    stripes: &'a Stripes,
    /// The findings are about the reader's own vault.
    is_own: bool,
}

/// The first rule that applies gives the verdict.
pub(super) fn verdict(cluster: &Cluster<'_>, found: &Findings) -> Verdict {
    verdict_for(cluster, found, false)
}

/// The same, for the owner of the data if it `is_own`.
pub(super) fn verdict_for(cluster: &Cluster<'_>, found: &Findings, is_own: bool) -> Verdict {
    let (stripes, case) = (&cluster.stripes, Case { cluster, found, stripes: &cluster.stripes, is_own });
    let unknown = |why: &str, advice| {
        said(Answer::Unknown, format!("Not known: {why}.{}", case.last_count()), Some(advice), None)
    };
    let careful =
        |why: &str, advice: &str, spare| said(Answer::Careful, format!("Careful: {why}."), Some(advice), spare);
    if let Some(amount) = &found.unreadable {
        return case.unreadable(amount);
    }
    match found.spare {
        _ if stripes.silent == stripes.members => unknown("no machine answers", BRING_BACK),
        _ if !found.hiding.is_empty() => unknown(
            &format!("some data may lie only on machines that do not answer: {}", case.names(&found.hiding)),
            "Bring them back. If they are gone for good, run 'potluck node lost', and 'potluck check' for each vault.",
        ),
        Some(..0) => {
            unknown("so many machines have just gone or restarted that some data may be unreadable", BRING_BACK)
        }
        // "Not known yet" would end with code 0, and so be better than Careful.
        Some(0) if found.is_counting => {
            unknown("machines have just found each other, and some data may be unreadable", "Ask again in a moment.")
        }
        Some(0) => case.thin(0),
        _ if found.is_counting => Verdict::pending("the machines are still counting what they hold"),
        Some(1) if cluster.is_thin(found) => case.thin(1),
        spare if case.is_shut() => careful(&case.shut(), &case.how_to_open(), spare),
        spare if !cluster.majority => careful(&format!("{}, so backups may fail", case.minority()), BRING_BACK, spare),
        _ if stripes.malformed > 0 => careful("some data cannot be repaired", remedy(Reason::Malformed), None),
        spare if !found.without_quorum.is_empty() => {
            careful(&format!("{}. What is stored can still be read", case.no_backups()), BRING_BACK, spare)
        }
        Some(spare) => case.safe(spare),
        None => said(Answer::Yes, "Yes. Nothing is stored yet.".into(), None, None),
    }
}

fn said(answer: Answer, text: String, advice: Option<&str>, spare: Option<i64>) -> Verdict {
    let may_fail = spare.and_then(|spare| spare.try_into().ok());
    Verdict { answer, text, advice: advice.map(String::from), may_fail, counting: false }
}

impl Case<'_> {
    fn unreadable(&self, amount: &Amount) -> Verdict {
        let (found, needed) = (self.found, self.found.needed as usize);
        let awaited = &found.awaited;
        let (names, verb) = (self.names(awaited), if needed == 1 { "is" } else { "are" });
        let bring = "Bring machines back. 'potluck check' names the files.";
        let (until, advice) = if awaited.len() < needed {
            (", as too many of its pieces are lost".into(), "'potluck check' names the files: back them up again.")
        } else if awaited.len() == needed {
            (format!(" until {names} {verb} back"), bring)
        } else {
            (format!(" until at least {} of these machines {verb} back: {names}", number(needed)), bring)
        };
        let text =
            format!("No: {} cannot be read{until}.{}{}", self.amount(amount), self.owners(amount), self.caveat());
        said(Answer::No, text, Some(advice), Some(0))
    }

    fn thin(&self, spare: i64) -> Verdict {
        let amount = self.amount(&self.found.weakest);
        // A machine that is away may still have the rest.
        let fate = if self.cluster.away.is_empty() { "may be lost" } else { "cannot be read" };
        let risk = match spare {
            0 => format!("if one more machine fails, {amount} {fate}"),
            _ => format!("one more machine may fail, after that {amount} {fate}"),
        };
        let advice = match (self.cluster.stuck, self.repair()) {
            _ if self.is_shut() => self.how_to_open(),
            (Some(reason), _) => self.remedy(reason).into(),
            (None, Some(repair)) => format!("Keep the machines on while {repair}."),
            (None, None) if !self.cluster.away.is_empty() => BRING_BACK.into(),
            (None, None) if self.stripes.queued > 0 || !self.cluster.replaced.is_empty() => {
                "Keep the machines on, so that repair can begin.".into()
            }
            (None, None) if self.stripes.members == 1 => {
                "One machine cannot keep a spare copy: add machines with 'potluck invite'. Then 'potluck vault recode \
                 --prune' spreads the older data."
                    .into()
            }
            (None, None) if self.is_own => {
                "Run 'potluck vault recode --prune'. If that changes nothing, add machines first.".into()
            }
            (None, None) => {
                "Its owner should run 'potluck vault recode --prune'. If that changes nothing, add machines first."
                    .into()
            }
        };
        let away = self.away().map(|away| format!(" {away}.")).unwrap_or_default();
        let also = if self.is_shut() {
            format!(" Also, {SHUT}.")
        } else if self.cluster.majority && !self.found.without_quorum.is_empty() {
            format!(" Also, {}.", self.no_backups())
        } else {
            String::new()
        };
        let text = format!("Careful: {risk}.{}{away}{also}{}", self.owners(&self.found.weakest), self.caveat());
        said(Answer::Careful, text, Some(&advice), Some(spare))
    }

    fn safe(&self, spare: i64) -> Verdict {
        let yes = match (self.cluster.stuck, self.repair()) {
            // All machines have a shard: one has left a stripe that was as wide as the cluster.
            (Some(Reason::TooFewNodes), _) if self.cluster.away.is_empty() => "Yes".into(),
            (Some(_), _) => "Yes, but repair cannot go on".into(),
            (None, Some(repair)) => format!("Yes, and {repair}"),
            (None, None) => "Yes".into(),
        };
        let text = match self.away() {
            Some(away) => format!("{yes}. {away}; {} more may fail.", number(spare as usize)),
            None => format!("{yes}. Any {} may fail.", counted(spare as usize, "machine")),
        };
        let advice = self.cluster.stuck.map(|reason| self.remedy(reason).into()).or_else(|| self.one_entrance());
        said(Answer::Yes, text + &self.zones(), advice.as_deref(), Some(spare))
    }

    /// What helps repair. While every machine is up, none can be brought back.
    fn remedy(&self, reason: Reason) -> &'static str {
        match reason {
            Reason::TooFewShards if self.cluster.away.is_empty() => "'potluck check' tells whether files are affected.",
            Reason::TooFewNodes if self.cluster.away.is_empty() => {
                "To replace the spare copies of a machine that has gone, add one."
            }
            Reason::CutOff if self.cluster.away.is_empty() => "Some machines miss each other: check the network.",
            _ => remedy(reason),
        }
    }

    /// A sentence about the zones that must not fail as a whole, if there are any.
    fn zones(&self) -> String {
        let zones = self.found.vital.iter().map(|zone| format!("'{}'", zone.escape_debug()));
        let which = match self.found.vital.len() {
            0 => return String::new(),
            1 => "the zone",
            _ => "one of the zones",
        };
        format!(" But if all machines of {which} {} fail together, some data cannot be read.", list(zones.collect()))
    }

    /// Which machines must return before every vault has a quorum of its head replicas again.
    fn no_backups(&self) -> String {
        let quorums = &self.found.without_quorum;
        let lacking = quorums.values().map(|quorum| quorum.needed - quorum.up).max().unwrap_or(0);
        let away: BTreeSet<NodeId> = quorums.values().flat_map(|quorum| quorum.away.iter().copied()).collect();
        // In a small cluster, all vaults have the same replicas.
        let whose = if self.is_own || self.cluster.members.len() <= HEAD_REPLICAS_LIMIT {
            String::new()
        } else {
            format!(" of {}", counted(quorums.len(), "vault"))
        };
        let verb = if lacking == 1 { "is" } else { "are" };
        let names = self.names(&away);
        format!(
            "no backup{whose} can be saved until at least {} of these machines {verb} back: {names}",
            number(lacking)
        )
    }

    fn is_shut(&self) -> bool {
        matches!(self.cluster.entrances, Entrances::Shut(_))
    }

    fn shut(&self) -> String {
        let away = self.away().map(|away| format!(". {away}")).unwrap_or_default();
        format!("{SHUT}{away}")
    }

    fn how_to_open(&self) -> String {
        let open = "open a port for another machine: 'potluck node doctor' says how.";
        match &self.cluster.entrances {
            Entrances::Shut(absent) if !absent.is_empty() => format!("Bring {} back, or {open}", self.names(absent)),
            _ => "Open a port for a machine: 'potluck node doctor' says how.".into(),
        }
    }

    /// A warning if one machine's failure would keep everybody out.
    fn one_entrance(&self) -> Option<String> {
        let Entrances::One(node) = self.cluster.entrances else { return None };
        Some(format!(
            "Only {} can be reached from outside: while it is away, a machine that starts cannot find the others. Open \
             a port for a second machine: 'potluck node doctor' says how.",
            self.names([&node])
        ))
    }

    fn repair(&self) -> Option<String> {
        let replaced = &self.cluster.replaced;
        let what = match replaced.len() {
            0 => "is missing".into(),
            1 => format!("was on the disk of {}", self.names(replaced)),
            _ => format!("was on the disks of {}", self.names(replaced)),
        };
        let left_ms = self.stripes.repairing_ms;
        (left_ms > 0).then(|| format!("repair puts back what {what}: {} left", time(left_ms)))
    }

    fn away(&self) -> Option<String> {
        match self.cluster.away.len() {
            0 => None,
            1 => Some(format!("The machine {} is away", self.names(&self.cluster.away))),
            2..=NAMED => Some(format!("The machines {} are away", self.names(&self.cluster.away))),
            away => Some(format!("{away} of {} machines are away", self.stripes.members)),
        }
    }

    /// A sentence about what cannot be seen from here, if anything.
    fn caveat(&self) -> String {
        match (self.cluster.majority, self.found.hiding.is_empty()) {
            (true, true) => String::new(),
            (false, true) => format!(" From here, {}.", self.minority()),
            (_, false) => format!(" From here, {}, and more data may be affected.", self.minority()),
        }
    }

    fn minority(&self) -> String {
        let Stripes { members, silent, .. } = self.stripes;
        format!("only {} of {members} machines can be reached", members - silent)
    }

    fn amount(&self, amount: &Amount) -> String {
        let bytes = match amount.bytes {
            0 => "some data".into(),
            bytes if self.found.is_understated => format!("about {} or more", rough(bytes)),
            bytes => rough(bytes),
        };
        match amount.vaults.len() {
            0 => bytes,
            vaults => format!("{bytes} of {}", counted(vaults, "vault")),
        }
    }

    /// A sentence about whose data this is, if there is more than one vault.
    fn owners(&self, amount: &Amount) -> String {
        let table = self.cluster.table;
        let owner = |vault: &VaultId| match table.owner_name(vault) {
            Some(name) => name.escape_debug().to_string(),
            None => format!("the vault {}", vault.short()),
        };
        let owners: BTreeSet<String> = amount.vaults.iter().map(owner).collect();
        if self.is_own || owners.is_empty() || table.vaults().count() == 1 {
            return String::new();
        }
        format!(" It belongs to {}.", list(owners.into_iter().collect()))
    }

    /// A sentence about the age of the last complete count, unless that is recent or there was none.
    fn last_count(&self) -> String {
        let age = self.cluster.complete_age_ms.filter(|ms| *ms >= 60_000);
        age.map(|ms| format!(" The last complete count was {} ago.", time(ms))).unwrap_or_default()
    }

    fn names<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
        let label = |node: &NodeId| self.cluster.labels.get(node).cloned().unwrap_or_else(|| node.short());
        list(nodes.into_iter().map(label).collect())
    }
}

fn time(ms: u64) -> String {
    match ms.div_ceil(60_000) {
        minutes @ ..120 => many(minutes, "minute", "minutes"),
        minutes @ 120..2880 => format!("{} hours", minutes.div_ceil(60)),
        minutes => format!("{} days", minutes.div_ceil(1440)),
    }
}

fn list(mut names: Vec<String>) -> String {
    let count = names.len();
    names.sort();
    names.truncate(NAMED);
    names.extend((count > NAMED).then(|| format!("{} more", count - NAMED)));
    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
}

fn remedy(reason: Reason) -> &'static str {
    match reason {
        Reason::Full => "Repair needs room: ask for more space.",
        Reason::Quota => "A quota stops repair on older machines: update them, or raise it ('potluck node quota').",
        Reason::TooFewNodes => "Repair needs more machines: bring some back, or add some.",
        Reason::Malformed => "A faulty program stored some data: back up the files again that 'potluck check' names.",
        Reason::Unknown => "Repair stops for a reason that this version does not know: update it.",
        Reason::CutOff | Reason::TooFewShards | Reason::Away | Reason::Repairing => BRING_BACK,
    }
}

fn number(count: usize) -> String {
    let words = ["no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"];
    words.get(count).map_or_else(|| count.to_string(), |word| (*word).into())
}

fn counted(count: usize, thing: &str) -> String {
    format!("{} {thing}{}", number(count), if count == 1 { "" } else { "s" })
}
