//! Erases a path from the existing backups, and excludes it from this computer's nightly backup.
//!
//! `potluck forget --erase` and the web UI both use this. The engine rewrites the snapshots; this module adds the local
//! side effects and the text for the user. A *staging* holds the changes of a mount that are not uploaded yet. The
//! *profile* is the nightly backup's configuration file. A *gift* is a set of files shared with another member.
//! The *live files* are the vault's current files, which a mount shows, as opposed to its backups.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use potluck_engine::erase::{DuplicatePaths, ErasePreview, EraseResult, Erasure, RewrittenErasure, exclusions};
use potluck_engine::human;
use potluck_engine::local::copies::RegisteredCopies;
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::message::Message;
use potluck_engine::nightly::Profile;
use potluck_engine::recovery::Recovery;
use potluck_engine::session::{Progress, Session};
use potluck_engine::tasks::{Observer, waiting};
use potluck_proto::text::same_name;

#[cfg(unix)]
use crate::mount::erasing::{self as stagings, StagingsErased};
use crate::os::names;
use crate::system::SystemError;
use crate::system::agent_folder::AgentFolder;

/// A placeholder for Windows, which has no mounts and therefore no stagings.
#[cfg(not(unix))]
#[derive(Default)]
struct StagingsErased {
    had_changes: bool,
    warnings: Vec<String>,
}

/// A planned erase of one path, with a preview of its effects.
pub(crate) struct EraseOperation<'a> {
    pub(crate) session: &'a Session,
    /// The absolute path as the user gave it, with unresolved symlinks, in the form in which snapshots store it.
    pub(crate) path: Vec<u8>,
    erasure: Erasure,
    /// The computer whose backups lose the path. With `None`, this computer's files go out of every computer's backups:
    /// a laptop that has restored and backed up the same file loses it too, but keeps a different file at that path.
    pub(crate) host: Option<String>,
    pub(crate) preview: ErasePreview,
    /// Other paths with the same contents, which stay in the backups.
    pub(crate) duplicates: DuplicatePaths,
}

impl<'a> EraseOperation<'a> {
    /// Finds out what erasing `path` would remove. Changes nothing.
    pub(crate) async fn plan(session: &'a Session, path: &[u8], host: Option<String>) -> anyhow::Result<Self> {
        let erasure = Erasure::new(path, host.clone())?;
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
        let duplicates = if preview.is_empty() {
            DuplicatePaths::default()
        } else {
            Box::pin(erasure.find_duplicates(&preview, session, &state)).await?
        };
        Ok(Self { session, path: path.into(), erasure, host, preview, duplicates })
    }

    fn describe_duplicates(&self) -> Vec<String> {
        let DuplicatePaths { paths, is_complete } = &self.duplicates;
        let mut sentences = Vec::new();
        for path in paths {
            sentences.push(format!("The same contents stay in the backups as {}.", human::name(path)));
        }
        if !is_complete && !paths.is_empty() {
            sentences.push("There are more such places.".into());
        }
        sentences
    }

    /// Describes the files that stay because only another computer has backed them up.
    pub(crate) fn describe_kept_files(&self) -> impl Iterator<Item = String> {
        self.preview.kept_files.iter().map(|(host, files)| {
            let host = human::name(host.as_bytes());
            if *files == 0 {
                return format!("The backups of {host} keep that path, with no files in it.");
            }
            let files = human::count(*files, "file");
            format!("The backups of {host} keep {files} at that path, which this computer has not had in that form.")
        })
    }

    /// Describes what `run` would do, for the user to confirm.
    pub(crate) fn describe(&self) -> anyhow::Result<Vec<String>> {
        let ErasePreview { emptied_count: emptied_backup_count, journal_suffixes, in_live_files, bytes, .. } =
            &self.preview;
        let name = human::name(&self.path);
        let mut sentences = Vec::from_iter(self.describe_affected_backups());
        for alias in self.preview.paths.iter().filter(|path| **path != self.path) {
            sentences.push(format!("That includes {}, to which a link above it leads.", human::name(alias)));
        }
        sentences.extend(self.describe_kept_files());
        if *emptied_backup_count > 0 {
            sentences.push(format!("Backups of nothing else are deleted: {emptied_backup_count} of them."));
        }
        if !journal_suffixes.is_empty() {
            sentences.push("It is a database, so its logs go with it.".into());
        }
        if *in_live_files {
            sentences.push(format!("{name} also goes out of the vault's present files."));
        }
        for copy in &self.preview.conflict_copies {
            sentences.push(format!("Its conflict copy /{} goes too.", human::name(copy)));
        }
        if self.preview.is_staged {
            sentences.push("The changes to it that wait in a mount on this computer are discarded.".into());
        }
        sentences.extend(self.preview.gifts.iter().map(|gift| format!("That ends {gift}, but not what was received.")));
        // A gift of another path also ends if it keeps stripes alive that may contain the erased bytes.
        sentences.extend(self.preview.other_gifts.iter().map(|gift| format!("That may end {gift} too.")));
        sentences.push(format!("That frees about {}, unless other files have the same contents.", human::size(*bytes)));
        sentences.extend(self.describe_duplicates());
        sentences.push(match self.edited_profile()? {
            Some(_) => "The files on your disks stay, but this computer will no longer back them up.".into(),
            None => "The files on your disks stay.".into(),
        });
        Ok(sentences)
    }

