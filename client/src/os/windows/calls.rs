//! Safe wrappers for the Win32 calls that the command-line program needs.

#![expect(unsafe_code, reason = "the standard library does not wrap these")]

use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::io;
use std::os::windows::io::{AsHandle, AsRawHandle, BorrowedHandle, HandleOrNull, OwnedHandle};
use std::path::Path;
use std::ptr::null;
use std::time::Duration;

use potluck_sys::os::is_in_use;
use potluck_sys::os::windows::{checked, owned, wide};
use windows_sys::Win32::Foundation::{HANDLE_FLAG_INHERIT, SetHandleInformation, WAIT_OBJECT_0};
use windows_sys::Win32::Storage::FileSystem::LockFile;
use windows_sys::Win32::System::Console::{
    CONSOLE_SCREEN_BUFFER_INFO, ENABLE_VIRTUAL_TERMINAL_PROCESSING, GetConsoleMode, GetConsoleProcessList,
    GetConsoleScreenBufferInfo, SetConsoleMode,
};
use windows_sys::Win32::System::JobObjects::{
    AssignProcessToJobObject, CreateJobObjectW, JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE,
    JOBOBJECT_EXTENDED_LIMIT_INFORMATION, JobObjectExtendedLimitInformation, SetInformationJobObject,
};
use windows_sys::Win32::System::Power::{
    ES_CONTINUOUS, ES_SYSTEM_REQUIRED, GetSystemPowerStatus, SYSTEM_POWER_STATUS, SetThreadExecutionState,
};
use windows_sys::Win32::System::Threading::{GetExitCodeProcess, WaitForSingleObject};
use windows_sys::Win32::UI::Shell::{
    SEE_MASK_FLAG_NO_UI, SEE_MASK_NOASYNC, SEE_MASK_NOCLOSEPROCESS, SHELLEXECUTEINFOW, ShellExecuteExW,
};
use windows_sys::Win32::UI::WindowsAndMessaging::{SW_HIDE, SW_SHOWNORMAL};

/// Returns the width of the console behind `stream`, if it is one.
pub(crate) fn columns(stream: impl AsHandle) -> Option<usize> {
    let mut screen = CONSOLE_SCREEN_BUFFER_INFO::default();
    // SAFETY: the handle is borrowed for the call.
    checked(unsafe { GetConsoleScreenBufferInfo(stream.as_handle().as_raw_handle(), &mut screen) }).ok()?;
    Some(usize::from(screen.srWindow.Right.abs_diff(screen.srWindow.Left)) + 1)
}

/// Enables escape sequences on a console, and returns whether that worked.
pub(crate) fn shows_colour(stream: impl AsHandle) -> bool {
    let console = stream.as_handle().as_raw_handle();
    let mut mode = 0;
    // SAFETY: the stream outlives the calls.
    unsafe {
        GetConsoleMode(console, &mut mode) != 0
            && SetConsoleMode(console, mode | ENABLE_VIRTUAL_TERMINAL_PROCESSING) != 0
    }
}

/// Prevents child processes from inheriting `handle`.
pub(super) fn keep_from_children(handle: BorrowedHandle<'_>) {
    // SAFETY: the handle is borrowed. A missing stream's is null, for which this fails.
    unsafe { SetHandleInformation(handle.as_raw_handle(), HANDLE_FLAG_INHERIT, 0) };
}

/// Windows makes locked bytes unreadable, so this locks a byte far beyond the end of the file.
pub(crate) fn try_lock_readable(file: &File) -> Result<(), TryLockError> {
    // SAFETY: the handle is open.
    checked(unsafe { LockFile(file.as_raw_handle(), 0, 1, 1, 0) })
        .map_err(|error| if is_in_use(&error) { TryLockError::WouldBlock } else { TryLockError::Error(error) })
}

