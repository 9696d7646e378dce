//! Why a request has failed.

use potluck_proto::wire::{self, Code};
use serde::{Deserialize, Serialize};

use crate::membership::join::JoinError;

/// The kinds of failure that a front end can explain by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// The node does not answer.
    Silent,
    /// It reaches too few machines for this.
    TooFewMachines,
    /// Some machines run too old a version for this.
    OldMachines,
    /// The words are not those of the cluster's key.
    WrongKey,
    /// The cluster is too large, or too old, to choose a scheme.
    NoChoice,
    /// The inviter does not answer.
    InviterUnreachable,
    /// The invite has run out, was used or was cancelled.
    InviteRefused,
    /// A disk cannot be added.
    UnusableDisk,
    /// The shards do not fit on the disks that they are to move to.
    SmallDisk,
    /// Only the text says more.
    Other,
}

/// A failure with its text for a terminal. Nothing was changed, unless the text says so.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{text}")]
pub struct ControlError {
    /// What has happened.
    pub kind: Failure,
    text: String,
}

impl ControlError {
    pub fn new(kind: Failure, text: impl Into<String>) -> Self {
        Self { kind, text: text.into() }
    }

    /// The running node has said no.
    pub fn refused(refusal: wire::Error) -> Self {
        let kind = match refusal.code() {
            Code::Overloaded => Failure::TooFewMachines,
            Code::UnsupportedVersion => Failure::OldMachines,
            _ => Failure::Other,
        };
        Self::new(kind, refusal.message)
    }

    pub fn of(error: &anyhow::Error) -> Self {
        let kind = match (error.downcast_ref::<Self>(), error.downcast_ref()) {
            (Some(known), _) => known.kind,
            (_, Some(JoinError::Unreachable(_))) => Failure::InviterUnreachable,
            (_, Some(JoinError::Expired(_))) => Failure::InviteRefused,
            (_, Some(JoinError::Refused(refusal))) => match refusal.code() {
                Code::InviteUsed | Code::InviteUnknown | Code::InviteExpired => Failure::InviteRefused,
                Code::Overloaded => Failure::InviterUnreachable,
                Code::UnsupportedVersion => Failure::OldMachines,
                _ => Failure::Other,
            },
            _ => Failure::Other,
        };
        Self::new(kind, said_once(error))
    }
}

/// Formats an error and its causes on one line. Omits a cause that an outer error already quotes.
pub fn said_once(error: &anyhow::Error) -> String {
    let texts = error.chain().map(ToString::to_string);
    texts.reduce(|all, cause| if all.contains(&cause) { all } else { format!("{all}: {cause}") }).unwrap_or_default()
}
