//! Chooses the erasure coding scheme, and records the choice in the vault so that every device uses it.
//!
//! A *choice* is either a fixed scheme or *auto*, which lets the cluster's planner pick a scheme for the cluster's
//! size. It is an `Option<Scheme>`, in which `None` is auto. The vault's *record* of it is the name of an empty entry
//! in the snapshot tree, such as `scheme/4+4`. Layout: FORMAT.md, "Scheme".
//!
//! Each device also has a choice in its *profile* (its local settings). Normally it adopts the record. If the user has
//! chosen anew on this device, its next commit updates the record instead. `LastSeenRecord` tells the two cases apart.
//!
//! Older programs ignore the record. They copy the scheme of the newest commit's stripe into the profile instead. That
//! is the *metadata scheme*, with as many shards but more parity: 2+6 for 4+4, for example. It takes more space, so a
//! newer program on the same device does not treat it as the user's choice.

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
use crate::vault::tree::Scan;

/// Key prefix in the snapshot tree.
const KEY_PREFIX: &str = "scheme/";

/// All clusters larger than this have the same default scheme.
const MAX_DISTINCT_CLUSTER_SIZE: usize = 2 * availability::DEFAULT_SHARDS_LIMIT;

/// The name recorded when the planner decides.
const AUTO_NAME: &str = "auto";

/// The choice that a writer's pending commit records. `None` is auto.
pub(super) struct StagedChoice(Option<Scheme>);

/// What a profile knows about the vault's record. This decodes its field `noted`.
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
    fn from_profile(profile: &'a home::VaultSettings) -> Self {
        match profile.recorded_scheme_choice.as_deref() {
            None => Self::Never,
            Some("") => Self::NewChoicePending,
            Some(name) => Self::Named(name),
        }
    }
}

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

fn name_of(choice: Option<Scheme>) -> String {
    choice.map_or_else(|| AUTO_NAME.into(), |scheme| scheme.to_string())
}

/// Parses the key of a record. Returns `None` if it names no choice, and `Some(None)` for auto.
fn parse_choice(key: &[u8]) -> Option<Option<Scheme>> {
    let name = std::str::from_utf8(key.strip_prefix(KEY_PREFIX.as_bytes())?).ok()?;
    if name == AUTO_NAME { Some(None) } else { name.parse().ok().map(Some) }
}

/// Whether a profile's `best_scheme` looks like the metadata scheme that an older program has copied, given the
/// `recorded` choice. For auto, any cluster size up to `nodes` may have been the source.
fn is_copied_metadata_scheme(scheme: Scheme, recorded: Option<Scheme>, nodes: usize) -> bool {
    let automatic_schemes = |nodes| {
        let planner = SchemePlanner::for_identical_nodes(nodes, ASSUMED_UPTIME);
        [availability::default_scheme(nodes, ASSUMED_UPTIME), planner.best_scheme(), planner.recommended_scheme()]
    };
    match recorded {
        Some(fixed) => scheme != fixed && scheme == metadata_scheme(fixed),
        None => (1..=nodes.min(MAX_DISTINCT_CLUSTER_SIZE))
            .flat_map(automatic_schemes)
            .any(|automatic| scheme == metadata_scheme(automatic)),
    }
}

