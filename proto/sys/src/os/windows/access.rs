//! Reads and sets Windows access control lists, for private files, the node's data folder and its service. Lists are
//! handled as text, in the Security Descriptor Definition Language (SDDL).

use std::fs::{self, File};
use std::io;
use std::path::Path;

use windows_sys::Win32::Security::Authorization::{SE_FILE_OBJECT, SE_KERNEL_OBJECT, SE_SERVICE};

pub use super::calls::user;
use super::{SERVICE, calls, open_folder, verbatim};

/// The security id (SID) of the service's account, which Windows derives from its name: `sc showsid potluck-node`.
pub const ACCOUNT: &str = "S-1-5-80-951887814-1507955584-3761480832-1997891575-3790229193";

/// The SID that stands for a file's owner. On a share, it is the id under which the server knows this user.
const OWNER: &str = "S-1-3-4";

/// The SDDL codes of broad groups: Everyone, Users, authenticated, interactive, network and anonymous users, Guests,
/// and Domain Users.
const BROAD_GROUPS: [&str; 8] = ["WD", "BU", "AU", "IU", "NU", "AN", "BG", "DU"];

/// Returns a list that grants a file, or a folder with its contents, only to the system, administrators and `users`.
fn only_for(users: &[&str]) -> String {
    // `SY` is the system and `BA` the administrators. `D:P` inherits nothing, and `A;OICI;FA` allows full access, also
    // to a folder's contents.
    ["SY", "BA"].iter().chain(users).fold("D:P".into(), |list, user| format!("{list}(A;OICI;FA;;;{user})"))
}

/// Returns whether a list admits one of `BROAD_GROUPS`. A missing list admits everyone.
fn admits_broad_group(list: &str) -> bool {
    let admits = |entry: &str| {
        entry.starts_with("A;") && BROAD_GROUPS.iter().any(|group| entry.ends_with(&format!(";{group})")))
    };
    !list.contains("D:") || list.contains("NO_ACCESS_CONTROL") || list.split('(').any(admits)
}

/// Whether a file's access list lets the machine's other users in.
pub fn is_open_to_others(path: &Path) -> io::Result<bool> {
    Ok(admits_broad_group(&calls::security(&verbatim(path)?)?))
}

/// Whether a folder's file system has no access lists, as FAT and exFAT.
#[must_use]
pub fn lacks_permissions(folder: &Path) -> bool {
    open_folder(folder).and_then(|folder| calls::volume(&folder)).is_ok_and(|volume| !volume.has_access_lists)
}

/// Denies other users access to a new file. In a private folder the file keeps its inherited list, which may admit the
/// service.
pub fn restrict_to_owner(path: &Path) -> io::Result<()> {
    if lacks_permissions(path) || !is_open_to_others(path)? {
        return Ok(());
    }
    calls::set_access(verbatim(path)?.as_os_str(), SE_FILE_OBJECT, &only_for(&[&user()?, OWNER]))
}

/// Creates a folder and its missing parents, closed to other users. One that exists stays as it is.
pub fn make_private_folder(folder: &Path) -> io::Result<()> {
    if folder.is_dir() { Ok(()) } else { fs::create_dir_all(folder).and_then(|()| restrict_to_owner(folder)) }
}

/// Lets every user read a file, if its file system has access lists.
pub fn make_public(_: &File, path: &Path) {
    // Allow authenticated users (`AU`) to read the file (`FR`).
    let list = user().map(|user| only_for(&[&user]) + "(A;;FR;;;AU)");
    let _ = list.and_then(|list| calls::set_access(verbatim(path)?.as_os_str(), SE_FILE_OBJECT, &list));
}

/// Creates a folder that only these users can access. Refuses a link, and a folder that another user has created first.
pub fn reserve_folder(folder: &Path, users: &[&str]) -> io::Result<()> {
    let folder = verbatim(folder)?;
    let maker = user()?;
    fs::create_dir_all(&folder)?;
    if lacks_permissions(&folder) {
        return Ok(());
    }
    let found = calls::security(&folder)?;
    // The text begins with the owner, between `O:` and `D:`. `LA` is the built-in administrator account.
    let owns = |user: &&str| found.starts_with(&format!("O:{user}D:"));
    if folder.is_symlink() || !["SY", "BA", "LA", &maker].iter().chain(users).any(owns) {
        return Err(io::Error::other("it is a link or another user's folder: remove it first"));
    }
    calls::set_access(folder.as_os_str(), SE_FILE_OBJECT, &only_for(users))
}

/// Lets this user's unelevated processes set an event, even if an elevated process has created it.
pub(super) fn lend_event(name: &str) -> io::Result<()> {
    // `GA` grants all access.
    calls::set_access(name.as_ref(), SE_KERNEL_OBJECT, &format!("D:(A;;GA;;;SY)(A;;GA;;;BA)(A;;GA;;;{})", user()?))
}

/// Lets a user start and stop the node's service. Everyone may query it, and only administrators may change it.
pub fn grant_service_control(user: &str) -> io::Result<()> {
    // SDDL's two-letter codes of service rights. `RP` is start, and `WP` is stop.
    let query = "CCLCSWLORC";
    let manage = "DCRPWPDTCRSDWDWO";
    let list = format!("D:P(A;;{query}{manage};;;SY)(A;;{query}{manage};;;BA)(A;;{query};;;AU)(A;;RPWP;;;{user})");
    calls::set_access(SERVICE.as_ref(), SE_SERVICE, &list)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_list_inherits_nothing_and_admits_no_broad_group() {
        let own = user().unwrap();
        assert!(own.starts_with("S-1-5-"), "{own}");
        assert_eq!(only_for(&[&own]), format!("D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)(A;OICI;FA;;;{own})"));
        for closed in [&only_for(&[&own]), "O:BAD:(D;;FA;;;WD)(A;ID;FA;;;SY)", "O:BAD:"] {
            assert!(!admits_broad_group(closed), "{closed}");
        }
        for open in ["O:BAD:AI(A;ID;0x1200a9;;;BU)(A;ID;FA;;;SY)", "D:(A;;FR;;;WD)", "D:NO_ACCESS_CONTROL", "O:WD"] {
            assert!(admits_broad_group(open), "{open}");
        }
    }
}
