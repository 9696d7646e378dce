//! Maps a lost computer's paths to paths on this computer, which may have another user name or operating system.
//!
//! The old home folder becomes this one. Other folders keep their paths if the user may write there. Everything else is
//! *put aside*, in a folder such as `From laptop 2027-01-05`.
//!
//! A snapshot's *path* is absolute, such as `/data/user/a.jpg`. A *key* is the same without the leading slash, as the
//! snapshot's tree stores it.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::archive::FolderMapping;
use crate::computers::history::RecoveredPaths;
use crate::computers::path_map::{PathMap, PathMove};
use crate::known_paths::{PROGRAM_PARENT_FOLDERS, STARTUP_FOLDERS};
use crate::os::names;
use crate::vault::path;

/// The maximum number of characters of the host name in the name of the folder for files that are put aside.
const MAX_HOST_CHARS: usize = 60;

/// The length of a date without its time, such as `2027-01-05`.
const DATE_CHARS: usize = 10;

/// Maps the paths of a snapshot to local ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RecoveryLocations {
    /// The lost computer's home folder, as a snapshot stores it. It is empty if unknown.
    old_home: String,
    /// The local folder that replaces it.
    pub home: PathBuf,
    /// The folder for files whose own paths are occupied, or do not exist on this system.
    #[serde(rename = "aside")]
    pub aside_folder: PathBuf,
    /// The backed-up paths outside the home folder that keep their paths here.
    #[serde(rename = "staying")]
    unmoved_paths: Vec<Vec<u8>>,
    /// The settings folders of programs that were already used on this computer, relative to the home folder. Old files
    /// must not be mixed into them.
    #[serde(rename = "in_use")]
    used_settings_folders: Vec<String>,
    /// A thief may have made the backup. All programs' settings are then put aside, because they could start malware.
    #[serde(rename = "is_doubted")]
    pub is_untrusted: bool,
}

/// The computer and the backup that a recovery restores.
#[derive(Clone, Copy)]
pub(super) struct BackupOrigin<'a> {
    /// The computer's home folder, as a snapshot stores it.
    pub(super) old_home: &'a str,
    /// The host name and the backup's time, which name the folder for files that are put aside.
    pub(super) host: &'a str,
    pub(super) time_ms: u64,
    /// A thief may have made the backup.
    pub(super) is_untrusted: bool,
}

/// Returns whether the folder `name` holds a program's settings or data. It lies in `parent`, which is relative to the
/// home folder. Examples are `.mozilla`, `.config/vlc` and `Pictures/Photos.photoslibrary`.
fn is_settings_folder(parent: &str, name: &str) -> bool {
    match parent {
        "" => name.starts_with('.'),
        "Pictures" => name.ends_with(".photoslibrary"),
        // Any other parent is one of the `PROGRAM_PARENT_FOLDERS`, in which every subfolder belongs to a program.
        _ => true,
    }
}

/// Returns the non-empty settings folders of programs in this home folder.
fn folders_in_use(home: &Path) -> Vec<String> {
    let mut folders = Vec::new();
    for parent in ["", "Pictures"].into_iter().chain(PROGRAM_PARENT_FOLDERS) {
        for entry in home.join(parent).read_dir().into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let folder = format!("{parent}/{name}").trim_start_matches('/').to_owned();
            // A folder such as `.config` is shared by many programs, so its subfolders are listed instead.
            let is_shared = PROGRAM_PARENT_FOLDERS.contains(&folder.as_str());
            let has_files = || entry.path().read_dir().is_ok_and(|mut children| children.next().is_some());
            if is_settings_folder(parent, &name) && !is_shared && has_files() {
                folders.push(folder);
            }
        }
    }
    folders
}

