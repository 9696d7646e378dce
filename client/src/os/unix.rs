//! The implementation of `os` for Linux and macOS. Its comments also document the counterparts in `windows.rs`.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use potluck_sys::durable;
use potluck_sys::os::user_id;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Child;

pub(crate) const IS_LINUX: bool = cfg!(target_os = "linux");
const IS_MACOS: bool = cfg!(target_os = "macos");

/// Whether `potluck schedule` supports a scheduler on this system.
pub(crate) const HAS_TIMERS: bool = true;

pub(crate) const HOME_VARIABLE: &str = "HOME";

/// What a backup of the home folder leaves out by default.
#[cfg(not(target_os = "macos"))]
pub(crate) const CACHES: [&str; 1] = [".cache"];
#[cfg(target_os = "macos")]
pub(crate) const CACHES: [&str; 3] = [".cache", ".Trash", "Library/Caches"];

/// Prepares the process, and calls `main`.
pub(crate) fn enter(main: fn() -> ExitCode) -> ExitCode {
    main()
}

/// Returns whether a file manager has started the program. A run without arguments then opens the web UI instead of the
/// help.
pub(crate) fn is_double_clicked() -> bool {
    // GLib sets the first variable, and KDE's startup notification the others.
    let is_launched = std::env::var("GIO_LAUNCHED_DESKTOP_FILE_PID")
        .is_ok_and(|pid| pid == std::process::id().to_string())
        || ["DESKTOP_STARTUP_ID", "XDG_ACTIVATION_TOKEN"].iter().any(|name| std::env::var_os(name).is_some());
    std::env::args_os().len() == 1 && is_launched && File::open("/dev/tty").is_err()
}

pub(crate) fn shows_colour(_: impl AsFd) -> bool {
    true
}

/// Returns whether a terminal may be available, even if the standard streams are redirected.
pub(crate) fn has_terminal() -> bool {
    Path::new("/dev/tty").exists()
}

/// Returns the width of the terminal behind `stream`, if it is one.
pub(crate) fn columns(stream: impl AsFd) -> Option<usize> {
    rustix::termios::tcgetwinsize(stream).ok().map(|size| size.ws_col.into()).filter(|columns| *columns > 0)
}

/// Returns the file behind `stream`, for reading without a buffer.
pub(crate) fn unbuffered(stream: impl AsFd) -> io::Result<File> {
    Ok(stream.as_fd().try_clone_to_owned()?.into())
}

/// Detaches this process from the terminal and its signals.
pub(crate) fn leave_terminal() {
    // This fails only for the leader of a process group, which a new child is not.
    let _ = rustix::process::setsid();
}

/// Returns whether the loopback connection from `caller` to `port` belongs to this user.
///
/// Other users can see the login code in a browser's arguments, and might use it first. Only Linux reveals a socket's
/// owner, so this returns true on a system without `/proc`. Root is accepted too, because some SSH servers open their
/// tunnels as root.
pub(crate) fn is_own_user(caller: SocketAddr, port: u16) -> bool {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default()).concat();
    let SocketAddr::V4(caller) = caller else { return false };
    // Those tables print an endpoint as hexadecimal `ADDRESS:PORT`, and the state ESTABLISHED as `01`.
    let endpoint = |ip: [u8; 4], port: u16| format!("{:08X}:{port:04X}", u32::from_ne_bytes(ip));
    let from = endpoint(caller.ip().octets(), caller.port());
    let to = endpoint([127, 0, 0, 1], port);
    let user = user_id().to_string();
    let is_own_socket = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
        [_, local, remote, "01", _, _, _, uid, ..] => {
            local.ends_with(&from) && remote.ends_with(&to) && (uid == user || uid == "0")
        }
        _ => false,
    };
    tables.is_empty() || tables.lines().any(is_own_socket)
}

pub(crate) fn may_write(path: &Path) -> bool {
    rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok()
}

/// Returns a warning if macOS hides the user's own files from this process.
pub(crate) fn lacks_disk_access() -> Option<String> {
    // macOS lets a process open this file only if it has Full Disk Access.
    let guarded = std::env::home_dir().filter(|_| IS_MACOS)?.join("Library/Application Support/com.apple.TCC/TCC.db");
    File::open(guarded).err().filter(|error| error.kind() == io::ErrorKind::PermissionDenied)?;
    Some(
        "macOS hides photos, mail and more from the backup. In System Settings, under Privacy & Security, give Full \
          Disk Access to your terminal and to ~/Library/Application Support/Potluck/potluck"
            .into(),
    )
}

/// Returns a command that runs `line` in the shell.
pub(crate) fn shell(line: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", line]);
    shell
}

