//! The members of the cluster, each with the time of its last backup and the state of its machines.

use std::collections::BTreeMap;

use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::verdict::Overview;
use potluck_proto::wire;
use serde::{Deserialize, Serialize};

use crate::local::state_file::StateFile;
use crate::nightly::HOUR_MS;
use crate::session::Session;

/// One member.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Member {
    pub(crate) name: String,
    /// It is the member who asks.
    pub(crate) own: bool,
    /// `None` if its devices have told no node that answers.
    pub(crate) last_backup_ms: Option<u64>,
    /// It has agreed that the others are told when its backups stop.
    pub(crate) tells_club: bool,
    /// Each machine's name and state.
    pub(crate) machines: Vec<(String, &'static str)>,
    /// More about the same machines.
    pub(crate) nodes: Vec<MemberMachine>,
    /// The ids of its vaults.
    pub(crate) vaults: Vec<String>,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct MemberMachine {
    id: String,
    name: Option<String>,
    state: &'static str,
    used_bytes: u64,
    capacity_bytes: u64,
    invites: bool,
    vetted: bool,
    /// When this computer last found it up.
    seen_ms: Option<u64>,
}

/// When each machine was last up, by its short id.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct LastSeen(BTreeMap<String, u64>);

impl StateFile for LastSeen {
    const NAME: &str = "seen.json";
    const IS_DECISION: bool = false;
}

/// Notes the machines that are up, and returns when each was last.
fn note_seen(session: &Session, overview: &Overview) -> BTreeMap<String, u64> {
    let LastSeen(old) = session.folder().read_state().unwrap_or_default();
    let up = session.cluster().members().view().up;
    let hour_ms = session.now_ms() / HOUR_MS * HOUR_MS;
    let seen =
        |node: NodeId| Some((node.short(), up.contains(&node).then_some(hour_ms).or(old.get(&node.short()).copied())?));
    let new = BTreeMap::from_iter(overview.members.iter().filter_map(|machine| seen(machine.id)));
    if let Err(error) = session.folder().change_state(|LastSeen(saved)| saved.clone_from(&new)) {
        tracing::debug!(%error, "cannot note which machines are up");
    }
    new
}

/// The members by name. A vault without a known owner, and a zone without a vault, are members of their own.
pub(super) fn members(session: &Session, overview: &Overview, mut heard: Vec<wire::LastBackup>) -> Vec<Member> {
    let table = session.cluster().members().table();
    let mut members = BTreeMap::<String, Member>::new();
    heard.sort_by_key(|last| last.told_ms);
    let mut known = BTreeMap::<Option<VaultId>, (u64, bool)>::new();
    for last in heard {
        let (made_ms, tells_club) = known.entry(VaultId::from_slice(&last.vault)).or_default();
        (*made_ms, *tells_club) = (last.made_ms.max(*made_ms), last.tells_club);
    }
    let has_left = |vault: &VaultId| {
        let is_listed = |zone: &str| overview.members.iter().any(|machine| machine.zone == zone);
        table.admin_records().has_departed(vault)
            && table.admin_records().owner(vault).is_some_and(|owner| !is_listed(&owner.zone))
    };
    let is_member =
        |vault: &VaultId| !table.vault_states().ends(vault) && (*vault == session.vault_id() || !has_left(vault));
    for vault in table.vaults().map(|cert| cert.vault()).filter(is_member) {
        let zone = table.admin_records().owner(&vault).map_or_else(|| vault.short(), |owner| owner.zone.clone());
        let member = members.entry(zone).or_default();
        let (made_ms, tells_club) = known.remove(&Some(vault)).unwrap_or_default();
        member.name =
            table.admin_records().owner_name(&vault).map_or_else(|| format!("vault {}", vault.short()), String::from);
        member.vaults.push(vault.to_string());
        member.last_backup_ms = member.last_backup_ms.max(Some(made_ms).filter(|ms| *ms > 0));
        (member.own, member.tells_club) = (member.own || vault == session.vault_id(), member.tells_club || tells_club);
    }
    let seen_ms = note_seen(session, overview);
    let club = session.cluster().members().club();
    for machine in &overview.members {
        let new = || Member { name: machine.zone.clone(), ..Member::default() };
        let member = members.entry(machine.zone.clone()).or_insert_with(new);
        member.machines.push((machine.label.clone(), machine.state.name()));
        member.nodes.push(MemberMachine {
            id: machine.id.short(),
            name: machine.name.clone(),
            state: machine.state.name(),
            used_bytes: machine.used_bytes,
            capacity_bytes: machine.capacity_bytes,
            invites: club.inviters().any(|inviter| inviter == machine.id),
            vetted: session.cluster().members().is_vetted(&machine.id),
            seen_ms: seen_ms.get(&machine.id.short()).copied(),
        });
    }
    members.into_values().collect()
}
