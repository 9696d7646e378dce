//! Takes a path out of backups, and out of this computer's nightly one.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use potluck_engine::erase::{ErasePreview, Erased, Erasure, OtherPlaces, Rewritten, exclusions};
use potluck_engine::human;
use potluck_engine::message::Message;
use potluck_engine::nightly::Profile;
use potluck_engine::recovery::Recovery;
use potluck_engine::session::{Copies, Home, Progress, Session};
use potluck_engine::tasks::{Observer, waiting};
use potluck_proto::text::same_name;

#[cfg(unix)]
use crate::mount::erasing::{self as stagings, StagingsErased};
use crate::os::names;
use crate::system::MachineError;
use crate::system::agent_folder::AgentFolder;

/// Windows has no stagings.
#[cfg(not(unix))]
#[derive(Default)]
struct StagingsErased {
    had_changes: bool,
    warnings: Vec<String>,
}

/// A path that is about to be erased.
pub(crate) struct Erasing<'a> {
    pub(crate) session: &'a Session,
    /// As a snapshot has it.
    pub(crate) path: Vec<u8>,
    erasure: Erasure,
    pub(crate) host: Option<String>,
    pub(crate) preview: ErasePreview,
    pub(crate) other_places: OtherPlaces,
}

impl<'a> Erasing<'a> {
    pub(crate) async fn plan(session: &'a Session, path: &[u8], host: Option<String>) -> anyhow::Result<Self> {
        let erasure = Erasure::of(path, host.clone())?;
        let state = session.state().await?;
        let erasure = Box::pin(erasure.following_links(session, &state)).await?;
        let preview = Box::pin(erasure.preview(session, &state)).await?;
        #[cfg(unix)]
        let preview = {
            let mut preview = preview;
            if let Some(path) = erasure.live_path() {
                preview.is_staged = stagings::is_staged(session, &path).await?;
            }
            preview
        };
        let other_places = match preview.is_empty() {
            true => OtherPlaces::default(),
            false => Box::pin(erasure.other_places(&preview, session, &state)).await?,
        };
        Ok(Self { session, path: path.into(), erasure, host, preview, other_places })
    }

    fn name_other_places(&self) -> Vec<String> {
        let OtherPlaces { paths, is_complete } = &self.other_places;
        let named = paths.iter().map(|path| format!("The same contents stay in the backups as {}.", human::name(path)));
        named.chain((!is_complete && !paths.is_empty()).then(|| "There are more such places.".into())).collect()
    }

    /// Says what stays because only another computer has had it.
    pub(crate) fn name_kept_files(&self) -> impl Iterator<Item = String> {
        self.preview.kept_files.iter().map(|(host, files)| {
            let host = human::name(host.as_bytes());
            if *files == 0 {
                return format!("The backups of {host} keep that path, with no files in it.");
            }
            let files = human::count(*files, "file");
            format!("The backups of {host} keep {files} at that path, which this computer has not had in that form.")
        })
    }

    pub(crate) fn sentences(&self) -> anyhow::Result<Vec<String>> {
        let ErasePreview { ids, hosts, emptied, companions, in_present_files, bytes, .. } = &self.preview;
        let name = human::name(&self.path);
        let mut all = Vec::from_iter(self.preview.span_ms().map(|span| {
            let [first, last] = span.map(human::date);
            let hosts = human::name(Vec::from_iter(hosts.iter().cloned()).join(" and ").as_bytes());
            let when = if first == last { format!("made on {first}") } else { format!("from {first} to {last}") };
            format!("{name} goes out of {} of {hosts}, {when}.", human::count(ids.len() as u64, "backup"))
        }));
        for alias in self.preview.paths.iter().filter(|path| **path != self.path) {
            all.push(format!("That includes {}, to which a link above it leads.", human::name(alias)));
        }
        all.extend(self.name_kept_files());
        all.extend((*emptied > 0).then(|| format!("Backups of nothing else are deleted: {emptied} of them.")));
        all.extend((!companions.is_empty()).then(|| "It is a database, so its logs go with it.".into()));
        all.extend(in_present_files.then(|| format!("{name} also goes out of the vault's present files.")));
        let copies = self.preview.conflict_copies.iter();
        all.extend(copies.map(|copy| format!("Its conflict copy /{} goes too.", human::name(copy))));
        if self.preview.is_staged {
            all.push("The changes to it that wait in a mount on this computer are discarded.".into());
        }
        all.extend(self.preview.gifts.iter().map(|gift| format!("That ends {gift}, but not what was received.")));
        all.extend(self.preview.other_gifts.iter().map(|gift| format!("That may end {gift} too.")));
        all.push(format!("That frees about {}, unless other files have the same contents.", human::size(*bytes)));
        all.extend(self.name_other_places());
        all.push(match self.edited_profile()? {
            Some(_) => "The files on your disks stay, but this computer will no longer back them up.".into(),
            None => "The files on your disks stay.".into(),
        });
        Ok(all)
    }

