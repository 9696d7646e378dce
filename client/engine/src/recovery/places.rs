//! Where a lost computer's paths lie on this one, which may have another user name or another system.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::computers::history::RecoveredPaths;
use crate::computers::path_map::{PathMap, PathMove};
use crate::known_paths::{SETTINGS, SHELVES};
use crate::os::names;
use crate::vault::path;

/// Maps the paths of a snapshot to local ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Places {
    /// The lost computer's home folder, as a snapshot has it. Empty if that is not known.
    old_home: String,
    /// What takes its place.
    pub home: PathBuf,
    /// For the files whose own places are taken, or do not exist here.
    pub aside: PathBuf,
    /// The backed-up paths outside the home folder that have the same place here.
    staying: Vec<Vec<u8>>,
    /// The folders of programs that have been used here already, below the home folder. Old files must not be mixed
    /// into them.
    in_use: Vec<String>,
    /// All settings go aside, as they could start a thief's programs.
    pub is_doubted: bool,
}

fn folders_in_use(home: &Path) -> Vec<String> {
    let mut all = Vec::new();
    for shelf in ["", "Pictures"].into_iter().chain(SHELVES) {
        for entry in home.join(shelf).read_dir().into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_programs = match shelf {
                "" => name.starts_with('.'),
                "Pictures" => name.ends_with(".photoslibrary"),
                _ => true,
            };
            let folder = format!("{shelf}/{name}").trim_start_matches('/').to_owned();
            let has_files = || entry.path().read_dir().is_ok_and(|mut all| all.next().is_some());
            all.extend((is_programs && !SHELVES.contains(&&folder[..]) && has_files()).then_some(folder));
        }
    }
    all
}

/// The rest of a path behind a folder, if it is that folder or lies in it.
pub(super) fn below<'a>(path: &'a [u8], folder: &[u8]) -> Option<&'a [u8]> {
    match path.strip_prefix(folder.strip_suffix(b"/").unwrap_or(folder))? {
        [] => Some(&[]),
        rest => rest.strip_prefix(b"/"),
    }
}

/// The home folder that a path lies in, by the customs of Linux, macOS and Windows.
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

/// An absolute path of any system's settings, as a snapshot has it.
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

