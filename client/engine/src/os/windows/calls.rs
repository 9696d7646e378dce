//! Safe wrappers around the Win32 calls that the standard library does not expose.

#![expect(unsafe_code, reason = "the standard library does not wrap these")]

use std::fs::File;
use std::io;
use std::os::windows::io::AsRawHandle;

use potluck_sys::os::windows::{checked, is_among};
use windows_sys::Win32::Foundation::{CloseHandle, ERROR_INVALID_PARAMETER, WAIT_OBJECT_0};
use windows_sys::Win32::Storage::FileSystem::{
    FILE_BASIC_INFO, FileBasicInfo, GetFileInformationByHandleEx, SetFileInformationByHandle,
};
use windows_sys::Win32::System::Threading::{OpenProcess, PROCESS_SYNCHRONIZE, WaitForSingleObject};

const BASIC_LEN: u32 = size_of::<FILE_BASIC_INFO>() as u32;

/// Returns a file's times and attributes.
pub(super) fn basic(file: &File) -> io::Result<FILE_BASIC_INFO> {
    let mut basic = FILE_BASIC_INFO::default();
    // SAFETY: the handle is open, and the output has the type of its class.
    checked(unsafe {
        GetFileInformationByHandleEx(file.as_raw_handle(), FileBasicInfo, (&raw mut basic).cast(), BASIC_LEN)
    })?;
    Ok(basic)
}

/// Sets a file's times and attributes. Fields that are zero stay unchanged.
pub(super) fn set_basic(file: &File, basic: FILE_BASIC_INFO) -> io::Result<()> {
    // SAFETY: the handle is open, and the input has the type of its class.
    checked(unsafe {
        SetFileInformationByHandle(file.as_raw_handle(), FileBasicInfo, (&raw const basic).cast(), BASIC_LEN)
    })
}

/// Returns the type of the drive with this letter, such as `DRIVE_FIXED`.
pub(super) fn drive_type(letter: u8) -> u32 {
    let root = [letter, b':', b'\\', 0].map(u16::from);
    // SAFETY: the name ends in a zero.
    unsafe { windows_sys::Win32::Storage::FileSystem::GetDriveTypeW(root.as_ptr()) }
}

/// Returns the time since this computer started.
pub(crate) fn uptime() -> std::time::Duration {
    // SAFETY: the call has no arguments and no preconditions.
    std::time::Duration::from_millis(unsafe { windows_sys::Win32::System::SystemInformation::GetTickCount64() })
}

/// Whether it is certain that no running process has this id.
pub(crate) fn has_ended(id: i32) -> bool {
    // SAFETY: the handle is used only if there is one, and closed once.
    unsafe {
        let process = OpenProcess(PROCESS_SYNCHRONIZE, 0, id.cast_unsigned());
        if process.is_null() {
            return is_among(&io::Error::last_os_error(), &[ERROR_INVALID_PARAMETER]);
        }
        let has_ended = WaitForSingleObject(process, 0) == WAIT_OBJECT_0;
        CloseHandle(process);
        has_ended
    }
}
