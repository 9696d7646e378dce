//! This node's part in the members' shares. `history` makes its figures change slowly, and
//! [`self::task`] asks the other nodes while devices store here. The quotas then enforce the result.

pub(crate) mod history;
pub(crate) mod task;
pub(crate) mod usage_report;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use potluck_proto::id::VaultId;
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::history::History;
use crate::membership::View;
use crate::store::{Held, VaultTag};

/// No share claims one part in so many of a disk.
const UNCLAIMED: u64 = 5;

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
    /// As of the last pass, with the moves since.
    pub(crate) uncharged: Mutex<Uncharged>,
    pub(crate) balances: Mutex<BTreeMap<VaultId, Balance>>,
    pub(crate) wanted: Notify,
}

impl Bookkeeper {
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        let history = Mutex::new(History::read(folder)?);
        Ok(Self { history, uncharged: Mutex::default(), balances: Mutex::default(), wanted: Notify::new() })
    }

    /// How a vault that is storing here stands, if that is known. This also asks for a new round.
    pub(crate) fn balance(&self, vault: &VaultId) -> Option<Balance> {
        self.wanted.notify_one();
        self.balances.lock().get(vault).copied()
    }
}

/// The bytes here that no member pays for: second copies that the nodes keep for their own reasons, such as vetting,
/// and a founder's first backups after they have been stored again with parity.
#[derive(Debug, Default)]
pub(crate) struct Uncharged {
    by_vault: BTreeMap<VaultTag, u64>,
    /// Any member could write data without parity and prune it. So that takes only the room that no share claims.
    left_for_first_forms: u64,
}

impl Uncharged {
    pub(crate) fn new(view: &View) -> Self {
        let own = view.table.record(&view.me).filter(|_| view.ring.len() > 1);
        Self { by_vault: BTreeMap::new(), left_for_first_forms: own.map_or(0, |record| record.weight() / UNCLAIMED) }
    }

    pub(crate) fn add(&mut self, vault: VaultTag, bytes: u64) {
        *self.by_vault.entry(vault).or_default() += bytes;
    }

    pub(crate) fn remove(&mut self, copy: &Held) {
        self.by_vault.entry(copy.vault).and_modify(|bytes| *bytes = bytes.saturating_sub(copy.len.into()));
    }

    /// Adds a shard without parity that only its vault's delay keeps.
    pub(crate) fn add_first_form(&mut self, shard: &Held) {
        let bytes = self.left_for_first_forms.min(shard.len.into());
        self.left_for_first_forms -= bytes;
        self.add(shard.vault, bytes);
    }

    pub(crate) fn of(&self, vault: &VaultId) -> u64 {
        self.by_vault.get(&vault.into()).copied().unwrap_or(0)
    }
}
