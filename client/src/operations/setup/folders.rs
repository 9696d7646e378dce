//! Which folders are kept, and under which name the others know the member.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_engine::archive::{PathKind, Source};
use potluck_engine::human;
use potluck_engine::message::Message;
use potluck_engine::nightly::Profile;
use potluck_engine::session::VaultFolder;
use potluck_engine::session::home::expanded;
use potluck_proto::text::bare;

use super::guide::{Answer, Asker, Guide, Question, refuse};
use crate::system::error::MachineError;
use crate::system::host::{Host, Notice};

/// How deep `join` looks for links, and how many it offers.
const LINK_LEVELS: usize = 2;
const LINKS_OFFERED: usize = 10;

/// How long `join` measures trash and caches, and from how many bytes on it mentions them.
const MEASURING: Duration = Duration::from_secs(3);
const WORTH_A_WORD: u64 = 1_000_000;

pub(super) struct Belongings {
    /// The person's name, if that was asked for.
    pub(super) name: Option<String>,
    pub(super) folders: Vec<PathBuf>,
    /// Paths below them that are left out.
    pub(super) skipped: Vec<PathBuf>,
}

/// The default folders are the `present` ones, or the home folder.
pub(super) fn choose<G: Guide>(
    asker: &Asker<'_, G>,
    asks_name: bool,
    given: Option<Vec<PathBuf>>,
    present: Option<Vec<PathBuf>>,
) -> Result<Belongings, G::Error> {
    let default = given.clone().or(present).or_else(|| Some(vec![std::env::home_dir()?]));
    let default =
        default.ok_or(MachineError::Refused(Message::folded("HOME is not set: name what to keep with --folder")))?;
    if !asker.asks || (given.is_some() && !asks_name) {
        return Ok(Belongings { name: None, folders: default, skipped: Vec::new() });
    }
    let login = ["USER", "USERNAME"].iter().find_map(|name| std::env::var(name).ok()).unwrap_or_default();
    let read = |answer: &Answer| {
        let name = asks_name.then(|| super::name(&answer.text)).transpose()?;
        // A folder that was kept before may be on a disk that is absent now.
        let each = |typed: &String| match default.iter().find(|known| known.as_os_str() == typed.as_str()) {
            Some(known) => Ok(vec![known.clone()]),
            None => list(typed),
        };
        let typed = || Ok(answer.folders.iter().map(each).collect::<Result<Vec<_>, _>>()?.concat());
        let folders = given.clone().map_or_else(typed, Ok::<_, MachineError>)?;
        Ok(Belongings { name, folders, skipped: answer.skipped.clone() })
    };
    let question =
        Question::Folders { name: asks_name.then_some(&login), folders: given.is_none().then_some(&default) };
    asker.until(question, read)
}

/// No folders mean no nightly backup. That must not end one whose files come from a list or a command.
pub(super) fn refuse_to_end_list(vault: &VaultFolder) -> Result<(), MachineError> {
    let profile = Profile::nightly(vault)?;
    if profile.paths("paths")?.is_empty() && profile.backup()?.has_files() {
        return Err(MachineError::Refused(Message::new(
            "This computer has a nightly backup that was written by hand. Tick a folder, so that it goes on.",
            "nightly.toml names its files in another way than by paths. Add a --folder to keep that backup, \
             or end it with --no-folders",
        )));
    }
    Ok(())
}

/// Whether a profile with several backups keeps just these folders. Such a profile takes no change. So this refuses
/// other folders, and `unwanted` paths inside them, before anything has happened.
pub(super) fn are_kept_by_hand(
    vault: &VaultFolder,
    folders: &[PathBuf],
    unwanted: &[PathBuf],
) -> Result<bool, MachineError> {
    let mut profile = Profile::nightly(vault)?;
    let are_same = BTreeSet::from_iter(&profile.folders()?) == BTreeSet::from_iter(folders);
    if profile.is_changed_by_hand() && are_same && !folders.is_empty() {
        profile.leave_out(unwanted, folders)?;
        return Ok(true);
    }
    Ok(profile.backup().map(|_| false)?)
}

/// Offers to keep what lies behind the links near the top of the folders. The first backup finds the deeper ones.
pub(super) fn with_targets<G: Guide>(
    host: Host<'_>,
    asker: &Asker<'_, G>,
    mut folders: Vec<PathBuf>,
) -> Result<Vec<PathBuf>, G::Error> {
    // The backup itself says why a folder cannot be read.
    let Ok(source) = Source::files(&folders) else { return Ok(folders) };
    let real = folders.iter().flat_map(|folder| potluck_sys::os::canonical(folder));
    let links = Vec::from_iter(real.flat_map(|folder| source.links_out(&folder, LINK_LEVELS)).take(LINKS_OFFERED));
    for (link, place) in links.into_iter().filter(|(_, target)| target.to_str().is_some()) {
        let link = &human::path(&link);
        let target = &human::path(&place);
        let is_kept = folders.iter().any(|folder| place.starts_with(folder));
        if !asker.asks {
            host.listener.tell(Notice::LinkLeadsOut { link, target });
        } else if !is_kept && asker.until(Question::Link { link, target }, |answer| Ok(answer.yes))? {
            folders.push(place);
        }
    }
    Ok(folders)
}

