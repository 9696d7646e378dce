//! Catches the terminating Unix signals, so that a command can clean up, and re-raises the first one afterwards.

#![allow(unsafe_code, reason = "the standard library has no calls for the disposition of a signal")]

use std::io;
use std::mem::MaybeUninit;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicI32, Ordering};
use std::task::Poll;

use libc::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGXCPU};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::os::SignalNumber;

/// The signals that end a process by default, apart from those for faults and profilers.
const TERMINATING_SIGNALS: [SignalNumber; 8] = [SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGALRM, SIGUSR1, SIGUSR2, SIGXCPU];

/// The first signal, or 0. The handler itself writes it, so that no signal is missed by a command that is just ending.
static FIRST_SIGNAL: AtomicI32 = AtomicI32::new(0);

/// The signals that have a handler. The first use installs the handlers. A signal that the parent process has set to
/// be ignored gets none, so that a command under `nohup` still survives a hang-up.
static HANDLED_SIGNALS: LazyLock<io::Result<Vec<SignalNumber>>> = LazyLock::new(|| {
    let handled = Vec::from_iter(TERMINATING_SIGNALS.into_iter().filter(|number| !is_ignored(*number)));
    for &number in &handled {
        let record = move || _ = FIRST_SIGNAL.compare_exchange(0, number, Ordering::SeqCst, Ordering::SeqCst);
        // SAFETY: the action is one atomic operation, which is async-signal-safe and cannot panic.
        unsafe { signal_hook_registry::register(number, record) }?;
    }
    Ok(handled)
});

/// Returns whether this process currently ignores a signal.
fn is_ignored(number: SignalNumber) -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: without a new action the call only fills in the old one. All zeros are a valid value of that struct.
    unsafe {
        libc::sigaction(number, std::ptr::null(), action.as_mut_ptr());
        action.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

/// Receives the handled signals asynchronously.
pub(crate) struct Listener(Vec<(SignalNumber, Signal)>);

impl Listener {
    pub(crate) fn new() -> io::Result<Self> {
        let handled = HANDLED_SIGNALS.as_ref().map_err(io::Error::other)?;
        let listen = |number: &SignalNumber| Ok((*number, signal(SignalKind::from_raw(*number))?));
        handled.iter().map(listen).collect::<io::Result<_>>().map(Self)
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> SignalNumber {
        std::future::poll_fn(|context| {
            for (number, stream) in &mut self.0 {
                if let Poll::Ready(Some(())) = stream.poll_recv(context) {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Returns the first terminating signal that this process has received, if any.
pub(crate) fn first_signal() -> Option<SignalNumber> {
    let number = FIRST_SIGNAL.load(Ordering::SeqCst);
    (number != 0).then_some(number)
}

/// Runs a terminal prompt, such as one for a password, and makes Ctrl-C at that prompt interrupt the whole job.
///
/// The prompt puts the terminal in raw mode, in which Ctrl-C is an ordinary key and no signal. When the prompt reads
/// that key, it raises SIGINT only on its own thread, and fails with `Interrupted`. A shell script that has started
/// this process would then carry on. So this function sends SIGINT to the whole process group, as the terminal would
/// have.
pub(crate) fn forward_ctrl_c<T>(prompt: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let mut only_sigint = MaybeUninit::<libc::sigset_t>::zeroed();
    let mut old_mask = MaybeUninit::<libc::sigset_t>::zeroed();
    // Block SIGINT on this thread: the prompt raises it there, which must not end the process before the whole process
    // group has been signalled.
    // SAFETY: both pointers are valid for a set, and `sigemptyset` initializes the one that is read.
    unsafe {
        libc::sigemptyset(only_sigint.as_mut_ptr());
        libc::sigaddset(only_sigint.as_mut_ptr(), SIGINT);
        libc::pthread_sigmask(libc::SIG_BLOCK, only_sigint.as_ptr(), old_mask.as_mut_ptr());
    }
    let answer = prompt();
    if answer.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
        // SAFETY: `kill` takes only numbers. 0 is this process group, which is in the foreground as it has read the
        // key.
        unsafe { libc::kill(0, SIGINT) };
    }
    // Unblock SIGINT, which delivers it if it is pending.
    // SAFETY: the first call of `pthread_sigmask` has filled `old_mask` in.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, old_mask.as_ptr(), std::ptr::null_mut()) };
    answer
}

/// Ends the process by a signal's default action, so that its parent sees which signal has stopped it.
pub(crate) fn exit_by_signal(number: SignalNumber) -> ! {
    // SAFETY: both calls take only numbers, and the default action runs no code of this process.
    unsafe {
        libc::signal(number, libc::SIG_DFL);
        libc::raise(number);
    }
    // The first process of a container survives its own signals. This is the code that a shell would show.
    std::process::exit(128 + number)
}
