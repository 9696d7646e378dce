//! The bytes that are stored: a file as long as it was when it was opened, or what another program writes.

use std::fs::{File, Metadata};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Command, Stdio};

use clap::Args;
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use crate::session::Holes;

/// Bytes of the blocks in which the system counts a file's space.
const BLOCK: u64 = 512;

/// Bytes of a file that take space. Holes take none.
pub(super) fn solid_len(metadata: &Metadata) -> u64 {
    metadata.len().min(metadata.blocks().saturating_mul(BLOCK))
}

/// A file that ends where it ended when it was opened, however fast it grows.
pub(super) struct Bounded {
    file: File,
    position: u64,
    length: u64,
    is_sparse: bool,
}

impl Bounded {
    pub(super) fn new(file: File, metadata: &Metadata) -> Self {
        Self { file, position: 0, length: metadata.len(), is_sparse: solid_len(metadata) < metadata.len() }
    }
}

impl Read for Bounded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut read = self.file.read(buffer)?;
        let left = self.length.saturating_sub(self.position);
        // Files in /proc have more than their length says, without having grown.
        if read as u64 > left && self.file.metadata()?.len() > self.length {
            read = left as usize;
        }
        self.position += read as u64;
        Ok(read)
    }
}

impl Holes for Bounded {
    fn skip_zeros(&mut self, block: usize, most: usize) -> io::Result<usize> {
        if !self.is_sparse {
            return Ok(0);
        }
        let data = match rustix::fs::seek(&self.file, SeekFrom::Data(self.position)) {
            Ok(data) => data,
            Err(Errno::NXIO) => self.file.metadata()?.len(),
            // This file system does not tell its holes: they are read.
            Err(_) => return Ok(0),
        };
        let count = (data.min(self.length).saturating_sub(self.position) / block as u64).min(most as u64);
        self.position += count * block as u64;
        self.file.seek(io::SeekFrom::Start(self.position))?;
        Ok(count as usize)
    }
}

/// Options for what is stored as `-`.
#[derive(Debug, Args)]
pub(super) struct Piped {
    /// Run this shell command and take its output for standard input. If it fails, nothing is stored
    #[arg(long, value_name = "COMMAND")]
    pub(super) stdin_command: Option<String>,
    /// Store standard input also if it is empty
    #[arg(long)]
    allow_empty: bool,
}

impl Piped {
    /// Starts the command, if there is one.
    pub(super) fn open(&self) -> io::Result<Pipe> {
        let start = |command| Command::new("sh").arg("-c").arg(command).stdout(Stdio::piped()).spawn();
        let mut writer = self.stdin_command.as_ref().map(start).transpose()?;
        let end: OwnedFd = match writer.as_mut().and_then(|writer| writer.stdout.take()) {
            Some(output) => output.into(),
            None => io::stdin().as_fd().try_clone_to_owned()?,
        };
        Ok(Pipe { end: end.into(), writer, may_end: self.allow_empty })
    }
}

/// Another program's output. It ends with an error if that program failed or wrote nothing.
pub(super) struct Pipe {
    end: File,
    writer: Option<Child>,
    may_end: bool,
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.end.read(buffer)?;
        self.may_end |= read > 0;
        if read > 0 || buffer.is_empty() {
            return Ok(read);
        }
        match self.writer.as_mut().map(Child::wait).transpose()? {
            Some(status) if !status.success() => Err(io::Error::other(format!("its command ended with {status}"))),
            _ if !self.may_end => Err(io::Error::other(
                "standard input is empty, as when a dump fails (--allow-empty stores it all the same)",
            )),
            _ => Ok(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn open(path: impl AsRef<std::path::Path>) -> Bounded {
        Bounded::new(File::open(&path).unwrap(), &path.as_ref().metadata().unwrap())
    }

    #[test]
    fn what_is_appended_meanwhile_is_for_the_next_time() {
        for before in ["", "before"] {
            let mut log = tempfile::NamedTempFile::new().unwrap();
            log.write_all(before.as_bytes()).unwrap();
            let file = open(log.path());
            log.write_all(&[b'x'; 100_000]).unwrap();
            assert_eq!(io::read_to_string(file).unwrap(), before);
        }
    }

    #[test]
    fn a_file_without_a_length_is_read_whole() {
        assert_eq!(
            io::read_to_string(open("/proc/version")).unwrap(),
            std::fs::read_to_string("/proc/version").unwrap()
        );
    }
}