/// Says what the backup leaves out of these folders by itself. An older profile keeps all, and gets an offer.
pub(super) fn tell_of_known_paths(
    host: Host<'_>,
    vault: &VaultFolder,
    folders: &[PathBuf],
) -> Result<(), MachineError> {
    // The backup itself says why a folder cannot be read.
    let Some(source) = Source::files(folders).ok().filter(|_| !folders.is_empty()) else { return Ok(()) };
    let profile = Profile::nightly(vault)?;
    let kinds: Vec<PathKind> = profile.backup()?.all("exclude-kind", str::parse)?;
    let source = source.without_kinds(&kinds);
    source.omitted_mounts().into_iter().for_each(|point| host.listener.tell(Notice::MountLeftOut(point)));
    if !profile.path.exists() {
        if let bytes @ WORTH_A_WORD.. = source.saved_within(MEASURING) {
            host.listener.tell(Notice::TrashLeftOut { bytes });
        }
    } else if kinds.is_empty() {
        host.listener.tell(Notice::KeepsTrash { profile: &profile.path });
    }
    Ok(())
}

/// A folder on a further disk for the node.
pub(super) fn disk(named: &Path) -> Result<PathBuf, MachineError> {
    let found = potluck_sys::os::canonical(&expanded(named.into())).ok().filter(|found| found.is_dir());
    found.map_or_else(|| refuse(format!("there is no folder {}. Nothing was changed", human::path(named))), Ok)
}

/// A folder for a lost computer's files. It is made if the one above it exists.
pub(super) fn target(named: &Path) -> Result<PathBuf, MachineError> {
    let place = std::path::absolute(expanded(named.into()))?;
    match std::fs::create_dir(&place) {
        Err(error) if !place.is_dir() => {
            let fact = format!("{} cannot be made", human::path(&place));
            Err(MachineError::Refused(Message::new(
                format!("{fact}. Choose another folder."),
                format!("{fact}: {error}"),
            )))
        }
        _ if !crate::os::may_write(&place) => refuse(format!("you may not write in {}", human::path(&place))),
        _ => folder(&potluck_sys::os::canonical(&place)?),
    }
}

/// Reads folders with commas or blanks between them. A name that exists is never split.
fn list(answer: &str) -> Result<Vec<PathBuf>, MachineError> {
    let each = |parts: &mut dyn Iterator<Item = &str>| -> Result<Vec<PathBuf>, MachineError> {
        parts.map(bare).filter(|part| !part.is_empty()).map(|part| folder(Path::new(part))).collect()
    };
    if answer.eq_ignore_ascii_case("none") {
        return Ok(Vec::new());
    }
    each(&mut [answer].into_iter()).or_else(|_| each(&mut answer.split([',', ';']))).or_else(|why| {
        // A terminal escapes the blanks of a folder that is dropped on it.
        let unescaped = answer.replace("\\ ", " ");
        each(&mut unescaped.split(',')).or_else(|_| each(&mut answer.split(' '))).map_err(|_| why)
    })
}

/// The absolute path of something to keep. A relative one is also looked for in the home folder.
pub(super) fn folder(named: &Path) -> Result<PathBuf, MachineError> {
    let places = [Some(expanded(named.into())), std::env::home_dir().map(|home| home.join(named))];
    let found =
        places.into_iter().flatten().find(|place| place.exists()).and_then(|place| std::path::absolute(place).ok());
    match found {
        Some(path) if path.to_str().is_some() => Ok(path.components().collect()),
        Some(path) => refuse(format!("the name {} is not UTF-8: name a folder above it", human::path(&path))),
        None => refuse(format!("there is no folder {}", human::path(named))),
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
            assert_eq!(list(&typed).unwrap(), [plain.clone(), blank.clone()], "{typed}");
        }
        assert_eq!(list(both).unwrap(), [comma.as_path()]);
        assert_eq!(list(&format!("{a} {a}")).unwrap().len(), 2);
        assert!(list("None").unwrap().is_empty());
        assert!(list(&format!("{a}, {a}x")).unwrap_err().to_string().ends_with("ax"));
    }
}
