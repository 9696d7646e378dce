//! The table of well-known folders and files that programs and operating systems create among a user's own: the trash,
//! caches, locks and build output.
//!
//! Backups, the setup, loss detection and recovery all use this one table. It looks only at names, and accesses no
//! disk. A *key* is a path as a snapshot stores it: without the leading slash, and with a trailing one for a folder.
//!
//! The file also has the other lists that go by names: the agent's launchers, the folders of programs' settings, the
//! folders of database servers, and the extensions of photos and documents.

use std::str::FromStr;
use std::sync::LazyLock;

/// The kind of a well-known path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathKind {
    /// Files that the user has deleted.
    Trash,
    /// Data that its program recreates automatically.
    Cache,
    /// A folder in which a file system shows its own snapshots.
    Snapshots,
    /// A file that shows that a program is running. A restored one would prevent the program from starting.
    Lock,
    /// Mounted cloud storage, or the decrypted view of an encrypted folder. This kind has no patterns, because
    /// `MountedDisks` recognises such mounts.
    Mount,
    /// Data that a command can build or download again.
    Rebuildable,
    /// Data that its program needs, but replaces all the time.
    Churning,
}

/// The patterns for each kind. They match the end of a path, and a `*` matches the rest of a name.
#[rustfmt::skip]
const KNOWN_PATHS: [(PathKind, &[&str]); 6] = [
    (PathKind::Trash, &[
        ".local/share/Trash", ".var/app/*/data/Trash", ".Trash-*",
        // macOS and Windows
        ".Trash", ".Trashes", "$RECYCLE.BIN", "$Recycle.Bin",
        // Synology, QNAP, Samba and Unraid
        "#recycle", "@Recycle", ".recycle", ".Recycle.Bin",
        // Each disk with ext4 has this, and only root can read it.
        "lost+found",
    ]),
    (PathKind::Cache, &[
        ".cache", ".var/app/*/cache", ".npm/_cacache", "Library/Caches", ".Spotlight-V100", ".fseventsd", ".@__thumb",
        // Chromium, and the programs that are built on it
        ".config/*/Cache", "AppData/Roaming/*/Cache", "Library/Application Support/*/Cache",
        "Code Cache", "GPUCache", "GrShaderCache",
    ]),
    (PathKind::Snapshots, &["#snapshot", "@Recently-Snapshot", ".zfs/snapshot"]),
    (PathKind::Lock, &[
        "SingletonLock", "SingletonSocket", "SingletonCookie", "firefox/*/lock", ".thunderbird/*/lock",
        ".git/index.lock", ".git/HEAD.lock", ".git/config.lock", ".git/packed-refs.lock",
    ]),
    (PathKind::Rebuildable, &[
        "node_modules", "__pycache__", ".venv", ".tox", "target/debug", "target/release", ".cargo/registry",
        ".rustup/toolchains", ".gradle/caches", ".m2/repository", "go/pkg/mod", "Xcode/DerivedData",
        ".local/share/flatpak/repo", ".local/share/flatpak/runtime", ".local/share/flatpak/app",
    ]),
    (PathKind::Churning, &[
        ".git/objects", "IndexedDB", "Service Worker", "Session Storage", "Default/Extensions", "firefox/*/storage",
        "Firefox/Profiles/*/storage", ".vscode/extensions", ".thumbnails",
        // Synology keeps thumbnails here, but also the extended attributes of a Mac's files.
        "@eaDir",
    ]),
];

/// Where a name of the table must be located to count, for names that a user might also give to a folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequiredLocation {
    /// At the root of a disk.
    TopOfDisk,
    /// At the root of a NAS share.
    TopOfShare,
    /// Beside `Preferences` or `Application Support`, as in a Mac's home.
    MacLibrary,
    /// Below a folder in which programs keep their files.
    AmongPrograms,
}

impl RequiredLocation {
    /// Returns the required location for the last name of a path, or `None` if the name counts anywhere. For example,
    /// `Caches` stands for the pattern `Library/Caches`.
    pub(crate) fn of(name: &[u8]) -> Option<Self> {
        match name {
            b"lost+found" => Some(Self::TopOfDisk),
            b"#recycle" | b"@Recycle" | b"#snapshot" => Some(Self::TopOfShare),
            b"Caches" => Some(Self::MacLibrary),
            b"Code Cache" => Some(Self::AmongPrograms),
            _ => None,
        }
    }
}

