//! *Notes*: the records about a vault's computers. They are small entries in the snapshot tree, and can be trusted
//! because a guest (a device that only reads or adds snapshots) cannot write them.
//!
//! Each note is about one device. A computer may have two devices, its main key and a guest key for nightly backups, so
//! the getters take the set of a computer's devices.
//!
//! A note's key in that tree ends in the hash of its text, so concurrent writers never collide. Where their notes
//! disagree, the reader chooses the one that keeps more data. Layout: FORMAT.md, "Computers".

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use bytes::Bytes;
use potluck_proto::id::DeviceId;
use serde::{Deserialize, Serialize};

use super::DELETED_FILE_RETENTION_MS;
use super::retention::RetentionPreference;
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::vault::entry::{Content, Entry, EntryKind};
use crate::vault::tree::TreeChange;

/// Key prefix in the snapshot tree.
const FOLDER: &str = "computer/";

/// One statement about a computer. Times are in milliseconds since 1970, and devices are named by their ids.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ComputerNote {
    /// Its host name.
    Name(String),
    /// Its device for nightly backups.
    #[serde(rename = "nightly")]
    NightlyDevice(String),
    /// The settings of its agent, which may prune.
    #[serde(rename = "rule")]
    AgentSettings(NotedAgentSettings),
    /// A series of snapshots (those with the same signer, paths and tags) that its agent has made on a schedule.
    Series {
        /// The id of the series.
        id: String,
        /// The time of its last snapshot, once it has ended. Later backups of those folders count as manual ones.
        until_ms: Option<u64>,
    },
    /// A large loss. The snapshot from before it is protected from retention.
    Loss(LargeLoss),
    /// Another computer has replaced it.
    Successor {
        /// That computer's device.
        device: String,
        /// When that was.
        since_ms: u64,
    },
    /// When the user was notified that retention will be applied to its backups.
    #[serde(rename = "announced")]
    RetentionNotified(u64),
}

/// The settings of an agent that may prune.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotedAgentSettings {
    /// Whether it applies retention, and with which periods.
    #[serde(rename = "wish")]
    pub(crate) retention: RetentionPreference,
    /// It also makes backups.
    pub(crate) backs_up: bool,
}

/// Many files of a computer were deleted or rewritten between two backups. Times are in milliseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeLoss {
    /// When it was found.
    pub(crate) found_ms: u64,
    /// The time of the snapshot that still has the files.
    #[serde(rename = "before_ms")]
    pub(crate) baseline_ms: u64,
    /// That snapshot's id. Older versions did not note it.
    #[serde(default)]
    #[serde(rename = "before")]
    pub baseline_id: Option<String>,
    /// The number of files.
    pub files: u64,
}

impl LargeLoss {
    /// Returns whether the snapshot from before the loss is still protected from retention.
    pub(crate) fn is_within_protection_period(&self, now_ms: u64) -> bool {
        now_ms < self.found_ms.saturating_add(DELETED_FILE_RETENTION_MS)
    }

    /// Returns whether this is the snapshot from before the loss. Retagging changes a snapshot's id, but not its time.
    pub(crate) fn has_baseline(&self, listed: &ListedSnapshot) -> bool {
        self.baseline_ms == listed.snapshot.time_ms
    }
}

impl ComputerNote {
    /// Decodes the note in an entry. Returns `None` if this version does not know its kind.
    #[must_use]
    pub fn of(entry: &Entry) -> Option<Self> {
        let Content::Inline(text) = &entry.content else { return None };
        serde_json::from_slice(text).ok()
    }

