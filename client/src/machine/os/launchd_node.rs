//! The node on macOS: a job of the user's, which needs no administrator.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use potluck_node::identity::{Identity, IdentityError};
use potluck_proto::durable;

use super::launchd::{Resident, service_data};
use crate::machine::error::{MachineError, unwritten};
use crate::machine::service::{ServiceNotice, erase_node, update_for};
use crate::machine::waiting::{FOR_NODE, patiently};

pub(in crate::machine) const USES_SUDO: bool = false;

pub(in crate::machine) fn is_available() -> bool {
    true
}

pub(in crate::machine) fn copy() -> Option<PathBuf> {
    Some(program()).filter(|program| program.exists())
}

pub(in crate::machine) fn pause_file() -> PathBuf {
    service_data().join(potluck_node::core::PAUSE)
}

fn job() -> Resident {
    Resident("potluck-node".into())
}

pub(crate) fn program() -> PathBuf {
    service_data().with_file_name("potluck")
}

pub(in crate::machine) fn is_active() -> bool {
    job().is_active()
}

pub(crate) fn for_system(_: &[String]) -> Result<(), MachineError> {
    Err(MachineError::Process("launchd runs 'potluck node run' itself".into()))
}

pub(crate) fn prepare(_: &[PathBuf], tell: impl Fn(ServiceNotice)) -> Result<(), MachineError> {
    let (data, copy) = (service_data(), program());
    durable::make_folder(&data).map_err(unwritten(&data))?;
    if let Some(bytes) = update_for(&copy, &tell)? {
        durable::replace(&copy, &bytes)
            .and_then(|()| fs::set_permissions(&copy, Permissions::from_mode(0o755)))
            .map_err(unwritten(&copy))?;
        if is_active() {
            job().start(true)?;
        }
    }
    job().install(&[&copy, "node".as_ref(), "run".as_ref(), "--data".as_ref(), &data])
}

pub(crate) fn start(_: u32, anew: bool, tell: impl Fn(ServiceNotice)) -> Result<(), MachineError> {
    tell(ServiceNotice::NoLinger(MachineError::Process("so does the node, on macOS".into())));
    job().start(anew)
}

pub(crate) fn remove(erase: bool) -> Result<(), MachineError> {
    job().remove()?;
    let has_ended = || (!matches!(Identity::open(&service_data()), Err(IdentityError::Locked(_)))).then_some(());
    patiently(FOR_NODE, has_ended).ok_or(MachineError::Process("the node does not stop".into()))?;
    if erase { erase_node(&service_data()) } else { Ok(()) }
}
