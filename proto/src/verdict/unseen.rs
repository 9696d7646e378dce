//! Estimates the chance of a stripe that no report covers. A large cluster always lacks more nodes than a stripe has.

use super::{Heard, total};
use crate::id::NodeId;
use crate::member::MemberTable;
use crate::scheme::readability;
use crate::stripe::Scheme;

/// A smaller chance is not worth a word.
const NEGLIGIBLE: f64 = 1e-6;

/// A smaller chance allows a yes that says that it is no proof.
const SMALL: f64 = 1e-3;

/// How likely some stripe lies on certain nodes alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Chance {
    Negligible,
    Small,
    Real,
}

/// A cluster whose stripes all count as having the smallest `n`.
pub(super) struct Unseen<'a> {
    table: &'a MemberTable,
    n: usize,
    stripes: f64,
    /// The chance that the absent nodes leave a stripe unreadable, but with a holder that reports it.
    telltale: f64,
}

impl<'a> Unseen<'a> {
    pub(super) fn new(table: &'a MemberTable, heard: &Heard<'_>, absent: &[NodeId], n: usize, stripes: u64) -> Self {
        let margins = heard.values().flat_map(|status| &status.margin).filter(|it| it.narrowest == Some(n as u32));
        let mut ks: Vec<usize> = margins.map(|margin| margin.narrowest_k as usize).collect();
        // A large k improves the answer, so most holders must name it.
        ks.sort_unstable_by(|left, right| right.cmp(left));
        let scheme = ks.get(ks.len() / 2).and_then(|k| Scheme::new(*k, n.checked_sub(*k)?).ok());
        let (scheme, away) = (scheme.filter(|scheme| absent.len() > scheme.m()), share(table, absent));
        let telltale = scheme.map_or(0.0, |scheme| 1.0 - readability(scheme, 1.0 - away) - away.powi(n as i32));
        Self { table, n, stripes: stripes as f64 + 1.0, telltale }
    }

    /// The chance for these `nodes`, while no stripe is reported as unreadable.
    pub(super) fn on(&self, nodes: &[NodeId]) -> Chance {
        let each = if nodes.len() < self.n { 0.0 } else { share(self.table, nodes).powi(self.n as i32) };
        match each * self.stripes {
            ..=NEGLIGIBLE => Chance::Negligible,
            // An outage that hides one stripe would leave a thousand others unreadable in plain sight.
            any if any <= SMALL || each <= SMALL * self.telltale => Chance::Small,
            _ => Chance::Real,
        }
    }
}

/// The part of all shards that these nodes hold. The ring picks homes by weight, but no node twice.
fn share(table: &MemberTable, nodes: &[NodeId]) -> f64 {
    let weight = |node: NodeId| table.record(&node).map_or(0, |record| record.weight());
    let by_number = nodes.len() as f64 / table.electors().count().max(1) as f64;
    let (theirs, all) = (total(nodes.iter().copied().map(weight)), total(table.electors().map(weight)));
    by_number.max(theirs as f64 / all.max(1) as f64)
}
