//! The shared platform-specific functions on Windows, with the same interface as `unix.rs`, and helpers for other
//! crates' Win32 calls.

pub mod access;
mod calls;

use std::ffi::{OsStr, OsString};
use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal};
use std::net::UdpSocket;
use std::os::windows::ffi::OsStrExt;
use std::os::windows::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf, Prefix};
use std::sync::LazyLock;
use std::time::Duration;

use memmap2::MmapMut;
use potluck_proto::sync::Mutex;
use tokio::signal::windows::{CtrlBreak, CtrlClose, ctrl_break, ctrl_close};
use tokio::sync::watch;
use tokio::time::Instant;
use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_INVALID_FUNCTION, ERROR_LOCK_VIOLATION, ERROR_NOT_SUPPORTED, ERROR_SHARING_VIOLATION,
};
use windows_sys::Win32::Networking::WinSock::{
    IP_DONTFRAGMENT, IPPROTO_IP, IPPROTO_IPV6, IPV6_DONTFRAG, WSAECONNRESET, WSAEMSGSIZE, WSAENETRESET,
};
use windows_sys::Win32::Storage::FileSystem::{FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_OPEN_REPARSE_POINT};

pub use self::access::{lacks_permissions, make_private_folder, make_public, restrict_to_owner};
pub use self::calls::{FileInformation, file_information, owned};
use super::DiskSpace;

/// The name of the node's service, and of its rule in the firewall.
pub const SERVICE: &str = "potluck-node";

/// The flag that opens a file for direct I/O. It is empty, because Potluck uses no direct I/O on Windows.
pub const DIRECT: u32 = 0;

/// The factor by which the system inflates the buffer size that it reports for a socket. Windows reports it as
/// requested.
pub const BUFFER_FACTOR: usize = 1;

/// The longest pause between retries on a locked file, in milliseconds. Many short pauses are likelier to find it
/// unlocked.
const LONGEST_PAUSE_MS: u64 = 64;

/// Encodes text as null-terminated UTF-16, for Win32 calls.
pub fn wide(text: impl AsRef<OsStr>) -> Vec<u16> {
    text.as_ref().encode_wide().chain([0]).collect()
}

