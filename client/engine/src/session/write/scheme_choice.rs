//! Chooses the erasure coding scheme, and records the choice in the vault so that every device uses it.
//!
//! The vault's *record* of the choice is the name of an empty entry in the snapshot tree, such as `scheme/4+4` or
//! `scheme/auto`. Layout: FORMAT.md, "Scheme". Each device also has a choice in its local settings. Normally it adopts
//! the record. If the user has chosen anew on this device, its next commit updates the record instead.
//!
//! | function | returns |
//! |---|---|
//! | `chosen` | the user's fixed scheme, if there is one |
//! | `Session::scheme` | that scheme, or else the one that the *planner* picks for the cluster's nodes |
//! | `effective` | the scheme that a writer can use with the nodes that are up now |
//! | `header_scheme` | the scheme that the writer's stripe headers name |
//!
//! Older programs ignore the record, and copy the scheme of the newest commit's stripe into the settings. That is the
//! *metadata scheme*, with as many shards but more parity: 2+6 for 4+4, for example. It takes more space, so it must
//! not be mistaken for the user's choice.

use bytes::Bytes;
use potluck_proto::capacity::planner::{SchemePlanner, failures_tolerated, narrow_scheme};
use potluck_proto::coding::availability;
use potluck_proto::coding::availability::ASSUMED_UPTIME;
use potluck_proto::stripe::Scheme;

use super::scheme_record::{Choice, KEY_PREFIX};
use super::writer::Writer;
use crate::local::home;
use crate::session::error::unless_lost;
use crate::session::{Session, SessionError, State};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::pack::metadata_scheme;
use crate::vault::tree::Scan;

/// All clusters larger than this have the same default scheme.
const MAX_DISTINCT_CLUSTER_SIZE: usize = 2 * availability::DEFAULT_SHARDS_LIMIT;

/// The name in a device's settings while its user's choice is not recorded yet.
const PENDING_NAME: &str = "";

/// What a device's settings know about the vault's record, decoded from `recorded_scheme_choice`.
#[derive(Clone, Copy)]
enum LastSeenRecord<'a> {
    /// Only older programs have run on this device.
    Never,
    /// The user has made a new choice here, which is not recorded yet.
    NewChoicePending,
    /// The device last saw the choice with this name recorded.
    Named(&'a str),
}

impl<'a> LastSeenRecord<'a> {
    fn from_settings(settings: &'a home::VaultSettings) -> Self {
        match settings.recorded_scheme_choice.as_deref() {
            None => Self::Never,
            Some(PENDING_NAME) => Self::NewChoicePending,
            Some(name) => Self::Named(name),
        }
    }
}

/// A handle for choosing and recording the erasure coding scheme for the vault's new stripes.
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

/// Whether a `scheme` in the settings is the metadata scheme of the `recorded` choice, so that an older program has
/// probably copied it. If that choice is auto, the automatic schemes of all cluster sizes up to `node_count` are tried.
fn is_copied_metadata_scheme(scheme: Scheme, recorded: Choice, node_count: usize) -> bool {
    let automatic_schemes = |size| {
        let planner = SchemePlanner::for_identical_nodes(size, ASSUMED_UPTIME);
        // Older programs left no node spare, so their default is today's for one more node.
        let without_spare_node = SchemePlanner::for_identical_nodes(size + 1, ASSUMED_UPTIME).recommended_scheme();
        let mut schemes = vec![availability::default_scheme(size, ASSUMED_UPTIME), planner.best_scoring_scheme()];
        if without_spare_node.n() <= size {
            schemes.push(without_spare_node);
        }
        schemes
    };
    match recorded {
        Choice::Fixed(fixed) => scheme != fixed && scheme == metadata_scheme(fixed),
        Choice::Auto => (1..=node_count.min(MAX_DISTINCT_CLUSTER_SIZE))
            .flat_map(automatic_schemes)
            .any(|automatic| scheme == metadata_scheme(automatic)),
    }
}

/// Returns the choice that a guest saves after reading the vault's record, or `None` if its settings stay unchanged. A
/// guest cannot record a choice, so a fixed one that its user has made lasts only until the record changes.
fn choice_for_guest(settings: &home::VaultSettings, recorded: Choice) -> Option<Choice> {
    match LastSeenRecord::from_settings(settings) {
        LastSeenRecord::NewChoicePending => Some(settings.scheme.map_or(recorded, Choice::Fixed)),
        LastSeenRecord::Named(name) if name == recorded.name() => None,
        LastSeenRecord::Named(_) | LastSeenRecord::Never => Some(recorded),
    }
}

