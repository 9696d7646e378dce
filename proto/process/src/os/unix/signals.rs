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
const TERMINATING: [SignalNumber; 8] = [SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGALRM, SIGUSR1, SIGUSR2, SIGXCPU];

/// The first signal, or 0. The handler itself writes it, so that no signal is missed by a command that is just ending.
static CAUGHT: AtomicI32 = AtomicI32::new(0);

/// The signals that have a handler. The first use installs the handlers.
static HANDLED: LazyLock<io::Result<Vec<SignalNumber>>> = LazyLock::new(|| {
    let handled = Vec::from_iter(TERMINATING.into_iter().filter(|number| !is_ignored(*number)));
    for &number in &handled {
        let record = move || _ = CAUGHT.compare_exchange(0, number, Ordering::SeqCst, Ordering::SeqCst);
        // SAFETY: the action is one atomic operation, which is async-signal-safe and cannot panic.
        unsafe { signal_hook_registry::register(number, record) }?;
    }
    Ok(handled)
});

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
        let handled = HANDLED.as_ref().map_err(io::Error::other)?;
        let listen = |number: &SignalNumber| Ok((*number, signal(SignalKind::from_raw(*number))?));
        handled.iter().map(listen).collect::<io::Result<_>>().map(Self)
    }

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

pub(crate) fn caught() -> Option<SignalNumber> {
    let number = CAUGHT.load(Ordering::SeqCst);
    (number != 0).then_some(number)
}

pub(crate) fn forward_ctrl_c<T>(prompt: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let mut interrupt = MaybeUninit::<libc::sigset_t>::zeroed();
    let mut old_mask = MaybeUninit::<libc::sigset_t>::zeroed();
    // Block SIGINT on this thread: the prompt raises it there, which must not end the process before the whole process
    // group has been signalled.
    // SAFETY: both pointers are valid for a set, and `sigemptyset` initializes the one that is read.
    unsafe {
        libc::sigemptyset(interrupt.as_mut_ptr());
        libc::sigaddset(interrupt.as_mut_ptr(), SIGINT);
        libc::pthread_sigmask(libc::SIG_BLOCK, interrupt.as_ptr(), old_mask.as_mut_ptr());
    }
    let answer = prompt();
    if answer.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
        // SAFETY: it takes only numbers. 0 is this process group, which is in the foreground as it has read the key.
        unsafe { libc::kill(0, SIGINT) };
    }
    // SAFETY: the call above has filled the set in.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, old_mask.as_ptr(), std::ptr::null_mut()) };
    answer
}

pub(crate) fn raise(number: SignalNumber) -> ! {
    // SAFETY: both calls take only numbers, and the default action runs no code of this process.
    unsafe {
        libc::signal(number, libc::SIG_DFL);
        libc::raise(number);
    }
    // The first process of a container survives its own signals. This is the code that a shell would show.
    std::process::exit(128 + number)
}