    /// Returns the outcome, and sentences on what remains.
    pub(crate) async fn run(
        &self,
        home: &Home,
        now: bool,
        progress: &Arc<Progress>,
        observer: &dyn Observer,
    ) -> anyhow::Result<(Erased, Vec<Message>)> {
        let vault = self.session.folder();
        self.session.may_remove()?;
        if let Some(recovery) = Recovery::unfinished(vault) {
            let way_out = match recovery.ended_ms.is_some() && !recovery.is_provisional() {
                true => "If you can do without the files that 'potluck gaps' lists, accept those gaps, and try again",
                false => "Try again when 'potluck recover' has ended",
            };
            anyhow::bail!(Message::new(
                "Nothing was removed, as not all your files have come back from these backups yet.",
                format!("a recovery still needs these backups. Nothing was erased. {way_out}"),
            ));
        }
        // A backup that is running would build on a snapshot that has the path.
        let turn = waiting(observer, "the running backup to end", AgentFolder::of(home).next_turn(vault)).await.ok();
        let _turn = turn.context(Message::plain("a backup is running, so nothing was erased. Try again after it"))?;
        let edited = self.edited_profile()?;
        if let Some(profile) = &edited {
            // An undo is recognised by a path that the backups have.
            exclusions::leave_out(self.session, self.preview.paths.last().unwrap_or(&self.path), profile)?;
        }
        let is_left_out = edited.is_some();
        let erased = async {
            let (rewritten, stagings) = Box::pin(self.rewrite(observer)).await?;
            let erased = Box::pin(self.erasure.finish(self.session, rewritten, now, progress, observer)).await?;
            anyhow::Ok((erased, stagings))
        };
        let (erased, stagings) = erased.await.context(Message::plain(match is_left_out {
            true => "the nightly backup leaves the path out now, but the erasure has not ended",
            false => "the erasure has not ended",
        }))?;
        if is_left_out {
            // A recovery takes the list of folders from the last backup.
            AgentFolder::of(home).request(vault)?;
        }
        let whose = self.host.as_ref().map(|host| format!(" of {}", human::name(host.as_bytes()))).unwrap_or_default();
        let name = human::name(&self.path);
        let is_complete = self.preview.kept_files.is_empty();
        let mut said = vec![if is_complete {
            Message::new(
                format!("{name} is removed from the backups{whose}."),
                format!("No backup{whose} has {name} any more."),
            )
        } else {
            Message::plain(format!("{name} is removed from the backups, except for what only other computers had."))
        }];
        said.extend(self.name_kept_files().map(Message::plain));
        said.extend(self.name_other_places().into_iter().map(Message::plain));
        // The search for other places has not seen what the mounts have uploaded since.
        let is_unique = self.host.is_none()
            && is_complete
            && !stagings.had_changes
            && self.other_places.is_complete
            && self.other_places.paths.is_empty();
        said.extend(is_unique.then(|| Message::folded("No other file in your backups has just the same contents.")));
        said.extend(is_left_out.then(|| Message::plain(LEFT_OUT)));
        if !is_left_out || !is_complete || self.preview.hosts.iter().any(|host| !same_name(host, self.session.host())) {
            said.push(Message::plain("If a computer still backs it up, leave it out there too, or it comes back."));
        }
        said.push(Message::plain(match erased.kept_until_ms {
            Some(ms) => format!("{MISTAKE} {}. Its room returns then.", human::date(ms)),
            None if erased.blocks_left > 0 => "A part of its room is free.".into(),
            None if is_unique => "Its room is free, apart from pieces that it has shared with other files.".into(),
            None => "Only the room that no other file or backup needs is free.".into(),
        }));
        said.push(Message::folded(TRASH));
        said.extend((!Copies::of(vault).all.is_empty()).then(|| Message::plain(COPIES)));
        said.extend((erased.blocks_left > 0).then(|| Message::plain(UNFINISHED)));
        said.extend(stagings.warnings.into_iter().map(Message::plain));
        Ok((erased, said))
    }

