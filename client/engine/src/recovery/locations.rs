//! Maps a lost computer's paths to paths on this computer, which may have another user name or operating system.
//!
//! The old home folder becomes this one. Other folders keep their paths if the user may write there. Everything else is
//! *put aside*, in a folder such as `From laptop 2027-01-05`.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::computers::history::RecoveredPaths;
use crate::computers::path_map::{PathMap, PathMove};
use crate::known_paths::{PROGRAM_PARENT_FOLDERS, STARTUP_FOLDERS};
use crate::os::names;
use crate::vault::path;

/// Maps the paths of a snapshot to local ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RecoveryLocations {
    /// The lost computer's home folder, as a snapshot stores it. It is empty if unknown.
    old_home: String,
    /// The local folder that replaces it.
    pub home: PathBuf,
    /// The folder for files whose own paths are occupied, or do not exist on this system.
    pub aside: PathBuf,
    /// The backed-up paths outside the home folder that keep their paths here.
    staying: Vec<Vec<u8>>,
    /// The settings folders of programs that were already used on this computer, relative to the home folder. Old files
    /// must not be mixed into them.
    in_use: Vec<String>,
    /// A thief may have made the backup. All settings are then put aside, because they could start malicious programs.
    #[serde(rename = "is_doubted")]
    pub is_untrusted: bool,
}

/// Returns the non-empty settings folders of programs in this home folder.
fn folders_in_use(home: &Path) -> Vec<String> {
    let mut all = Vec::new();
    for parent in ["", "Pictures"].into_iter().chain(PROGRAM_PARENT_FOLDERS) {
        for entry in home.join(parent).read_dir().into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let belongs_to_program = match parent {
                "" => name.starts_with('.'),
                "Pictures" => name.ends_with(".photoslibrary"),
                _ => true,
            };
            let folder = format!("{parent}/{name}").trim_start_matches('/').to_owned();
            let has_files = || entry.path().read_dir().is_ok_and(|mut all| all.next().is_some());
            if belongs_to_program && !PROGRAM_PARENT_FOLDERS.contains(&&folder[..]) && has_files() {
                all.push(folder);
            }
        }
    }
    all
}

/// Returns a path relative to a folder, if it is that folder or lies inside it.
pub(super) fn relative_to<'a>(path: &'a [u8], folder: &[u8]) -> Option<&'a [u8]> {
    match path.strip_prefix(folder.strip_suffix(b"/").unwrap_or(folder))? {
        [] => Some(&[]),
        rest => rest.strip_prefix(b"/"),
    }
}

/// Guesses the home folder that contains a path, by the conventions of Linux, macOS and Windows.
pub(super) fn usual_home(path: &[u8]) -> Option<String> {
    let names = Vec::from_iter(str::from_utf8(path).ok()?.split('/'));
    let length = match names[..] {
        ["", "root", ..] => 2,
        ["", "home" | "Users", _, ..] => 3,
        ["", "var", "home", _, ..] => 4,
        ["", drive, "Users", _, ..] if drive.len() == 1 => 4,
        _ => return None,
    };
    Some(names[..length].join("/"))
}

/// Converts an absolute path of any operating system, as written in a settings file, to the form of a snapshot.
pub(super) fn stored_path(text: &str) -> Option<Vec<u8>> {
    let stored = match text.as_bytes() {
        [b'/', ..] => text.into(),
        [drive, b':', b'\\' | b'/', ..] => {
            format!("/{}{}", char::from(drive.to_ascii_uppercase()), text[2..].replace('\\', "/"))
        }
        _ => return None,
    };
    path::file(&stored).is_ok().then(|| stored.into_bytes())
}