/// Like `choice_for_guest`, for any other device. It adopts the record, unless it has a choice of its own to record.
fn choice_for_owner(settings: &home::VaultSettings, recorded: Choice, node_count: usize) -> Option<Choice> {
    let has_unrecorded_choice = match LastSeenRecord::from_settings(settings) {
        LastSeenRecord::NewChoicePending => true,
        // The user may have edited the settings file.
        LastSeenRecord::Named(name) => name != Choice::from_fixed_scheme(settings.scheme).name(),
        // The user may have chosen with an older program.
        LastSeenRecord::Never => {
            settings.scheme.is_some_and(|scheme| !is_copied_metadata_scheme(scheme, recorded, node_count))
        }
    };
    if has_unrecorded_choice { None } else { Some(recorded) }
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
        self.session.change_settings(|settings| home::VaultSettings {
            scheme,
            recorded_scheme_choice: Some(PENDING_NAME.into()),
            ..settings
        })
    }

    /// Adopts the choice that another device has recorded in this state. Every writer does this when it opens.
    pub async fn adopt_recorded(self, state: &State) -> Result<(), SessionError> {
        // There is nothing to adopt if the vault has no record, or that part of its tree is lost.
        let Some(recorded) = unless_lost(self.recorded_choice(state).await)?.flatten() else { return Ok(()) };
        let node_count = self.session.inner.cluster.members().ring().len();
        let settings = self.session.inner.profile();
        let new_choice = if self.session.is_guest() {
            choice_for_guest(&settings, recorded)
        } else {
            choice_for_owner(&settings, recorded, node_count)
        };
        let Some(new_choice) = new_choice else { return Ok(()) };
        if let Choice::Fixed(scheme) = new_choice
            && let Err(error) = availability::check_cluster_size(scheme, node_count)
        {
            tracing::warn!(%error, "the scheme that the vault records needs more nodes: keeping this device's");
            return Ok(());
        }
        self.session.change_settings(|settings| home::VaultSettings {
            scheme: new_choice.fixed_scheme(),
            recorded_scheme_choice: Some(recorded.name()),
            ..settings
        })
    }

    /// Returns the scheme for a writer that opens now.
    ///
    /// - The planner's scheme gets less parity while too few nodes are up and have free space.
    /// - A fixed scheme loses parity shards if the cluster has shrunk, but at most half of them.
    #[must_use]
    pub fn effective(self) -> Scheme {
        let cluster = self.session.cluster();
        let nodes = cluster.members().ring().len();
        match self.chosen() {
            None => narrow_scheme(self.session.scheme(), cluster.count_writable()),
            // With fewer nodes than a write needs shards, the scheme stays, so that the writer reports it as too large.
            Some(chosen) if nodes < chosen.degraded_minimum() => chosen,
            // Keep as many parity shards as the scheme tolerates failures on this many nodes.
            Some(chosen) => Scheme::new(chosen.k(), failures_tolerated(chosen, nodes)).unwrap_or(chosen),
        }
    }

    /// Records the choice made by `set` in the vault now, rather than with this device's next commit.
    pub async fn record(self) -> Result<(), SessionError> {
        self.session.require_change_right()?;
        self.session.writer().await?.force_commit().await.map(drop)
    }

    /// Returns the scheme to write into the headers of stripes that are stored with `scheme`.
    ///
    /// In a cluster of two, a stripe stored as 1+1 may be signed as 1+2, so that repair can add a third copy once a
    /// third node joins. That does not apply to a vault with a quota, which reserves no space for that copy.
    pub(crate) fn header_scheme(self, scheme: Scheme) -> Scheme {
        let members = self.session.cluster().members();
        let has_quota = members.table().vault(&self.session.vault_id()).is_some_and(|cert| cert.quota() > 0);
        let plan = members.capacity_model();
        let is_automatic = scheme == plan.scheme() && self.chosen().is_none();
        if is_automatic && !has_quota { plan.header_scheme() } else { scheme }
    }

    /// Saves a choice in the settings, as one that the vault has recorded.
    pub(in crate::session) fn adopt_choice(self, choice: Choice) -> Result<(), SessionError> {
        self.session.change_settings(|settings| home::VaultSettings {
            scheme: choice.fixed_scheme(),
            recorded_scheme_choice: Some(choice.name()),
            ..settings
        })
    }

    /// The choice recorded in the vault, or `None` if only older programs have written.
    pub(in crate::session) async fn recorded_choice(self, state: &State) -> Result<Option<Choice>, SessionError> {
        // This reader scans the snapshot tree instead of the live files.
        let reader = self.session.reader(&State { root: state.snapshots.clone(), ..state.clone() });
        let mut scan = reader.scan(KEY_PREFIX.into());
        // Two devices may have recorded a choice concurrently. An explicit scheme sorts first and wins.
        while let Some((key, _)) = scan.next().await? {
            if let Some(choice) = Choice::from_key(&key) {
                return Ok(Some(choice));
            }
        }
        Ok(None)
    }

    /// Whether the state is empty, apart from the recorded choice.
    pub(super) async fn is_vault_empty(self, state: &State) -> Result<bool, SessionError> {
        if state.root.is_some() {
            return Ok(false);
        }
        let Some(snapshots) = &state.snapshots else { return Ok(true) };
        Ok(snapshots.count == 1 && unless_lost(self.recorded_choice(state).await)?.flatten().is_some())
    }
}

