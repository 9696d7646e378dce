//! `potluck forget --erase`, and the sentences that the page shares with it.

use std::io::IsTerminal;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use potluck_engine::erase::{ErasePreview, Erased, Erasure, OtherPlaces, exclusions};
use potluck_engine::nightly::Profile;
use potluck_engine::recovery::Recovery;
use potluck_proto::text::same_name;
use serde_json::json;

use crate::archive::paths::{absolute, as_stored};
use crate::cli::context::Context;
use crate::cli::failure::{Missing, Usage};
use crate::cli::terminal::meter::Meter;
use crate::cli::terminal::prompt;
use crate::machine::agent_folder::AgentFolder;
use crate::os::{NameBytes, names};
use crate::session::home::expanded;
use crate::session::{Copies, Progress, Session};
use crate::{ExitCode, human};

/// A path that is about to be erased.
pub(crate) struct Erasing<'a> {
    session: &'a Session,
    /// As a snapshot has it.
    path: Vec<u8>,
    erasure: Erasure,
    pub(crate) host: Option<String>,
    pub(crate) preview: ErasePreview,
    pub(crate) other_places: OtherPlaces,
}

impl<'a> Erasing<'a> {
    pub(crate) async fn plan(session: &'a Session, path: &[u8], host: Option<String>) -> anyhow::Result<Self> {
        let erasure = Erasure::of(path, host.clone())?;
        let state = session.state().await?;
        let preview = Box::pin(erasure.preview(session, &state)).await?;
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

    pub(crate) fn sentences(&self) -> anyhow::Result<Vec<String>> {
        let ErasePreview { ids, hosts, emptied, companions, in_present_files, bytes, .. } = &self.preview;
        let name = human::name(&self.path);
        let mut all = Vec::from_iter(self.preview.span_ms().map(|span| {
            let [first, last] = span.map(human::date);
            let hosts = human::name(Vec::from_iter(hosts.iter().cloned()).join(" and ").as_bytes());
            format!(
                "{name} goes out of {} of {hosts}, from {first} to {last}.",
                human::count(ids.len() as u64, "backup")
            )
        }));
        all.extend((*emptied > 0).then(|| format!("Backups of nothing else are deleted: {emptied} of them.")));
        all.extend((!companions.is_empty()).then(|| "It is a database, so its logs go with it.".into()));
        all.extend(in_present_files.then(|| format!("{name} also goes out of the vault's present files.")));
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
    pub(crate) async fn run(&self, context: &Context<'_>, now: bool) -> anyhow::Result<(Erased, Vec<String>)> {
        let vault = self.session.folder();
        self.session.may_remove()?;
        if let Some(recovery) = Recovery::unfinished(vault) {
            let way_out = match recovery.ended_ms.is_some() && !recovery.is_provisional() {
                true => "If you can do without the files that 'potluck gaps' lists, accept those gaps, and try again",
                false => "Try again when 'potluck recover' has ended",
            };
            anyhow::bail!("a recovery still needs these backups. Nothing was erased. {way_out}");
        }
        // A backup that is running would build on a snapshot that has the path.
        let turn = AgentFolder::of(&context.home).turn(vault).ok();
        let _turn = turn.context("a backup is running, so nothing was erased. Try again after it")?;
        let edited = self.edited_profile()?;
        edited.iter().try_for_each(|profile| exclusions::leave_out(self.session, &self.path, profile))?;
        let is_left_out = edited.is_some();
        let progress = Arc::new(Progress::default());
        let mut meter = Meter::bytes(context.screen, "pruning", 0);
        meter.follow(&progress, self.session);
        let erased = Box::pin(self.erasure.run(self.session, now, &progress, context.screen)).await;
        let erased = erased.context(match is_left_out {
            true => "the nightly backup leaves the path out now, but the erasure has not ended",
            false => "the erasure has not ended",
        })?;
        if is_left_out {
            // A recovery takes the list of folders from the last backup.
            AgentFolder::of(&context.home).request(vault)?;
        }
        let whose = self.host.as_ref().map(|host| format!(" of {}", human::name(host.as_bytes()))).unwrap_or_default();
        let mut said = vec![format!("No backup{whose} has {} any more.", human::name(&self.path))];
        said.extend(self.name_other_places());
        let is_unique = self.host.is_none() && self.other_places.is_complete && self.other_places.paths.is_empty();
        said.extend(is_unique.then(|| "No other file in your backups has just the same contents.".into()));
        said.extend(is_left_out.then(|| "This computer's nightly backup leaves it out from now on.".into()));
        if !is_left_out || self.preview.hosts.iter().any(|host| !same_name(host, self.session.host())) {
            said.push("Leave it out wherever else it is backed up, or it comes back.".into());
        }
        said.push(match erased.kept_until_ms {
            Some(ms) => format!("It can be brought back until {}, and its room returns then.", human::date(ms)),
            None if erased.blocks_left > 0 => "A part of its room is free.".into(),
            None if is_unique => "Its room is free, apart from pieces that it has shared with other files.".into(),
            None => "Only the room that no other file or backup needs is free.".into(),
        });
        said.push(TRASH.into());
        said.extend((!Copies::of(vault).all.is_empty()).then(|| COPIES.into()));
        said.extend((erased.blocks_left > 0).then(|| UNFINISHED.into()));
        Ok((erased, said))
    }

    /// This computer's nightly profile without the path, if it can be edited. It is not saved.
    fn edited_profile(&self) -> anyhow::Result<Option<Profile>> {
        let mut profile = Profile::nightly(self.session.folder())?;
        let is_meant = self.host.as_ref().is_none_or(|host| same_name(host, self.session.host()));
        let is_editable = is_meant && profile.path.exists() && profile.backup().is_ok();
        // A link that stands in its place by now leads to files that are still wanted.
        let place = self.path.strip_prefix(b"/").and_then(names::local).filter(|it| is_editable && !it.is_symlink());
        let Some(place) = place.as_deref().and_then(Path::to_str) else { return Ok(None) };
        let had_folders = !profile.paths("paths")?.is_empty();
        for ending in [""].iter().chain(self.preview.companions) {
            profile.drop_path(format!("{place}{ending}").as_ref())?;
        }
        let refusal =
            "that is all that this computer backs up, so nothing was erased. Choose another folder to keep first";
        ensure!(!had_folders || !profile.paths("paths")?.is_empty(), Usage(refusal.into()));
        Ok(Some(profile))
    }
}

const TRASH: &str = "The machines keep what is freed in their trash, encrypted, usually for a week, and longer while \
                     they are off. Until then, any computer of yours can still fetch it from there.";

const COPIES: &str = "A copy on a disk keeps it for about a month after the copy's next update, and for as long as that \
                      disk is unplugged or the copy lacks lost data.";

const UNFINISHED: &str = "Some of its bytes lie among other data that has no room to move now. This computer's later \
                          prunes remove them.";

pub(super) async fn erase(
    context: &Context<'_>,
    typed: &Path,
    host: Option<String>,
    now: bool,
    dry_run: bool,
) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let session = context.open().await?;
    // A link stays a link, but a backup has resolved the folders above it.
    let [written, _] = absolute(&expanded(typed.into()));
    let above = written.parent().and_then(|above| potluck_proto::os::canonical(above).ok());
    let mut erasing = Erasing::plan(&session, as_stored(&written).as_os_str().as_bytes(), host.clone()).await?;
    if let Some((above, name)) = above.zip(written.file_name()).filter(|_| erasing.preview.is_empty()) {
        erasing = Erasing::plan(&session, as_stored(&above.join(name)).as_os_str().as_bytes(), host).await?;
    }
    if erasing.preview.is_empty() {
        let text = format!(
            "no backup has {}: 'potluck find NAME' looks for a name. If a forgotten backup has it, \
             'potluck prune --now --max-unused 0' ends that",
            human::name(&erasing.path)
        );
        ensure!(!dry_run && Erasure::is_unfinished(&session), Missing(text));
        screen.note("no backup has that path, so this only finishes an earlier erasure");
    } else if !dry_run && !screen.json && std::io::stdin().is_terminal() {
        prompt::agree(&(erasing.sentences()?.join("\n") + "\n"))?;
    } else {
        screen.remark(erasing.sentences()?.join("\n"))?;
    }
    let mut object = json!(erasing.preview);
    object["other_places"] = erasing.other_places.paths.iter().map(|path| String::from_utf8_lossy(path)).collect();
    let mut code = ExitCode::Success;
    if !dry_run {
        if now && !session.guard().delay.is_zero() {
            context.unlock(&session)?;
        }
        let (erased, sentences) = erasing.run(context, now).await?;
        screen.remark(sentences.join("\n"))?;
        code = ExitCode::of_left_out(erased.blocks_left);
        object["erased"] = json!(erased);
    }
    if !erasing.other_places.paths.is_empty() {
        screen.warn("to erase the same contents at another place too, run 'potluck forget --erase' with that path");
    }
    if screen.json {
        screen.object(&object)?;
    }
    session.close().await;
    Ok(code)
}
