//! `potluck vault recode`: applies the current scheme to data stored while the cluster was smaller.

use std::sync::Arc;

use clap::Args;
use serde_json::json;

use super::context::Context;
use super::meter::{Meter, waiting};
use super::options::Options;
use crate::human;
use crate::session::{Moved, Progress, Session, State, Weak};

#[derive(Debug, Args)]
#[command(
    after_help = "Data keeps the scheme that it was stored with. Data stored while the cluster had one node is lost \
with that node, however many there are now.\n\
This command stores such data again with the current scheme. It can be interrupted and run again. The old copies use \
space until 'potluck prune'."
)]
pub(super) struct Recode {
    /// Only show what would be recoded
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    pub(super) options: Options,
}

pub(super) async fn recode(context: &Context<'_>, recode: Recode) -> anyhow::Result<u8> {
    let (session, screen) = (context.open().await?, context.screen);
    let state = context.state(&session, false).await?;
    let weak = look(context, &session, &state).await?;
    let bears = format!("survives the loss of {}", human::losses(session.scheme().m()));
    if weak.unread > 0 {
        let parts = human::count(weak.unread, "part");
        context.screen.warn(format!(
            "{parts} of the file lists cannot be read: the data in them stays as it is. 'potluck check' says more"
        ));
    }
    if recode.dry_run || weak.is_empty() {
        if screen.json {
            screen.object(&json!({ "stripes": weak.stripes(), "bytes": weak.bytes }))?;
        } else if weak.is_empty() {
            screen.remark(format!("Everything in the vault {bears}: there is nothing to recode"))?;
        } else {
            screen.remark(format!(
                "{} would be recoded: new data {bears}, this data does not",
                human::size(weak.bytes),
            ))?;
        }
        session.close().await;
        return Ok(0);
    }
    let mut writer = context.writer(&session).await?;
    let progress = Arc::new(Progress::default());
    let mut meter = Meter::bytes(screen, "coding", 0);
    meter.follow(&progress, &session);
    let Moved { chunks, left, why } = writer.recode(&weak, &progress).await?;
    meter.say("committing");
    let committed = writer.commit().await?;
    drop(meter);
    context.tell_conflicts(&committed.conflicts);
    // Another device may have written with the old scheme meanwhile.
    let still = look(context, &session, &session.state().await?).await?;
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
        screen.remark(format!("recoded {} of files and snapshots: the data now {bears}", human::size(weak.bytes)))?;
    }
    if let Some(why) = &committed.degraded {
        screen.warn(why);
    }
    if !still.is_empty() && left == 0 {
        screen.warn("another device wrote at the same time, and some data still has the old scheme: run this again");
    }
    let code = match why {
        Some(why) => {
            screen.warn(format!("{} cannot be read now and stay as they were ({why})", human::count(left, "part")));
            why.exit_code()
        }
        None => 0,
    };
    session.close().await;
    Ok(code)
}

/// Finds the weakly coded data. If there is none, the session remembers that.
async fn look(context: &Context<'_>, session: &Session, state: &State) -> anyhow::Result<Weak> {
    let weak = waiting(context.screen, "nodes to tell how everything is coded", session.weak(state)).await?;
    if weak.is_empty() && weak.unread == 0 {
        session.set_coded(session.scheme())?;
    }
    Ok(weak)
}
