//! Reads the reports of nodes up to 0.3, which have no count.
//!
//! Such a node gives the fewest spare shards among the stripes that it holds, and the holders that it counted on. Each
//! of those that has gone since costs at most one shard.

use std::collections::BTreeSet;

use super::findings::{Amount, Findings};
use super::stripes::COUNT_OLD_MS;
use super::{Heard, SPARES, Stripes, mark};
use crate::id::{NodeId, VaultId};
use crate::member::MemberTable;
use crate::stripe::SHARDS_LIMIT;
use crate::wire::{Margin, RollCall, Share, StatusReply};

/// A node finds its peers within this time after its start.
const SETTLING_MS: u64 = 30_000;

/// What the older nodes report together.
pub(super) struct Older<'a> {
    table: &'a MemberTable,
    heard: &'a Heard<'a>,
    found: Findings,
    /// So many have a current report of all that they hold.
    pub current: usize,
    /// So many have found a holder that answers for every acknowledged stripe.
    pub vouching: usize,
    /// Some node does not say that it may have missed commits.
    pub has_caught_up: bool,
}

impl<'a> Older<'a> {
    pub(super) fn of(table: &'a MemberTable, heard: &'a Heard<'a>, sum: &Stripes) -> Self {
        let mut older =
            Self { table, heard, found: Findings::default(), current: 0, vouching: 0, has_caught_up: false };
        for status in heard.values().filter(|status| status.count.is_none()) {
            let is_current = match &status.margin {
                Some(margin) => older.add_margin(status, margin),
                None => older.add_histogram(status, sum),
            };
            older.has_caught_up |= status.roll_call.as_ref().is_none_or(|call| !call.lags);
            older.current += usize::from(is_current);
            older.found.is_understated |= !is_current;
            status.roll_call.iter().for_each(|call| older.add_roll_call(call));
        }
        older
    }

    /// The findings on a vault. These nodes do not report by vault, so it gets all but the amounts of the others.
    pub(super) fn on(&self, vault: VaultId) -> Findings {
        let part = |amount: &Amount| {
            let is_named = amount.vaults.contains(&vault);
            let bytes = if is_named { amount.bytes / amount.vaults.len() as u64 } else { 0 };
            Amount { bytes, vaults: is_named.then_some(vault).into_iter().collect() }
        };
        let weakest = part(&self.found.weakest);
        let unreadable = self.found.unreadable.as_ref().map(part);
        Findings { weakest, unreadable, ..self.found.clone() }
    }

    /// The nodes with these marks, each with its report. If two have the same mark, that can only lower a bound.
    fn named(&self, marks: &[u32]) -> Vec<(NodeId, Option<&'a StatusReply>)> {
        let marks = BTreeSet::from_iter(marks);
        let nodes = self.table.records().map(|record| record.node());
        nodes.filter(|node| marks.contains(&mark(&node.0))).map(|node| (node, self.heard.get(&node).copied())).collect()
    }

    fn amount(&self, share: Option<&Share>) -> Amount {
        let marks = BTreeSet::from_iter(share.iter().flat_map(|it| &it.vaults));
        let vaults = self.table.vaults();
        let vaults = vaults.map(|cert| cert.vault()).filter(|vault| marks.contains(&mark(&vault.0))).collect();
        Amount { bytes: share.map_or(0, |share| share.bytes), vaults }
    }

    /// Returns whether the margin is current.
    fn add_margin(&mut self, status: &StatusReply, margin: &Margin) -> bool {
        let is_settling = status.uptime_ms.saturating_sub(margin.age_ms) < SETTLING_MS;
        let too_few = if is_settling { self.heard.len() - 1 } else { self.heard.len() / 2 };
        let is_alarmed = margin.unreadable.is_some() || margin.doubtful || margin.spare == Some(0);
        // It has just started or is cut off, and misses members that do answer.
        if is_alarmed && margin.reached as usize <= too_few {
            return false;
        }
        let has_stayed = |it: &StatusReply| it.uptime_ms >= margin.age_ms;
        let holds = |it: &StatusReply| has_stayed(it) && it.shards > 0 && it.store.iter().all(|it| it.deleted == 0);
        let gone = self.named(&margin.holders).iter().filter(|(_, status)| !status.is_some_and(holds)).count()
            + self.named(&margin.possible).iter().filter(|(_, status)| !status.is_some_and(has_stayed)).count();
        self.found.is_understated |= gone > 0;
        // Absent nodes may have the rest of what looks like an interrupted upload.
        if let Some(spare) = if margin.doubtful { Some(-1) } else { margin.spare.map(i64::from) } {
            self.found.lower(spare.min(SHARDS_LIMIT as i64) - gone as i64, &self.amount(margin.weakest.as_ref()));
        }
        margin.unreadable.iter().for_each(|share| self.add_unreadable(share, margin.needed, &margin.awaited));
        let vital = self.named(&margin.vital).into_iter().filter_map(|(node, _)| self.table.record(&node));
        self.found.vital.extend(vital.map(|record| record.cert.zone().to_string()));
        status.shards == 0 || (!margin.partial && margin.age_ms <= COUNT_OLD_MS)
    }

    fn add_roll_call(&mut self, call: &RollCall) {
        call.missing.iter().for_each(|share| self.add_unreadable(share, 1, &call.awaited));
        let has_stayed = |(_, it): &(_, Option<&StatusReply>)| it.is_some_and(|it| it.uptime_ms >= call.age_ms);
        self.vouching += usize::from(call.covers_all && !call.lags && self.named(&call.keepers).iter().all(has_stayed));
    }

    /// Adds data that lacked `needed` of the `awaited` nodes. If so many of them answer now, it is counted again.
    fn add_unreadable(&mut self, share: &Share, needed: u32, awaited: &[u32]) {
        let (back, silent): (Vec<_>, Vec<_>) = self.named(awaited).into_iter().partition(|(_, it)| it.is_some());
        match needed.clamp(1, SHARDS_LIMIT as u32).saturating_sub(back.len() as u32) {
            0 => self.found.is_counting = true,
            needed => self.found.lose(&self.amount(Some(share)), needed, silent.into_iter().map(|(node, _)| node)),
        }
    }

    /// A node of 0.1 counts only the stripes that it is first for. Returns whether all nodes' counts are current.
    fn add_histogram(&mut self, status: &StatusReply, sum: &Stripes) -> bool {
        let spare = status.stripes_by_spare.iter().take(SPARES).position(|count| *count > 0).map(|it| it as i64);
        let is_doubtful = status.stripes_unconfirmed > 0 && sum.silent > 0;
        // Its histogram also counts shards that share a node.
        let bounds = [spare, (status.stripes_at_risk > 0).then_some(1), is_doubtful.then_some(-1)];
        bounds.into_iter().flatten().for_each(|spare| self.found.lower(spare, &Amount::default()));
        if status.stripes_unreadable > 0 {
            let silent = self.table.electors().filter(|node| !self.heard.contains_key(node));
            self.found.lose(&Amount::default(), 1, silent);
        }
        self.found.is_understated = true;
        sum.unsurveyed == 0 && sum.unknown == 0
    }
}
