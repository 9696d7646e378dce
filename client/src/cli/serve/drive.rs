//! `potluck mount` on Windows and macOS: a gateway on loopback, which the system connects as a network drive.
//!
//! Both systems send a password only over TLS, so they are asked to trust the gateway's own certificate authority.

use std::io::Write;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use potluck_engine::{ExitCode, human};
use potluck_gateway::{AccessKeyStore, AccessRights, GatewayProtocol, GatewaySettings, Listeners};

use crate::cli::context::CommandContext;
use crate::cli::failure::UsageError;
use crate::cli::signalled;
use crate::os::drive::{Drive, DriveCommand, Share};

/// The name of the access key that each mount creates, and removes when it ends.
const KEY_NAME: &str = "the drive of potluck mount";

/// Runs the system's commands on a blocking thread, because the system calls the gateway while it connects.
async fn run(commands: Vec<DriveCommand>) -> anyhow::Result<()> {
    let run_one = |DriveCommand { mut command, input }: DriveCommand| {
        let name = human::path(command.get_program().as_ref());
        let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = started.with_context(|| format!("cannot start {name}"))?;
        if let Some(mut pipe) = child.stdin.take() {
            // If the program ends without reading, its output explains why.
            let _ = pipe.write_all(input.as_bytes());
        }
        let output = child.wait_with_output()?;
        ensure!(
            output.status.success(),
            "{name} has failed: {}",
            human::name([output.stdout, output.stderr].concat().trim_ascii())
        );
        Ok(())
    };
    tokio::task::spawn_blocking(move || commands.into_iter().try_for_each(run_one)).await?
}

/// Serves the vault over WebDAV and connects it as a drive at `place`, until a signal arrives.
pub(in crate::cli) async fn mount(context: &CommandContext<'_>, place: Option<&Path>) -> anyhow::Result<ExitCode> {
    let drive = Drive::at(place).map_err(|why| UsageError(why.into()))?;
    let session = Box::pin(context.open()).await?;
    let mut settings = GatewaySettings::default();
    settings.listen.push((GatewayProtocol::Webdav, (Ipv4Addr::LOCALHOST, 0).into()));
    settings.tls = true;
    let listeners = Listeners::open(session.folder(), &settings, session.host()).await?;
    let (_, url) = listeners.urls().pop().context("the gateway has no address")?;
    let authority = listeners.certificate.as_ref().context("the gateway has no certificate")?.file.clone();
    let keys = AccessKeyStore::for_vault(session.folder());
    keys.remove(KEY_NAME)?;
    let key = keys.add_with_snapshots(KEY_NAME, AccessRights::ReadWrite)?;
    // This future connects the drive, waits for a signal, and disconnects it. The gateway serves meanwhile.
    let connected = async {
        let share = Share { url: &url, user: &key.id, password: &key.secret, authority: &authority };
        context.screen.note("the system may ask whether to trust this gateway's certificate");
        run(drive.connect(&share))
            .await
            .context("the drive is not connected. 'potluck open' shows your backups too")?;
        context.screen.remark(format!("Your backups are in {}. Ctrl-C disconnects the drive.", drive.backups()))?;
        signalled().await;
        run(vec![drive.disconnect(&share)]).await.context("disconnect the drive yourself")
    };
    let result = tokio::select! {
        Err(error) = Box::pin(potluck_gateway::serve(session.clone(), listeners)) => Err(error.into()),
        result = connected => result,
    };
    keys.remove(KEY_NAME)?;
    session.close().await;
    result.map(|()| ExitCode::Success)
}