/// Records this device's choice in the next commit, unless it is already recorded.
pub(super) async fn stage_choice(writer: &mut Writer) -> Result<(), SessionError> {
    let session = writer.session.clone();
    let settings = session.inner.profile();
    let local_choice = Choice::from_fixed_scheme(settings.scheme);
    if session.is_guest() || settings.recorded_scheme_choice.as_ref() == Some(&local_choice.name()) {
        return Ok(());
    }
    // If the record cannot be read, do not fail the commit over it: a later one records the choice.
    let Some(record_keys) = unless_lost(list_record_keys(writer).await)? else { return Ok(()) };
    let recorded = record_keys.iter().find_map(|key| Choice::from_key(key));
    let node_count = session.inner.cluster.members().ring().len();
    let user_choice = user_choice(&settings, recorded, node_count);
    let choice = user_choice.unwrap_or(Choice::Auto);
    // Replace the records by this choice. If this device has no choice, an existing record stays.
    if user_choice.is_some() || recorded.is_none() {
        let new_key = Bytes::from([KEY_PREFIX, &choice.name()].concat());
        let removals = record_keys.into_iter().filter(|key| *key != new_key).map(|key| (key, None));
        let insertion = (new_key.clone(), Some(Entry::inline(EntryKind::File, Bytes::new())));
        writer.change_snapshots(removals.chain([insertion]).collect()).await?;
    }
    writer.staged_choice = Some(choice);
    Ok(())
}

/// Returns the choice in this device's settings, whether the user made it here or the device adopted it. If only older
/// programs have written the settings, they count only if they have a fixed scheme that is no copied metadata scheme.
fn user_choice(settings: &home::VaultSettings, recorded: Option<Choice>, node_count: usize) -> Option<Choice> {
    if !matches!(LastSeenRecord::from_settings(settings), LastSeenRecord::Never) {
        return Some(Choice::from_fixed_scheme(settings.scheme));
    }
    let scheme = settings.scheme?;
    let is_copied = recorded.is_some_and(|recorded| is_copied_metadata_scheme(scheme, recorded, node_count));
    if is_copied { None } else { Some(Choice::Fixed(scheme)) }
}

/// Returns the keys of the records in the writer's snapshot tree. Concurrent commits may have left several.
async fn list_record_keys(writer: &Writer) -> Result<Vec<Bytes>, SessionError> {
    let mut scan = Scan::new(&writer.session.inner.keys, &writer.working.snapshots, KEY_PREFIX.into());
    let mut record_keys = Vec::new();
    while let Some((key, _)) = scan.next(&writer.upload).await? {
        record_keys.push(key);
    }
    Ok(record_keys)
}

/// Saves the recorded choice in the settings. Call it once the commit has been acknowledged.
pub(super) fn confirm_choice(writer: &mut Writer) {
    let Some(choice) = writer.staged_choice.take() else { return };
    if let Err(error) = writer.session.scheme_choice().adopt_choice(choice) {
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
        for (own, recorded_scheme_choice, is_guest, then) in [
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
            let recorded_scheme_choice = recorded_scheme_choice.map(String::from);
            let profile = home::VaultSettings {
                cluster,
                vault,
                scheme: scheme(own),
                recorded_scheme_choice,
                weakest_scheme_in_use: None,
                sheet: Vec::new(),
            };
            let recorded = Choice::from_fixed_scheme(scheme("4+4"));
            let adopted =
                if is_guest { choice_for_guest(&profile, recorded) } else { choice_for_owner(&profile, recorded, 12) };
            assert_eq!(adopted.map(Choice::fixed_scheme), then.map(scheme), "{profile:?} {is_guest}");
        }
    }

    #[test]
    fn a_scheme_adopted_from_a_commit_does_not_count_as_a_choice() {
        let scheme = |text: &str| text.parse::<Scheme>().unwrap();
        for (adopted, chosen, nodes, is_adopted) in [
            ("2+6", None, 12, true),
            ("2+6", None, 8, true),
            ("2+6", Some("4+4"), 12, true),
            ("2+6", Some("2+6"), 12, false),
            ("3+5", None, 12, false),
            ("1+3", Some("2+2"), 5, true),
            ("4+4", None, 12, false),
        ] {
            let found =
                is_copied_metadata_scheme(scheme(adopted), Choice::from_fixed_scheme(chosen.map(scheme)), nodes);
            assert_eq!(found, is_adopted, "{adopted} {chosen:?}");
        }
        for choice in [Choice::Auto, Choice::Fixed(scheme("5+3"))] {
            assert_eq!(Choice::from_key([KEY_PREFIX, &choice.name()].concat().as_bytes()), Some(choice));
        }
        assert_eq!(Choice::from_key(b"scheme/later"), None);
    }
}