/// Creates a job object that kills `child` and its descendants when it is closed.
pub(super) fn job_for(child: &tokio::process::Child) -> io::Result<OwnedHandle> {
    let mut limits = JOBOBJECT_EXTENDED_LIMIT_INFORMATION::default();
    limits.BasicLimitInformation.LimitFlags = JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE;
    let process = child.raw_handle().ok_or(io::ErrorKind::NotFound)?;
    let len = size_of_val(&limits) as u32;
    // SAFETY: the job's handle is new, the child's is borrowed, and the input has the type of its class.
    unsafe {
        let job = owned(HandleOrNull::from_raw_handle(CreateJobObjectW(null(), null())))?;
        checked(SetInformationJobObject(
            job.as_raw_handle(),
            JobObjectExtendedLimitInformation,
            (&raw const limits).cast(),
            len,
        ))?;
        checked(AssignProcessToJobObject(job.as_raw_handle(), process)).map(|()| job)
    }
}

/// Returns the battery's charge in percent, if the computer is known to run on it.
pub(crate) fn battery() -> Option<u8> {
    let mut status = SYSTEM_POWER_STATUS::default();
    // SAFETY: it only fills the status.
    checked(unsafe { GetSystemPowerStatus(&mut status) }).ok()?;
    (status.ACLineStatus == 0).then_some(status.BatteryLifePercent)
}

/// Sets or clears this thread's request that an idle computer stays awake. Returns whether Windows accepted that.
pub(crate) fn stay_awake(is_wanted: bool) -> bool {
    let flags = if is_wanted { ES_CONTINUOUS | ES_SYSTEM_REQUIRED } else { ES_CONTINUOUS };
    // SAFETY: it takes only flags.
    unsafe { SetThreadExecutionState(flags) != 0 }
}

/// Calls `ShellExecuteExW` with the arguments in `line`. Returns the new process, if one was started.
fn execute(verb: &str, file: &OsStr, line: &str, window: i32) -> io::Result<Option<OwnedHandle>> {
    let verb = wide(verb);
    let file = wide(file);
    let line = wide(line);
    let mut order = SHELLEXECUTEINFOW {
        cbSize: size_of::<SHELLEXECUTEINFOW>() as u32,
        fMask: SEE_MASK_NOASYNC | SEE_MASK_NOCLOSEPROCESS | SEE_MASK_FLAG_NO_UI,
        lpVerb: verb.as_ptr(),
        lpFile: file.as_ptr(),
        lpParameters: line.as_ptr(),
        nShow: window,
        ..Default::default()
    };
    // SAFETY: the texts are terminated and outlive the call. The mask makes the handle ours, if there is one.
    unsafe {
        checked(ShellExecuteExW(&mut order)).map(|()| HandleOrNull::from_raw_handle(order.hProcess).try_into().ok())
    }
}

/// Opens the URL `address` in the user's default browser.
pub(super) fn open(address: &str) -> io::Result<()> {
    execute("open", address.as_ref(), "", SW_SHOWNORMAL).map(drop)
}

/// Asks for an administrator's consent, runs a program, and returns its exit code.
pub(crate) fn elevate(program: &Path, line: &str, deadline: Duration) -> io::Result<u32> {
    let process = execute("runas", program.as_ref(), line, SW_HIDE)?.ok_or(io::ErrorKind::NotFound)?;
    let mut code = 0;
    // SAFETY: the handle is open.
    unsafe {
        if WaitForSingleObject(process.as_raw_handle(), deadline.as_millis() as u32) != WAIT_OBJECT_0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
        checked(GetExitCodeProcess(process.as_raw_handle(), &mut code)).map(|()| code)
    }
}

/// Returns whether no other process shares this console, as is the case when Explorer has started the program.
pub(super) fn has_own_console() -> bool {
    let mut ids = [0; 2];
    // SAFETY: the list has room for the two ids that the call may write.
    unsafe { GetConsoleProcessList(ids.as_mut_ptr(), 2) == 1 }
}
