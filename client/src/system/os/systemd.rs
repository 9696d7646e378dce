//! Installs, starts and removes the node's systemd service. This is everything that `join` and `leave` do as root.
//!
//! The entry points are `prepare`, `start` and `remove`. They never touch a vault. A file is *ours* if Potluck has
//! written it, which its first line shows. A unit that comes from a package or from the administrator is used
//! unchanged.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use potluck_node::store::segments::disk::data_dirs::DATA_DIR_NAME;
use potluck_sys::durable;

use super::freedesktop::SERVICE_DATA;
use crate::os::replace_with_mode;
use crate::system::error::{SystemError, step, write_error};
use crate::system::service::{ServiceNotice, erase_node, executable_if_different, is_newer, run};

const UNIT: &str = "potluck-node.service";
const OUR_UNIT: &str = "/etc/systemd/system/potluck-node.service";
const OUR_SYSCTL: &str = "/etc/sysctl.d/60-potluck.conf";
/// The drop-in file that makes the node's folders on additional disks visible to the service.
const OUR_DISKS: &str = "/etc/systemd/system/potluck-node.service.d/disks.conf";

/// Lists the ids of the users for whom Potluck has enabled lingering (user services without a login), one on a line.
const OUR_LINGERERS: &str = "/var/lib/potluck-lingerers";

/// The folders in which a package installs its units.
const PACKAGED: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];

/// Where the unit expects the program. The service cannot see home folders.
const PROGRAM: &str = "/usr/local/bin/potluck";

/// The first line of every file that Potluck has written, and may therefore replace or remove.
const MARKER: &str = "# Written by 'potluck join', and removed by 'potluck leave'.\n";

/// Whether managing the service requires sudo on this platform.
pub(crate) const USES_SUDO: bool = true;

/// Returns whether this platform's service manager is running.
pub(crate) fn is_available() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns the path of the executable that the service runs.
pub(crate) fn program() -> PathBuf {
    PROGRAM.into()
}

/// Runs `potluck service system`, which only Windows uses.
pub(crate) fn for_system(_: &[String]) -> Result<(), SystemError> {
    Err(SystemError::Process("systemd runs 'potluck node run' itself".into()))
}

fn is_ours(path: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|text| text.starts_with(MARKER))
}

fn is_packaged() -> bool {
    PACKAGED.iter().any(|folder| Path::new(folder).join(UNIT).exists())
}

/// Returns the installed copy of the program, if Potluck's own unit runs it.
pub(crate) fn copy() -> Option<PathBuf> {
    is_ours(OUR_UNIT).then(|| PROGRAM.into())
}

/// Returns whether the service is running.
pub(crate) fn is_active() -> bool {
    call("systemctl", &["is-active", "--quiet", UNIT]).is_ok()
}

fn call(program: &str, args: &[&str]) -> Result<(), SystemError> {
    run(Command::new(program).args(args), "")
}

fn write(path: &str, contents: &[u8], mode: u32) -> Result<(), SystemError> {
    let path = Path::new(path);
    let made = durable::make_plain_folder(&path.with_file_name(""));
    made.and_then(|()| replace_with_mode(path, contents, mode)).map_err(write_error(path))
}

/// Removes the unit and the sysctl file, if `prepare` has written them. The program stays.
fn remove_ours() -> Result<(), SystemError> {
    let mut ours = [OUR_UNIT, OUR_SYSCTL].into_iter().filter(|path| is_ours(path));
    ours.try_for_each(|path| fs::remove_file(path).map_err(step(format!("cannot remove {path}"))))
}