/// Opens `address` in a browser. Returns false if there is no desktop, or the browser cannot be started.
pub(crate) fn browse(address: &str) -> bool {
    let has_desktop = IS_MACOS || ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    let mut opener = Command::new(if IS_MACOS { "open" } else { "xdg-open" });
    has_desktop && opener.arg(address).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().is_ok()
}

/// Shields a new process from Ctrl-C and hang-ups, and keeps it from holding the user's working directory.
pub(crate) fn detach(command: &mut Command) -> &mut Command {
    command.current_dir("/").process_group(0)
}

/// Replaces this process with `command`. Returns only on failure.
pub(crate) fn exec_replacing(command: &mut Command) -> io::Error {
    command.exec()
}

/// Returns whether the command line of process `pid` contains `words`.
pub(crate) fn has_command_line(pid: u32, words: &str) -> bool {
    let by_ps = || Command::new("ps").args(["-ww", "-o", "args=", "-p", &pid.to_string()]).output().map(|ps| ps.stdout);
    let line = fs::read(format!("/proc/{pid}/cmdline")).or_else(|_| by_ps()).unwrap_or_default();
    String::from_utf8_lossy(&line).replace('\0', " ").contains(words)
}

/// A low-priority process with all its descendants. They are killed when this is dropped, or this process dies.
pub(crate) struct Group {
    /// The process that runs the program. Despite this name, the process group has the id of `watchdog`.
    pub(crate) leader: Child,
    /// A shell that kills the group once its standard input is closed, which also happens if this process dies. That
    /// works even if the program hangs.
    watchdog: Child,
}

impl Group {
    /// Starts `program` in a new process group, which the watchdog leads. `configure` adds arguments and pipes.
    pub(crate) fn start(program: &Path, configure: impl Fn(&mut tokio::process::Command)) -> io::Result<Self> {
        // The script waits for the end of its input, sends its group SIGTERM (which it ignores itself), and SIGKILL ten
        // seconds later.
        let mut watchdog =
            tokio::process::Command::from(shell("trap '' TERM HUP; read x; kill 0; sleep 10; kill -9 0"));
        let watchdog = watchdog.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        let group = watchdog.id().ok_or(io::ErrorKind::NotFound)? as i32;
        let spawn = |wrapper: &[&str]| {
            let mut command = tokio::process::Command::new(wrapper[0]);
            configure(command.args(&wrapper[1..]).arg(program).process_group(group));
            command.spawn()
        };
        // Only Linux has ionice.
        let leader = spawn(&["ionice", "-t", "-c3", "nice", "-n10"]).or_else(|_| spawn(&["nice", "-n10"]))?;
        Ok(Self { leader, watchdog })
    }

    /// Ends the watchdog, so that the program's background processes live on, such as a server that a user's command
    /// has restarted.
    pub(crate) fn release(&mut self) {
        // This fails only if the watchdog has already exited.
        let _ = self.watchdog.start_kill();
    }

    pub(crate) fn ask_to_stop(&self) {
        self.signal(Signal::TERM);
    }

    pub(crate) fn kill(&mut self) {
        self.signal(Signal::KILL);
    }

    fn signal(&self, signal: Signal) {
        if let Some(group) = self.watchdog.id().and_then(|id| Pid::from_raw(id as i32)) {
            // This fails only if the group has already exited.
            let _ = kill_process_group(group, signal);
        }
    }
}

/// Locks `file` exclusively, in a way that still lets others read it.
pub(crate) fn try_lock_readable(file: &File) -> Result<(), TryLockError> {
    file.try_lock()
}

/// Returns the device and inode numbers, which identify a file among all existing ones.
pub(crate) fn identity(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|it| (it.dev(), it.ino()))
}

pub(crate) fn is_same_file(file: &File, path: &Path) -> bool {
    path.metadata().map(|it| it.ino()).ok() == file.metadata().map(|it| it.ino()).ok()
}

/// Replaces a file durably. The mode is set before the sync, or a power cut could leave a program that cannot be run.
pub(crate) fn replace_with_mode(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    durable::replace_streaming(path, |file| {
        file.write_all(contents)?;
        file.set_permissions(fs::Permissions::from_mode(mode))
    })
}

/// Creates `name` as a link to `folder`.
pub(crate) fn create_folder_link(name: &Path, folder: &Path) -> io::Result<()> {
    std::os::unix::fs::symlink(folder, name).and_then(|()| durable::sync_name(name))
}

/// Returns the target of a link that `create_folder_link` has made.
pub(crate) fn read_folder_link(name: &Path) -> Option<PathBuf> {
    name.read_link().ok()
}

/// Returns the drives, on a system that has no single root folder.
pub(crate) fn roots() -> Vec<String> {
    Vec::new()
}
