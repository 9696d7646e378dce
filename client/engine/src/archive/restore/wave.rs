//! Restores chosen files of a folder, and overwrites nothing.
//!
//! Where something else has a file's place, the file goes into another folder instead.

use std::collections::HashSet;
use std::path::Path;

use bytes::Bytes;
use potluck_proto::sync::Mutex;

use super::Restore;
use super::displaced::Displacer;
use super::outdated::OutdatedFiles;
use super::rounds::{Rounds, Wanted};
use crate::archive::error::RestoreError;
use crate::archive::report::Event;
use crate::vault::entry::{Entry, Kind};

/// One pass over one file or folder of a snapshot.
pub(crate) struct Wave<'a> {
    pub(crate) root: &'a (Bytes, Entry),
    /// The key of the folder that is or holds the root, and where that folder goes. `None` sends all files aside.
    pub(crate) target: Option<(Bytes, &'a Path)>,
    /// The key of a folder above the root, and where that folder goes for the files whose places are taken.
    pub(crate) aside: Option<(Bytes, &'a Path)>,
    /// Whether a file or folder is in this wave.
    pub(crate) is_due: &'a (dyn Fn(&[u8]) -> bool + Sync),
    /// Whether a file goes aside even if its place is free.
    pub(crate) diverts: &'a (dyn Fn(&[u8]) -> bool + Sync),
    /// The only files that may be replaced.
    pub(crate) outdated: &'a OutdatedFiles,
}

/// Why files have not come, where no event says so.
pub(crate) struct WaveOutcome {
    /// Some wait for absent nodes.
    pub(crate) waits: bool,
    /// Some have found no free place, not even aside.
    pub(crate) lacks_places: bool,
}

impl Restore<'_> {
    /// The options must keep existing files.
    pub(crate) async fn wave(self, wave: Wave<'_>) -> Result<WaveOutcome, RestoreError> {
        self.session.connection().outlast_silence(self.options.wait);
        let roots = std::slice::from_ref(wave.root);
        let taken = Mutex::new(HashSet::new());
        let mut waits = false;
        // It stays unused, since a wave keeps what is in its way.
        let displacer = &Displacer::new(self.session, self.home, &[]);
        if let Some((above, target)) = &wave.target {
            let wanted = |key: &[u8], entry: &Entry| match entry.kind {
                _ if !(wave.is_due)(key) => Wanted::No,
                // The root may be the user's home folder, which keeps its owner and its mode.
                Kind::Dir if key == above => Wanted::OnTheWay,
                _ if (wave.diverts)(key) => {
                    taken.lock().insert(Bytes::copy_from_slice(key));
                    Wanted::No
                }
                _ => Wanted::Yes,
            };
            let rounds =
                Rounds::new(Restore { ..self }, above.clone(), target, true, displacer).replacing_only(wave.outdated);
            waits = rounds.noting_taken(&taken).all(roots, &wanted).await?.waiting > 0;
        }
        let taken = std::mem::take(&mut *taken.lock());
        let all_go_aside = wave.target.is_none();
        let Some((top, aside)) = wave.aside.filter(|_| all_go_aside || !taken.is_empty()) else {
            return Ok(WaveOutcome { waits, lacks_places: !taken.is_empty() });
        };
        // The first part has reported these bytes.
        let reporter = &|event: Event<'_>| {
            if all_go_aside || !matches!(event, Event::PassStarted | Event::Advanced(_)) {
                self.reporter.report(event);
            }
        };
        let wanted = |key: &[u8], entry: &Entry| match entry.kind {
            _ if taken.contains(key) => Wanted::Yes,
            Kind::Dir => Wanted::No,
            _ if all_go_aside && (wave.is_due)(key) => Wanted::Yes,
            _ => Wanted::No,
        };
        let rounds =
            Rounds::new(Restore { reporter, ..self }, top, aside, true, displacer).replacing_only(wave.outdated);
        let stats = rounds.all(roots, &wanted).await?;
        Ok(WaveOutcome { waits: waits || stats.waiting > 0, lacks_places: stats.kept > 0 })
    }
}