/// Returns the sysctl settings for the socket buffers, without those that would lower a current value.
fn raised_buffers() -> String {
    // Each line is `KEY = VALUE`, and `/proc/sys` has the key's current value.
    let lowers = |line: &str| {
        let (key, wanted) = line.split_once(" = ")?;
        let present = fs::read_to_string(Path::new("/proc/sys").join(key.replace('.', "/"))).ok()?;
        Some(present.trim().parse::<u64>().ok()? > wanted.parse().ok()?)
    };
    include_str!("systemd/sysctl")
        .lines()
        .filter(|line| lowers(line) != Some(true))
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// Appends `line` to one of Potluck's files unless it is already there. A new file begins with `MARKER` and
/// `head`.
fn append(path: &str, head: &str, line: &str) -> Result<(), SystemError> {
    let old = durable::read(Path::new(path))?
        .map_or_else(|| [MARKER, head].concat(), |old| String::from_utf8_lossy(&old).into());
    if old.lines().any(|known| known == line) {
        Ok(())
    } else {
        write(path, format!("{old}{line}\n").as_bytes(), 0o644)
    }
}

/// Fails if the service cannot enter `disk`. Desktops mount disks in a folder that only the logged-in user may enter.
fn refuse_private_mount(disk: &Path) -> Result<(), SystemError> {
    let is_on_desktop = disk.starts_with("/media") || disk.starts_with("/run/media");
    let mut probe = Command::new("runuser");
    if !is_on_desktop || run(probe.args(["-u", "potluck", "--", "test", "-x"]).arg(disk), "").is_ok() {
        return Ok(());
    }
    Err(SystemError::Process(format!(
        "the node's service cannot enter {}: your desktop mounts that disk for you alone. The disk was not added. \
         Have it mounted at start-up below /mnt, with 'Edit Mount Options' in the program Disks or with a line in \
         /etc/fstab, and choose it there",
        potluck_engine::human::path(disk)
    )))
}

/// Creates the node's folder on `disk`, and makes only that folder visible to the service.
fn grant_disk(disk: &Path) -> Result<(), SystemError> {
    refuse_private_mount(disk)?;
    let folder = disk.join(DATA_DIR_NAME);
    if folder.is_symlink() {
        return Err(SystemError::Process(format!(
            "{} is a link: name the disk itself",
            potluck_engine::human::path(&folder)
        )));
    }
    let is_plain = |path: &&str| !path.contains(|letter: char| letter.is_control() || "\"\\:%".contains(letter));
    let folder = folder.to_str().filter(is_plain).ok_or_else(|| {
        SystemError::Process(format!("systemd cannot name {disk:?}: mount the disk at a path without quotes, : and %"))
    })?;
    let no_owner = "the node's user cannot own a folder on that disk. One with exFAT has no owners: format it with ext4, \
                    or mount it with uid=potluck,gid=potluck";
    call("install", &["-d", "-o", "potluck", "-g", "potluck", "-m", "0700", folder]).map_err(step(no_owner))?;
    // The `-` lets the service start while the disk is missing.
    append(OUR_DISKS, "[Service]\nProtectHome=tmpfs\n", &format!("BindPaths=\"-{folder}\""))
}

/// Creates the node's user, data directory and unit, and gives it access to the additional `disks`. It writes no unit
/// if a package or the administrator has provided one.
pub(crate) fn prepare(disks: &[PathBuf], report: impl Fn(ServiceNotice)) -> Result<(), SystemError> {
    run(Command::new("systemd-sysusers").arg("-"), include_str!("systemd/user"))?;
    call("install", &["-d", "-o", "potluck", "-g", "potluck", "-m", "0700", SERVICE_DATA])?;
    disks.iter().try_for_each(|disk| grant_disk(disk))?;
    if is_packaged() {
        // A package that was installed later takes over.
        remove_ours()?;
    } else if is_ours(OUR_UNIT) || !Path::new(OUR_UNIT).exists() {
        // Install or update the program and the unit, but never downgrade them.
        if Path::new(OUR_UNIT).exists() && is_newer(PROGRAM.as_ref()) {
            report(ServiceNotice::KeepsNewer);
            return Ok(());
        }
        if let Some(program) = executable_if_different(PROGRAM.as_ref(), &report)? {
            write(PROGRAM, &program, 0o755)?;
            // This fails at the first installation, when there is nothing to restart.
            let _ = call("systemctl", &["try-restart", UNIT]);
        }
        write(OUR_UNIT, [MARKER, include_str!("systemd/unit")].concat().as_bytes(), 0o644)?;
        write(OUR_SYSCTL, [MARKER, &raised_buffers()].concat().as_bytes(), 0o644)?;
        // This may be forbidden in a container. The node then logs that its buffers are small.
        let _ = call("sysctl", &["-p", OUR_SYSCTL]);
    }
    call("systemctl", &["daemon-reload"])
}

/// Enables and starts the service; `restart` restarts a running one. Also lets the services of `user` run without a
/// login, so that the agent makes its backups while the user is logged out.
pub(crate) fn start(user: u32, restart: bool, report: impl Fn(ServiceNotice)) -> Result<(), SystemError> {
    share_pause_file(user)?;
    call("systemctl", &["enable", UNIT])?;
    call("systemctl", &[if restart { "restart" } else { "start" }, UNIT])?;

    // `remove` switches lingering off again only for users who did not have it before.
    let query = Command::new("loginctl").args(["show-user", "--property=Linger", &user.to_string()]).output();
    let was_lingering = query.is_ok_and(|output| output.stdout.starts_with(b"Linger=yes"));
    if !was_lingering {
        append(OUR_LINGERERS, "", &user.to_string())?;
    }
    let lingers = call("loginctl", &["enable-linger", &user.to_string()]);
    if let Err(error) = lingers.and_then(|()| call("systemctl", &["start", &format!("user@{user}.service")])) {
        report(ServiceNotice::NoLinger(error));
    }
    Ok(())
}

/// The file with the time until which the node's repairs are paused, in milliseconds since 1970. The user owns it and
/// the service reads it, so that pausing needs no sudo.
const PAUSE_FILE: &str = "/var/lib/potluck.pause";

pub(crate) fn pause_file() -> PathBuf {
    PAUSE_FILE.into()
}

/// Creates `PAUSE_FILE`, gives it to `user`, and links to it from the node's data directory.
fn share_pause_file(user: u32) -> std::io::Result<()> {
    use std::os::unix::fs::{MetadataExt, chown, lchown, symlink};
    if !Path::new(PAUSE_FILE).exists() {
        durable::replace_public(Path::new(PAUSE_FILE), b"0")?;
    }
    let link = Path::new(SERVICE_DATA).join(potluck_node::throttle::PAUSE_FILE);
    let data = fs::metadata(SERVICE_DATA)?;
    if link.symlink_metadata().is_err() {
        symlink(PAUSE_FILE, &link)?;
        lchown(link, Some(data.uid()), Some(data.gid()))?;
    }
    chown(PAUSE_FILE, Some(user), None)
}

/// Stops the node and removes its unit. With `erase`, also deletes its data.
pub(crate) fn remove(erase: bool) -> Result<(), SystemError> {
    if is_packaged() || Path::new(OUR_UNIT).exists() {
        call("systemctl", &["disable", "--now", UNIT])?;
    }
    remove_ours()?;
    if Path::new(PAUSE_FILE).exists() {
        fs::remove_file(PAUSE_FILE)?;
    }
    if let Ok(users) = fs::read_to_string(OUR_LINGERERS) {
        // The first line is `MARKER`.
        for user in users.lines().skip(1) {
            // If this fails, lingering could not be enabled either, or the user no longer exists.
            let _ = call("loginctl", &["disable-linger", user]);
        }
        fs::remove_file(OUR_LINGERERS)?;
    }
    if erase && is_ours(OUR_DISKS) {
        fs::remove_file(OUR_DISKS)?;
    }
    call("systemctl", &["daemon-reload"])?;
    if erase { erase_node(Path::new(SERVICE_DATA)) } else { Ok(()) }
}
