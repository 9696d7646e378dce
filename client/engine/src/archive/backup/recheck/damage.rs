//! Follows a file that is known to be damaged through a new mode, a new time or a new path.

use std::time::Duration;

use potluck_proto::id::Digest;
use serde::{Deserialize, Serialize};

use super::{Compared, Finding, Rechecks, SUSPECTS};
use crate::archive::walk::Found;
use crate::os::FileMetadata;
use crate::session::Reader;
use crate::vault::entry::Entry;

/// How a local file differs from its sound version, which has this size and time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct KnownDamage {
    size: u64,
    mtime_ns: i64,
    offset: u64,
    /// The hash of the damaged chunk there; `None` if it cannot be read.
    hash: Option<String>,
}

impl KnownDamage {
    fn of(sound: &Entry, compared: &Compared) -> Option<Self> {
        let (offset, hash) = match compared {
            Compared::SameUntil(_) => return None,
            Compared::BadSector(offset) => (*offset, None),
            Compared::Differs { offset, local } => (*offset, Some(Digest::of(local).to_string())),
        };
        Some(Self { size: sound.size, mtime_ns: sound.mtime_ns, offset, hash })
    }
}

impl Rechecks<'_> {
    pub(super) fn note_damage(&mut self, found: &Found, sound: &Entry, compared: &Compared) {
        let damage = KnownDamage::of(sound, compared).filter(|_| self.record.damaged.len() < SUSPECTS);
        self.record.damaged.extend(damage.map(|damage| (String::from_utf8_lossy(&found.key).into(), damage)));
    }

    /// Where a file is known to differ from this version of it. The parent's gaps know that too, but not the offset.
    pub(super) fn damaged_offset(&self, name: &str, sound: &Entry) -> Option<u64> {
        let noted = self.record.damaged.get(name).filter(|it| it.size == sound.size && it.mtime_ns == sound.mtime_ns);
        noted.map(|damage| damage.offset).or(self.damaged_in_parent.contains(name).then_some(0))
    }

    /// Only the sound bytes end the damage. An edit is stored, but may well carry the damage on.
    pub(super) async fn examine_damaged(
        &mut self,
        reader: &Reader,
        found: &Found,
        sound: &Entry,
        offset: u64,
    ) -> Finding {
        if sound.size != found.size() {
            return Finding::Altered;
        }
        let mut compared = self.compare(reader, found, sound, offset, Duration::ZERO).await;
        if matches!(compared, Some(Compared::SameUntil(_))) {
            compared = self.compare(reader, found, sound, 0, Duration::MAX).await;
        }
        if matches!(compared, Some(Compared::SameUntil(end)) if end == sound.size) {
            self.record.damaged.remove(&*String::from_utf8_lossy(&found.key));
            return Finding::Same;
        }
        compared.iter().for_each(|compared| self.note_damage(found, sound, compared));
        if sound.mtime_ns == found.metadata.mtime_ns() { Finding::Damaged } else { Finding::Altered }
    }

    /// The keys of the damaged files that a new file may be, by its size and time.
    pub(in crate::archive::backup) fn former_keys(&self, found: &Found) -> Vec<String> {
        let is_alike = |it: &KnownDamage| it.size == found.size() && it.mtime_ns == found.metadata.mtime_ns();
        self.saved.damaged.iter().filter(|(_, damage)| is_alike(damage)).map(|(key, _)| key.clone()).collect()
    }

    /// Whether a new file has the very damage of the one with the `former` key. It is then known under its new key too.
    pub(in crate::archive::backup) async fn has_moved(
        &mut self,
        former: &str,
        reader: &Reader,
        sound: &Entry,
        found: &Found,
    ) -> bool {
        let Some(known) = self.saved.damaged.get(former) else { return false };
        let Some(compared) = self.compare(reader, found, sound, known.offset, Duration::ZERO).await else {
            return false;
        };
        let has_moved = KnownDamage::of(sound, &compared).as_ref() == Some(known);
        if has_moved {
            self.note_damage(found, sound, &compared);
        }
        has_moved
    }
}
