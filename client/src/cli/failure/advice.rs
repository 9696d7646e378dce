//! Advice that is appended to error messages at the terminal, usually the command to run next.
//!
//! The engine's errors only state what went wrong, because the web UI shows them too. `failure::text` joins the two.

use potluck_engine::archive::MIN_ID_DIGITS;
use potluck_engine::nightly::ProfileError;
use potluck_engine::session::UnavailableNodes;
use potluck_engine::tasks::TaskError;
use potluck_engine::tasks::prune::STATE;

use crate::system::{LeaveObstacle, SystemError};

/// Returns the text to append to the error's message. It begins with its own punctuation, and is empty if there is no
/// advice.
pub(crate) fn for_error(error: &anyhow::Error) -> String {
    error.downcast_ref().map(task_advice).or_else(|| error.downcast_ref().map(system_advice)).unwrap_or_default()
}

fn task_advice(error: &TaskError) -> String {
    match error {
        TaskError::NoMatch(_) => ": 'potluck snapshots' lists all".into(),
        TaskError::NoSnapshot => {
            ": 'potluck backup FOLDER' makes one, and 'potluck undelete' lists forgotten ones".into()
        }
        TaskError::NotAnId(_) => {
            format!(": give at least {MIN_ID_DIGITS} digits of its id, or 'latest'. Paths come after that")
        }
        TaskError::UnknownId(_) => ": 'potluck snapshots' lists them, 'potluck undelete' the forgotten ones".into(),
        TaskError::AmbiguousId(_) => ": give more digits".into(),
        TaskError::KeepsNothing { .. } => ". Add --keep-last 1, or name the snapshots by their ids".into(),
        TaskError::Behind => ". If the nodes are gone for good, run 'potluck prune --accept-loss'".into(),
        TaskError::LostState { absent, is_partial, .. } => format!(". {}", lost_state_advice(*absent, *is_partial)),
        TaskError::LossWasTemporary => ", run the same command again".into(),
        TaskError::Losses { accept, absent } => format!(
            ". {}. If it is gone for good, continue without these files with 'potluck prune --accept-loss {}'",
            where_to_look(*absent),
            accept.join(",")
        ),
        TaskError::TooFullToPrune => {
            ". 'potluck prune --max-unused 100' needs the least space; if that fails too, ask for a little more".into()
        }
        TaskError::RollbackUnknown(_) => ": try again when more nodes are up".into(),
        TaskError::TimedOut(_) => ": 'potluck snapshots' waits longer".into(),
        _ => String::new(),
    }
}

/// Explains how to continue when the vault's newest state cannot be read. `is_partial` means that part of it still can.
pub(crate) fn lost_state_advice(absent: UnavailableNodes, is_partial: bool) -> String {
    let last_resort = match absent {
        UnavailableNodes::Unreachable(_) => "If a node is gone for good, run 'potluck node lost' first".into(),
        _ if is_partial => format!(
            "If the state is gone for good, keep all that can still be read with 'potluck prune --accept-loss \
             {STATE}'. Removed files may return"
        ),
        _ => format!(
            "If the state is gone for good, give up ALL files and snapshots, also the older ones, and use the vault \
             anew with 'potluck prune --accept-loss {STATE}'"
        ),
    };
    let copy = "If you have a copy, 'potluck vault move --from' puts its backups into a new vault";
    format!("{}. {copy}. {last_resort}", where_to_look(absent))
}

/// Says which nodes may still have the missing data.
fn where_to_look(absent: UnavailableNodes) -> String {
    match absent {
        UnavailableNodes::Unreachable(1) => "A node is away and may have that: bring it back".into(),
        UnavailableNodes::Unreachable(away) => format!("{away} nodes are away and may have that: bring them back"),
        UnavailableNodes::DeclaredLost(1) => {
            "All members answer. Only the node that was declared lost may still have that".into()
        }
        UnavailableNodes::DeclaredLost(lost) => {
            format!("All members answer. Only the {lost} nodes that were declared lost may have that")
        }
        _ => "Check that the disks of all nodes work, and that this program is not older than on other devices".into(),
    }
}

