//! The one table of the folders and files that programs and systems keep among a member's own.
//!
//! The walk, the set-up, the alarm for large losses and the recovery read it. It goes by names, and touches no disk.

use std::str::FromStr;
use std::sync::LazyLock;

/// What a known path is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathKind {
    /// What a person has deleted.
    Trash,
    /// A program fills it again without being asked.
    Cache,
    /// A file system shows its earlier states here.
    Snapshots,
    /// A file that says that a program runs. A restored one keeps the program from starting.
    Lock,
    /// A mounted cloud, or the open view of an encrypted folder. `disks` knows these.
    Mount,
    /// A command builds or downloads it again.
    Rebuildable,
    /// Its program needs it, and replaces its files all the time.
    Churning,
}

/// The ends of paths. A `*` stands for the rest of a name.
#[rustfmt::skip]
const TABLE: [(PathKind, &[&str]); 6] = [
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

/// Where a name of the table counts, if a person might also give it to a folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Anchor {
    TopOfDisk,
    TopOfShare,
    /// Beside `Preferences` or `Application Support`, as in a Mac's home.
    MacLibrary,
    /// Below a folder in which programs keep their files.
    AmongPrograms,
}

impl Anchor {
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

/// Whether a path is or lies in a hidden folder, or in another in which programs keep their files.
pub(crate) fn is_among_programs(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/')
        .any(|name| name.starts_with(b".") || matches!(name, b"AppData" | b"Library" | b"snap"))
}

/// Whether a key is one of the files that start Potluck's agent, or show it in a menu. Each computer makes its own.
pub(crate) fn starts_potluck(key: &[u8]) -> bool {
    const FOLDERS: [&str; 5] = ["applications", "autostart", "user", "default.target.wants", "LaunchAgents"];
    let mut names = key.rsplit(|byte| *byte == b'/');
    let is_ours = names.next().is_some_and(|name| name.starts_with(b"potluck-agent"));
    let folder = names.next().unwrap_or_default();
    is_ours
        && FOLDERS.iter().any(|known| known.as_bytes() == folder)
        && has_ending(key, "desktop service plist")
        && is_among_programs(key)
}

/// A folder of this name has snapshots if it is a subvolume or a mount. Test programs use the name too.
pub(crate) const SNAPPER: &str = ".snapshots";

/// The folders below a home in which each program has one of its own. Those with a dot in the home count too.
pub(crate) const SHELVES: [&str; 11] = [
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

/// What starts programs from a home, apart from the names with a dot.
pub(crate) const SETTINGS: [&str; 4] = ["AppData", "Library", "bin", "snap"];

/// Photos, films and documents.
const PRECIOUS_ENDINGS: &str = "jpg jpeg heic png tif tiff dng cr2 cr3 nef arw raf orf rw2 mp4 mov m4v avi mts mkv \
                                pdf doc docx odt xls xlsx ods ppt pptx odp pages numbers";

/// The folder of a database server, whose files are sound only as they were at one moment.
#[derive(Debug)]
pub(crate) struct DatabaseFolder {
    /// A name that it always has.
    pub(crate) always: &'static str,
    /// A name that it has until the server has shut down.
    pub(crate) while_running: &'static str,
}

/// PostgreSQL, and MariaDB or MySQL.
pub(crate) const DATABASES: [DatabaseFolder; 2] = [
    DatabaseFolder { always: "pg_twophase", while_running: "postmaster.pid" },
    DatabaseFolder { always: "ibdata1", while_running: "ibtmp1" },
];

/// The names of a pattern, the last one first.
type PatternNames = Vec<&'static [u8]>;

static PATTERNS: LazyLock<Vec<(PathKind, PatternNames)>> = LazyLock::new(|| {
    let rows = TABLE.iter().flat_map(|(kind, patterns)| patterns.iter().map(move |pattern| (*kind, pattern)));
    rows.map(|(kind, pattern)| (kind, pattern.rsplit('/').map(str::as_bytes).collect())).collect()
});

fn matches(pattern: &[u8], name: &[u8]) -> bool {
    match pattern {
        [start @ .., b'*'] => name.starts_with(start),
        _ => pattern == name,
    }
}

impl PathKind {
    /// What a new set-up leaves out.
    pub const LEFT_OUT_BY_DEFAULT: [Self; 5] = [Self::Trash, Self::Cache, Self::Snapshots, Self::Lock, Self::Mount];

    /// Its name for `--exclude-kind`.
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

    /// The kind of this very key of a snapshot. A folder's key ends in a slash.
    pub(crate) fn of(key: &[u8]) -> Option<Self> {
        let folder = key.strip_suffix(b"/");
        let mut above = folder.unwrap_or(key).rsplit(|byte| *byte == b'/');
        let name = above.next()?;
        let mut candidates = PATTERNS.iter().filter(|(kind, _)| (*kind == Self::Lock) == folder.is_none());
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

/// Whether a key is a known path, or lies in one, below the `kept` folder. Nobody misses such a file when it goes.
pub(crate) fn comes_and_goes(key: &[u8], kept: &[u8]) -> bool {
    let mut ends = (kept.len()..key.len()).filter(|at| key[*at] == b'/' || at + 1 == key.len());
    ends.any(|end| PathKind::of(&key[..=end]).is_some())
}

/// Whether a key lies in a desktop's trash.
pub(crate) fn is_in_trash(key: &[u8]) -> bool {
    (0..key.len()).any(|end| key[end] == b'/' && PathKind::of(&key[..=end]) == Some(PathKind::Trash))
}

fn has_ending(path: &[u8], endings: &str) -> bool {
    let ending = path.rsplit(|byte| *byte == b'.').next().unwrap_or_default();
    endings.split_whitespace().any(|known| ending.eq_ignore_ascii_case(known.as_bytes()))
}

/// Whether a photo program keeps the tags of a picture in this file.
pub(crate) fn is_sidecar(path: &[u8]) -> bool {
    has_ending(path, "xmp aae pp3 dop")
}

/// Whether this is a picture whose tags `loss_rule` can tell from its pixels.
pub(crate) fn is_picture(path: &[u8]) -> bool {
    has_ending(path, "jpg jpeg png")
}

/// Whether a relative path is that of a member's photo, film or document.
pub(crate) fn is_precious(inside: &[u8]) -> bool {
    let is_of_programs =
        inside.split(|byte| *byte == b'/').any(|name| name.starts_with(b".") || name == b"node_modules");
    !is_of_programs && has_ending(inside, PRECIOUS_ENDINGS)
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
    fn the_files_of_a_folder_that_a_member_has_named_are_missed() {
        let key = b"a/.local/share/Trash/files/1.jpg";
        let kept = ["a/", "a/.local/share/", "a/.local/share/Trash/"];
        assert_eq!(kept.map(|kept| comes_and_goes(key, kept.as_bytes())), [true, true, false]);
    }
}
