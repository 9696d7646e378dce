//! The setup step that chooses the folders to back up and the member's name, with the parsing of typed paths.
//!
//! The *profile* is the nightly backup's TOML configuration file, which the user may also edit by hand.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_engine::archive::{PathKind, Source};
use potluck_engine::human;
use potluck_engine::local::home::{VaultFolder, expanded};
use potluck_engine::message::Message;
use potluck_engine::nightly::Profile;
use potluck_proto::text::bare;

use super::prompter::{FoldersAnswer, FoldersQuestion, Prompter, Wizard, YesNoQuestion, reject};
use crate::system::error::SystemError;
use crate::system::host::{HostContext, SetupEvent};

/// How many folder levels are searched for symlinks, and how many of those are offered for backup.
const LINK_SEARCH_DEPTH: usize = 2;
const MAX_LINKS_OFFERED: usize = 10;

/// How long the size of trash and caches is measured, and the smallest size in bytes that is reported.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_REPORTED_BYTES: u64 = 1_000_000;

/// The result of the folder step.
pub(super) struct FolderChoice {
    /// The member's name, if it was asked for.
    pub(super) name: Option<String>,
    pub(super) folders: Vec<PathBuf>,
    /// Excluded paths below `folders`.
    pub(super) skipped: Vec<PathBuf>,
}

/// Asks for the member's name if `asks_name` is set, and for the folders unless they are `given`. The default is the
/// `present` selection, or else the home folder.
pub(super) fn choose<P: Prompter>(
    wizard: &Wizard<'_, P>,
    asks_name: bool,
    given: Option<Vec<PathBuf>>,
    present: Option<Vec<PathBuf>>,
) -> Result<FolderChoice, P::Error> {
    let default = given.clone().or(present).or_else(|| Some(vec![std::env::home_dir()?]));
    let default = default
        .ok_or(SystemError::Refused(Message::details_only("HOME is not set: name what to keep with --folder")))?;
    if !wizard.is_interactive || (given.is_some() && !asks_name) {
        return Ok(FolderChoice { name: None, folders: default, skipped: Vec::new() });
    }
    let login = ["USER", "USERNAME"].iter().find_map(|name| std::env::var(name).ok()).unwrap_or_default();
    // A folder from an earlier selection is accepted unchecked, because its disk may be unplugged.
    let resolve = |typed: &String| match default.iter().find(|known| known.as_os_str() == typed.as_str()) {
        Some(known) => Ok(vec![known.clone()]),
        None => parse_folder_list(typed),
    };
    let validate = |answer: FoldersAnswer| {
        let name = if asks_name { Some(super::parse_member_name(&answer.name)?) } else { None };
        let folders = match &given {
            Some(given) => given.clone(),
            None => answer.folders.iter().map(resolve).collect::<Result<Vec<_>, _>>()?.concat(),
        };
        Ok(FolderChoice { name, folders, skipped: answer.excluded })
    };
    let question = FoldersQuestion {
        default_name: asks_name.then_some(&login),
        default_folders: given.is_none().then_some(&default),
    };
    wizard.ask(|prompter, rejection| prompter.ask_folders(question, rejection), validate)
}

/// Fails if the profile takes its files from a list file or a command, not from `paths`. Call this if no folder is
/// chosen, because saving that choice would silently end the backup.
pub(super) fn refuse_to_end_custom_backup(vault: &VaultFolder) -> Result<(), SystemError> {
    let profile = Profile::nightly(vault)?;
    if profile.paths("paths")?.is_empty() && profile.backup()?.has_files() {
        return Err(SystemError::Refused(Message::new(
            "This computer has a nightly backup that was written by hand. Tick a folder, so that it goes on.",
            "nightly.toml names its files in another way than by paths. Add a --folder to keep that backup, \
             or end it with --no-folders",
        )));
    }
    Ok(())
}

/// Returns whether a hand-edited profile with several backups covers exactly `folders`. Such a profile cannot be
/// changed, so this fails early if the folders differ or contain `unwanted` paths.
pub(super) fn is_covered_by_manual_profile(
    vault: &VaultFolder,
    folders: &[PathBuf],
    unwanted: &[PathBuf],
) -> Result<bool, SystemError> {
    let mut profile = Profile::nightly(vault)?;
    let are_same = BTreeSet::from_iter(&profile.folders()?) == BTreeSet::from_iter(folders);
    if profile.needs_manual_editing() && are_same && !folders.is_empty() {
        profile.exclude(unwanted, folders)?;
        return Ok(true);
    }
    // `backup` fails if the profile has several backups.
    Ok(profile.backup().map(|_| false)?)
}

/// Offers to add the targets of symlinks near the top of the folders. The first backup reports the deeper ones.
pub(super) fn with_link_targets<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    mut folders: Vec<PathBuf>,
) -> Result<Vec<PathBuf>, P::Error> {
    // The backup will report an unreadable folder.
    let Ok(source) = Source::files(&folders) else { return Ok(folders) };
    let real = folders.iter().flat_map(|folder| potluck_sys::os::canonical(folder));
    let links = Vec::from_iter(
        real.flat_map(|folder| source.outward_links(&folder, LINK_SEARCH_DEPTH)).take(MAX_LINKS_OFFERED),
    );
    for (link, place) in links.into_iter().filter(|(_, target)| target.to_str().is_some()) {
        let link = &human::path(&link);
        let target = &human::path(&place);
        let is_kept = folders.iter().any(|folder| place.starts_with(folder));
        if !wizard.is_interactive {
            host.listener.report(SetupEvent::LinkLeadsOut { link, target });
        } else if !is_kept && wizard.confirm(YesNoQuestion::KeepLinkTarget { link, target })? {
            folders.push(place);
        }
    }
    Ok(folders)
}