    /// Describes how many backups contain the path, of which computers, and from when. Returns `None` if none does.
    fn describe_affected_backups(&self) -> Option<String> {
        let [first, last] = self.preview.span_ms()?.map(human::date);
        let name = human::name(&self.path);
        let backups = human::count(self.preview.ids.len() as u64, "backup");
        let hosts = human::name(Vec::from_iter(self.preview.hosts.iter().cloned()).join(" and ").as_bytes());
        let when = if first == last { format!("made on {first}") } else { format!("from {first} to {last}") };
        Some(format!("{name} goes out of {backups} of {hosts}, {when}."))
    }
    /// Erases the path. Returns the engine's result, and messages that explain where the data may still exist.
    ///
    /// With `ends_grace_period`, this also frees everything that was deleted, which needs the recovery phrase.
    pub(crate) async fn run(
        &self,
        home: &Home,
        ends_grace_period: bool,
        progress: &Arc<Progress>,
        observer: &dyn Observer,
    ) -> anyhow::Result<(EraseResult, Vec<Message>)> {
        let vault = self.session.folder();
        self.session.may_remove()?;
        refuse_during_recovery(vault)?;

        // Lock out the agent, because a running backup would build on a snapshot that still contains the path.
        let work_lock =
            waiting(observer, "the running backup to end", AgentFolder::of(home).lock_work(vault)).await.ok();
        let _work_lock =
            work_lock.context(Message::plain("a backup is running, so nothing was erased. Try again after it"))?;
        let edited = self.edited_profile()?;
        if let Some(profile) = &edited {
            // Record the path as the backups have it, so that a later undo of the erase can be recognized. The preview
            // lists the given path first, and then its aliases through symlinks.
            let backed_up_path = self.preview.paths.last().unwrap_or(&self.path);
            exclusions::exclude_erased(self.session, backed_up_path, profile)?;
        }
        let is_excluded = edited.is_some();
        let erased = async {
            let (rewritten, stagings) = Box::pin(self.rewrite(observer)).await?;
            let erased =
                Box::pin(self.erasure.finish(self.session, rewritten, ends_grace_period, progress, observer)).await?;
            anyhow::Ok((erased, stagings))
        };
        let (erased, stagings) = erased.await.context(Message::plain(if is_excluded {
            "the nightly backup leaves the path out now, but the erasure has not ended"
        } else {
            "the erasure has not ended"
        }))?;
        if is_excluded {
            // Back up now, because a recovery takes the list of folders from the last backup.
            AgentFolder::of(home).request_backup(vault)?;
        }
        let messages = self.describe_outcome(&erased, stagings, is_excluded);
        Ok((erased, messages))
    }

    /// Builds the messages of `run`. `is_excluded` is set if the path was excluded from the nightly backup.
    fn describe_outcome(&self, erased: &EraseResult, stagings: StagingsErased, is_excluded: bool) -> Vec<Message> {
        let of_host =
            self.host.as_ref().map(|host| format!(" of {}", human::name(host.as_bytes()))).unwrap_or_default();
        let name = human::name(&self.path);
        let is_gone_everywhere = self.preview.kept_files.is_empty();
        let mut messages = vec![if is_gone_everywhere {
            Message::new(
                format!("{name} is removed from the backups{of_host}."),
                format!("No backup{of_host} has {name} any more."),
            )
        } else {
            Message::plain(format!("{name} is removed from the backups, except for what only other computers had."))
        }];
        messages.extend(self.describe_kept_files().map(Message::plain));
        messages.extend(self.describe_duplicates().into_iter().map(Message::plain));

        // The search for identical files did not cover what the mounts have uploaded since the plan was made.
        let has_no_duplicates = self.duplicates.is_complete && self.duplicates.paths.is_empty();
        let is_unique = self.host.is_none() && is_gone_everywhere && has_no_duplicates && !stagings.had_changes;
        if is_unique {
            messages.push(Message::details_only("No other file in your backups has just the same contents."));
        }
        if is_excluded {
            messages.push(Message::plain(EXCLUDED_NOTE));
        }
        let involves_other_computers = self.preview.hosts.iter().any(|host| !same_name(host, self.session.host()));
        if !is_excluded || !is_gone_everywhere || involves_other_computers {
            messages.push(Message::plain("If a computer still backs it up, leave it out there too, or it comes back."));
        }
        // Some stripes still contain erased bytes if there was no space to repack them.
        let has_stripes_to_repack = erased.stripes_left > 0;
        messages.push(Message::plain(match erased.kept_until_ms {
            Some(ms) => format!("{GRACE_PERIOD_NOTE} {}. Its room returns then.", human::date(ms)),
            None if has_stripes_to_repack => "A part of its room is free.".into(),
            None if is_unique => "Its room is free, apart from pieces that it has shared with other files.".into(),
            None => "Only the room that no other file or backup needs is free.".into(),
        }));
        messages.push(Message::details_only(TRASH_NOTE));
        if !RegisteredCopies::of(self.session.folder()).all.is_empty() {
            messages.push(Message::plain(COPIES_NOTE));
        }
        if has_stripes_to_repack {
            messages.push(Message::plain(UNFINISHED_NOTE));
        }
        messages.extend(stagings.warnings.into_iter().map(Message::plain));
        messages
    }

