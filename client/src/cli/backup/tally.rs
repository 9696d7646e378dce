//! What a backup came to, and how it is told.

use std::time::Duration;

use crate::cli::context::Context;
use crate::cli::human;
use crate::cli::selection::short;
use crate::session::{Committed, Kept, Session};

/// What a backup came to.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) new: u64,
    pub(super) changed: u64,
    pub(super) unchanged: u64,
    pub(super) gone: u64,
    pub(super) bytes: u64,
    /// Those of them that are in no hole; counted for a plan only.
    pub(super) solid: u64,
    pub(super) left_out: u64,
}

/// Says what would be stored.
pub(super) fn tell_plan(context: &Context<'_>, tally: &Tally) -> anyhow::Result<()> {
    if context.screen.json {
        let Tally { new, changed, unchanged, gone, bytes, left_out, .. } = tally;
        return Ok(context.screen.object(&serde_json::json!({
            "new": new, "changed": changed, "unchanged": unchanged, "gone": gone, "bytes_to_read": bytes, "not_read": left_out,
        }))?);
    }
    context.screen.line(format!("{}, {} to read; nothing was stored", counted(tally), human::size(tally.bytes)))?;
    Ok(())
}

fn counted(tally: &Tally) -> String {
    let mut text = format!("{} new, {} changed, {} unchanged", tally.new, tally.changed, tally.unchanged);
    if tally.gone > 0 {
        text.push_str(&format!(", {} gone", tally.gone));
    }
    text
}

/// Says what was stored.
pub(super) fn tell(
    context: &Context<'_>,
    session: &Session,
    kept: &Kept,
    tally: &Tally,
    committed: &Committed,
    time: Duration,
) -> anyhow::Result<()> {
    let (screen, snapshot) = (context.screen, &kept.snapshot);
    let (files, bytes) = snapshot.files.as_ref().map_or((0, 0), |root| (root.count, root.size));
    if bytes == 0 && tally.gone > 0 && snapshot.complete {
        screen.warn(format!(
            "this snapshot has no data, and {} of the last one are not in it: is all excluded?",
            human::count(tally.gone, "path")
        ));
    }
    if screen.json {
        let Tally { new, changed, unchanged, gone, bytes: read, left_out, .. } = tally;
        return Ok(screen.object(&serde_json::json!({
            "snapshot": kept.id,
            "complete": snapshot.complete,
            "entries": files,
            "bytes": bytes,
            "new": new,
            "changed": changed,
            "unchanged": unchanged,
            "gone": gone,
            "not_read": left_out,
            "bytes_read": read,
            "new_bytes": snapshot.new_bytes,
            "stored_bytes": committed.bytes_stored,
            "seconds": time.as_secs_f64(),
            "losses_survived": committed.losses_survived,
            "degraded": committed.degraded,
        }))?);
    }
    for doubt in session.sheet_doubt().into_iter().chain(session.coding_doubt()) {
        screen.warn(doubt);
    }
    if committed.rival {
        screen.warn(
            "another machine backs up with this device's token. What both have stored is kept, but each needs a token of its own: the vault's owner \
             makes one with 'potluck device add NAME'",
        );
    }
    if let Some(why) = &committed.degraded {
        screen.warn(why);
    }
    if tally.left_out > 0 {
        screen.warn(format!("{} could not be read, or not whole", human::count(tally.left_out, "path")));
    }
    let id = short(&kept.id);
    if !snapshot.complete {
        screen.warn(format!(
            "interrupted. What was stored so far is kept as the incomplete snapshot {id}: run the same command again to go on"
        ));
        return Ok(());
    }
    // Only `check` knows how the files fare that were stored before.
    let which = if snapshot.new_bytes < bytes { "for what is new, " } else { "" };
    screen.remark(format!(
        "snapshot {id}: {}; {} read ({} new) in {}; {which}{} may be lost",
        counted(tally),
        human::size(tally.bytes),
        human::size(snapshot.new_bytes),
        human::pace(tally.bytes, time),
        human::losses(committed.losses_survived),
    ))?;
    Ok(())
}