/// Reports what the backup excludes by default. If an older profile excludes nothing, suggests the exclusions.
pub(super) fn report_default_exclusions(
    host: HostContext<'_>,
    vault: &VaultFolder,
    folders: &[PathBuf],
) -> Result<(), SystemError> {
    if folders.is_empty() {
        return Ok(());
    }
    // The backup will report an unreadable folder.
    let Ok(source) = Source::files(folders) else { return Ok(()) };
    let profile = Profile::nightly(vault)?;
    let kinds: Vec<PathKind> = profile.backup()?.all("exclude-kind", str::parse)?;
    let source = source.without_kinds(&kinds);
    for mount_point in source.omitted_mounts() {
        host.listener.report(SetupEvent::MountLeftOut(mount_point));
    }
    if !profile.path.exists() {
        if let bytes @ MIN_REPORTED_BYTES.. = source.excluded_size_within(MEASURE_TIMEOUT) {
            host.listener.report(SetupEvent::TrashLeftOut { bytes });
        }
    } else if kinds.is_empty() {
        host.listener.report(SetupEvent::KeepsTrash { profile: &profile.path });
    }
    Ok(())
}

/// Resolves an existing folder on an additional disk for the node.
pub(super) fn resolve_disk(named: &Path) -> Result<PathBuf, SystemError> {
    let found = potluck_sys::os::canonical(&expanded(named.into())).ok().filter(|found| found.is_dir());
    found.map_or_else(|| reject(format!("there is no folder {}. Nothing was changed", human::path(named))), Ok)
}

/// Resolves the folder that receives a lost computer's files, and creates it if its parent exists.
pub(super) fn resolve_target(named: &Path) -> Result<PathBuf, SystemError> {
    let place = std::path::absolute(expanded(named.into()))?;
    match std::fs::create_dir(&place) {
        Err(error) if !place.is_dir() => {
            let fact = format!("{} cannot be made", human::path(&place));
            Err(SystemError::Refused(Message::new(
                format!("{fact}. Choose another folder."),
                format!("{fact}: {error}"),
            )))
        }
        _ if !crate::os::may_write(&place) => reject(format!("you may not write in {}", human::path(&place))),
        _ => resolve_folder(&potluck_sys::os::canonical(&place)?),
    }
}

/// Parses a list of folders separated by commas or spaces. An existing path is never split.
fn parse_folder_list(answer: &str) -> Result<Vec<PathBuf>, SystemError> {
    let each = |parts: &mut dyn Iterator<Item = &str>| -> Result<Vec<PathBuf>, SystemError> {
        parts.map(bare).filter(|part| !part.is_empty()).map(|part| resolve_folder(Path::new(part))).collect()
    };
    if answer.eq_ignore_ascii_case("none") {
        return Ok(Vec::new());
    }
    each(&mut [answer].into_iter()).or_else(|_| each(&mut answer.split([',', ';']))).or_else(|why| {
        // A terminal escapes the spaces in the path of a folder that is dropped on it.
        let unescaped = answer.replace("\\ ", " ");
        each(&mut unescaped.split(',')).or_else(|_| each(&mut answer.split(' '))).map_err(|_| why)
    })
}

/// Resolves a path to back up. A relative path is looked up in the working directory, and then in the home folder.
pub(super) fn resolve_folder(named: &Path) -> Result<PathBuf, SystemError> {
    let places = [Some(expanded(named.into())), std::env::home_dir().map(|home| home.join(named))];
    let found =
        places.into_iter().flatten().find(|place| place.exists()).and_then(|place| std::path::absolute(place).ok());
    match found {
        Some(path) if path.to_str().is_some() => Ok(path.components().collect()),
        Some(path) => reject(format!("the name {} is not UTF-8: name a folder above it", human::path(&path))),
        None => reject(format!("there is no folder {}", human::path(named))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_are_read_as_people_list_them() {
        let top = tempfile::tempdir().unwrap();
        let [plain, blank, comma] = ["a", "my photos", "b, c"].map(|name| top.path().join(name));
        [&plain, &blank, &comma].iter().for_each(|path| std::fs::create_dir(path).unwrap());
        let [a, photos, both] = [&plain, &blank, &comma].map(|path| path.to_str().unwrap());
        for typed in
            [format!("{a}, {photos}"), format!("'{a}/';\"{photos}\","), format!("{a},{}", photos.replace(' ', "\\ "))]
        {
            assert_eq!(parse_folder_list(&typed).unwrap(), [plain.clone(), blank.clone()], "{typed}");
        }
        assert_eq!(parse_folder_list(both).unwrap(), [comma.as_path()]);
        assert_eq!(parse_folder_list(&format!("{a} {a}")).unwrap().len(), 2);
        assert!(parse_folder_list("None").unwrap().is_empty());
        assert!(parse_folder_list(&format!("{a}, {a}x")).unwrap_err().to_string().ends_with("ax"));
    }
}
