//! Windows.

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

pub use self::access::{lacks_modes, make_private_folder, make_public, shut_out_others};
use super::DiskSpace;

/// The name of the node's service, and of its rule in the firewall.
pub const SERVICE: &str = "potluck-node";

/// No file is opened for direct I/O.
pub const DIRECT: u32 = 0;

pub const BUFFER_FACTOR: usize = 1;

/// The longest pause for a file that is in use, in milliseconds. Many short ones find a gap between other users.
const LONGEST_PAUSE: u64 = 64;

/// A text as the system's calls take it.
pub fn wide(text: impl AsRef<OsStr>) -> Vec<u16> {
    text.as_ref().encode_wide().chain([0]).collect()
}

/// The outcome of a call that has just returned this `BOOL`.
pub fn checked(returned: i32) -> io::Result<()> {
    if returned == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Whether an error has one of the system's codes.
#[must_use]
pub fn is_among(error: &io::Error, codes: &[u32]) -> bool {
    error.raw_os_error().is_some_and(|code| codes.contains(&code.cast_unsigned()))
}

/// The form of a path that may have any length, and in which `nul` and `a.` are names like others.
pub fn verbatim(path: &Path) -> io::Result<PathBuf> {
    let is_plain =
        matches!(path.components().next(), Some(Component::Normal(_) | Component::CurDir | Component::ParentDir));
    let whole = match path.is_absolute() {
        true => path.into(),
        false if is_plain => std::env::current_dir()?.join(path),
        false => std::path::absolute(path)?,
    };
    Ok(with_prefix(&whole, r"\\?\", r"\\?\UNC\"))
}

/// The absolute path without links, as people write it.
pub fn canonical(path: &Path) -> io::Result<PathBuf> {
    Ok(with_prefix(&path.canonicalize()?, "", r"\\"))
}

fn with_prefix(path: &Path, of_drive: &str, of_share: &str) -> PathBuf {
    let mut parts = path.components();
    let Some(Component::Prefix(prefix)) = parts.next() else { return path.into() };
    let mut new = match prefix.kind() {
        Prefix::Disk(letter) | Prefix::VerbatimDisk(letter) => {
            PathBuf::from(format!(r"{of_drive}{}:\", char::from(letter)))
        }
        Prefix::UNC(server, share) | Prefix::VerbatimUNC(server, share) => {
            OsString::from_iter([of_share.as_ref(), server, r"\".as_ref(), share, r"\".as_ref()]).into()
        }
        _ => return path.into(),
    };
    new.extend(parts.filter(|part| *part != Component::RootDir));
    new
}

/// Measures the file system that holds `path`.
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let path = path.canonicalize()?;
    let (free, total) = calls::space(&path.parent().filter(|_| path.is_file()).unwrap_or(&path).join(""))?;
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

/// Whether this process may read from a terminal.
#[must_use]
pub fn is_foreground() -> bool {
    io::stdin().is_terminal()
}

/// Options for a new file, which is as private as its folder until [`shut_out_others`].
#[must_use]
pub fn private_file() -> OpenOptions {
    File::options()
}

pub fn open_folder(path: &Path) -> io::Result<File> {
    File::options().access_mode(0).custom_flags(FILE_FLAG_BACKUP_SEMANTICS | FILE_FLAG_OPEN_REPARSE_POINT).open(path)
}

/// There is only one kind of sync.
pub fn sync_weakly(_: &File, refusal: io::Error) -> io::Result<()> {
    Err(refusal)
}

pub fn sync_folder(folder: &Path) -> io::Result<()> {
    let folder = when_free(|| File::options().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(folder))?;
    match folder.sync_all() {
        // Shares have no such call.
        Err(error) if is_among(&error, &[ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED]) => Ok(()),
        synced => synced,
    }
}

/// An administrator's new file inherits its folder's access list, and so locks nobody out.
pub fn hand_over(_: &File, _: &Path) {}

/// Large pages need a privilege.
pub fn prefer_huge_pages(_: &MmapMut) {}

/// Whether another program keeps a file to itself.
#[must_use]
pub fn is_in_use(error: &io::Error) -> bool {
    is_among(error, &[ERROR_SHARING_VIOLATION, ERROR_LOCK_VIOLATION])
}

/// Opens, renames or removes a file. It waits two seconds for a virus scanner, which can also cause a denial.
pub fn when_free<T>(mut change: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for pause in (1..=LONGEST_PAUSE).map(Duration::from_millis) {
        match change() {
            Err(error) if is_in_use(&error) || is_among(&error, &[ERROR_ACCESS_DENIED]) => std::thread::sleep(pause),
            done => return done,
        }
    }
    change()
}

/// The time on a clock that stops while the machine sleeps, as [`Instant::now`] does not.
#[must_use]
pub fn running_time() -> Instant {
    static CLOCK: LazyLock<Mutex<Clock>> = LazyLock::new(|| {
        // Without this thread the clock is slow, which deletes nothing early.
        let _ = std::thread::Builder::new().spawn(|| {
            loop {
                std::thread::sleep(LONGEST_STEP / 3);
                let _ = running_time();
            }
        });
        Mutex::new(Clock { shown: Instant::now(), awake: calls::time_awake() })
    });
    CLOCK.lock().read(calls::time_awake())
}

/// In Modern Standby the system counts as awake while it holds its processes. So no gap counts for more than this.
const LONGEST_STEP: Duration = Duration::from_secs(3);

struct Clock {
    shown: Instant,
    awake: Duration,
}

impl Clock {
    fn read(&mut self, awake: Duration) -> Instant {
        self.shown += awake.saturating_sub(std::mem::replace(&mut self.awake, awake)).min(LONGEST_STEP);
        self.shown
    }
}

/// Every Windows machine uses the socket that can be tested under Wine. An error means that packets may be split.
pub fn prepare_plain_socket(socket: &UdpSocket) -> Option<io::Result<()>> {
    let for_ipv4 = calls::switch_on(socket, IPPROTO_IP, IP_DONTFRAGMENT);
    let is_ipv4 = socket.local_addr().is_ok_and(|own| own.is_ipv4());
    Some(if is_ipv4 { for_ipv4 } else { calls::switch_on(socket, IPPROTO_IPV6, IPV6_DONTFRAG).and(for_ipv4) })
}

/// Receiving reports that an earlier packet has met a closed port or too many routers, or that this one is too long.
pub fn concerns_one_packet(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(WSAECONNRESET | WSAENETRESET | WSAEMSGSIZE))
}

/// Hears requests to stop: an event with the process's id in its name, Ctrl-Break, and the closing of the console.
pub struct Termination(watch::Receiver<()>, CtrlBreak, CtrlClose);

impl Termination {
    fn event(process: u32) -> String {
        format!(r"Local\potluck-stop-{process}")
    }

    /// Begins to hear them.
    pub fn listen() -> io::Result<Self> {
        static REQUESTS: LazyLock<io::Result<watch::Sender<()>>> = LazyLock::new(|| {
            let event = calls::new_event(&Termination::event(std::process::id()))?;
            let requests = watch::Sender::new(());
            // If this fails, only processes with the same rights can ask.
            let _ = access::lend_event(&Termination::event(std::process::id()));
            let sender = requests.clone();
            std::thread::Builder::new().spawn(move || {
                while calls::wait(&event) {
                    sender.send_replace(());
                }
            })?;
            Ok(requests)
        });
        Ok(Self(REQUESTS.as_ref().map_err(io::Error::other)?.subscribe(), ctrl_break()?, ctrl_close()?))
    }

    /// Waits for the next one.
    pub async fn asked(&mut self) {
        tokio::select! {
            _ = self.0.changed() => {}
            _ = self.1.recv() => {}
            _ = self.2.recv() => {}
        }
    }

    /// Sends one to a process of this program in this session. Fails if it does not listen yet.
    pub fn ask(process: u32) -> io::Result<()> {
        calls::set_event(&Self::event(process))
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
        when_free(|| File::open(&path).inspect_err(|error| assert!(is_in_use(error) && scanner.take().is_some())))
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
        let mut clock = Clock { shown: begun, awake: Duration::ZERO };
        assert_eq!([1, 90_000, 90_001].map(|at| (clock.read(Duration::from_secs(at)) - begun).as_secs()), [1, 4, 5]);
    }

    #[tokio::test]
    async fn a_request_to_stop_is_heard() {
        let mut termination = Termination::listen().unwrap();
        Termination::ask(std::process::id()).unwrap();
        tokio::time::timeout(Duration::from_secs(30), termination.asked()).await.unwrap();
        assert!(Termination::ask(1).is_err());
    }
}