    /// Removes the path from the vault, and then from the stagings. Those upload nothing in between.
    async fn rewrite(&self, observer: &dyn Observer) -> anyhow::Result<(Rewritten, StagingsErased)> {
        #[cfg(unix)]
        if self.preview.concerns_mounts()
            && let Some(path) = self.erasure.live_path()
        {
            let paused =
                waiting(observer, "a mount's upload to end", stagings::PausedStagings::pause(self.session)).await?;
            let rewritten = self.erasure.rewrite(self.session, observer).await?;
            let removed =
                waiting(observer, "the mounts to upload their other changes", paused.remove(self.session, &path));
            return Ok((rewritten, removed.await?));
        }
        Ok((self.erasure.rewrite(self.session, observer).await?, StagingsErased::default()))
    }

    /// This computer's nightly profile without the path, if it can be edited. It is not saved.
    fn edited_profile(&self) -> anyhow::Result<Option<Profile>> {
        let mut profile = Profile::nightly(self.session.folder())?;
        let is_meant = self.host.as_ref().is_none_or(|host| same_name(host, self.session.host()));
        let is_editable = is_meant && profile.path.exists() && !profile.is_changed_by_hand();
        // A link that stands in its place by now leads to files that are still wanted.
        let path = self.erasure.real_path();
        let place = path.strip_prefix(b"/").and_then(names::local).filter(|it| is_editable && !it.is_symlink());
        let Some(place) = place.as_deref().and_then(Path::to_str) else { return Ok(None) };
        let had_folders = !profile.paths("paths")?.is_empty();
        // A chosen folder may have been named through the link, whose target may be absent.
        if let Some(given) = self.path.strip_prefix(b"/").and_then(names::local) {
            let mut folders = profile.paths("paths")?;
            folders.retain(|folder| !folder.starts_with(&given));
            profile.set_paths("paths", &folders)?;
        }
        for ending in [""].iter().chain(self.preview.companions) {
            profile.drop_path(format!("{place}{ending}").as_ref())?;
        }
        let refusal =
            "that is all that this computer backs up, so nothing was erased. Choose another folder to keep first";
        ensure!(!had_folders || !profile.paths("paths")?.is_empty(), MachineError::Refused(Message::plain(refusal)));
        Ok(Some(profile))
    }
}

const LEFT_OUT: &str = "This computer's nightly backup leaves it out for as long as it is on the disk.";

const MISTAKE: &str = "In case of a mistake, it stays among your deleted files, and can be brought back until";

const TRASH: &str = "Once it is freed, it stays in the machines' trash, encrypted, usually for a week, and longer \
                     while they are off. Until then, any computer of yours can still fetch it from there.";

const COPIES: &str = "A copy on a disk keeps it for about a month after the copy's next update, and for as long as that \
                      disk is unplugged or the copy lacks lost data.";

const UNFINISHED: &str = "Some of its bytes lie among other data that has no room to move now. This computer's later \
                          prunes remove them.";