impl Places {
    /// A path outside the old home stays where it was if this user `may_write` there.
    pub(super) fn new<'a>(
        (old_home, host, time_ms): (&str, &str, u64),
        (home, is_doubted): (&Path, bool),
        paths: impl Iterator<Item = &'a Vec<u8>>,
        may_write: impl Fn(&Path) -> bool,
    ) -> Self {
        let is_plain = |letter: &char| letter.is_alphanumeric() || " -_".contains(*letter);
        let host = String::from_iter(host.split('.').next().unwrap_or(host).chars().filter(is_plain).take(60));
        let has_place = |path: &&Vec<u8>| {
            names::local(path.strip_prefix(b"/").unwrap_or(path)).is_some_and(|place| {
                place.parent().is_some() && may_write(place.parent().filter(|_| !place.is_dir()).unwrap_or(&place))
            })
        };
        Self {
            old_home: if path::file(old_home).is_ok() { old_home.into() } else { String::new() },
            aside: home
                .join(format!("From {host} {}", String::from_iter(crate::human::date(time_ms).chars().take(10)))),
            in_use: folders_in_use(home),
            is_doubted,
            home: home.into(),
            staying: paths.filter(|path| !is_doubted && has_place(path)).cloned().collect(),
        }
    }

    /// Takes over what an `earlier` plan has decided for the paths that it `covers`. The files that have come since
    /// must not make their folders look like those of programs in use, and a disk may be absent just now.
    pub(super) fn continue_from(&mut self, earlier: &Self, covers: impl Fn(&[u8]) -> bool) {
        self.aside.clone_from(&earlier.aside);
        self.in_use.clone_from(&earlier.in_use);
        if self.is_doubted == earlier.is_doubted {
            self.staying.retain(|path| !covers(path));
            self.staying.extend_from_slice(&earlier.staying);
        }
    }

    pub(super) fn put_aside(&mut self, path: &[u8]) {
        self.staying.retain(|other| other != path);
    }

    fn in_home<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        below(path, self.old_home.as_bytes()).filter(|_| !self.old_home.is_empty())
    }

    /// Whether the file with this key goes aside even if its place is free.
    pub(super) fn diverts(&self, key: &[u8]) -> bool {
        let Some(rest) = below(key, self.old_home.trim_start_matches('/').as_bytes()) else { return false };
        let first = rest.split(|byte| *byte == b'/').next().unwrap_or_default();
        let is_setting =
            first.starts_with(b".") || SETTINGS.iter().any(|name| first.eq_ignore_ascii_case(name.as_bytes()));
        (self.is_doubted && is_setting) || self.in_use.iter().any(|folder| below(rest, folder.as_bytes()).is_some())
    }

    fn stays(&self, path: &[u8]) -> bool {
        self.staying.iter().any(|folder| below(path, folder).is_some())
    }

    /// The place of a path as a snapshot has it. It must have no `..`.
    #[must_use]
    pub fn of(&self, path: &[u8]) -> PathBuf {
        let rest = path.strip_prefix(b"/").unwrap_or(path);
        let place = match (self.in_home(path), names::local(rest)) {
            (Some(rest), _) => self.home.join(names::holdable(rest)),
            (None, Some(place)) if self.stays(path) => place,
            _ => self.aside.join(names::holdable(rest)),
        };
        place.components().collect()
    }

    /// The same for all paths, so that the lost computer's backups can be shown in this one's history.
    #[must_use]
    pub fn recovered_paths(&self) -> RecoveredPaths {
        let tops = [&b"/"[..], self.old_home.as_bytes()].into_iter().chain(self.staying.iter().map(Vec::as_slice));
        let moves = tops.filter(|top| !top.is_empty()).map(|top| PathMove {
            from: Bytes::copy_from_slice(top),
            to: Bytes::copy_from_slice(&names::stored(&self.of(top))),
        });
        RecoveredPaths { old_home: self.old_home.clone(), map: PathMap(moves.collect()) }
    }

    /// The same for a path in the lost computer's settings, which that system has written in its own way. `None` for
    /// what is no absolute path.
    #[must_use]
    pub fn of_setting(&self, text: &str) -> Option<PathBuf> {
        stored_path(text).map(|path| self.of(&path))
    }

    /// The key of the folder that `aside` stands for, for the files below a path. `None` if they lie there anyway.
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
    fn the_settings_of_a_program_in_use_and_those_of_a_thief_go_aside() {
        let home = tempfile::tempdir().unwrap();
        for folder in [".config/browser/profile", ".config/empty", "Photos/2026", "snap/browser/common"] {
            std::fs::create_dir_all(home.path().join(folder)).unwrap();
        }
        let keys = [".config/browser/a", ".config/empty/a", ".bashrc", "Photos/.a"].map(|it| format!("people/a/{it}"));
        for (is_doubted, diverted) in [(false, [true, false, false, false]), (true, [true, true, true, false])] {
            let places = Places::new(("/people/a", "pc", NOON), (home.path(), is_doubted), [].iter(), |_| true);
            assert_eq!(keys.each_ref().map(|key| places.diverts(key.as_bytes())), diverted);
            assert!(places.diverts(b"people/a/snap/browser/common/a"));
        }
    }

    #[test]
    fn a_home_of_any_system_becomes_this_one() {
        for (top, setting) in [("/home", "/home"), ("/Users", "/Users"), ("/C/Users", r"c:\Users")] {
            let old = &format!("{top}/ann")[..];
            let setting = &format!("{setting}/ann/Photos/");
            let photos = format!("{old}/Photos").into_bytes();
            assert_eq!(usual_home(&photos).as_deref(), Some(old));
            let places =
                Places::new((old, "laptop.local", NOON), (Path::new("/people/anna"), false), [].iter(), |_| true);
            assert_eq!(places.of(&photos), Path::new("/people/anna/Photos"));
            assert_eq!(places.of_setting(setting), Some(places.of(&photos)));
            assert_eq!(places.of(old.as_bytes()), Path::new("/people/anna"));
            assert_eq!(
                places.of(format!("{old}e").as_bytes()),
                Path::new(&format!("/people/anna/From laptop 1970-01-01{old}e"))
            );
        }
    }

    #[test]
    fn other_paths_stay_only_where_the_user_may_write() {
        let paths = ["/srv/films", "/etc", "/"].map(|path| path.as_bytes().to_vec());
        let may_write = |path: &Path| path.starts_with("/srv") || path == Path::new("/");
        let places = Places::new(("/people/../etc", "../x", NOON), (Path::new("/h"), false), paths.iter(), may_write);
        let all = ["/srv/films/a", "/etc", "/", "/people/ann"].map(|path| places.of(path.as_bytes()));
        assert_eq!(
            all,
            ["/srv/films/a", "/h/From  1970-01-01/etc", "/h/From  1970-01-01", "/h/From  1970-01-01/people/ann"]
                .map(PathBuf::from)
        );
        assert_eq!([places.of_setting("/srv/../etc"), places.of_setting("*.tmp")], [None, None]);
    }
}
