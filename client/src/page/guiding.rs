//! The set-up and the errands on the page. Each is a process that waits at each question until the page has an answer.
//!
//! So a tab can be closed at any step. If the process ends, the set-up can be repeated, and goes on from what is there.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use potluck_engine::message::Message;
use potluck_engine::nightly::Settings;
use potluck_engine::session::VaultFolder;
use potluck_proto::sync::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, Command};
use tokio::task::AbortHandle;
use zeroize::Zeroizing;

use crate::child::{ChildEvent, WITH_MESSAGES, each_event};
use crate::system::agent_folder::AgentFolder;
use crate::system::{FOR_PAGE, agent};

/// Most bytes of a line from the process, and most warnings of each sort that are kept.
const LINE_LIMIT: u64 = 4 << 20;
const WARNINGS: usize = 20;

/// How the set-up stands.
#[derive(Default, Clone, Serialize)]
struct Stand {
    /// Counts the questions, so that an answer cannot land on a later one.
    turn: u64,
    /// The question that waits, with what was wrong with the last answer.
    asked: Option<Value>,
    warnings: Vec<Message>,
    error: Option<Message>,
    is_errand: bool,
    /// The last line of progress since the last question.
    progress: Option<Value>,
    ended: bool,
}

pub(super) struct Guiding {
    stand: Arc<Mutex<Stand>>,
    answers: ChildStdin,
    /// It has the process, which ends with it.
    listener: AbortHandle,
}

impl Drop for Guiding {
    fn drop(&mut self) {
        // An errand finishes its work after the page has locked, and ends at its next question.
        if !self.stand.lock().is_errand {
            self.listener.abort();
        }
    }
}

/// This program, and the page's vault.
pub(super) type Place<'a> = (&'a Path, &'a VaultFolder);

/// A command of this program for that vault.
pub(super) fn command((program, vault): Place<'_>, words: &[&str]) -> Command {
    let mut command = Command::new(agent::usable(program));
    command
        .args(agent::options(vault))
        .args(words)
        .env(FOR_PAGE, WITH_MESSAGES)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

fn piped(mut command: Command) -> std::io::Result<Child> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}

/// Runs such a command with this standard input, and returns its result.
pub(super) async fn run(place: Place<'_>, words: &[&str], input: &str) -> anyhow::Result<Value> {
    let mut process = piped(command(place, words))?;
    // A process that ends without reading says why.
    let _ = process.stdin.take().context("no pipe")?.write_all(input.as_bytes()).await;
    let done = process.wait_with_output().await?;
    if !done.status.success() {
        let mut stand = Stand::default();
        done.stderr.split(|byte| *byte == b'\n').for_each(|line| stand.hear(ChildEvent::read(line)));
        bail!(stand.error.or(stand.warnings.pop()).unwrap_or_else(broken_off));
    }
    Ok(serde_json::from_slice(&done.stdout)?)
}

fn broken_off() -> Message {
    Message::plain("Potluck has broken this off")
}

impl Stand {
    /// Takes an event of standard error.
    fn hear(&mut self, event: ChildEvent) {
        match event {
            ChildEvent::Failure(error) => self.error = Some(error),
            ChildEvent::Progress(progress) => self.progress = Some(progress),
            ChildEvent::Warning(warning) => {
                // Prose must not crowd out the last messages, which say what is left to do.
                let is_alike = |other: &&Message| other.plain.is_empty() == warning.plain.is_empty();
                if self.warnings.iter().filter(is_alike).count() < WARNINGS {
                    self.warnings.push(warning);
                }
            }
            ChildEvent::Question(_) | ChildEvent::Other => {}
        }
    }
}

impl Guiding {
    fn start(place @ (_, vault): Place<'_>, is_errand: bool) -> anyhow::Result<Self> {
        if !is_errand {
            AgentFolder::beside(vault).open(&mark(vault))?;
        }
        let mut process = piped(command(place, &["agent", if is_errand { "errand" } else { "guide" }]))?;
        let pipes = process.stdin.take().zip(process.stdout.take()).zip(process.stderr.take());
        let ((answers, questions), said) = pipes.context("no pipes")?;
        let stand = Arc::<Mutex<Stand>>::default();
        // An answer from a tab that shows an earlier process must not fit.
        *stand.lock() = Stand { is_errand, turn: rand::random::<u32>().into(), ..Stand::default() };
        let shared = stand.clone();
        let mark = AgentFolder::beside(vault).path(&mark(vault));
        let listen = async move {
            let ask = |event| {
                // A command that an errand runs may print its result too.
                let asked = if let ChildEvent::Question(asked) = event { Some(asked) } else { None };
                let mut stand = shared.lock();
                (stand.turn, stand.asked) = (stand.turn + 1, asked);
                stand.progress = None;
            };
            let (.., status) = tokio::join!(
                each_event(questions, LINE_LIMIT, ask),
                each_event(said, LINE_LIMIT, |event| shared.lock().hear(event)),
                process.wait()
            );
            let mut stand = shared.lock();
            (stand.asked, stand.ended) = (None, true);
            if status.is_ok_and(|status| status.success()) {
                // While the agent looks after the vault, the mark means nothing.
                let _ = std::fs::remove_file(mark);
            } else {
                stand.error.get_or_insert_with(broken_off);
            }
        };
        Ok(Self { stand, answers, listener: tokio::spawn(listen).abort_handle() })
    }
}

/// A file in the agent's folder that says that a set-up was begun on the page, and has not ended.
fn mark(vault: &VaultFolder) -> String {
    format!("guiding-{}", vault.name())
}

/// Starts an errand, in place of one that only waits for an answer. Its process checks the request.
pub(super) async fn begin_errand(
    guiding: &mut Option<Guiding>,
    place: Place<'_>,
    errand: &Value,
) -> anyhow::Result<()> {
    let stand = guiding.as_ref().map(|it| it.stand.lock().clone());
    ensure!(
        stand.is_none_or(|it| it.ended || (it.is_errand && it.asked.is_some())),
        Message::plain("Potluck is busy in another tab")
    );
    Ok(guiding.insert(Guiding::start(place, true)?).answers.write_all(format!("{errand}\n").as_bytes()).await?)
}

/// Gives the question of this turn its `answer`, or begins `anew`. Returns how the set-up stands, or null.
pub(super) async fn step(
    guiding: &mut Option<Guiding>,
    place @ (_, vault): Place<'_>,
    answer: Option<(u64, Value)>,
    anew: bool,
) -> anyhow::Result<Value> {
    let is_begun = AgentFolder::beside(vault).path(&mark(vault)).exists();
    let is_due = (is_begun || !vault.is_set_up()) && !Settings::read(vault)?.is_some_and(|it| it.enabled);
    if anew || guiding.is_none() {
        *guiding = None;
        *guiding = is_due.then(|| Guiding::start(place, false)).transpose()?;
    }
    let Some(Guiding { stand, answers, .. }) = guiding else { return Ok(Value::Null) };
    let is_awaited = |turn: u64| {
        let mut stand = stand.lock();
        let is_awaited = stand.turn == turn && stand.asked.take().is_some();
        if is_awaited && stand.is_errand {
            stand.warnings.clear();
        }
        is_awaited
    };
    if let Some((_, answer)) = answer.filter(|(turn, _)| is_awaited(*turn)) {
        answers
            .write_all(Zeroizing::new(format!("{answer}\n")).as_bytes())
            .await
            .context(Message::plain("the set-up has ended"))?;
    }
    Ok(json!(*stand.lock()))
}
