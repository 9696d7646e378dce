//! Erases a path from all backups: it rewrites the snapshots, repacks what held its bytes and names, and checks that.
//!
//! The old snapshots wait out the vault's delay like any forgotten ones. A run that is stopped can be repeated.

pub mod exclusions;
mod other_places;
mod rewriting;

use std::collections::BTreeSet;
use std::io;

use potluck_proto::id::StripeId;
use serde::Serialize;

pub use self::other_places::OtherPlaces;
use self::rewriting::Target;
use crate::file_group::COMPANION_SUFFIXES;
use crate::nightly::{AgentFile, Journal};
use crate::session::gifts::GiftRecord;
use crate::session::{Erasures, ListedSnapshot, Progress, Session, State, Writer};
use crate::tasks::NEWEST_STATE;
use crate::tasks::prune::{Prune, PruneOptions};
use crate::tasks::{Notice, Observer, TaskError, waiting};
use crate::vault::snapshot::Snapshot;

/// What to erase.
pub struct Erasure {
    target: Target,
    /// Only from the backups of the computer with this name.
    host: Option<String>,
}

/// What an erasure would take.
#[derive(Debug, Default, Serialize)]
pub struct ErasePreview {
    #[serde(skip)]
    snapshots: Vec<ListedSnapshot>,
    /// The ids of the snapshots that have the path, the oldest first.
    pub ids: Vec<String>,
    /// Their computers.
    pub hosts: BTreeSet<String>,
    /// How many of them have nothing else, and go as a whole.
    pub emptied: u64,
    /// The files beside it that go too, by what their names add to its name.
    pub companions: &'static [&'static str],
    pub in_present_files: bool,
    /// The open gifts of that path, or of one above or below it.
    pub gifts: Vec<String>,
    /// The other open gifts. Each ends too if it keeps stripes that may hold the path.
    pub other_gifts: Vec<String>,
    /// The size of its largest version.
    pub bytes: u64,
}

/// How an erasure has ended.
#[derive(Debug, Serialize)]
pub struct Erased {
    /// The stripes that still hold some of it, as there was no room to repack them. Later prunes here go on.
    pub blocks_left: u64,
    /// Until when the nodes keep it for the vault's delay, in milliseconds since 1970. Their trash follows that.
    pub kept_until_ms: Option<u64>,
}

impl ErasePreview {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.snapshots.is_empty() && !self.in_present_files && self.gifts.is_empty()
    }

    /// The times of the first and of the last snapshot.
    #[must_use]
    pub fn span_ms(&self) -> Option<[u64; 2]> {
        Some([self.snapshots.first()?, self.snapshots.last()?].map(|kept| kept.snapshot.time_ms))
    }
}

fn refuse<T>(why: &str) -> Result<T, TaskError> {
    Err(io::Error::other(why).into())
}

impl Erasure {
    /// `path` is in the form of a snapshot's paths.
    pub fn of(path: &[u8], host: Option<String>) -> Result<Self, TaskError> {
        Ok(Self { target: Target::of(path)?, host })
    }

    /// Whether an earlier erasure on this computer has left something to repack.
    #[must_use]
    pub fn is_unfinished(session: &Session) -> bool {
        !Erasures::of(session.folder()).stripes.is_empty()
    }

    /// Fails unless all backups can be read. It changes nothing.
    pub async fn preview(&self, session: &Session, state: &State) -> Result<ErasePreview, TaskError> {
        let (all, unlisted) = session.snapshots_that_are_listed(state).await?;
        if state.unread || unlisted.lost > 0 || !unlisted.unreadable.is_empty() {
            return refuse(
                "some backups cannot be read now, and may have that path. Try again when more machines are on",
            );
        }
        let mut preview = ErasePreview::default();
        let mut links = 0;
        let is_meant = |kept: &ListedSnapshot| {
            self.host.as_ref().is_none_or(|host| potluck_proto::text::same_name(host, &kept.snapshot.host))
        };
        for kept in Vec::from_iter(all.into_iter().filter(is_meant)) {
            let reader = session.reader(&state.at(&kept.snapshot)).with_catalog();
            if let Some(bytes) = self.target.bytes_in(&reader).await? {
                links += usize::from(self.target.is_link_in(&reader).await?);
                if preview.companions.is_empty() && self.target.is_database_in(&reader).await? {
                    preview.companions = &COMPANION_SUFFIXES;
                }
                preview.emptied += u64::from(self.target.is_all_of(&kept.snapshot));
                preview.bytes = preview.bytes.max(bytes);
                preview.hosts.insert(kept.snapshot.host.clone());
                preview.ids.push(kept.id.clone());
                preview.snapshots.push(kept);
            }
        }
        if links > 0 && links == preview.ids.len() {
            return refuse("that is only a link. Name the file or folder that it leads to");
        }
        if let (None, Some(bytes)) = (&self.host, self.target.bytes_in(&session.reader(state)).await?) {
            preview.bytes = preview.bytes.max(bytes);
            preview.in_present_files = true;
        }
        for gift in GiftRecord::open(session, state).await? {
            let list = if gift.touches(self.target.file()) { &mut preview.gifts } else { &mut preview.other_gifts };
            list.push(gift.label());
        }
        Ok(preview)
    }

