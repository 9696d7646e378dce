//! Linux and macOS.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use potluck_sys::durable;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Child;

pub(crate) const IS_LINUX: bool = cfg!(target_os = "linux");
const IS_MACOS: bool = cfg!(target_os = "macos");

/// Whether `potluck schedule` knows a scheduler of this system.
pub(crate) const HAS_TIMERS: bool = true;

pub(crate) const HOME_VARIABLE: &str = "HOME";

/// What a backup of the home folder leaves out by default.
#[cfg(not(target_os = "macos"))]
pub(crate) const CACHES: [&str; 1] = [".cache"];
#[cfg(target_os = "macos")]
pub(crate) const CACHES: [&str; 3] = [".cache", ".Trash", "Library/Caches"];

/// Prepares the process, and runs the program.
pub(crate) fn enter(main: fn() -> ExitCode) -> ExitCode {
    main()
}

/// Whether a file manager has started the program. A script or a person at a terminal wants its help.
pub(crate) fn is_double_clicked() -> bool {
    // GLib, and KDE, which reports the start to the desktop.
    let is_launched = std::env::var("GIO_LAUNCHED_DESKTOP_FILE_PID")
        .is_ok_and(|pid| pid == std::process::id().to_string())
        || ["DESKTOP_STARTUP_ID", "XDG_ACTIVATION_TOKEN"].iter().any(|name| std::env::var_os(name).is_some());
    std::env::args_os().len() == 1 && is_launched && File::open("/dev/tty").is_err()
}

pub(crate) fn shows_colour(_: impl AsFd) -> bool {
    true
}

/// Whether there may be a terminal, wherever the standard streams go.
pub(crate) fn has_terminal() -> bool {
    Path::new("/dev/tty").exists()
}

/// The width of the terminal that a stream goes to, if it goes to one.
pub(crate) fn columns(stream: impl AsFd) -> Option<usize> {
    rustix::termios::tcgetwinsize(stream).ok().map(|size| size.ws_col.into()).filter(|columns| *columns > 0)
}

/// The file behind a stream, to be read without a buffer.
pub(crate) fn unbuffered(stream: impl AsFd) -> io::Result<File> {
    Ok(stream.as_fd().try_clone_to_owned()?.into())
}

/// Keeps the terminal's signals away from this process.
pub(crate) fn leave_terminal() {
    // This fails only for the leader of a process group, which a new child is not.
    let _ = rustix::process::setsid();
}

/// Other users can see the code among a browser's arguments, and might be quicker. Linux says whose a socket is.
/// Root counts too, as some SSH servers make their tunnels as root.
pub(crate) fn is_own_user(caller: SocketAddr, port: u16) -> bool {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default()).concat();
    let SocketAddr::V4(caller) = caller else { return false };
    let end = |ip: [u8; 4], port: u16| format!("{:08X}:{port:04X}", u32::from_ne_bytes(ip));
    let from = end(caller.ip().octets(), caller.port());
    let to = end([127, 0, 0, 1], port);
    let user = user_id().to_string();
    let is_it = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
        [_, local, remote, "01", _, _, _, uid, ..] => {
            local.ends_with(&from) && remote.ends_with(&to) && (uid == user || uid == "0")
        }
        _ => false,
    };
    tables.is_empty() || tables.lines().any(is_it)
}

pub(crate) fn user_id() -> u32 {
    rustix::process::getuid().as_raw()
}

pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

pub(crate) fn may_write(path: &Path) -> bool {
    rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok()
}

/// A warning, if macOS hides the user's own files from this process.
pub(crate) fn lacks_disk_access() -> Option<String> {
    let guarded = std::env::home_dir().filter(|_| IS_MACOS)?.join("Library/Application Support/com.apple.TCC/TCC.db");
    File::open(guarded).err().filter(|error| error.kind() == io::ErrorKind::PermissionDenied)?;
    Some(
        "macOS hides photos, mail and more from the backup. In System Settings, under Privacy & Security, give Full \
          Disk Access to your terminal and to ~/Library/Application Support/Potluck/potluck"
            .into(),
    )
}

/// A user's command line.
pub(crate) fn shell(line: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", line]);
    shell
}

