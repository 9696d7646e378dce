//! Asks questions at the terminal, and reads text from standard input. A signal interrupts every read. For passphrases,
//! see `passphrase`.

use std::io::{BufRead, IsTerminal, Read};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::Context as _;
use potluck_process::signals::StopSignal;
use potluck_proto::text::{Text, strip_blanks_and_quotes};
use zeroize::Zeroizing;

use crate::cli::failure::{Interrupted, UsageError};

/// Longest answer, token or recovery sheet that is read, in bytes.
const MAX_INPUT_BYTES: u64 = 64 << 10;

/// How often a prompt checks for a signal.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a blocking `read` of the user's input on its own thread. At a signal, the thread is abandoned and this fails.
pub(super) fn read_interruptibly<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> anyhow::Result<T> {
    let (sender, answer) = mpsc::channel();
    std::thread::Builder::new().spawn(move || _ = sender.send(read())).context("cannot start a thread")?;
    while StopSignal::caught().is_none() {
        match answer.recv_timeout(SIGNAL_POLL_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            answer => return answer.context("the answer cannot be read"),
        }
    }
    // End the prompt's line.
    eprint!("\n");
    Err(Interrupted.into())
}

/// Prints a question and returns the trimmed answer, or `None` if the input has ended.
pub(crate) fn ask(question: &str) -> anyhow::Result<Option<Zeroizing<String>>> {
    eprint!("{question}");
    let line = read_interruptibly(|| {
        let mut line = Zeroizing::new(String::new());
        std::io::stdin().lock().take(MAX_INPUT_BYTES).read_line(&mut line).map(|_| line)
    })?;
    let line = line.context("the answer cannot be read")?;
    Ok((!line.is_empty()).then(|| Zeroizing::new(line.trim().into())))
}

/// Repeats a question until `read` accepts the answer. An empty answer means `default`.
pub(crate) fn ask_until_valid<T>(
    question: &str,
    default: T,
    read: impl Fn(&str) -> Result<T, String>,
) -> anyhow::Result<T> {
    loop {
        match ask(question)?.ok_or(Interrupted)?.as_str() {
            "" => return Ok(default),
            answer => match read(answer) {
                Ok(value) => return Ok(value),
                Err(why) => eprintln!("{why}"),
            },
        }
    }
}

/// Asks for a yes or a no.
pub(crate) fn ask_yes_no(question: &str, default: bool) -> anyhow::Result<bool> {
    let read = |answer: &str| match strip_blanks_and_quotes(answer).to_lowercase().as_str() {
        "y" | "yes" | "on" | "true" | "1" => Ok(true),
        "n" | "no" | "off" | "false" | "0" => Ok(false),
        _ => Err("Type yes or no.".into()),
    };
    ask_until_valid(&format!("{question} [{}]: ", if default { "Y/n" } else { "y/N" }), default, read)
}

/// Asks for confirmation. Fails if there is no terminal, or the answer is not "yes".
pub(crate) fn confirm(question: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() {
        return Err(UsageError(
            "this needs confirmation and there is no terminal: add --yes. Nothing was changed".into(),
        )
        .into());
    }
    let is_yes =
        ask(&format!("{question}Type yes to continue: "))?.is_some_and(|word| word.eq_ignore_ascii_case("yes"));
    anyhow::ensure!(is_yes, "the answer was not yes: nothing was changed");
    Ok(())
}

/// Reads standard input to its end. At a terminal, first asks the user to paste `what`.
pub(crate) fn paste(what: &str) -> anyhow::Result<Zeroizing<String>> {
    if std::io::stdin().is_terminal() {
        eprintln!("Type or paste {what}, then press Ctrl-D on a line of its own:");
    }
    read_interruptibly(|| read_bounded(std::io::stdin().lock()))?
}

/// Returns a token given as arguments, or on standard input for `-`. A token that was wrapped or written in groups
/// arrives as several `words`.
pub(crate) fn token(words: &[String]) -> anyhow::Result<Zeroizing<String>> {
    if words == ["-"] { paste("the token") } else { Ok(Zeroizing::new(words.join(" "))) }
}

/// Reads text that may be secret, up to `MAX_INPUT_BYTES`.
pub(crate) fn read_bounded(source: impl Read) -> anyhow::Result<Zeroizing<String>> {
    Ok(Text::read(source, MAX_INPUT_BYTES).context("standard input or the file cannot be read as text")?.lossy())
}