    /// The other paths that have the contents of one of its files. The erasure leaves those alone.
    pub async fn other_places(
        &self,
        preview: &ErasePreview,
        session: &Session,
        state: &State,
    ) -> Result<OtherPlaces, TaskError> {
        Ok(other_places::find(&self.target, preview, session, state).await?)
    }

    /// With `now`, it also ends the delay of all that has been deleted, for which the session needs the vault's words.
    pub async fn run(
        &self,
        session: &Session,
        now: bool,
        progress: &Progress,
        observer: &dyn Observer,
    ) -> Result<Erased, TaskError> {
        session.may_remove()?;
        Box::pin(self.rewrite(session, observer)).await?;
        let prune = Box::pin(Prune::plan(session, &PruneOptions { now, ..PruneOptions::default() }, observer)).await?;
        Box::pin(prune.accept().await?.run(progress, observer)).await?;

        let state = session.state().await?;
        if !self.preview(session, &state).await?.is_empty() {
            return refuse("another computer has backed that path up meanwhile. Leave it out there, and try again");
        }
        let needed = session.needed_stripes(&state).await?;
        Erasures::change(session.folder(), |it| {
            it.stripes.retain(|id| id.parse().is_ok_and(|id| needed.contains(&id)))
        })?;
        let delay_ms = session.guard().delay.as_millis() as u64;
        Ok(Erased {
            blocks_left: Erasures::of(session.folder()).stripes.len() as u64,
            kept_until_ms: (delay_ms > 0 && !now).then(|| session.now_ms() + delay_ms),
        })
    }

    /// Ends the gifts of the path, and those that would keep a stripe alive which may hold some of its bytes.
    async fn end_gifts(&self, writer: &mut Writer, tainted: &[StripeId]) -> Result<Vec<GiftRecord>, TaskError> {
        let session = writer.session().clone();
        let gifts = GiftRecord::open(&session, writer.base()).await?;
        if gifts.is_empty() {
            return Ok(gifts);
        }
        let mut clean = writer.alive(&Progress::default()).await?;
        tainted.iter().for_each(|stripe| _ = clean.remove(stripe));
        let mut ended = Vec::new();
        for gift in gifts {
            if gift.touches(self.target.file()) || !gift.stripes(&session).await.is_ok_and(|it| it.is_subset(&clean)) {
                ended.push(gift);
            }
        }
        writer.drop_gifts(&ended).await?;
        Ok(ended)
    }

    /// Replaces all snapshots in one commit.
    async fn rewrite(&self, session: &Session, observer: &dyn Observer) -> Result<(), TaskError> {
        let mut writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
        let state = writer.settle().await?.clone();
        let preview = self.preview(session, &state).await?;
        if preview.is_empty() {
            return Ok(());
        }
        let vault = session.folder();
        let mut journal = Journal::read(vault);
        for old in &preview.snapshots {
            let reader = session.reader(&state.at(&old.snapshot)).with_catalog();
            let id = self.target.rewrite(&mut writer, &reader, old).await?;
            let losses = journal.chores.shrunk.iter_mut().filter(|loss| loss.before.as_ref() == Some(&old.id));
            losses.for_each(|loss| loss.before.clone_from(&id));
        }
        if preview.in_present_files {
            writer.remove(self.target.file(), true).await?;
        }
        // After the commit, nothing could tell any more which stripes held the path.
        let stripes = writer.stripes_with_dropped_data().await?;
        let ended = self.end_gifts(&mut writer, &stripes).await?;
        Erasures::change(vault, |erasures| {
            erasures.stripes.extend(stripes.iter().map(ToString::to_string));
            let replaced = preview.snapshots.iter().map(|old| Snapshot::identity(&old.snapshot));
            erasures.add_replaced(replaced, session.now_ms());
        })?;
        session.forget_cached(preview.in_present_files)?;
        writer.commit().await?;
        if let Some(newest) = preview.snapshots.iter().max_by_key(|it| it.snapshot.complete) {
            exclusions::note_erased(session, &self.target.name, newest)?;
        }
        ended.iter().for_each(|gift| observer.notice(Notice::GiftEnded(&gift.label())));
        if journal.chores.shrunk.is_empty() { Ok(()) } else { Ok(journal.write(vault).map_err(io::Error::other)?) }
    }
}
