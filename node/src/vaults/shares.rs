//! This node's part in the members' shares. `history` makes its figures change slowly, and
//! [`crate::upkeep::shares`] asks the other nodes while devices store here. The quotas then enforce the result.

pub(crate) mod history;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{Digest, VaultId};
use potluck_proto::planner::Planner;
use potluck_proto::shares::Disks;
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::history::History;
use crate::membership::View;

/// The pause between two rounds of asking.
pub(crate) const PAUSE: Duration = Duration::from_secs(10);

/// How a vault stood at the last round, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Balance {
    /// What it had on this node.
    pub(crate) here: u64,
    /// What its member had on all nodes, and was allowed there.
    pub(crate) taken: u64,
    pub(crate) allowed: u64,
    pub(crate) at: Instant,
}

impl Balance {
    /// Whether a put may be refused for good on these figures.
    pub(crate) fn is_current(&self) -> bool {
        self.at.elapsed() < 2 * PAUSE
    }
}

pub(crate) struct Bookkeeper {
    pub(crate) history: Mutex<History>,
    /// For the table with this digest. The planner takes milliseconds.
    disks: Mutex<Option<(Digest, Arc<Disks>)>>,
    pub(crate) balances: Mutex<BTreeMap<VaultId, Balance>>,
    pub(crate) wanted: Notify,
}

impl Bookkeeper {
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        let history = Mutex::new(History::read(folder)?);
        Ok(Self { history, disks: Mutex::default(), balances: Mutex::default(), wanted: Notify::new() })
    }

    /// How a vault that is storing here stands, if that is known. This also asks for a new round.
    pub(crate) fn balance(&self, vault: &VaultId) -> Option<Balance> {
        self.wanted.notify_one();
        self.balances.lock().get(vault).copied()
    }

    pub(crate) fn disks(&self, View { table, digest, .. }: &View) -> Arc<Disks> {
        let mut known = self.disks.lock();
        known.take_if(|(of, _)| of != digest);
        known.get_or_insert_with(|| (*digest, Arc::new(Disks::of(table, Planner::of(table).scheme())))).1.clone()
    }
}
