//! Safe wrappers for the Win32 calls that this crate needs: security descriptors, files, volumes, clocks, socket
//! options and events.

#![expect(unsafe_code, reason = "the standard library does not wrap these")]

use std::ffi::{OsStr, c_void};
use std::fs::File;
use std::io;
use std::net::UdpSocket;
use std::os::windows::io::{AsRawHandle, AsRawSocket, HandleOrNull, OwnedHandle};
use std::path::Path;
use std::ptr::{null, null_mut};
use std::time::Duration;

use windows_sys::Win32::Foundation::{LocalFree, WAIT_OBJECT_0};
use windows_sys::Win32::Networking::WinSock::setsockopt;
use windows_sys::Win32::Security::Authorization::{
    ConvertSecurityDescriptorToStringSecurityDescriptorW as to_text, ConvertSidToStringSidW,
    ConvertStringSecurityDescriptorToSecurityDescriptorW as from_text, GetNamedSecurityInfoW, SDDL_REVISION_1,
    SE_FILE_OBJECT, SE_OBJECT_TYPE, SetNamedSecurityInfoW,
};
use windows_sys::Win32::Security::{
    DACL_SECURITY_INFORMATION, GetSecurityDescriptorDacl, GetTokenInformation, OWNER_SECURITY_INFORMATION,
    PROTECTED_DACL_SECURITY_INFORMATION, TOKEN_QUERY, TOKEN_USER, TokenUser,
};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, GetDiskFreeSpaceExW, GetFileInformationByHandle, GetVolumeInformationByHandleW,
};
use windows_sys::Win32::System::Threading::{
    CreateEventW, EVENT_MODIFY_STATE, GetCurrentProcess, INFINITE, OpenEventW, OpenProcessToken, SetEvent,
    WaitForSingleObject,
};
use windows_sys::Win32::System::WindowsProgramming::QueryUnbiasedInterruptTime;

use super::{checked, wide};

/// Memory that a Win32 call has allocated, or null. It is freed with `LocalFree`.
struct Local<T>(*mut T);

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        // SAFETY: every call that fills a `Local` documents that its result is freed this way.
        unsafe { LocalFree(self.0.cast()) };
    }
}

impl Local<u16> {
    /// # Safety
    /// A call must have filled it with null-terminated text.
    unsafe fn text(&self) -> String {
        // SAFETY: reading ends at the terminator.
        String::from_utf16_lossy(&Vec::from_iter(
            (0..).map(|at| unsafe { *self.0.add(at) }).take_while(|unit| *unit != 0),
        ))
    }
}

/// Converts the error code that a Win32 call has returned to a result. 0 is success.
fn status(code: u32) -> io::Result<()> {
    if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(code.cast_signed())) }
}

/// Takes ownership of the handle that a Win32 call has just returned. A null handle gives that call's error.
pub fn owned(handle: HandleOrNull) -> io::Result<OwnedHandle> {
    handle.try_into().map_err(|_| io::Error::last_os_error())
}

/// The security id of this process's user.
pub fn user() -> io::Result<String> {
    let mut token = null_mut();
    let mut buffer = [0_u64; 32];
    let mut len = 0;
    let mut text = Local(null_mut());
    let size = size_of_val(&buffer) as u32;
    let buffer = buffer.as_mut_ptr().cast::<TOKEN_USER>();
    // SAFETY: the token is new, and the buffer is aligned and has that size. Each output is read after its success.
    unsafe {
        checked(OpenProcessToken(GetCurrentProcess(), TOKEN_QUERY, &mut token))?;
        let token = owned(HandleOrNull::from_raw_handle(token))?;
        checked(GetTokenInformation(token.as_raw_handle(), TokenUser, buffer.cast(), size, &mut len))?;
        checked(ConvertSidToStringSidW((*buffer).User.Sid, &mut text.0)).map(|()| text.text())
    }
}

/// Returns a file's owner and access list, in SDDL.
pub(super) fn security(path: &Path) -> io::Result<String> {
    let path = wide(path);
    let parts = OWNER_SECURITY_INFORMATION | DACL_SECURITY_INFORMATION;
    let mut all = Local::<c_void>(null_mut());
    let mut text = Local(null_mut());
    let no_id = null_mut();
    let no_list = null_mut();
    // SAFETY: the path is terminated, and the null outputs are optional. Each other is read after its success.
    unsafe {
        status(GetNamedSecurityInfoW(
            path.as_ptr(),
            SE_FILE_OBJECT,
            parts,
            no_id,
            no_id,
            no_list,
            no_list,
            &mut all.0,
        ))?;
        checked(to_text(all.0, SDDL_REVISION_1, parts, &mut text.0, null_mut())).map(|()| text.text())
    }
}