    /// Removes the path from the vault and then from the stagings, whose uploads are paused in between.
    async fn rewrite(&self, observer: &dyn Observer) -> anyhow::Result<(RewrittenErasure, StagingsErased)> {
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

    /// Returns this computer's nightly profile with the path removed, without saving it. Returns `None` if the profile
    /// is not affected or cannot be edited. Fails if it would have no folder left to back up.
    fn edited_profile(&self) -> anyhow::Result<Option<Profile>> {
        let mut profile = Profile::nightly(self.session.folder())?;
        let is_this_computer = self.host.as_ref().is_none_or(|host| same_name(host, self.session.host()));
        let is_editable = is_this_computer && profile.path.exists() && !profile.needs_manual_editing();
        if !is_editable {
            return Ok(None);
        }

        // If `~/a` has since become a symlink to `~/b`, exclude nothing: the files in `~/b` are still wanted.
        let resolved_path = self.erasure.real_path();
        let local_path = resolved_path.strip_prefix(b"/").and_then(names::local).filter(|local| !local.is_symlink());
        let Some(local_path) = local_path.as_deref().and_then(Path::to_str) else { return Ok(None) };
        let had_folders = !profile.paths("paths")?.is_empty();
        // Remove the backed-up folders at or below the path as it was typed, without resolving it. For example, the
        // profile may name `~/usb/photos`, where `~/usb` is a symlink to a disk that is unplugged now.
        if let Some(typed_path) = self.path.strip_prefix(b"/").and_then(names::local) {
            let mut folders = profile.paths("paths")?;
            folders.retain(|folder| !folder.starts_with(&typed_path));
            profile.set_paths("paths", &folders)?;
        }
        // Drop the path itself (the empty suffix), and the journal files if it is a database.
        for suffix in [""].iter().chain(self.preview.journal_suffixes) {
            profile.drop_path(format!("{local_path}{suffix}").as_ref())?;
        }
        let refusal =
            "that is all that this computer backs up, so nothing was erased. Choose another folder to keep first";
        ensure!(!had_folders || !profile.paths("paths")?.is_empty(), SystemError::Refused(Message::plain(refusal)));
        Ok(Some(profile))
    }
}

/// Fails while a recovery is unfinished, because it still restores files from the backups.
fn refuse_during_recovery(vault: &VaultFolder) -> anyhow::Result<()> {
    let Some(recovery) = Recovery::unfinished(vault) else { return Ok(()) };
    // A provisional recovery still waits for a newer backup that may appear.
    let has_only_gaps_left = recovery.ended_ms.is_some() && !recovery.is_provisional();
    let advice = if has_only_gaps_left {
        "If you can do without the files that 'potluck gaps' lists, accept those gaps, and try again"
    } else {
        "Try again when 'potluck recover' has ended"
    };
    anyhow::bail!(Message::new(
        "Nothing was removed, as not all your files have come back from these backups yet.",
        format!("a recovery still needs these backups. Nothing was erased. {advice}"),
    ))
}
const EXCLUDED_NOTE: &str = "This computer's nightly backup leaves it out for as long as it is on the disk.";

const GRACE_PERIOD_NOTE: &str =
    "In case of a mistake, it stays among your deleted files, and can be brought back until";

const TRASH_NOTE: &str = "Once it is freed, it stays in the machines' trash, encrypted, usually for a week, and longer \
                     while they are off. Until then, any computer of yours can still fetch it from there.";

const COPIES_NOTE: &str = "A copy on a disk keeps it for about a month after the copy's next update, and for as long as that \
                      disk is unplugged or the copy lacks lost data.";

const UNFINISHED_NOTE: &str = "Some of its bytes lie among other data that has no room to move now. This computer's later \
                          prunes remove them.";
