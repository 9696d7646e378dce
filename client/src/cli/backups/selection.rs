//! The flags that select snapshots, and the warning that 'latest' is not everything.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use potluck_engine::human;
use potluck_engine::session::ListedSnapshot;
use potluck_engine::tasks::selection::{SnapshotFilter, others};
use potluck_proto::text;

use crate::cli::terminal::screen::Screen;

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct FilterFlags {
    /// Only snapshots of this machine
    #[arg(long, value_name = "NAME")]
    pub(super) host: Option<String>,
    /// Only snapshots with this tag; if repeated, with all of them
    #[arg(long, value_name = "TAG")]
    pub(super) tag: Vec<String>,
    /// Only snapshots of this path; if repeated, of all of them
    #[arg(long, value_name = "PATH")]
    pub(super) path: Vec<PathBuf>,
}

impl FilterFlags {
    pub(crate) fn filter(&self) -> SnapshotFilter {
        let mut filter = SnapshotFilter::default();
        Self { host: filter.host, tag: filter.tag, path: filter.path } = self.clone();
        filter
    }
}

/// Names the snapshots that a user may miss in the `picked` one.
pub(crate) fn tell_of_others(screen: &Screen, all: &[ListedSnapshot], picked: &ListedSnapshot, asked: &[OsString]) {
    let shown = |ListedSnapshot { id, snapshot, .. }: &ListedSnapshot| {
        let paths = human::key(human::names(&snapshot.paths).as_bytes());
        let host = text::excerpt(&snapshot.host);
        format!("{} ({paths} on {host}, {})", human::short(id), human::size(snapshot.size()))
    };
    let others: Vec<String> = others(all, picked, asked).into_iter().map(shown).collect();
    if !others.is_empty() {
        screen.warn(format!(
            "this is only snapshot {}. The vault also has {}: restore each by its id; 'potluck snapshots' lists all",
            shown(picked),
            others.join(", ")
        ));
    }
}