/// Returns whether a path is or lies in a hidden folder, or another folder in which programs keep their files.
pub(crate) fn is_in_program_folder(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/')
        .any(|name| name.starts_with(b".") || matches!(name, b"AppData" | b"Library" | b"snap"))
}

/// Returns whether a key is a file that starts Potluck's agent or shows it in a menu. Each computer creates its own.
pub(crate) fn is_agent_launcher(key: &[u8]) -> bool {
    // `user` and `default.target.wants` are systemd's folders.
    const FOLDERS: [&str; 5] = ["applications", "autostart", "user", "default.target.wants", "LaunchAgents"];
    let mut names = key.rsplit(|byte| *byte == b'/');
    let is_ours = names.next().is_some_and(|name| name.starts_with(b"potluck-agent"));
    let folder = names.next().unwrap_or_default();
    is_ours
        && FOLDERS.iter().any(|known| known.as_bytes() == folder)
        && has_extension(key, "desktop service plist")
        && is_in_program_folder(key)
}

/// A folder of this name holds file system snapshots, but only if it is a subvolume or a mount. Test tools give the
/// same name to ordinary folders.
pub(crate) const SNAPPER_FOLDER: &str = ".snapshots";

/// The folders below a home folder in which each program has a subfolder for its settings.
pub(crate) const PROGRAM_PARENT_FOLDERS: [&str; 11] = [
    ".config",
    ".local",
    ".local/share",
    ".var",
    ".var/app",
    "snap",
    "AppData/Roaming",
    "AppData/Roaming/Microsoft",
    "Library",
    "Library/Application Support",
    "Library/Containers",
];

/// The folders in a home folder whose contents can start programs, besides the hidden ones. If a thief may have made a
/// backup, a recovery restores them into a separate folder.
pub(crate) const STARTUP_FOLDERS: [&str; 4] = ["AppData", "Library", "bin", "snap"];

/// The extensions of *precious* files: photos, videos and documents, which are rarely edited and cannot be recreated.
const PRECIOUS_EXTENSIONS: &str = "jpg jpeg heic png tif tiff dng cr2 cr3 nef arw raf orf rw2 mp4 mov m4v avi mts mkv \
                                pdf doc docx odt xls xlsx ods ppt pptx odp pages numbers";

/// How to recognise the data folder of a database server, whose files are valid only as they were at one moment.
#[derive(Debug)]
pub(crate) struct DatabaseFolder {
    /// An entry that such a folder always has.
    pub(crate) always: &'static str,
    /// An entry that it has until the server shuts down.
    pub(crate) while_running: &'static str,
}

/// PostgreSQL, and MariaDB or MySQL.
pub(crate) const DATABASES: [DatabaseFolder; 2] = [
    DatabaseFolder { always: "pg_twophase", while_running: "postmaster.pid" },
    DatabaseFolder { always: "ibdata1", while_running: "ibtmp1" },
];

/// The components of a pattern, the last one first.
type PatternNames = Vec<&'static [u8]>;

static PATTERNS: LazyLock<Vec<(PathKind, PatternNames)>> = LazyLock::new(|| {
    let rows = KNOWN_PATHS.iter().flat_map(|(kind, patterns)| patterns.iter().map(move |pattern| (*kind, pattern)));
    rows.map(|(kind, pattern)| (kind, pattern.rsplit('/').map(str::as_bytes).collect())).collect()
});

fn matches(pattern: &[u8], name: &[u8]) -> bool {
    match pattern {
        [start @ .., b'*'] => name.starts_with(start),
        _ => pattern == name,
    }
}

impl PathKind {
    /// The kinds that a new setup excludes.
    pub const LEFT_OUT_BY_DEFAULT: [Self; 5] = [Self::Trash, Self::Cache, Self::Snapshots, Self::Lock, Self::Mount];

