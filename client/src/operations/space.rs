//! Gives more or less space. The set-up has its amount checked here too.

use std::path::PathBuf;

use potluck_engine::human;
use potluck_engine::message::Message;
use potluck_proto::club::Consequences;
use potluck_proto::human::ByteSize;

use crate::system::MachineError;
use crate::system::join::{Join, JoinOptions};

/// The smallest offer, in bytes. A node with less could hardly hold a shard, so the unit is probably a slip.
pub(crate) const LEAST_OFFER: u64 = 10_000_000;

/// Refuses an offer that is too small to be of use. A node may go on giving what it gives now.
pub(crate) fn check_least(join: &Join<'_>, space: ByteSize) -> Result<ByteSize, MachineError> {
    if (1..LEAST_OFFER).contains(&space.0) && join.present_space() != Some(space.0) {
        let why = format!("{} is too little: give at least {}", human::size(space.0), human::size(LEAST_OFFER));
        return Err(MachineError::Refused(Message::plain(why)));
    }
    Ok(space)
}

/// The most bytes that this machine can give, with these further `disks`: what is free, and what the node holds there
/// already. It can always go on giving what it gives now.
pub(crate) fn limit(join: &Join<'_>, disks: &[PathBuf]) -> Result<u64, MachineError> {
    let present = join.present_space().unwrap_or(0);
    // A node that does not answer may be full.
    Ok(join.free(disks)?.saturating_add(join.held_bytes.unwrap_or(present)).max(present))
}

/// Refuses an amount that this machine cannot give, if its [`limit`] is `most`.
pub(crate) fn check(join: &Join<'_>, space: ByteSize, most: u64) -> Result<ByteSize, MachineError> {
    let refusal = match space.0 {
        0 if join.founds() => Message::plain("the first machine has to give some space"),
        0 if join.about().is_some() => Message::new(
            "This machine has the others' data. To give nothing, leave the club.",
            "this machine has the others' data: 'potluck leave' hands it over",
        ),
        // The limit is shown rounded, and that very figure must pass.
        bytes if bytes > most && human::size(bytes) != human::size(most) => {
            Message::plain(format!("the disk has not that much: it has room for {}", human::size(most)))
        }
        _ => return check_least(join, space),
    };
    Err(MachineError::Refused(refusal))
}

/// Another amount for a machine that gives space.
pub(crate) struct SpaceChange<'a> {
    pub(crate) join: &'a Join<'a>,
    pub(crate) space: ByteSize,
}

impl SpaceChange<'_> {
    /// `None` if the node does not answer.
    pub(crate) fn preview(&self) -> Option<Consequences> {
        self.join.about()?.members?;
        self.join.node.foresee(self.space.0)
    }

    /// A running node goes on running, unless it is older than 0.6 or its store is tiny.
    pub(crate) fn apply(&self) -> Result<(), MachineError> {
        let Self { join, space } = *self;
        let runs = join.about().is_some_and(|about| about.members.is_some());
        if runs && join.node.resize(space.0)? {
            return Ok(());
        }
        join.start_node(&JoinOptions { space, ..JoinOptions::default() }).map(drop)
    }
}