/// Replaces an object's access list with one in SDDL. A file also stops inheriting from its folder.
pub(super) fn set_access(name: &OsStr, kind: SE_OBJECT_TYPE, list: &str) -> io::Result<()> {
    let name = wide(name);
    let text = wide(list);
    let mut all = Local::<c_void>(null_mut());
    let mut list = null_mut();
    let parts =
        DACL_SECURITY_INFORMATION | if kind == SE_FILE_OBJECT { PROTECTED_DACL_SECURITY_INFORMATION } else { 0 };
    // SAFETY: the texts are terminated, and `list` points into `all`, which outlives the calls.
    unsafe {
        checked(from_text(text.as_ptr(), SDDL_REVISION_1, &mut all.0, null_mut()))?;
        checked(GetSecurityDescriptorDacl(all.0, &mut 0, &mut list, &mut 0))?;
        status(SetNamedSecurityInfoW(name.as_ptr(), kind, parts, null_mut(), null_mut(), list, null()))
    }
}

/// Returns the free and the total bytes of a folder's volume.
pub(super) fn space(folder: &Path) -> io::Result<(u64, u64)> {
    let folder = wide(folder);
    let mut free = 0;
    let mut total = 0;
    // SAFETY: the path is terminated, and the last output is optional.
    checked(unsafe { GetDiskFreeSpaceExW(folder.as_ptr(), &mut free, &mut total, null_mut()) }).map(|()| (free, total))
}

/// What identifies a file, and how many names it has.
#[derive(Debug, Clone, Copy)]
pub struct FileInformation {
    /// The serial number of the file's volume.
    pub volume_serial: u32,
    /// The file's index on that volume.
    pub file_id: u64,
    /// The number of its hard links.
    pub link_count: u32,
}

/// Returns an open file's ids and link count.
pub fn file_information(file: &File) -> io::Result<FileInformation> {
    let mut found = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the handle is open, and the call only fills the information.
    checked(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &mut found) })?;
    Ok(FileInformation {
        volume_serial: found.dwVolumeSerialNumber,
        file_id: (u64::from(found.nFileIndexHigh) << 32) | u64::from(found.nFileIndexLow),
        link_count: found.nNumberOfLinks,
    })
}

pub(super) struct Volume {
    pub(super) serial: u32,
    pub(super) has_access_lists: bool,
}

pub(super) fn volume(file: &File) -> io::Result<Volume> {
    const FILE_PERSISTENT_ACLS: u32 = 8;
    let file = file.as_raw_handle();
    let no_name = null_mut();
    let mut serial = 0;
    let mut flags = 0;
    // SAFETY: the handle is open, and the names are optional.
    checked(unsafe { GetVolumeInformationByHandleW(file, no_name, 0, &mut serial, &mut 0, &mut flags, no_name, 0) })?;
    Ok(Volume { serial, has_access_lists: flags & FILE_PERSISTENT_ACLS != 0 })
}

/// Returns the time since boot, without the time in which the machine was suspended.
pub(super) fn time_awake() -> Duration {
    let mut ticks = 0;
    // SAFETY: it writes one number, and fails only for null.
    unsafe { QueryUnbiasedInterruptTime(&mut ticks) };
    // A tick is 100 ns.
    Duration::from_micros(ticks / 10)
}

/// Enables a boolean socket option.
pub(super) fn switch_on(socket: &UdpSocket, level: i32, option: i32) -> io::Result<()> {
    // SAFETY: the socket is open, and the value has four bytes.
    let failure =
        unsafe { setsockopt(socket.as_raw_socket() as usize, level, option, std::ptr::from_ref(&1_u32).cast(), 4) };
    checked((failure == 0).into())
}

/// Creates a named auto-reset event.
pub(super) fn new_event(name: &str) -> io::Result<OwnedHandle> {
    let name = wide(name);
    // SAFETY: the name is terminated, and the handle is new.
    owned(unsafe { HandleOrNull::from_raw_handle(CreateEventW(null(), 0, 0, name.as_ptr())) })
}

pub(super) fn set_event(name: &str) -> io::Result<()> {
    let name = wide(name);
    // SAFETY: the name is terminated, and the handle is new.
    unsafe {
        let event = owned(HandleOrNull::from_raw_handle(OpenEventW(EVENT_MODIFY_STATE, 0, name.as_ptr())))?;
        checked(SetEvent(event.as_raw_handle()))
    }
}

/// Blocks until the event is set. Returns false if waiting fails.
pub(super) fn wait(event: &OwnedHandle) -> bool {
    // SAFETY: the handle is open.
    unsafe { WaitForSingleObject(event.as_raw_handle(), INFINITE) == WAIT_OBJECT_0 }
}