fn system_advice(error: &SystemError) -> String {
    let advice = match error {
        SystemError::NoSudo(_) => ": 'potluck join --no-service' does without",
        SystemError::NoRights(_) => ". Try again, give no space for now, or run 'potluck join' at a terminal",
        SystemError::NoAddress => ": give the whole sheet, or an address from it or from any member with --at ADDRESS",
        SystemError::NoBackupBefore => ": run this again with a later time, or with none",
        SystemError::RecoveryBegun => ": 'potluck recover' goes on, and 'potluck recover --computer none' calls it off",
        SystemError::NotBegun => ": 'potluck recover' begins again",
        SystemError::UnderSudo => {
            ": run this without sudo, as it calls sudo itself where it must. For a vault of root's, use 'sudo su -' \
             first. Nothing was changed"
        }
        SystemError::Profile(ProfileError::Invalid(..)) => ". Correct that file or remove it",
        SystemError::NodeOfOtherCluster => ": run 'potluck leave' first. Nothing was changed",
        SystemError::VaultOfOtherCluster(_) => ": name a new one with --vault. Nothing was changed",
        SystemError::Joined => ": 'potluck join' changes its settings",
        SystemError::NotInvited => {
            ": give the token that a member has made for you with 'potluck invite'. Another computer of yours needs \
             only your words (--words FILE), and after a loss 'potluck recover' does it all"
        }
        SystemError::SpaceWithoutClusterKey => {
            ": run 'potluck join --cluster-key FILE', with its 24 words in that file"
        }
        SystemError::NoVaultYet => ": give the token again, or a new one",
        SystemError::OtherNode(_) => ": run 'potluck leave' before you make another",
        SystemError::NoNode => {
            ": 'potluck join TOKEN' gives it one, with an invitation. 'potluck found' starts a new cluster"
        }
        SystemError::Stopped => ": 'potluck join' starts it",
        SystemError::DoesNotStart(_) => ". Mend that, and run this command again",
        SystemError::ServiceDoesNotStart => {
            return format!(": {} says why. Mend that, and run this command again", crate::system::os::service_log());
        }
        SystemError::StartedOtherwise(_) => ": stop it, and run this again",
        SystemError::Leaving(_) => {
            ". Until it has left, 'potluck leave --cancel' keeps it. Otherwise finish with 'potluck leave', remove the \
             folder if it is still there, and join with a new token. A founder's folder has the cluster's key: first \
             write that down, with 'potluck node show-key'"
        }
        SystemError::NothingSetUp => {
            ", so nothing was changed. For a node that 'potluck join' did not make, add --data and its folder"
        }
        SystemError::NoVaultChosen => ": name it with --vault",
        SystemError::CannotLeave(obstacle) => {
            let force = "--force stops the node all the same, and keeps its data";
            return format!("{}. Nothing was changed. {force}", leave_advice(obstacle));
        }
        SystemError::VaultRemains => ": run this again",
        SystemError::NotLeft => ": to go on, keep it running and run 'potluck leave' again",
        _ => "",
    };
    advice.into()
}

fn leave_advice(obstacle: &LeaveObstacle) -> String {
    match obstacle {
        LeaveObstacle::Stopped => ": start it first, with 'potluck join'".into(),
        LeaveObstacle::Alone | LeaveObstacle::Isolated => String::new(),
        LeaveObstacle::OnlyReachableNode => {
            ": first let a member open a port, as 'potluck node doctor' there says".into()
        }
        LeaveObstacle::Needed { up, all, .. } => {
            let wait = if up == all { "" } else { "wait for the machines that are away, or " };
            format!(". To leave safely, {wait}have another machine invited")
        }
    }
}
