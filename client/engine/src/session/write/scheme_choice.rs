//! Chooses the erasure coding scheme, and records the choice in the vault so that every device uses it.
//!
//! A *choice* is an `Option<Scheme>`, in which `None` lets the *planner* pick a scheme for the cluster's size. The
//! vault's *record* of it is the name of an empty entry in the snapshot tree, such as `scheme/4+4`. Layout: FORMAT.md,
//! "Scheme".
//!
//! The device's *profile* (its local settings) holds its own choice. Its field `noted` has the name that the device
//! last saw recorded. That is empty after the user has made a new choice, and `None` if only older programs have run
//! here.
//!
//! Older programs ignore the record. They adopt the scheme of the newest commit's stripe instead, which has as many
//! shards but more parity and takes more space. A newer program on the same device undoes that.

use bytes::Bytes;
use potluck_proto::capacity::planner::{SchemePlanner, failures_tolerated, narrow_scheme};
use potluck_proto::coding::availability;
use potluck_proto::coding::availability::ASSUMED_UPTIME;
use potluck_proto::stripe::Scheme;

use super::writer::Writer;
use crate::local::home;
use crate::session::error::unless_lost;
use crate::session::{Session, SessionError, State};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::pack::metadata_scheme;
use crate::vault::tree::{Root, Scan};

/// Key prefix in the snapshot tree.
const KEY_PREFIX: &str = "scheme/";

/// All clusters larger than this have the same default scheme.
const MAX_DISTINCT_CLUSTER_SIZE: usize = 2 * availability::DEFAULT_SHARDS_LIMIT;

/// The name recorded when the planner decides.
const AUTO_NAME: &str = "auto";

/// Chooses and records the erasure coding scheme for the vault's new stripes.
#[derive(Clone, Copy)]
pub struct SchemeChoice<'a> {
    pub(in crate::session) session: &'a Session,
}

impl Session {
    /// Returns the handle for choosing the erasure coding scheme.
    #[must_use]
    pub fn scheme_choice(&self) -> SchemeChoice<'_> {
        SchemeChoice { session: self }
    }
}

fn name_of(chosen: Option<Scheme>) -> String {
    chosen.map_or_else(|| AUTO_NAME.into(), |scheme| scheme.to_string())
}

/// Parses a recorded choice; `None` if the name is not one.
fn chosen(name: &[u8]) -> Option<Option<Scheme>> {
    let name = std::str::from_utf8(name.strip_prefix(KEY_PREFIX.as_bytes())?).ok()?;
    if name == AUTO_NAME { Some(None) } else { name.parse().ok().map(Some) }
}

/// Whether `adopted` looks like a scheme that an older program adopted from a commit's stripe, given the real choice.
fn is_from_a_commit(adopted: Scheme, chosen: Option<Scheme>, nodes: usize) -> bool {
    let suggested = |nodes| {
        let planner = SchemePlanner::of_equals(nodes, ASSUMED_UPTIME);
        [availability::default_scheme(nodes, ASSUMED_UPTIME), planner.scheme(), planner.goal()]
    };
    match chosen {
        Some(chosen) => adopted != chosen && adopted == metadata_scheme(chosen),
        None => (1..=nodes.min(MAX_DISTINCT_CLUSTER_SIZE))
            .flat_map(suggested)
            .any(|scheme| adopted == metadata_scheme(scheme)),
    }
}

/// Returns the choice that a device adopts after reading the vault's record, or `None` if its profile stays unchanged.
///
/// An owner's device keeps a choice that it has yet to record. A guest cannot record one, so its own choice lasts until
/// the record changes.
fn choice_to_adopt(
    profile: &home::VaultSettings,
    recorded: Option<Scheme>,
    is_guest: bool,
    nodes: usize,
) -> Option<Option<Scheme>> {
    let keeps_own = match profile.noted.as_deref() {
        Some("") if is_guest => return Some(profile.scheme.or(recorded)),
        Some(noted) if is_guest => noted == name_of(recorded),
        Some(noted) => noted != name_of(profile.scheme),
        None => !is_guest && profile.scheme.is_some_and(|own| !is_from_a_commit(own, recorded, nodes)),
    };
    if keeps_own { None } else { Some(recorded) }
}

