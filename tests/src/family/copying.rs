//! Measures jobs that use a copy of the large vault on an external disk. The copy's stripes are sparse files, with the
//! same synthetic contents as those on the nodes.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use potluck_engine::archive::{Event, Restore, RestoreOptions, Selection};
use potluck_engine::copy::{CopyFolder, FolderSources};
use potluck_engine::local::copies::RegisteredCopies;
use potluck_engine::local::home::Home;
use potluck_engine::session::{CopyUpdateReport, Progress, Session};
use potluck_engine::vault::entry::Entry;

use super::jobs::{DOCUMENT, write_files};
use super::{JobCost, LargeVault};

const NIGHTS: u64 = 30;

impl LargeVault {
    /// Creates a complete copy and registers it on the laptop. Its stripes are written directly, without a download.
    pub async fn begin_copy(&self) -> Result<CopyFolder> {
        let owner = &self.laptop.owner;
        let copy = CopyFolder::open_or_create(&self.cluster.new_folder()?, owner.settings()?.vault)?;
        self.stripes.iter().try_for_each(|stripe| stripe.write_into(copy.path()))?;
        RegisteredCopies::register(owner, copy.path(), self.cluster.clock()())?;
        self.update_copy(&copy).await?;
        Ok(copy)
    }

    /// Updates the copy, and measures that.
    pub async fn update_copy(&self, copy: &CopyFolder) -> Result<(JobCost, CopyUpdateReport)> {
        let update = async |session: &Session| {
            Ok(session.copies().update_copy(copy, Default::default(), &Progress::default()).await?)
        };
        let (cost, updated) = self.measure(self.with(self.laptop.owner.clone(), update)).await?;
        ensure!(updated.verified > 0 && updated.repaired == 0, "{updated:?}");
        Ok((cost, updated))
    }

    /// Backs a folder up for a month while the copy is unplugged, adding `documents` files each night. Then it measures
    /// a restore with the outdated copy and without a catalog. Also returns the bytes that are newer than the copy.
    pub async fn restore_with_old_copy(&self, copy: &CopyFolder, documents: u64) -> Result<(JobCost, u64)> {
        let folder = self.pictures.with_extension("month");
        let drawer = copy.path().with_extension("drawer");
        let part = |night: u64| PathBuf::from(format!("night-{night}"));
        write_files(&folder.join(part(0)), 1000, NIGHTS * documents, DOCUMENT)?;
        let (_, (mut last, _)) = self.measure(self.back_up(self.laptop.nightly(), &folder)).await?;
        self.update_copy(copy).await?;
        fs::rename(copy.path(), &drawer)?;
        for night in 1..=NIGHTS {
            write_files(&folder.join(part(night)), 1000 + night, documents, DOCUMENT)?;
            (_, (last, _)) = self.measure(self.back_up(self.laptop.nightly(), &folder)).await?;
        }
        fs::rename(&drawer, copy.path())?;
        fs::remove_dir_all(self.laptop.owner.path().join("catalog"))?;

        let key = format!("{}/", folder.display()).split_off(1);
        let target = self.cluster.new_folder()?;
        let restore = self.with(self.laptop.owner.clone(), async |session| {
            let mut sources = FolderSources::new(copy.vault());
            sources.add_copy(copy.clone())?;
            session.copies().read_from(sources);
            let state = session.state().await?;
            let kept = session.snapshots(&state).await?.into_iter().find(|kept| kept.id == last);
            let snapshot = kept.context("the last backup is not listed")?.snapshot;
            let reader = session.reader(&state.at(&snapshot));
            let home = Home::at(self.laptop.owner.path().into());
            let options = RestoreOptions::default();
            let reporter = |_: Event<'_>| ();
            let restore = Restore { session, reader: &reader, home: &home, options, reporter: &reporter };
            restore.snapshot(&Selection::new(&snapshot, vec![(key.clone().into(), Entry::dir())]), &target).await?;
            Ok(())
        });
        let (cost, ()) = self.measure(restore).await?;
        for night in (0..=NIGHTS).map(part) {
            for file in fs::read_dir(folder.join(&night))? {
                let file = file?;
                let restored = target.join(&key).join(&night);
                ensure!(fs::read(restored.join(file.file_name()))? == fs::read(file.path())?, "{file:?} differs");
            }
        }
        Ok((cost, NIGHTS * documents * DOCUMENT))
    }
}
