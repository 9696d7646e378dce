//! `potluck vault recode`: applies the current scheme to data stored while the cluster was smaller.

use std::sync::Arc;

use clap::Args;
use serde_json::json;

use super::prune::{self, Prune};
use crate::cli::context::Context;
use crate::cli::options::Options;
use crate::cli::terminal::meter::Meter;
use crate::session::{Moved, Progress, Session, State, Weak};
use crate::tasks::waiting;
use crate::{ExitCode, human};

#[derive(Debug, Args)]
#[command(
    after_help = "Data keeps the scheme that it was stored with. Data stored while the cluster had one node is lost \
with that node, however many there are now.\n\
This command stores such data again with the current scheme. It can be interrupted and run again. The old copies use \
space until --prune or 'potluck prune'."
)]
pub(crate) struct Recode {
    /// Only show what would be recoded
    #[arg(long)]
    dry_run: bool,
    /// Also free the old copies, as 'potluck prune' does
    #[arg(long, conflicts_with = "dry_run")]
    prune: bool,
    #[command(flatten)]
    pub(crate) options: Options,
}

impl Recode {
    /// `vault recode --prune`.
    pub(crate) fn with_prune(options: Options) -> Self {
        Self { dry_run: false, prune: true, options }
    }
}

pub(crate) async fn recode(context: &Context<'_>, recode: Recode) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let mut weak = look(context, &session, &context.state(&session, false).await?).await?;
    if weak.unread > 0 {
        let parts = human::count(weak.unread, "part");
        context.screen.warn(format!(
            "{parts} of the file lists cannot be read: the data in them stays as it is. 'potluck check' says more"
        ));
    }
    let mut code = ExitCode::Success;
    if recode.dry_run || weak.is_empty() {
        describe(context, &session, &weak)?;
    } else {
        (weak, code) = convert(context, &session, &weak).await?;
    }
    if recode.prune && code == ExitCode::Success {
        code = Box::pin(prune::run(context, &session, &Prune::usual(Vec::new()))).await?;
    }
    // This comes last, so that a nightly run tries again after any failure.
    if weak.is_empty() && weak.unread == 0 && code == ExitCode::Success {
        session.set_coded(session.scheme())?;
    }
    session.close().await;
    Ok(code)
}

async fn look(context: &Context<'_>, session: &Session, state: &State) -> anyhow::Result<Weak> {
    Ok(waiting(context.screen, "nodes to tell how everything is coded", session.weak(state)).await?)
}

fn bears(session: &Session) -> String {
    match session.scheme().m() {
        0 => "is as safe as one machine can make it".into(),
        losses => human::survival(losses),
    }
}

fn describe(context: &Context<'_>, session: &Session, weak: &Weak) -> std::io::Result<()> {
    let (screen, bears) = (context.screen, bears(session));
    if screen.json {
        screen.object(&json!({ "stripes": weak.stripes(), "bytes": weak.bytes }))
    } else if weak.is_empty() {
        screen.remark(format!("Everything in the vault {bears}: there is nothing to recode"))
    } else {
        screen.remark(format!("{} would be recoded: new data {bears}, this data does not", human::size(weak.bytes)))
    }
}

/// Stores the weak data again. Returns what is weak afterwards, and the exit code.
async fn convert(context: &Context<'_>, session: &Session, weak: &Weak) -> anyhow::Result<(Weak, ExitCode)> {
    let (screen, mut writer) = (context.screen, context.writer(session).await?);
    let progress = Arc::new(Progress::default());
    let mut meter = Meter::bytes(screen, "coding", 0);
    meter.follow(&progress, session);
    let Moved { chunks, left, why } = writer.recode(weak, &progress).await?;
    meter.say("committing");
    let committed = writer.commit().await?;
    drop(meter);
    context.tell_conflicts(&committed.conflicts);
    // Another device may have written with the old scheme meanwhile.
    let still = look(context, session, &session.state().await?).await?;
    if screen.json {
        screen.object(&json!({
            "chunks": chunks,
            "left": left,
            "weak": still.stripes(),
            "stored_bytes": committed.bytes_stored,
            "scheme": session.scheme().to_string(),
            "losses_survived": committed.losses_survived,
        }))?;
    } else {
        let (size, bears) = (human::size(weak.bytes), bears(session));
        screen.remark(format!("recoded {size} of files and snapshots: the data now {bears}"))?;
    }
    if let Some(why) = &committed.degraded {
        screen.warn(why);
    }
    if !still.is_empty() && left == 0 {
        screen.warn("another device wrote at the same time, and some data still has the old scheme: run this again");
    }
    if let Some(why) = &why {
        screen.warn(format!("{} cannot be read now and stay as they were ({why})", human::count(left, "part")));
    }
    Ok((still, why.map_or(ExitCode::Success, |why| why.exit())))
}