    fn text(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// A note, and the device that it is about.
#[derive(Debug)]
struct DeviceNote {
    about: DeviceId,
    note: ComputerNote,
}

impl DeviceNote {
    fn of(key: &[u8], entry: &Entry) -> Option<Self> {
        let (device, _) = std::str::from_utf8(key).ok()?.strip_prefix(FOLDER)?.split_once('/')?;
        Some(Self { about: device.parse().ok()?, note: ComputerNote::of(entry)? })
    }
}

/// The notes of one state of the vault, with any changes that are not committed yet.
#[derive(Debug, Default)]
pub(crate) struct ComputerNotes {
    by_key: BTreeMap<Bytes, DeviceNote>,
    /// The keys that are already committed.
    committed_keys: BTreeSet<Bytes>,
}

impl ComputerNotes {
    /// Reads all notes. It fails if any may be missing, because each of them may protect a snapshot.
    pub(crate) async fn read_all(session: &Session, state: &State) -> Result<Self, SessionError> {
        let skips_unreadable = false;
        Self::list(session, state, skips_unreadable).await
    }

    /// Reads the notes that are available now, and skips the others.
    pub(crate) async fn read_available(session: &Session, state: &State) -> Result<Self, SessionError> {
        let skips_unreadable = true;
        Self::list(session, state, skips_unreadable).await
    }

    async fn list(session: &Session, state: &State, skips_unreadable: bool) -> Result<Self, SessionError> {
        let read =
            |key: &Bytes, entry: &Entry| Ok(DeviceNote::of(key, entry).map(|device_note| (key.clone(), device_note)));
        let by_key =
            BTreeMap::from_iter(session.snapshot_list().list_records(state, FOLDER, skips_unreadable, read).await?.0);
        Ok(Self { committed_keys: by_key.keys().cloned().collect(), by_key })
    }

    /// Applies `pick` to the notes about these devices, and collects its results.
    fn collect_notes<'a, T>(
        &'a self,
        devices: &BTreeSet<DeviceId>,
        pick: impl Fn(&'a ComputerNote) -> Option<T>,
    ) -> Vec<T> {
        self.by_key
            .values()
            .filter(|device_note| devices.contains(&device_note.about))
            .filter_map(|device_note| pick(&device_note.note))
            .collect()
    }

    /// Returns the devices that have notes.
    pub(crate) fn devices(&self) -> BTreeSet<DeviceId> {
        self.by_key.values().map(|device_note| device_note.about).collect()
    }

    /// Returns the devices of each computer that has noted its agent's settings.
    pub(crate) fn computers(&self) -> Vec<BTreeSet<DeviceId>> {
        let nightly_device = |note: &ComputerNote| match note {
            ComputerNote::NightlyDevice(id) => id.parse::<DeviceId>().ok(),
            _ => None,
        };
        let mut computers = Vec::new();
        for DeviceNote { about: main_device, note } in self.by_key.values() {
            if matches!(note, ComputerNote::AgentSettings(_)) {
                let nightly_devices = self.collect_notes(&[*main_device].into(), nightly_device);
                computers.push(nightly_devices.into_iter().chain([*main_device]).collect());
            }
        }
        computers
    }

    /// Returns the computer's host name.
    pub(super) fn name(&self, devices: &BTreeSet<DeviceId>) -> Option<&str> {
        self.collect_notes(devices, |note| if let ComputerNote::Name(name) = note { Some(name.as_str()) } else { None })
            .pop()
    }

    /// Returns the agent's settings. Concurrent notes are merged so that the most data is kept.
    pub(super) fn agent_settings(&self, devices: &BTreeSet<DeviceId>) -> Option<NotedAgentSettings> {
        let noted = self.collect_notes(devices, |note| match note {
            ComputerNote::AgentSettings(settings) => Some(*settings),
            _ => None,
        });
        noted.into_iter().reduce(|one, other| NotedAgentSettings {
            retention: one.retention.longer(other.retention),
            backs_up: one.backs_up || other.backs_up,
        })
    }

    /// Returns the id of each series, with its end if it has one. Of concurrent notes, the earliest end counts.
    pub(crate) fn series(&self, devices: &BTreeSet<DeviceId>) -> BTreeMap<String, Option<u64>> {
        let noted = self.collect_notes(devices, |note| match note {
            ComputerNote::Series { id, until_ms } => Some((id.clone(), *until_ms)),
            _ => None,
        });
        let mut series = BTreeMap::<_, Option<u64>>::new();
        for (id, until_ms) in noted {
            let end_ms = series.entry(id).or_default();
            *end_ms = end_ms.iter().copied().chain(until_ms).min();
        }
        series
    }

    /// Returns the large losses, oldest first. One that two computers have found counts once, with the longer
    /// protection.
    pub(crate) fn losses(&self, devices: &BTreeSet<DeviceId>) -> Vec<LargeLoss> {
        let mut losses = self
            .collect_notes(devices, |note| if let ComputerNote::Loss(loss) = note { Some(loss.clone()) } else { None });
        losses.sort_by_key(|loss| (loss.baseline_ms, std::cmp::Reverse(loss.found_ms)));
        losses.dedup_by_key(|loss| loss.baseline_ms);
        losses
    }

    /// Returns the noted successors, each with the time at which it took over.
    pub(super) fn successors(&self, devices: &BTreeSet<DeviceId>) -> Vec<(DeviceId, u64)> {
        self.collect_notes(devices, |note| match note {
            ComputerNote::Successor { device, since_ms } => Some((device.parse().ok()?, *since_ms)),
            _ => None,
        })
    }

    /// Returns the latest successor. A revoked one does not count, because a thief may have written its note.
    pub(super) fn successor(&self, session: &Session, devices: &BTreeSet<DeviceId>) -> Option<(DeviceId, u64)> {
        let table = session.cluster().members().table();
        self.successors(devices)
            .into_iter()
            .filter(|(by, _)| !table.vault_states().distrusts(session.vault_id(), *by))
            .max_by_key(|(_, since_ms)| *since_ms)
    }

    /// Returns when the user was last notified that retention will be applied to this computer's backups.
    pub(crate) fn retention_notified_ms(&self, devices: &BTreeSet<DeviceId>) -> Option<u64> {
        let times = self.collect_notes(devices, |note| match note {
            ComputerNote::RetentionNotified(ms) => Some(*ms),
            _ => None,
        });
        times.into_iter().max()
    }

    /// Adds a note about a device. Like the other changes, it is stored only by `commit`.
    pub(crate) fn add(&mut self, about: DeviceId, note: ComputerNote) {
        let key = format!("{FOLDER}{about}/{}", &blake3::hash(&note.text()).to_hex()[..16]);
        self.by_key.insert(key.into(), DeviceNote { about, note });
    }

    /// Adds a note, and removes the device's other notes of that kind.
    pub(crate) fn set(&mut self, about: DeviceId, note: ComputerNote) {
        self.remove(|device, other| device == about && discriminant(other) == discriminant(&note));
        self.add(about, note);
    }

    pub(crate) fn remove(&mut self, should_remove: impl Fn(DeviceId, &ComputerNote) -> bool) {
        self.by_key.retain(|_, device_note| !should_remove(device_note.about, &device_note.note));
    }

    /// Returns the uncommitted removals and additions, as changes of the snapshot tree.
    fn changes(&self) -> Vec<TreeChange> {
        let mut changes = Vec::new();
        for key in self.committed_keys.iter().filter(|key| !self.by_key.contains_key(*key)) {
            changes.push((key.clone(), None));
        }
        for (key, added) in self.by_key.iter().filter(|(key, _)| !self.committed_keys.contains(*key)) {
            changes.push((key.clone(), Some(Entry::inline(EntryKind::File, added.note.text()))));
        }
        changes
    }

    /// Commits the changes, if there are any.
    pub(crate) async fn commit(self, session: &Session) -> Result<(), SessionError> {
        let changes = self.changes();
        if changes.is_empty() {
            return Ok(());
        }
        session.require_prune_right()?;
        let mut writer = session.writer().await?;
        writer.change_snapshots(changes).await?;
        writer.commit().await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::computers::{RetentionConsent, RetentionPeriods, sanitize_host_name};

    const DEVICE: DeviceId = DeviceId([4; 32]);

    fn rule(consent: RetentionConsent, days: u16, weeks: u16) -> ComputerNote {
        ComputerNote::AgentSettings(NotedAgentSettings {
            retention: RetentionPreference {
                consent,
                keep: RetentionPeriods { days, weeks, ..RetentionPeriods::default() },
            },
            backs_up: true,
        })
    }

    /// Golden: FORMAT.md, "Computers".
    #[test]
    fn notes_are_as_documented() {
        for text in [
            r#"{"name":"pc"}"#,
            r#"{"nightly":"04"}"#,
            concat!(
                r#"{"rule":{"wish":{"thinning":"given","keep":{"days":7,"weeks":4,"months":1,"years":9}},"#,
                r#""backs_up":true}}"#
            ),
            r#"{"series":{"id":"ab","until_ms":null}}"#,
            r#"{"loss":{"found_ms":2,"before_ms":1,"before":"cd","files":30}}"#,
            r#"{"successor":{"device":"05","since_ms":3}}"#,
            r#"{"announced":4}"#,
        ] {
            let entry = Entry::inline(EntryKind::File, text);
            let key = format!("computer/{DEVICE}/{}", &blake3::hash(text.as_bytes()).to_hex()[..16]);
            let device_note = DeviceNote::of(key.as_bytes(), &entry).unwrap();
            let mut notes = ComputerNotes::default();
            notes.add(device_note.about, device_note.note);
            assert_eq!(notes.changes(), [(Bytes::from(key), Some(entry))]);
        }
    }

    #[test]
    fn the_longest_notes_fit_into_an_entry() {
        let loss =
            LargeLoss { found_ms: u64::MAX, baseline_ms: u64::MAX, baseline_id: Some("f".repeat(64)), files: u64::MAX };
        let names = ["\"", "\u{1}"].map(|letter| ComputerNote::Name(sanitize_host_name(&letter.repeat(255))));
        for note in
            names.into_iter().chain([ComputerNote::Loss(loss), rule(RetentionConsent::Refused, u16::MAX, u16::MAX)])
        {
            Entry::inline(EntryKind::File, note.text()).check().unwrap();
        }
    }

    #[test]
    fn of_concurrent_notes_the_one_that_keeps_more_wins() {
        let mut notes = ComputerNotes::default();
        let series = [Some(9), None, Some(5)].map(|until_ms| ComputerNote::Series { id: "a".into(), until_ms });
        let rules = [rule(RetentionConsent::Given, 30, 1), rule(RetentionConsent::Undecided, 2, 8)];
        for note in series.into_iter().chain(rules).chain([1, 2].map(ComputerNote::RetentionNotified)) {
            notes.add(DEVICE, note);
        }
        let devices = [DEVICE].into();
        assert_eq!(
            notes.agent_settings(&devices).map(ComputerNote::AgentSettings),
            Some(rule(RetentionConsent::Undecided, 30, 8))
        );
        assert_eq!(notes.series(&devices)["a"], Some(5));
        assert_eq!(notes.retention_notified_ms(&devices), Some(2));
    }
}