/// Converts the `BOOL` that a Win32 call has just returned to a result.
pub fn checked(returned: i32) -> io::Result<()> {
    if returned == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns whether an error has one of these Win32 codes.
#[must_use]
pub fn is_among(error: &io::Error, codes: &[u32]) -> bool {
    error.raw_os_error().is_some_and(|code| codes.contains(&code.cast_unsigned()))
}

/// Converts a path to the verbatim form (`\\?\`), which may have any length, and in which `nul` and `a.` are ordinary
/// names.
pub fn verbatim(path: &Path) -> io::Result<PathBuf> {
    // A path such as `a\b` or `..\a`, unlike `\a` or `C:a`.
    let is_simple_relative =
        matches!(path.components().next(), Some(Component::Normal(_) | Component::CurDir | Component::ParentDir));
    let absolute_path = if path.is_absolute() {
        path.into()
    } else if is_simple_relative {
        std::env::current_dir()?.join(path)
    } else {
        std::path::absolute(path)?
    };
    Ok(with_prefix(&absolute_path, r"\\?\", r"\\?\UNC\"))
}

/// Returns the absolute path with links resolved, without the verbatim prefix.
pub fn canonical(path: &Path) -> io::Result<PathBuf> {
    Ok(with_prefix(&path.canonicalize()?, "", r"\\"))
}

/// Rewrites a path's prefix: `drive_prefix` goes before a drive letter, and `share_prefix` before a server's name.
fn with_prefix(path: &Path, drive_prefix: &str, share_prefix: &str) -> PathBuf {
    let mut components = path.components();
    let Some(Component::Prefix(prefix)) = components.next() else { return path.into() };
    let mut new_path = match prefix.kind() {
        Prefix::Disk(letter) | Prefix::VerbatimDisk(letter) => {
            PathBuf::from(format!(r"{drive_prefix}{}:\", char::from(letter)))
        }
        Prefix::UNC(server, share) | Prefix::VerbatimUNC(server, share) => {
            OsString::from_iter([share_prefix.as_ref(), server, r"\".as_ref(), share, r"\".as_ref()]).into()
        }
        _ => return path.into(),
    };
    new_path.extend(components.filter(|component| *component != Component::RootDir));
    new_path
}

/// Measures the file system that holds `path`.
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let path = path.canonicalize()?;
    let folder = if path.is_file() { path.parent().unwrap_or(&path) } else { path.as_path() };
    // Joining "" adds the trailing backslash that Windows requires for a network share.
    let (free, total) = calls::space(&folder.join(""))?;
    Ok(DiskSpace { free, total })
}

/// Whether two paths exist and lie on one file system.
#[must_use]
pub fn is_same_disk(one: &Path, other: &Path) -> bool {
    let serial = |path: &Path| calls::volume(&open_folder(&path.canonicalize()?)?).map(|volume| volume.serial);
    matches!([one, other].map(serial), [Ok(one), Ok(other)] if one == other)
}

/// This machine's name. It may be empty.
#[must_use]
pub fn host_name() -> OsString {
    std::env::var_os("COMPUTERNAME").unwrap_or_default().to_ascii_lowercase()
}

/// Returns 0, as Windows has no numeric user ids.
#[must_use]
pub fn user_id() -> u32 {
    0
}

/// Returns false, as Windows has no root user.
#[must_use]
pub fn is_root() -> bool {
    false
}

/// Whether this process may read from a terminal.
#[must_use]
pub fn is_foreground() -> bool {
    io::stdin().is_terminal()
}

/// Options for a new file, which is as private as its folder until [`restrict_to_owner`].
#[must_use]
pub fn private_file() -> OpenOptions {
    File::options()
}

/// Opens a folder to query it. A link is opened itself, not followed.
pub fn open_folder(path: &Path) -> io::Result<File> {
    File::options().access_mode(0).custom_flags(FILE_FLAG_BACKUP_SEMANTICS | FILE_FLAG_OPEN_REPARSE_POINT).open(path)
}

/// Handles a file system's refusal of a full sync. macOS falls back to a weaker one, but Windows has none, so this
/// returns the error.
pub fn sync_fallback(_: &File, sync_error: io::Error) -> io::Result<()> {
    Err(sync_error)
}

/// Makes a folder's entries durable.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    let folder =
        retry_while_locked(|| File::options().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(folder))?;
    match folder.sync_all() {
        // Network shares do not support this.
        Err(error) if is_among(&error, &[ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED]) => Ok(()),
        synced => synced,
    }
}

/// On Unix, this gives a file that root has created to the owner of its folder. Here it does nothing: an
/// administrator's new file inherits its folder's access list, and so locks nobody out.
pub fn hand_over(_: &File, _: &Path) {}

/// On Linux, this asks for huge pages for a buffer. Here it does nothing, because they need a privilege.
pub fn prefer_huge_pages(_: &MmapMut) {}

/// Returns whether an error means that another program has locked the file.
#[must_use]
pub fn is_in_use(error: &io::Error) -> bool {
    is_among(error, &[ERROR_SHARING_VIOLATION, ERROR_LOCK_VIOLATION])
}

/// Runs an operation that opens, renames or removes a file, and retries it for two seconds while the file is locked.
/// "Access denied" is retried too, since a virus scanner can cause it.
pub fn retry_while_locked<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for pause in (1..=LONGEST_PAUSE_MS).map(Duration::from_millis) {
        match operation() {
            Err(error) if is_in_use(&error) || is_among(&error, &[ERROR_ACCESS_DENIED]) => std::thread::sleep(pause),
            result => return result,
        }
    }
    operation()
}

/// Returns the time on a monotonic clock that stops while the machine is suspended. [`Instant::now`] keeps running
/// then.
///
/// The first call starts a thread that reads the clock every second. Of a longer gap between two readings, all but
/// three seconds count as sleep.
#[must_use]
pub fn running_time() -> Instant {
    static CLOCK: LazyLock<Mutex<Clock>> = LazyLock::new(|| {
        // This thread reads the clock more often than `LONGEST_STEP`. If it cannot start, the clock runs slow, which is
        // safe: nothing expires early.
        let _ = std::thread::Builder::new().spawn(|| {
            loop {
                std::thread::sleep(LONGEST_STEP / 3);
                let _ = running_time();
            }
        });
        Mutex::new(Clock { last_reading: Instant::now(), last_time_awake: calls::time_awake() })
    });
    CLOCK.lock().advance(calls::time_awake())
}

/// The most that the clock advances between two readings. In Modern Standby, Windows counts as awake although its
/// processes are frozen.
const LONGEST_STEP: Duration = Duration::from_secs(3);

/// The time that `running_time` last returned, and the system's time awake at that moment.
struct Clock {
    last_reading: Instant,
    last_time_awake: Duration,
}

impl Clock {
    /// Advances the clock by the time that the system has been awake since the last call, and returns the new reading.
    fn advance(&mut self, time_awake: Duration) -> Instant {
        let elapsed = time_awake.saturating_sub(self.last_time_awake);
        self.last_time_awake = time_awake;
        self.last_reading += elapsed.min(LONGEST_STEP);
        self.last_reading
    }
}

/// Prepares a UDP socket for plain sends and receives, by setting "don't fragment". `Some` tells the transport to use
/// those instead of quinn's batched ones, and an error inside means that packets may be fragmented. Windows always
/// returns `Some`, because plain calls can be tested under Wine. Unix returns `None`.
pub fn prepare_plain_socket(socket: &UdpSocket) -> Option<io::Result<()>> {
    let for_ipv4 = calls::switch_on(socket, IPPROTO_IP, IP_DONTFRAGMENT);
    let is_ipv4 = socket.local_addr().is_ok_and(|address| address.is_ipv4());
    Some(if is_ipv4 { for_ipv4 } else { calls::switch_on(socket, IPPROTO_IPV6, IPV6_DONTFRAG).and(for_ipv4) })
}

/// Returns whether an error from receiving on a UDP socket concerns only one packet: an earlier one met a closed port
/// or ran out of hops, or this one is too long.
pub fn is_transient_receive_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(WSAECONNRESET | WSAENETRESET | WSAEMSGSIZE))
}

/// Receives requests to stop: a named event with the process id in its name, Ctrl-Break, and the closing of the
/// console.
pub struct Termination {
    stop_requests: watch::Receiver<()>,
    ctrl_break: CtrlBreak,
    console_close: CtrlClose,
}

impl Termination {
    fn event_name(process_id: u32) -> String {
        format!(r"Local\potluck-stop-{process_id}")
    }

    /// Installs the handlers.
    pub fn listen() -> io::Result<Self> {
        static REQUESTS: LazyLock<io::Result<watch::Sender<()>>> = LazyLock::new(|| {
            let event_name = Termination::event_name(std::process::id());
            let event = calls::new_event(&event_name)?;
            let requests = watch::Sender::new(());
            // Let processes with fewer rights set the event. If this fails, only those with the same rights can request
            // a stop.
            let _ = access::lend_event(&event_name);
            let sender = requests.clone();
            std::thread::Builder::new().spawn(move || {
                while calls::wait(&event) {
                    sender.send_replace(());
                }
            })?;
            Ok(requests)
        });
        let stop_requests = REQUESTS.as_ref().map_err(io::Error::other)?.subscribe();
        Ok(Self { stop_requests, ctrl_break: ctrl_break()?, console_close: ctrl_close()? })
    }

    /// Waits for the next request to stop.
    pub async fn asked(&mut self) {
        tokio::select! {
            _ = self.stop_requests.changed() => {}
            _ = self.ctrl_break.recv() => {}
            _ = self.console_close.recv() => {}
        }
    }

    /// Asks another Potluck process in this logon session to stop. Fails if that process does not listen yet.
    pub fn ask(process_id: u32) -> io::Result<()> {
        calls::set_event(&Self::event_name(process_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_go_to_the_verbatim_form_and_back() {
        for (plain, exact) in
            [(r"C:\", r"\\?\C:\"), (r"C:\a.\nul", r"\\?\C:\a.\nul"), (r"\\nas\all\a", r"\\?\UNC\nas\all\a")]
        {
            assert_eq!(verbatim(plain.as_ref()).unwrap().as_os_str(), exact);
            assert_eq!(with_prefix(exact.as_ref(), "", r"\\").as_os_str(), plain);
        }
        assert_eq!(verbatim("c:/a/../b/./c".as_ref()).unwrap().as_os_str(), r"\\?\C:\b\c");
    }

    #[test]
    fn a_scanner_is_waited_out() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let mut scanner = Some(File::options().write(true).create_new(true).share_mode(0).open(&path).unwrap());
        retry_while_locked(|| {
            File::open(&path).inspect_err(|error| assert!(is_in_use(error) && scanner.take().is_some()))
        })
        .unwrap();
        assert!(scanner.is_none() && is_same_disk(&path, folder.path()) && disk_space(&path).unwrap().total > 0);
    }

    #[tokio::test(start_paused = true)]
    async fn running_time_ignores_a_jump_of_the_usual_clock() {
        let usual = Instant::now();
        let running = running_time();
        let day = Duration::from_secs(86_400);
        tokio::time::advance(day).await;
        std::thread::sleep(Duration::from_millis(100));
        assert!(usual.elapsed() >= day && (Duration::from_millis(50)..day / 24).contains(&(running_time() - running)));
    }

    #[test]
    fn a_standby_counts_as_one_step() {
        let begun = Instant::now();
        let mut clock = Clock { last_reading: begun, last_time_awake: Duration::ZERO };
        assert_eq!([1, 90_000, 90_001].map(|at| (clock.advance(Duration::from_secs(at)) - begun).as_secs()), [1, 4, 5]);
    }

    #[tokio::test]
    async fn a_request_to_stop_is_heard() {
        let mut termination = Termination::listen().unwrap();
        Termination::ask(std::process::id()).unwrap();
        tokio::time::timeout(Duration::from_secs(30), termination.asked()).await.unwrap();
        assert!(Termination::ask(1).is_err());
    }
}
