//! Summarizes a vault's contents for `vault status`, `vault join` and `vault recover`. Snapshots come first, because
//! most vaults have nothing else.

use potluck_engine::human;
use potluck_engine::session::{ListedSnapshot, Session, SessionError, State, latest};
use serde_json::Value;

use crate::cli::context::CommandContext;

/// The snapshots and the live files in one state of a vault.
pub(super) struct VaultContents<'s> {
    state: &'s State,
    listed: Vec<ListedSnapshot>,
    /// The snapshot that 'latest' names.
    latest: Option<ListedSnapshot>,
}

impl<'s> VaultContents<'s> {
    pub(super) async fn of(
        context: &CommandContext<'_>,
        session: &Session,
        state: &'s State,
    ) -> Result<Self, SessionError> {
        let listed = context.list_snapshots(session, state).await?;
        let latest = latest(&listed, |listed| session.snapshot_list().counts_as_own(listed), session.now_ms()).cloned();
        Ok(Self { state, listed, latest })
    }

    /// Formats the numbers of snapshots and live files.
    pub(super) fn text(&self) -> String {
        let entries = potluck_proto::human::pluralize(self.state.file_count, "entry", "entries");
        let live_files = format!("{entries}, {}", human::size(self.state.bytes));
        let snapshots = human::count(self.listed.len() as u64, "snapshot");
        match (self.listed.len(), self.state.file_count) {
            (0, _) => live_files,
            (_, 0) => snapshots,
            _ => format!("{snapshots}, plus {live_files}"),
        }
    }

    /// Describes the latest snapshot, if there is one.
    pub(super) fn newest(&self) -> Option<String> {
        let ListedSnapshot { id, snapshot, .. } = self.latest.as_ref()?;
        Some(format!(
            "{} of {} by {}, {}{}",
            human::short_id(id),
            human::date(snapshot.time_ms),
            human::name(snapshot.host.as_bytes()),
            human::size(snapshot.size()),
            if snapshot.complete { "" } else { ", incomplete" }
        ))
    }

    /// Returns the commands that fetch the contents, or `None` if the vault is empty.
    pub(super) fn fetch_command(&self) -> Option<&'static str> {
        match (self.listed.len(), self.state.file_count) {
            (0, 0) => None,
            (0, _) => Some("potluck get -r / FOLDER"),
            (_, 0) => Some("potluck restore latest --target FOLDER"),
            _ => Some("potluck restore latest --target FOLDER, and potluck get -r / FOLDER for what was put"),
        }
    }

    /// Returns the summary as JSON, together with the state's own fields.
    pub(super) fn to_json(&self) -> Value {
        let mut value = super::state_object(self.state);
        value["snapshots"] = self.listed.len().into();
        value["newest_snapshot"] = serde_json::json!(self.latest);
        value
    }
}