/// Returns the choice that a device adopts after reading the vault's record, or `None` if its profile stays unchanged.
fn choice_to_adopt(
    profile: &home::VaultSettings,
    recorded: Option<Scheme>,
    is_guest: bool,
    nodes: usize,
) -> Option<Option<Scheme>> {
    let keeps_own = match LastSeenRecord::from_profile(profile) {
        // A guest cannot record its choice. It keeps a new fixed one, but notes the current record.
        LastSeenRecord::NewChoicePending if is_guest => return Some(profile.scheme.or(recorded)),
        // That choice then lasts until the record changes.
        LastSeenRecord::Named(name) if is_guest => name == name_of(recorded),
        LastSeenRecord::Never if is_guest => false,
        // Any other device keeps a choice that it has yet to record: one made by a command,
        LastSeenRecord::NewChoicePending => true,
        // by editing the profile,
        LastSeenRecord::Named(name) => name != name_of(profile.scheme),
        // or with an older program.
        LastSeenRecord::Never => profile.scheme.is_some_and(|own| !is_copied_metadata_scheme(own, recorded, nodes)),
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
        // The empty name marks the choice as not recorded yet.
        self.session.change_profile(|profile| home::VaultSettings {
            scheme,
            recorded_scheme_choice: Some(String::new()),
            ..profile
        })
    }

    /// Adopts the choice that another device has recorded in this state. Every writer does this when it opens.
    pub async fn adopt_recorded(self, state: &State) -> Result<(), SessionError> {
        // There is nothing to adopt if the vault has no record, or that part of its tree is lost.
        let Some(recorded) = unless_lost(self.recorded_choice(state).await)?.flatten() else { return Ok(()) };
        let nodes = self.session.inner.cluster.members().ring().len();
        let Some(scheme) = choice_to_adopt(&self.session.inner.profile(), recorded, self.session.is_guest(), nodes)
        else {
            return Ok(());
        };
        if let Some(Err(error)) = scheme.map(|scheme| availability::check_cluster_size(scheme, nodes)) {
            tracing::warn!(%error, "the scheme that the vault records needs more nodes: keeping this device's");
            return Ok(());
        }
        self.session.change_profile(|profile| home::VaultSettings {
            scheme,
            recorded_scheme_choice: Some(name_of(recorded)),
            ..profile
        })
    }

    /// Returns the scheme for a writer that opens now. The planner's scheme gets less parity while too few nodes are up
    /// and have free space. An explicit choice loses parity shards if the cluster has shrunk, but at most half of them.
    #[must_use]
    pub fn effective(self) -> Scheme {
        let cluster = self.session.cluster();
        let nodes = cluster.members().ring().len();
        match self.chosen() {
            None => narrow_scheme(self.session.scheme(), cluster.count_writable()),
            // With fewer nodes than a write needs shards, the scheme stays, so that the writer reports it as too large.
            Some(chosen) if nodes < chosen.degraded_minimum() => chosen,
            Some(chosen) => Scheme::new(chosen.k(), failures_tolerated(chosen, nodes)).unwrap_or(chosen),
        }
    }

    /// Records the choice made by `set` in the vault now, rather than with this device's next commit.
    pub async fn record(self) -> Result<(), SessionError> {
        self.session.may_change()?;
        self.session.writer().await?.force_commit().await.map(drop)
    }

    /// Returns the scheme to write into the headers of stripes that are stored with `best_scheme`.
    ///
    /// In a cluster of two, a stripe stored as 1+1 may be signed as 1+2, so that repair can add a third copy once a
    /// third node joins. That does not apply to a vault with a quota, which reserves no space for that copy.
    pub(crate) fn header_scheme(self, scheme: Scheme) -> Scheme {
        let members = self.session.cluster().members();
        let has_quota = members.table().vault(&self.session.vault_id()).is_some_and(|cert| cert.quota() > 0);
        let plan = members.cluster_plan();
        let is_automatic = scheme == plan.scheme() && self.chosen().is_none();
        if is_automatic && !has_quota { plan.signed_scheme() } else { scheme }
    }

    /// Saves a choice in the profile, as one that the vault has recorded.
    pub(in crate::session) fn adopt_choice(self, scheme: Option<Scheme>) -> Result<(), SessionError> {
        self.session.change_profile(|profile| home::VaultSettings {
            scheme,
            recorded_scheme_choice: Some(name_of(scheme)),
            ..profile
        })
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
            if let Some(choice) = parse_choice(&key) {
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
    let profile = writer.session.inner.profile();
    if session.is_guest() || profile.recorded_scheme_choice.as_ref() == Some(&name_of(profile.scheme)) {
        return Ok(());
    }
    // If the record cannot be read, do not fail the commit over it: a later one records the choice.
    let Some(record_keys) = unless_lost(list_record_keys(writer).await)? else { return Ok(()) };
    let recorded = record_keys.iter().find_map(|key| parse_choice(key));
    let nodes = session.inner.cluster.members().ring().len();
    let is_legacy_profile = matches!(LastSeenRecord::from_profile(&profile), LastSeenRecord::Never);
    let is_copied = |scheme: Scheme| {
        is_legacy_profile && recorded.is_some_and(|recorded| is_copied_metadata_scheme(scheme, recorded, nodes))
    };
    let own_choice = profile.scheme.filter(|scheme| !is_copied(*scheme));
    // If the user never chose on this device, the record of other devices stands.
    let has_user_chosen = own_choice.is_some() || !is_legacy_profile;
    if has_user_chosen || recorded.is_none() {
        let new_key = Bytes::from([KEY_PREFIX, &name_of(own_choice)].concat());
        let removals = record_keys.into_iter().filter(|key| *key != new_key).map(|key| (key, None));
        let insertion = (new_key.clone(), Some(Entry::inline(EntryKind::File, Bytes::new())));
        writer.change_snapshots(removals.chain([insertion]).collect()).await?;
    }
    writer.staged_choice = Some(StagedChoice(own_choice));
    Ok(())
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

/// Saves the recorded choice in the profile. Call it once the commit has been acknowledged.
pub(super) fn confirm_choice(writer: &mut Writer) {
    let Some(StagedChoice(scheme)) = writer.staged_choice.take() else { return };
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
            let found = is_copied_metadata_scheme(scheme(adopted), chosen.map(scheme), nodes);
            assert_eq!(found, is_adopted, "{adopted} {chosen:?}");
        }
        for choice in [None, Some(scheme("5+3"))] {
            assert_eq!(parse_choice([KEY_PREFIX, &name_of(choice)].concat().as_bytes()), Some(choice));
        }
        assert_eq!(parse_choice(b"scheme/later"), None);
    }
}