impl SchemeChoice<'_> {
    /// The scheme that was chosen for this vault on this device; `None` while the planner decides.
    #[must_use]
    pub fn chosen(self) -> Option<Scheme> {
        self.session.inner.profile().scheme
    }

    /// Sets the scheme for new stripes; `None` lets the planner decide. Existing stripes do not change.
    pub fn set(self, scheme: Option<Scheme>) -> Result<(), SessionError> {
        if let Some(scheme) = scheme {
            availability::check_cluster_size(scheme, self.session.inner.cluster.members().ring().len())?;
        }
        self.session.change_profile(|profile| home::VaultSettings { scheme, noted: Some(String::new()), ..profile })
    }

    /// Adopts the choice that another device has recorded in this state. Every writer does this when it opens.
    pub async fn follow(self, state: &State) -> Result<(), SessionError> {
        let Some(Some(recorded)) = unless_lost(self.recorded_choice(state).await)? else { return Ok(()) };
        let nodes = self.session.inner.cluster.members().ring().len();
        let Some(scheme) = choice_to_adopt(&self.session.inner.profile(), recorded, self.session.is_guest(), nodes)
        else {
            return Ok(());
        };
        if let Some(Err(error)) = scheme.map(|scheme| availability::check_cluster_size(scheme, nodes)) {
            tracing::warn!(%error, "the scheme that the vault records needs more nodes: keeping this device's");
            return Ok(());
        }
        self.session.change_profile(|profile| home::VaultSettings { scheme, noted: Some(name_of(recorded)), ..profile })
    }

    /// Returns the scheme for a writer that opens now. The planner's scheme gets less parity while too few nodes are up
    /// and have free space. An explicit choice loses parity shards if the cluster has shrunk, but at most half of them.
    #[must_use]
    pub fn effective(self) -> Scheme {
        let cluster = self.session.cluster();
        let nodes = cluster.members().ring().len();
        match self.chosen() {
            None => narrow_scheme(self.session.scheme(), cluster.count_writable()),
            Some(chosen) if nodes < chosen.degraded_minimum() => chosen,
            Some(chosen) => Scheme::new(chosen.k(), failures_tolerated(chosen, nodes)).unwrap_or(chosen),
        }
    }

    /// Records the choice made by `set` in the vault now, rather than with this device's next commit.
    pub async fn record(self) -> Result<(), SessionError> {
        self.session.may_change()?;
        self.session.writer().await?.force_commit().await.map(drop)
    }

    /// Returns the scheme to write into the headers of stripes that are stored with `scheme`. In a cluster of two, it
    /// may allow for a third copy that repair adds later, unless the vault has a quota, which reserves no space for
    /// that copy.
    pub(crate) fn signed_as(self, scheme: Scheme) -> Scheme {
        let members = self.session.cluster().members();
        let has_quota = members.table().vault(&self.session.vault_id()).is_some_and(|cert| cert.quota() > 0);
        let club = members.cluster_plan();
        if scheme == club.scheme() && self.chosen().is_none() && !has_quota { club.signed_scheme() } else { scheme }
    }

    /// Adopts the choice recorded in the vault.
    pub(in crate::session) fn adopt_choice(self, scheme: Option<Scheme>) -> Result<(), SessionError> {
        self.session.change_profile(|profile| home::VaultSettings { scheme, noted: Some(name_of(scheme)), ..profile })
    }

    /// The choice recorded in the vault. `Some(None)` lets the planner decide; `None` means that only older
    /// programs have written.
    pub(in crate::session) async fn recorded_choice(
        self,
        state: &State,
    ) -> Result<Option<Option<Scheme>>, SessionError> {
        let reader = self.session.reader(&State { root: state.snapshots.clone(), ..state.clone() });
        let mut scan = reader.scan(KEY_PREFIX.into());
        // Two devices may have recorded a choice concurrently. An explicit scheme sorts first and wins.
        while let Some((key, _)) = scan.next().await? {
            if let Some(chosen) = chosen(&key) {
                return Ok(Some(chosen));
            }
        }
        Ok(None)
    }

    /// Whether the state is empty, apart from the recorded choice.
    pub(super) async fn is_vault_empty(self, state: &State) -> Result<bool, SessionError> {
        Ok(state.root.is_none()
            && match &state.snapshots {
                None => true,
                Some(root) => root.count == 1 && unless_lost(self.recorded_choice(state).await)?.flatten().is_some(),
            })
    }
}

