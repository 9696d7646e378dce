//! Opens the writer for an undo after a theft. It starts from the vault's state at an earlier time, and its commit
//! supersedes all current heads without merging them. The newest state is no safe base, because a thief's tree can have
//! an unchanged id while its pointers lead nowhere.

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
    // Opening the writer below treats the vault as empty, which resets this setting. It is restored afterwards.
    let weakest_scheme = session.inner.profile().weakest_scheme_in_use;
    let newest_state = session.history().state_of(&heads).await.ok();
    // Treating all heads as lost gives an empty writer. If it has a head nevertheless, another device has just
    // committed.
    let mut writer = writer::writer_abandoning(session, &LostState::from_heads(heads.heads)).await?;
    if writer.base.head_count > 0 {
        return Err(SessionError::Contended { attempts: 1 });
    }
    session.change_settings(|settings| home::VaultSettings { weakest_scheme_in_use: weakest_scheme, ..settings })?;

    // Give the writer the trees of the old state.
    let mut old = MergedState::default();
    session.history().merge(&mut writer.upload, &mut old, &log.heads_at(time_ms)?).await?;
    writer.working.files = old.files;
    writer.working.snapshots = old.snapshots;
    drop_ended_gifts(session, &mut writer, newest_state.as_ref()).await?;
    Ok((writer, newest_state))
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
