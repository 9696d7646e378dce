//! `potluck mount --daemon`: runs the same command line again, as a background process that outlives this one.
//!
//! The parent asks for the passphrase and sends it through a pipe. It shows the daemon's messages until the folder is
//! mounted. From then on, the daemon writes them to `mount.log` in the vault's local folder.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::vault::keys::VaultSecret;
use potluck_engine::{ExitCode, human};
use potluck_sys::durable;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::start::{self, OpenedVault};
use crate::cli::context::CommandContext;
use crate::cli::context::from::SourceFolders;
use crate::cli::os;
use crate::cli::terminal::passphrase;
use crate::mount::Mountpoint;

/// The environment variable that marks a process as the daemon.
const VARIABLE: &str = "POTLUCK_IS_DAEMON";

/// Marks the daemon's last line to its parent, whose rest is a `MountInfo` as JSON. No message contains this byte.
const READY: u8 = 0;

/// The size in bytes at which the log is rotated. One older log is kept.
const LOG_LIMIT: u64 = 1 << 20;

/// The facts about a new mount, for the success message.
#[derive(Serialize, Deserialize)]
pub(super) struct MountInfo {
    pub(super) files: u64,
    pub(super) read_only: bool,
    pub(super) offline: bool,
    pub(super) pid: u32,
    pub(super) log: Option<String>,
}

/// Whether this process is the daemon.
pub(super) fn is_daemon() -> bool {
    std::env::var_os(VARIABLE).is_some_and(|value| !value.is_empty())
}

/// Whether the recovery phrase is needed instead of the passphrase, because `--from` names folders of a vault that is
/// not set up here. The phrase is then sent through the same pipe.
fn needs_phrase(context: &CommandContext<'_>) -> anyhow::Result<bool> {
    Ok(context.has_source_folders() && SourceFolders::of(context)?.local_vault(context).is_none())
}

/// Starts the daemon and waits until it has mounted. If it fails, this returns its exit code.
pub(super) fn start(
    context: &CommandContext<'_>,
    announce: impl FnOnce(&MountInfo) -> io::Result<()>,
) -> anyhow::Result<ExitCode> {
    let secret = if needs_phrase(context)? {
        Some(Zeroizing::new(context.recovery_phrase()?.words().join(" ")))
    } else {
        context.ask_passphrase()?
    };
    let mut command = Command::new(std::env::current_exe().context("cannot find the path of this program")?);
    command.args(std::env::args_os().skip(1)).env(VARIABLE, "1").env_remove(passphrase::VARIABLE);
    // Tracing writes to standard error, which nobody reads later.
    command.env_remove("RUST_LOG").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut daemon = command.spawn().context("cannot start the process for the mount")?;
    if let (Some(mut input), Some(secret)) = (daemon.stdin.take(), secret) {
        // If the daemon has already exited, its messages explain why.
        let _ = input.write_all(secret.as_bytes());
    }
    // Pass the daemon's messages on until it reports that it has mounted.
    for line in daemon.stderr.take().into_iter().flat_map(|messages| BufReader::new(messages).split(b'\n')) {
        match &line?[..] {
            [READY, ready @ ..] => return Ok(announce(&serde_json::from_slice(ready)?).map(|()| ExitCode::Success)?),
            message => _ = io::stderr().write_all(&[message, b"\n"].concat()),
        }
    }
    // The daemon has exited without mounting. If it has failed with an exit code, it has already printed why.
    let end = daemon.wait()?;
    let code = end.code().and_then(|code| u8::try_from(code).ok()).filter(|code| *code > 0).map(ExitCode::of_number);
    code.with_context(|| format!("the process for the mount has ended early ({end})"))
}

/// Opens the vault in the daemon. The daemon changes its working directory to `/`, so that it keeps no disk busy.
pub(super) async fn open_in_daemon<'a>(
    context: CommandContext<'a>,
    path: &Path,
) -> anyhow::Result<(CommandContext<'a>, PathBuf, OpenedVault)> {
    let uses_phrase = needs_phrase(&context)?;
    // Make all paths absolute before the working directory changes. With the recovery phrase, the home folder need not
    // exist, and so cannot be canonicalized.
    let home = if uses_phrase { std::path::absolute(context.home.path()) } else { context.home.path().canonicalize() };
    let mut context = CommandContext { home: Home::at(home?), ..context };
    context.options.sources = context
        .options
        .sources
        .iter()
        .map(|source| crate::system::copies::real_path(source))
        .collect::<io::Result<_>>()?;
    let path = Mountpoint::resolve(path)?.path().into();
    std::env::set_current_dir("/")?;
    let mut secret = Zeroizing::new(String::with_capacity(passphrase::MAX_BYTES));
    // Read the secret that the parent sends. Bypass `Stdin`, which would keep a copy in its buffer.
    os::unbuffered(io::stdin())?.read_to_string(&mut secret)?;
    if uses_phrase {
        _ = context.cached_phrase.set(VaultSecret::from_words(&secret)?);
    }
    let opened = start::open(&context, Some(secret).filter(|text| !text.is_empty())).await?;
    Ok((context, path, opened))
}

/// Detaches from the terminal and lets the parent exit. Until now, Ctrl-C has reached both processes.
pub(super) fn detach(vault: &VaultFolder, mountpoint: &Path, ready: &MountInfo) -> DaemonLog {
    os::leave_terminal();
    let log = DaemonLog { path: vault.path().join("mount.log"), mountpoint: human::path(mountpoint) };
    log.write(&format!("mounted by process {}", ready.pid));
    let panic_log = log.clone();
    std::panic::set_hook(Box::new(move |panic| panic_log.write(&panic.to_string())));
    let ready = serde_json::json!(MountInfo { log: Some(log.path.display().to_string()), ..*ready });
    // The mount is useful even if the parent is gone.
    let _ = writeln!(io::stderr(), "{}{ready}", char::from(READY));
    log
}

/// The log file that all daemons of a vault share.
#[derive(Clone)]
pub(super) struct DaemonLog {
    path: PathBuf,
    mountpoint: String,
}

impl DaemonLog {
    pub(super) fn write(&self, text: &str) {
        let line = format!("{:.0} {}: {}\n", jiff::Timestamp::now(), self.mountpoint, human::name(text.as_bytes()));
        let append = || {
            if fs::metadata(&self.path).is_ok_and(|log| log.len() > LOG_LIMIT) {
                fs::rename(&self.path, self.path.with_extension("log.old"))?;
            }
            // This creates a missing log as a private file.
            durable::open(&self.path)?;
            File::options().append(true).open(&self.path)?.write_all(line.as_bytes())
        };
        // There is nowhere left to report a failure. `--status` still shows a failed upload.
        let _ = append();
    }
}