/// Records this device's choice in the next commit, unless it is already recorded.
pub(super) async fn stage_choice(writer: &mut Writer) -> Result<(), SessionError> {
    let session = writer.session.clone();
    let profile = writer.session.inner.profile();
    if session.is_guest() || profile.noted.as_ref() == Some(&name_of(profile.scheme)) {
        return Ok(());
    }
    let keys = session.inner.keys.clone();
    let mut recorded_keys: Vec<Bytes> = Vec::new();
    let snapshots: Root = writer.working.snapshots.clone();
    let mut scan = Scan::new(&keys, &snapshots, KEY_PREFIX.into());
    loop {
        match unless_lost(scan.next(&writer.upload).await.map_err(SessionError::from))? {
            Some(Some((key, _))) => recorded_keys.push(key),
            Some(None) => break,
            // Do not fail the commit over this: a later one records the choice.
            None => return Ok(()),
        }
    }
    let recorded = recorded_keys.iter().find_map(|key| chosen(key));
    let nodes = session.inner.cluster.members().ring().len();
    let is_adopted = |own: &Scheme| recorded.is_some_and(|recorded| is_from_a_commit(*own, recorded, nodes));
    // Discard a scheme that an older program merely adopted from a commit's stripe.
    let own = profile.scheme.filter(|own| profile.noted.is_some() || !is_adopted(own));
    // If the user never chose on this device, the choice of other devices stands.
    if recorded.is_none() || own.is_some() || profile.noted.is_some() {
        let key = Bytes::from([KEY_PREFIX, &name_of(own)].concat());
        let others = recorded_keys.into_iter().filter(|other| *other != key).map(|other| (other, None));
        let own = (key.clone(), Some(Entry::inline(EntryKind::File, Bytes::new())));
        writer.change_snapshots(others.chain([own]).collect()).await?;
    }
    writer.staged_choice = Some(own);
    Ok(())
}

/// Saves the recorded choice in the profile. Call it once the commit has been acknowledged.
pub(super) fn confirm_choice(writer: &mut Writer) {
    let Some(scheme) = writer.staged_choice.take() else { return };
    if let Err(error) = writer.session.scheme_choice().adopt_choice(scheme) {
        // The next commit records it again.
        tracing::warn!(%error, "cannot save the recorded scheme in the profile");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_wins_over_all_but_a_newer_choice() {
        use potluck_proto::id::{ClusterId, VaultId};
        let scheme = |text: &str| text.parse::<Scheme>().ok();
        for (own, noted, is_guest, then) in [
            ("1+1", Some("1+1"), false, Some("4+4")),
            ("auto", None, false, Some("4+4")),
            // An older program took this from a commit.
            ("2+6", None, false, Some("4+4")),
            // These were chosen here, by a command, by an older program and in the profile's file.
            ("1+1", Some(""), false, None),
            ("1+1", None, false, None),
            ("1+1", Some("auto"), false, None),
            ("1+1", Some(""), true, Some("1+1")),
            ("auto", Some(""), true, Some("4+4")),
            ("1+1", Some("4+4"), true, None),
            ("1+1", Some("auto"), true, Some("4+4")),
            ("1+1", None, true, Some("4+4")),
        ] {
            let cluster = ClusterId([1; 32]);
            let vault = VaultId([2; 32]);
            let noted = noted.map(String::from);
            let profile =
                home::VaultSettings { cluster, vault, scheme: scheme(own), noted, coded: None, sheet: Vec::new() };
            assert_eq!(
                choice_to_adopt(&profile, scheme("4+4"), is_guest, 12),
                then.map(scheme),
                "{profile:?} {is_guest}"
            );
        }
    }

    #[test]
    fn a_scheme_adopted_from_a_commit_does_not_count_as_a_choice() {
        let scheme = |text: &str| text.parse::<Scheme>().unwrap();
        for (adopted, chosen, nodes, is_adopted) in [
            ("2+6", None, 12, true),
            ("2+6", Some("4+4"), 12, true),
            ("2+6", Some("2+6"), 12, false),
            ("3+5", None, 12, false),
            ("1+3", Some("2+2"), 5, true),
            ("4+4", None, 12, false),
        ] {
            let found = is_from_a_commit(scheme(adopted), chosen.map(scheme), nodes);
            assert_eq!(found, is_adopted, "{adopted} {chosen:?}");
        }
        for choice in [None, Some(scheme("5+3"))] {
            assert_eq!(chosen([KEY_PREFIX, &name_of(choice)].concat().as_bytes()), Some(choice));
        }
        assert_eq!(chosen(b"scheme/later"), None);
    }
}
