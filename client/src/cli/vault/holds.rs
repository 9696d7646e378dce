//! Describes a vault's contents. Snapshots come first, because most vaults have nothing else.

use potluck_engine::human;
use potluck_engine::session::{ListedSnapshot, Session, SessionError, State, latest};
use serde_json::Value;

use crate::cli::context::Context;

/// The snapshots and the present files of a state.
pub(super) struct Holds<'s> {
    state: &'s State,
    kept: Vec<ListedSnapshot>,
    /// The snapshot that 'latest' names.
    latest: Option<ListedSnapshot>,
}

impl<'s> Holds<'s> {
    pub(super) async fn of(context: &Context<'_>, session: &Session, state: &'s State) -> Result<Self, SessionError> {
        let kept = context.snapshots(session, state).await?;
        let latest = latest(&kept, |kept| session.snapshot_list().owns(kept), session.now_ms()).cloned();
        Ok(Self { state, kept, latest })
    }

    pub(super) fn text(&self) -> String {
        let entries = potluck_proto::human::many(self.state.files, "entry", "entries");
        let present = format!("{entries}, {}", human::size(self.state.bytes));
        let snapshots = human::count(self.kept.len() as u64, "snapshot");
        match (self.kept.len(), self.state.files) {
            (0, _) => present,
            (_, 0) => snapshots,
            _ => format!("{snapshots}, plus {present}"),
        }
    }

    pub(super) fn newest(&self) -> Option<String> {
        let ListedSnapshot { id, snapshot, .. } = self.latest.as_ref()?;
        Some(format!(
            "{} of {} by {}, {}{}",
            human::short(id),
            human::date(snapshot.time_ms),
            human::name(snapshot.host.as_bytes()),
            human::size(snapshot.size()),
            if snapshot.complete { "" } else { ", incomplete" }
        ))
    }

    /// The commands that fetch the contents, if there are any.
    pub(super) fn advice(&self) -> Option<&'static str> {
        match (self.kept.len(), self.state.files) {
            (0, 0) => None,
            (0, _) => Some("potluck get -r / FOLDER"),
            (_, 0) => Some("potluck restore latest --target FOLDER"),
            _ => Some("potluck restore latest --target FOLDER, and potluck get -r / FOLDER for what was put"),
        }
    }

    /// The contents as JSON, with the state's own fields.
    pub(super) fn object(&self) -> Value {
        let mut value = super::state_object(self.state);
        value["snapshots"] = self.kept.len().into();
        value["newest_snapshot"] = serde_json::json!(self.latest);
        value
    }
}
