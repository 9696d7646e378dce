//! Opens the writer for an undo after a theft. It starts from the vault's state at an earlier time, and its commit
//! supersedes all current heads without merging them.
//!
//! The newest state is no safe base. A tree's id covers the contents of its files, but not the locations at which they
//! are stored. So a thief can commit a tree whose pointers lead nowhere, and a comparison of ids finds it unchanged.

use potluck_proto::head::SignedHead;
use potluck_proto::stripe::Scheme;

use crate::local::home;
use crate::session::gifts::record;
use crate::session::gifts::record::GiftRecord;
use crate::session::history::merging::MergedState;
use crate::session::history::quorum::{QUORUM_TIMEOUT, read_quorum_heads};
use crate::session::write::writer;
use crate::session::{CommitLog, LostState, Session, SessionError, State, Writer};

/// Returns a writer that supersedes all heads with the state at `time_ms`, and the newest state if it is readable.
/// Gifts that have ended since then stay ended. If the newest state cannot be read, all gifts end.
pub(super) async fn writer_from_old_state(
    session: &Session,
    log: &CommitLog,
    time_ms: u64,
) -> Result<(Writer, Option<State>), SessionError> {
    let heads = read_quorum_heads(session, QUORUM_TIMEOUT).await?;
    let weakest_scheme = session.inner.profile().weakest_scheme_in_use;
    let newest_state = session.history().state_of(&heads).await.ok();
    let mut writer = open_empty_writer(session, heads.heads, weakest_scheme).await?;

    // Give the writer the trees of the old state.
    let mut old = MergedState::default();
    session.history().merge(&mut writer.upload, &mut old, &log.heads_at(time_ms)?).await?;
    writer.working.files = old.files;
    writer.working.snapshots = old.snapshots;
    drop_ended_gifts(session, &mut writer, newest_state.as_ref()).await?;
    Ok((writer, newest_state))
}

/// Opens a writer without files or snapshots, by treating all `heads` as lost.
///
/// `weakest_scheme` is the present value of the setting `weakest_scheme_in_use`, from which this device warns about
/// data with too little parity. Opening a writer on a seemingly empty vault resets that setting. But the old data is
/// about to come back with its old schemes, so this function restores the value.
async fn open_empty_writer(
    session: &Session,
    heads: Vec<SignedHead>,
    weakest_scheme: Option<Scheme>,
) -> Result<Writer, SessionError> {
    let writer = writer::writer_abandoning(session, &LostState::from_heads(heads)).await?;
    // If the writer has a head nevertheless, another device has just committed.
    if writer.base.head_count > 0 {
        return Err(SessionError::Contended { attempts: 1 });
    }
    session.change_settings(|settings| home::VaultSettings { weakest_scheme_in_use: weakest_scheme, ..settings })?;
    Ok(writer)
}

/// Removes the writer's records of gifts (files shared with other members) that the newest state no longer has.
async fn drop_ended_gifts(
    session: &Session,
    writer: &mut Writer,
    newest_state: Option<&State>,
) -> Result<(), SessionError> {
    let current_gifts = match newest_state {
        Some(newest_state) => GiftRecord::list_open(session, newest_state).await.unwrap_or_default(),
        None => Vec::new(),
    };
    let mut ended = writer.gifts().await?;
    ended.retain(|gift| !current_gifts.iter().any(|current| current.is_same_as(gift)));
    record::drop_gifts(writer, &ended).await?;
    Ok(())
}