    /// Returns the kind's name for `--exclude-kind`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Trash => "trash",
            Self::Cache => "caches",
            Self::Snapshots => "snapshots",
            Self::Lock => "locks",
            Self::Mount => "mounts",
            Self::Rebuildable => "rebuildable",
            Self::Churning => "churning",
        }
    }

    /// Returns the kind of exactly this key of a snapshot. A folder's key ends in a slash.
    pub(crate) fn of(key: &[u8]) -> Option<Self> {
        let is_file = !key.ends_with(b"/");
        // The key's names and a pattern's names are both compared from the last one backwards.
        let mut above = key.strip_suffix(b"/").unwrap_or(key).rsplit(|byte| *byte == b'/');
        let name = above.next()?;
        // Locks are files, and all other kinds are folders.
        let mut candidates = PATTERNS.iter().filter(|(kind, _)| (*kind == Self::Lock) == is_file);
        let found = candidates.find(|(_, pattern)| {
            let mut names = std::iter::once(name).chain(above.clone());
            pattern.iter().all(|wanted| names.next().is_some_and(|name| matches(wanted, name)))
        });
        found.map(|(kind, _)| *kind)
    }
}

impl FromStr for PathKind {
    type Err = String;

    fn from_str(typed: &str) -> Result<Self, String> {
        let all = || Self::LEFT_OUT_BY_DEFAULT.into_iter().chain([Self::Rebuildable]);
        let found = all().find(|kind| kind.name().eq_ignore_ascii_case(typed.trim()));
        found.ok_or_else(|| format!("write one of these: {}", Vec::from_iter(all().map(Self::name)).join(", ")))
    }
}

/// Returns whether a key is or lies in a well-known path below the backed-up folder `backed_up`. Such files appear and
/// disappear routinely, and the user does not miss them.
pub(crate) fn is_expendable(key: &[u8], backed_up: &[u8]) -> bool {
    // Test each folder between `backed_up` and the key, and the key itself.
    let mut ends = (backed_up.len()..key.len()).filter(|at| key[*at] == b'/' || at + 1 == key.len());
    ends.any(|end| PathKind::of(&key[..=end]).is_some())
}

/// Returns whether a key lies in a desktop's trash.
pub(crate) fn is_in_trash(key: &[u8]) -> bool {
    (0..key.len()).any(|end| key[end] == b'/' && PathKind::of(&key[..=end]) == Some(PathKind::Trash))
}

fn has_extension(path: &[u8], extensions: &str) -> bool {
    let extension = path.rsplit(|byte| *byte == b'.').next().unwrap_or_default();
    extensions.split_whitespace().any(|known| extension.eq_ignore_ascii_case(known.as_bytes()))
}

/// Returns whether this is a sidecar file, in which a photo program keeps the metadata of a picture.
pub(crate) fn is_sidecar(path: &[u8]) -> bool {
    has_extension(path, "xmp aae pp3 dop")
}

/// Returns whether this is a picture in a format whose metadata `loss_rule` can separate from its pixels.
pub(crate) fn is_picture(path: &[u8]) -> bool {
    has_extension(path, "jpg jpeg png")
}

/// Returns whether a relative path is that of a user's photo, video or document.
pub(crate) fn is_photo_or_document(inside: &[u8]) -> bool {
    let is_of_programs =
        inside.split(|byte| *byte == b'/').any(|name| name.starts_with(b".") || name == b"node_modules");
    !is_of_programs && has_extension(inside, PRECIOUS_EXTENSIONS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_names_of_the_right_type_are_known() {
        for (key, kind) in [
            ("a/.local/share/Trash/", Some(PathKind::Trash)),
            ("media/disk/.Trash-1000/", Some(PathKind::Trash)),
            ("a/.var/app/org.example.Mail/cache/", Some(PathKind::Cache)),
            ("a/snap/chromium/common/chromium/SingletonLock", Some(PathKind::Lock)),
            ("a/Films/Trash/", None),
            ("share/Trash/", None),
            ("a/Geocaching/cache/", None),
            ("a/my.cache/", None),
            ("a/.cache", None),
            ("a/SingletonLock/", None),
            ("a/site/Cargo.lock", None),
            ("", None),
        ] {
            assert_eq!(PathKind::of(key.as_bytes()), kind, "{key}");
        }
    }

    #[test]
    fn files_in_an_explicitly_named_folder_are_not_expendable() {
        let key = b"a/.local/share/Trash/files/1.jpg";
        let backed_up = ["a/", "a/.local/share/", "a/.local/share/Trash/"];
        assert_eq!(backed_up.map(|backed_up| is_expendable(key, backed_up.as_bytes())), [true, true, false]);
    }
}
