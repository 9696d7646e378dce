//! The input behind the path `-` in `put` and `backup`: standard input, or the output of `--stdin-command`.
//!
//! A database dump that fails must not be stored as if it were complete, so such a stream ends with an error.

use std::fs::File;
use std::io::{self, Read};
use std::process::Child;

use clap::Args;
use potluck_process::output::spawn_piped;

use crate::cli::os;

#[derive(Debug, Clone, Args)]
pub(crate) struct StdinFlags {
    /// Store the output of this shell command instead of standard input. If it fails, nothing is stored
    #[arg(long, value_name = "COMMAND")]
    pub(crate) stdin_command: Option<String>,
    /// Store standard input even if it is empty
    #[arg(long)]
    pub(crate) allow_empty: bool,
}

impl StdinFlags {
    /// Opens the stream, starting the command if there is one.
    pub(crate) fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        let start = |command| spawn_piped(os::shell(command));
        let mut child = self.stdin_command.as_deref().map(start).transpose()?;
        let source = match child.as_mut().and_then(|child| child.stdout.take()) {
            Some(output) => os::unbuffered(output)?,
            None => os::unbuffered(io::stdin())?,
        };
        Ok(Box::new(CheckedPipe { source, child, may_end: self.allow_empty }))
    }
}

/// Another program's output. It ends with an error if that program failed or wrote nothing.
struct CheckedPipe {
    source: File,
    child: Option<Child>,
    /// Whether the end of the stream is acceptable: some data has arrived, or `--allow-empty` is given.
    may_end: bool,
}

impl Read for CheckedPipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(buffer)?;
        self.may_end |= read > 0;
        if read > 0 || buffer.is_empty() {
            return Ok(read);
        }
        match self.child.as_mut().map(Child::wait).transpose()? {
            Some(status) if !status.success() => Err(io::Error::other(format!("its command ended with {status}"))),
            _ if !self.may_end => {
                Err(io::Error::other("standard input is empty, as when a dump fails (--allow-empty stores it anyway)"))
            }
            _ => Ok(0),
        }
    }
}
