//! Machine-wide named locks (*turns*), with which concurrent tests share a resource such as a fixed port or path.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Longest wait for a turn. Several long tests may come first, on a busy machine.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30 * 60);

const POLL: Duration = Duration::from_millis(50);

/// Ports below Linux's ephemeral range, which begins at 32768.
const RESERVABLE_PORTS: Range<u16> = 20_000..32_000;

/// A lock that holds among all threads, processes and users, until it is dropped or its process ends.
///
/// It is a socket with an abstract name. A lock file would stay behind, and belong to the user who came first.
#[derive(Debug)]
pub struct TestLock {
    _socket: UnixListener,
}

impl TestLock {
    /// Waits until no other test has the turn of this name.
    ///
    /// # Errors
    /// Another test keeps it for half an hour.
    pub fn take(name: &str) -> io::Result<Self> {
        Self::take_within(name, LOCK_TIMEOUT)
    }

    /// Reserves a UDP port, so that a node can bind it again after a restart. An ephemeral port could be given to
    /// another program as soon as the node closes it.
    pub(crate) fn take_port() -> io::Result<(u16, Self)> {
        for port in RESERVABLE_PORTS {
            if let Ok(turn) = Self::take_within(&format!("udp-{port}"), Duration::ZERO)
                && UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
            {
                return Ok((port, turn));
            }
        }
        Err(io::Error::new(ErrorKind::AddrInUse, format!("no UDP port in {RESERVABLE_PORTS:?} is free")))
    }

    fn take_within(name: &str, patience: Duration) -> io::Result<Self> {
        let address = SocketAddr::from_abstract_name(format!("potluck-test-{name}"))?;
        let deadline = Instant::now() + patience;
        loop {
            match UnixListener::bind_addr(&address) {
                Ok(socket) => return Ok(Self { _socket: socket }),
                Err(error) if error.kind() != ErrorKind::AddrInUse => return Err(error),
                Err(_) if Instant::now() < deadline => std::thread::sleep(POLL),
                Err(_) => return Err(io::Error::new(ErrorKind::TimedOut, format!("another test keeps {name}"))),
            }
        }
    }
}

/// An empty folder whose path is the same in every run and for every user. Snapshots record that path, so a random one
/// would make seeded runs irreproducible. The folder is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct FixedFolder {
    path: PathBuf,
    _turn: TestLock,
}

impl FixedFolder {
    /// Waits until no other test has the folder of this name.
    pub(crate) fn take(name: &str) -> io::Result<Self> {
        let turn = TestLock::take(name)?;
        let renew = |path: String| {
            if fs::exists(&path)? {
                fs::remove_dir_all(&path)?;
            }
            fs::create_dir(&path).map(|()| PathBuf::from(path))
        };
        let usual = format!("/tmp/potluck-{name}");
        let path = renew(usual.clone()).or_else(|error| {
            // An interrupted run of another user has left it.
            eprintln!("{usual} cannot be emptied ({error}). This run may differ from others of its seed.");
            renew(format!("{usual}-{}", rustix::process::geteuid().as_raw()))
        })?;
        Ok(Self { path, _turn: turn })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for FixedFolder {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            eprintln!("{} cannot be removed: {error}", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_has_the_turn() {
        let name = format!("turn-{}", std::process::id());
        let first = TestLock::take(&name).unwrap();
        assert_eq!(TestLock::take_within(&name, Duration::ZERO).unwrap_err().kind(), ErrorKind::TimedOut);
        drop(first);
        TestLock::take(&name).unwrap();
    }

    #[test]
    fn a_reserved_port_goes_to_nobody_else_while_it_is_closed() {
        let (first, _turn) = TestLock::take_port().unwrap();
        assert_ne!(TestLock::take_port().unwrap().0, first);
    }
}
