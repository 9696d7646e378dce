//! The paths that released versions had, for programs that were written against them. Nothing here uses them.
//!
//! Each module below lists what the module of that name has lost, and that module passes the list on. `writer` and
//! `home` still use what they have lost, and re-export it themselves.

pub(crate) mod session {
    pub use crate::session::ListedSnapshot as Kept;
    pub use crate::session::history::state;
    pub use crate::session::read::{file, reader};
    pub use crate::session::write::writer;
}

pub(crate) mod tasks {
    /// Whether a person's files are safe: the verdict, the last backup, the room left, and what waits.
    pub mod status {
        #[doc(inline)]
        pub use crate::health::{Backups, Computer, Concern, Guarded, Reports, ScheduledBackup, Status, doubts};
    }

    /// The rules of a nightly routine: which step may follow which, and what counts as success.
    pub mod routine {
        pub use crate::nightly::{
            AgentError as RecordError, Done, Ending, Failure, News, Record, RunReport as Routine, Skip as Halt, StepId,
            StepKind, awaits_friends, nightly_vault, to_spread,
        };
    }
}

pub(crate) mod tree {
    pub use crate::vault::tree::NodeCache as Opened;
}