/// Returns whether a path is a folder, or lies inside it.
pub(super) fn is_at_or_below(path: &[u8], folder: &[u8]) -> bool {
    relative_to(path, folder).is_some()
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

/// Returns the name of the folder for files that are put aside, such as `From laptop 2027-01-05`.
fn aside_folder_name(host: &str, backup_ms: u64) -> String {
    let is_safe = |letter: &char| letter.is_alphanumeric() || " -_".contains(*letter);
    let host_without_domain = host.split('.').next().unwrap_or(host);
    let host = String::from_iter(host_without_domain.chars().filter(is_safe).take(MAX_HOST_CHARS));
    let date = String::from_iter(crate::human::date(backup_ms).chars().take(DATE_CHARS));
    format!("From {host} {date}")
}

/// Returns whether a backed-up path can be restored to the same path on this computer.
fn can_keep_path(path: &[u8], may_write: impl Fn(&Path) -> bool) -> bool {
    let Some(local_path) = names::local(path.strip_prefix(b"/").unwrap_or(path)) else { return false };
    // Never restore onto the root of a file system.
    let Some(parent) = local_path.parent() else { return false };
    if local_path.is_dir() { may_write(&local_path) } else { may_write(parent) }
}

impl RecoveryLocations {
    /// Plans the local paths for the backed-up `paths`, with `home` as the new home folder. A path outside the old home
    /// stays the same if this user `may_write` there.
    pub(super) fn new<'a>(
        origin: BackupOrigin<'_>,
        home: &Path,
        paths: impl Iterator<Item = &'a Vec<u8>>,
        may_write: impl Fn(&Path) -> bool,
    ) -> Self {
        let BackupOrigin { old_home, host, time_ms, is_untrusted } = origin;
        Self {
            old_home: if path::file(old_home).is_ok() { old_home.into() } else { String::new() },
            aside_folder: home.join(aside_folder_name(host, time_ms)),
            used_settings_folders: folders_in_use(home),
            is_untrusted,
            home: home.into(),
            unmoved_paths: paths.filter(|path| !is_untrusted && can_keep_path(path, &may_write)).cloned().collect(),
        }
    }

    /// Adopts what an `earlier` plan has decided for its paths. Deciding again would be wrong: the files restored since
    /// would make their folders look in use, and a disk may be absent right now.
    pub(super) fn continue_from(&mut self, earlier: &Self, is_in_earlier_plan: impl Fn(&[u8]) -> bool) {
        self.aside_folder.clone_from(&earlier.aside_folder);
        self.used_settings_folders.clone_from(&earlier.used_settings_folders);
        // An untrusted backup keeps no path outside the home. So the earlier choice holds only if the trust is the
        // same.
        if self.is_untrusted == earlier.is_untrusted {
            self.unmoved_paths.retain(|path| !is_in_earlier_plan(path));
            self.unmoved_paths.extend_from_slice(&earlier.unmoved_paths);
        }
    }

    /// Makes a backed-up path outside the old home go into the folder for files that are put aside. A path inside the
    /// home is not affected.
    pub(super) fn restore_into_separate_folder(&mut self, path: &[u8]) {
        self.unmoved_paths.retain(|other| other != path);
    }

    /// Returns a path relative to the old home folder, if it lies in that folder.
    fn relative_to_old_home<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        if self.old_home.is_empty() {
            return None;
        }
        relative_to(path, self.old_home.as_bytes())
    }

    /// Returns whether the file with this key is put aside even if its own path is free.
    pub(super) fn is_always_put_aside(&self, key: &[u8]) -> bool {
        let Some(rest) = relative_to(key, self.old_home.trim_start_matches('/').as_bytes()) else { return false };
        let first_component = rest.split(|byte| *byte == b'/').next().unwrap_or_default();
        let is_setting = first_component.starts_with(b".")
            || STARTUP_FOLDERS.iter().any(|name| first_component.eq_ignore_ascii_case(name.as_bytes()));
        (self.is_untrusted && is_setting)
            || self.used_settings_folders.iter().any(|folder| is_at_or_below(rest, folder.as_bytes()))
    }

    fn keeps_its_path(&self, path: &[u8]) -> bool {
        self.unmoved_paths.iter().any(|folder| is_at_or_below(path, folder))
    }

    /// Returns the local path for a path of a snapshot, which must not contain `..`.
    #[must_use]
    pub fn local_path(&self, path: &[u8]) -> PathBuf {
        let key = path.strip_prefix(b"/").unwrap_or(path);
        let local_path = match (self.relative_to_old_home(path), names::local(key)) {
            (Some(path_in_home), _) => self.home.join(names::to_safe_name(path_in_home)),
            (None, Some(same_path)) if self.keeps_its_path(path) => same_path,
            _ => self.aside_folder.join(names::to_safe_name(key)),
        };
        // This drops a trailing slash.
        local_path.components().collect()
    }

    /// Returns the whole mapping, so that the lost computer's backups can be shown in this computer's history.
    #[must_use]
    pub fn recovered_paths(&self) -> RecoveredPaths {
        let mapped_roots =
            [&b"/"[..], self.old_home.as_bytes()].into_iter().chain(self.unmoved_paths.iter().map(Vec::as_slice));
        let moves = mapped_roots.filter(|root| !root.is_empty()).map(|root| PathMove {
            from: Bytes::copy_from_slice(root),
            to: Bytes::copy_from_slice(&names::stored(&self.local_path(root))),
        });
        RecoveredPaths { old_home: self.old_home.clone(), map: PathMap(moves.collect()) }
    }

    /// Returns the local path for a path in the lost computer's Potluck profile, which uses that system's syntax.
    /// Returns `None` if the text is not an absolute path.
    #[must_use]
    pub fn local_path_of_setting(&self, text: &str) -> Option<PathBuf> {
        stored_path(text).map(|path| self.local_path(&path))
    }

    /// Returns where the files below a backed-up path go if their own paths are occupied.
    ///
    /// `data/user/a.jpg` becomes `From laptop 2027-01-05/a.jpg`, and `srv/b.jpg` becomes
    /// `From laptop 2027-01-05/srv/b.jpg`. The result is `None` if the path normally goes into that folder anyway.
    pub(super) fn fallback_if_occupied(&self, path: &[u8]) -> Option<FolderMapping<'_>> {
        let snapshot_key = if self.relative_to_old_home(path).is_some() {
            path::dir(&self.old_home).ok()?
        } else if self.keeps_its_path(path) {
            Bytes::new()
        } else {
            return None;
        };
        Some(FolderMapping { snapshot_key, local_folder: &self.aside_folder })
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
        for (is_untrusted, diverted) in [(false, [true, false, false, false]), (true, [true, true, true, false])] {
            let locations = RecoveryLocations::new(
                BackupOrigin { old_home: "/people/a", host: "pc", time_ms: NOON, is_untrusted },
                home.path(),
                [].iter(),
                |_| true,
            );
            assert_eq!(keys.each_ref().map(|key| locations.is_always_put_aside(key.as_bytes())), diverted);
            assert!(locations.is_always_put_aside(b"people/a/snap/browser/common/a"));
        }
    }

    #[test]
    fn a_home_of_any_system_becomes_this_one() {
        for (top, setting) in [("/home", "/home"), ("/Users", "/Users"), ("/C/Users", r"c:\Users")] {
            let old = &format!("{top}/ann")[..];
            let setting = &format!("{setting}/ann/Photos/");
            let photos = format!("{old}/Photos").into_bytes();
            assert_eq!(usual_home(&photos).as_deref(), Some(old));
            let locations = RecoveryLocations::new(
                BackupOrigin { old_home: old, host: "laptop.local", time_ms: NOON, is_untrusted: false },
                Path::new("/people/anna"),
                [].iter(),
                |_| true,
            );
            assert_eq!(locations.local_path(&photos), Path::new("/people/anna/Photos"));
            assert_eq!(locations.local_path_of_setting(setting), Some(locations.local_path(&photos)));
            assert_eq!(locations.local_path(old.as_bytes()), Path::new("/people/anna"));
            assert_eq!(
                locations.local_path(format!("{old}e").as_bytes()),
                Path::new(&format!("/people/anna/From laptop 1970-01-01{old}e"))
            );
        }
    }

    #[test]
    fn other_paths_stay_only_where_the_user_may_write() {
        let paths = ["/srv/films", "/etc", "/"].map(|path| path.as_bytes().to_vec());
        let may_write = |path: &Path| path.starts_with("/srv") || path == Path::new("/");
        let locations = RecoveryLocations::new(
            BackupOrigin { old_home: "/people/../etc", host: "../x", time_ms: NOON, is_untrusted: false },
            Path::new("/h"),
            paths.iter(),
            may_write,
        );
        let all = ["/srv/films/a", "/etc", "/", "/people/ann"].map(|path| locations.local_path(path.as_bytes()));
        assert_eq!(
            all,
            ["/srv/films/a", "/h/From  1970-01-01/etc", "/h/From  1970-01-01", "/h/From  1970-01-01/people/ann"]
                .map(PathBuf::from)
        );
        assert_eq!(
            [locations.local_path_of_setting("/srv/../etc"), locations.local_path_of_setting("*.tmp")],
            [None, None]
        );
    }
}