/// Shows an address in a browser, if there is a desktop.
pub(crate) fn browse(address: &str) -> bool {
    let has_desktop = IS_MACOS || ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    let mut opener = Command::new(if IS_MACOS { "open" } else { "xdg-open" });
    has_desktop && opener.arg(address).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().is_ok()
}

/// Keeps Ctrl-C and the end of the terminal away from a new process, and lets it hold no folder of the user's.
pub(crate) fn detach(command: &mut Command) -> &mut Command {
    command.current_dir("/").process_group(0)
}

/// Returns only if that process cannot take this one's place.
pub(crate) fn become_process(command: &mut Command) -> io::Error {
    command.exec()
}

/// Whether a process may be the one that was started with these words.
pub(crate) fn runs_with(pid: u32, words: &str) -> bool {
    let by_ps = || Command::new("ps").args(["-ww", "-o", "args=", "-p", &pid.to_string()]).output().map(|ps| ps.stdout);
    let line = fs::read(format!("/proc/{pid}/cmdline")).or_else(|_| by_ps()).unwrap_or_default();
    String::from_utf8_lossy(&line).replace('\0', " ").contains(words)
}

/// A process at low priority, with all that it starts. They end when this is dropped, or when its owner dies.
pub(crate) struct Group {
    pub(crate) leader: Child,
    /// A shell that ends the group once its standard input is closed. That works even if the leader hangs.
    watchdog: Child,
}

impl Group {
    pub(crate) fn start(program: &Path, arrange: impl Fn(&mut tokio::process::Command)) -> io::Result<Self> {
        let mut watchdog =
            tokio::process::Command::from(shell("trap '' TERM HUP; read x; kill 0; sleep 10; kill -9 0"));
        let watchdog = watchdog.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        let group = watchdog.id().ok_or(io::ErrorKind::NotFound)? as i32;
        let spawn = |politely: &[&str]| {
            let mut command = tokio::process::Command::new(politely[0]);
            arrange(command.args(&politely[1..]).arg(program).process_group(group));
            command.spawn()
        };
        // Only Linux has ionice.
        let leader = spawn(&["ionice", "-t", "-c3", "nice", "-n10"]).or_else(|_| spawn(&["nice", "-n10"]))?;
        Ok(Self { leader, watchdog })
    }

    /// Spares what the leader has left in the background, such as a server that a user's command has started again.
    pub(crate) fn release(&mut self) {
        // This fails only if the watchdog has ended.
        let _ = self.watchdog.start_kill();
    }

    pub(crate) fn ask_to_stop(&self) {
        self.signal(Signal::TERM);
    }

    pub(crate) fn kill(&mut self) {
        self.signal(Signal::KILL);
    }

    fn signal(&self, signal: Signal) {
        // This fails only if the group has ended.
        let _ =
            self.watchdog.id().and_then(|id| Pid::from_raw(id as i32)).map(|group| kill_process_group(group, signal));
    }
}

/// Locks a file, which others can still read.
pub(crate) fn try_lock_readable(file: &File) -> Result<(), TryLockError> {
    file.try_lock()
}

/// What tells a file from all others that exist.
pub(crate) fn identity(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|it| (it.dev(), it.ino()))
}

pub(crate) fn is_same_file(file: &File, path: &Path) -> bool {
    path.metadata().map(|it| it.ino()).ok() == file.metadata().map(|it| it.ino()).ok()
}

/// Replaces a file durably. The mode is set before the sync, or a power cut could leave a program that cannot be run.
pub(crate) fn replace_with_mode(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    durable::replace_by(path, |file| {
        file.write_all(contents)?;
        file.set_permissions(fs::Permissions::from_mode(mode))
    })
}

/// Makes a name that stands for a folder elsewhere.
pub(crate) fn point(name: &Path, folder: &Path) -> io::Result<()> {
    std::os::unix::fs::symlink(folder, name).and_then(|()| durable::sync_name(name))
}

pub(crate) fn pointed(name: &Path) -> Option<PathBuf> {
    name.read_link().ok()
}

/// The drives, on a system that has no folder above them.
pub(crate) fn roots() -> Vec<String> {
    Vec::new()
}