impl RecoveryLocations {
    /// Plans the local paths for the backed-up `paths`. A path outside the old home stays the same if this user
    /// `may_write` there. `host` and `time_ms` name the folder for files that are put aside.
    pub(super) fn new<'a>(
        (old_home, host, time_ms): (&str, &str, u64),
        (home, is_untrusted): (&Path, bool),
        paths: impl Iterator<Item = &'a Vec<u8>>,
        may_write: impl Fn(&Path) -> bool,
    ) -> Self {
        let is_plain = |letter: &char| letter.is_alphanumeric() || " -_".contains(*letter);
        let host = String::from_iter(host.split('.').next().unwrap_or(host).chars().filter(is_plain).take(60));
        let keeps_path = |path: &&Vec<u8>| {
            names::local(path.strip_prefix(b"/").unwrap_or(path)).is_some_and(|place| {
                place.parent().is_some() && may_write(place.parent().filter(|_| !place.is_dir()).unwrap_or(&place))
            })
        };
        Self {
            old_home: if path::file(old_home).is_ok() { old_home.into() } else { String::new() },
            aside: home
                .join(format!("From {host} {}", String::from_iter(crate::human::date(time_ms).chars().take(10)))),
            in_use: folders_in_use(home),
            is_untrusted,
            home: home.into(),
            staying: paths.filter(|path| !is_untrusted && keeps_path(path)).cloned().collect(),
        }
    }

    /// Adopts what an `earlier` plan has decided for the paths that it `covers`. Deciding again would be wrong: the
    /// files restored since would make their folders look in use, and a disk may be absent right now.
    pub(super) fn continue_from(&mut self, earlier: &Self, covers: impl Fn(&[u8]) -> bool) {
        self.aside.clone_from(&earlier.aside);
        self.in_use.clone_from(&earlier.in_use);
        if self.is_untrusted == earlier.is_untrusted {
            self.staying.retain(|path| !covers(path));
            self.staying.extend_from_slice(&earlier.staying);
        }
    }

    /// Makes a backed-up path go into the folder for files that are put aside.
    pub(super) fn put_aside(&mut self, path: &[u8]) {
        self.staying.retain(|other| other != path);
    }

    fn in_home<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        relative_to(path, self.old_home.as_bytes()).filter(|_| !self.old_home.is_empty())
    }

    /// Returns whether the file with this key is put aside even if its own path is free.
    pub(super) fn is_always_put_aside(&self, key: &[u8]) -> bool {
        let Some(rest) = relative_to(key, self.old_home.trim_start_matches('/').as_bytes()) else { return false };
        let first = rest.split(|byte| *byte == b'/').next().unwrap_or_default();
        let is_setting =
            first.starts_with(b".") || STARTUP_FOLDERS.iter().any(|name| first.eq_ignore_ascii_case(name.as_bytes()));
        (self.is_untrusted && is_setting)
            || self.in_use.iter().any(|folder| relative_to(rest, folder.as_bytes()).is_some())
    }

    fn stays(&self, path: &[u8]) -> bool {
        self.staying.iter().any(|folder| relative_to(path, folder).is_some())
    }

    /// Returns the local path for a path of a snapshot, which must not contain `..`.
    #[must_use]
    pub fn local_path(&self, path: &[u8]) -> PathBuf {
        let rest = path.strip_prefix(b"/").unwrap_or(path);
        let place = match (self.in_home(path), names::local(rest)) {
            (Some(rest), _) => self.home.join(names::to_safe_name(rest)),
            (None, Some(place)) if self.stays(path) => place,
            _ => self.aside.join(names::to_safe_name(rest)),
        };
        place.components().collect()
    }

    /// Returns the whole mapping, so that the lost computer's backups can be shown in this computer's history.
    #[must_use]
    pub fn recovered_paths(&self) -> RecoveredPaths {
        let tops = [&b"/"[..], self.old_home.as_bytes()].into_iter().chain(self.staying.iter().map(Vec::as_slice));
        let moves = tops.filter(|top| !top.is_empty()).map(|top| PathMove {
            from: Bytes::copy_from_slice(top),
            to: Bytes::copy_from_slice(&names::stored(&self.local_path(top))),
        });
        RecoveredPaths { old_home: self.old_home.clone(), map: PathMap(moves.collect()) }
    }

    /// Returns the local path for a path in the lost computer's settings, which uses that system's syntax. Returns
    /// `None` if the text is not an absolute path.
    #[must_use]
    pub fn local_path_of_setting(&self, text: &str) -> Option<PathBuf> {
        stored_path(text).map(|path| self.local_path(&path))
    }

    /// Returns where the files below a path are put aside: a folder's key, and the local folder that it maps to.
    /// Returns `None` if the whole path is put aside anyway.
    pub(super) fn aside_of(&self, path: &[u8]) -> Option<(Bytes, &Path)> {
        match self.in_home(path) {
            Some(_) => Some((path::dir(&self.old_home).ok()?, &self.aside)),
            None => self.stays(path).then_some((Bytes::new(), &self.aside)),
        }
    }
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 11 * 3_600_000;

    #[test]
    fn settings_are_put_aside_if_in_use_or_untrusted() {
        let home = tempfile::tempdir().unwrap();
        for folder in [".config/browser/profile", ".config/empty", "Photos/2026", "snap/browser/common"] {
            std::fs::create_dir_all(home.path().join(folder)).unwrap();
        }
        let keys = [".config/browser/a", ".config/empty/a", ".bashrc", "Photos/.a"].map(|it| format!("people/a/{it}"));
        for (is_doubted, diverted) in [(false, [true, false, false, false]), (true, [true, true, true, false])] {
            let places =
                RecoveryLocations::new(("/people/a", "pc", NOON), (home.path(), is_doubted), [].iter(), |_| true);
            assert_eq!(keys.each_ref().map(|key| places.is_always_put_aside(key.as_bytes())), diverted);
            assert!(places.is_always_put_aside(b"people/a/snap/browser/common/a"));
        }
    }

    #[test]
    fn a_home_of_any_system_becomes_this_one() {
        for (top, setting) in [("/home", "/home"), ("/Users", "/Users"), ("/C/Users", r"c:\Users")] {
            let old = &format!("{top}/ann")[..];
            let setting = &format!("{setting}/ann/Photos/");
            let photos = format!("{old}/Photos").into_bytes();
            assert_eq!(usual_home(&photos).as_deref(), Some(old));
            let places = RecoveryLocations::new(
                (old, "laptop.local", NOON),
                (Path::new("/people/anna"), false),
                [].iter(),
                |_| true,
            );
            assert_eq!(places.local_path(&photos), Path::new("/people/anna/Photos"));
            assert_eq!(places.local_path_of_setting(setting), Some(places.local_path(&photos)));
            assert_eq!(places.local_path(old.as_bytes()), Path::new("/people/anna"));
            assert_eq!(
                places.local_path(format!("{old}e").as_bytes()),
                Path::new(&format!("/people/anna/From laptop 1970-01-01{old}e"))
            );
        }
    }

    #[test]
    fn other_paths_stay_only_where_the_user_may_write() {
        let paths = ["/srv/films", "/etc", "/"].map(|path| path.as_bytes().to_vec());
        let may_write = |path: &Path| path.starts_with("/srv") || path == Path::new("/");
        let places =
            RecoveryLocations::new(("/people/../etc", "../x", NOON), (Path::new("/h"), false), paths.iter(), may_write);
        let all = ["/srv/films/a", "/etc", "/", "/people/ann"].map(|path| places.local_path(path.as_bytes()));
        assert_eq!(
            all,
            ["/srv/films/a", "/h/From  1970-01-01/etc", "/h/From  1970-01-01", "/h/From  1970-01-01/people/ann"]
                .map(PathBuf::from)
        );
        assert_eq!([places.local_path_of_setting("/srv/../etc"), places.local_path_of_setting("*.tmp")], [None, None]);
    }
}
