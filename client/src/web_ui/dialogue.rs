//! Runs the setup wizard or a UI action in a child process, and relays its questions and answers for the browser.
//! An *action* is a sequence of forms, such as for inviting a friend; `errand` is the request that starts it.
//!
//! The child waits at each question, and the browser polls for it, so a tab can be closed at any step. If the child
//! exits, the setup can be repeated and resumes from what exists. `cli/setup/web_prompter.rs` is the child's side.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use potluck_engine::local::home::VaultFolder;
use potluck_engine::message::Message;
use potluck_engine::nightly::AgentSettings;
use potluck_proto::sync::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, Command};
use tokio::task::AbortHandle;
use zeroize::Zeroizing;

use crate::child::{ChildEvent, WITH_MESSAGES, for_each_event};
use crate::system::agent_folder::AgentFolder;
use crate::system::{WEB_UI_VARIABLE, agent};

/// The maximum length of a line from the child in bytes, and the maximum number of warnings kept of each kind.
const LINE_LIMIT: u64 = 4 << 20;
const MAX_WARNINGS: usize = 20;

/// The state of a dialogue, as the browser polls it.
#[derive(Default, Clone, Serialize)]
struct DialogueState {
    /// The number of the current question, so that a late answer cannot be taken for a later question's.
    #[serde(rename = "turn")]
    question_number: u64,
    /// The pending question, with the rejection of the previous answer.
    #[serde(rename = "asked")]
    pending_question: Option<Value>,
    warnings: Vec<Message>,
    error: Option<Message>,
    #[serde(rename = "is_errand")]
    is_action: bool,
    /// The latest progress report since the last question.
    progress: Option<Value>,
    ended: bool,
}

/// A child process that runs the setup wizard or an action.
pub(super) struct ChildDialogue {
    state: Arc<Mutex<DialogueState>>,
    answers: ChildStdin,
    /// The task that owns the child and reads its output. Aborting it kills the child.
    listener: AbortHandle,
}

impl Drop for ChildDialogue {
    fn drop(&mut self) {
        // Kill only a setup wizard. An action may finish its work after the session has expired, and exits at its next
        // question.
        if !self.state.lock().is_action {
            self.listener.abort();
        }
    }
}

/// The path of this program, and the session's vault.
pub(super) type ChildTarget<'a> = (&'a Path, &'a VaultFolder);

/// Builds a command that runs this program on that vault.
pub(super) fn command((program, vault): ChildTarget<'_>, args: &[&str]) -> Command {
    let mut command = Command::new(agent::executable_path(program));
    command
        .args(agent::child_options(vault))
        .args(args)
        .env(WEB_UI_VARIABLE, WITH_MESSAGES)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

fn piped(mut command: Command) -> std::io::Result<Child> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}

/// Runs a command to completion with `input` on its standard input, and returns its JSON output.
pub(super) async fn run(target: ChildTarget<'_>, args: &[&str], input: &str) -> anyhow::Result<Value> {
    let mut process = piped(command(target, args))?;
    // If the process exits without reading, its own error is the better one.
    let _ = process.stdin.take().context("no pipe")?.write_all(input.as_bytes()).await;
    let done = process.wait_with_output().await?;
    if !done.status.success() {
        let mut state = DialogueState::default();
        for line in done.stderr.split(|byte| *byte == b'\n') {
            state.record(ChildEvent::parse(line));
        }
        bail!(state.error.or(state.warnings.pop()).unwrap_or_else(aborted_message));
    }
    Ok(serde_json::from_slice(&done.stdout)?)
}

fn aborted_message() -> Message {
    Message::plain("Potluck has broken this off")
}

impl DialogueState {
    /// Records an event from the child's standard error.
    fn record(&mut self, event: ChildEvent) {
        match event {
            ChildEvent::Failure(error) => self.error = Some(error),
            ChildEvent::Progress(progress) => self.progress = Some(progress),
            ChildEvent::Warning(warning) => {
                // Count plain log lines separately, so that they cannot crowd out the final messages, which say what to
                // do.
                let is_alike = |other: &&Message| other.plain.is_empty() == warning.plain.is_empty();
                if self.warnings.iter().filter(is_alike).count() < MAX_WARNINGS {
                    self.warnings.push(warning);
                }
            }
            ChildEvent::Question(_) | ChildEvent::Other => {}
        }
    }
}

impl ChildDialogue {
    /// Starts the child: an action if `is_action` is set, and otherwise the setup wizard.
    fn start(target @ (_, vault): ChildTarget<'_>, is_action: bool) -> anyhow::Result<Self> {
        if !is_action {
            AgentFolder::beside(vault).open(&marker(vault))?;
        }
        let mut process = piped(command(target, &["agent", if is_action { "errand" } else { "guide" }]))?;
        let pipes = process.stdin.take().zip(process.stdout.take()).zip(process.stderr.take());
        let ((answers, questions), stderr) = pipes.context("no pipes")?;
        let state = Arc::<Mutex<DialogueState>>::default();
        // Start at a random number, so that an answer from a tab that shows an earlier process never matches.
        *state.lock() =
            DialogueState { is_action, question_number: rand::random::<u32>().into(), ..DialogueState::default() };
        let shared = state.clone();
        let marker = AgentFolder::beside(vault).path(&marker(vault));
        let listen = async move {
            let ask = |event| {
                // A line that is no question clears the pending one. A command that an action runs may print its result
                // here.
                let asked = if let ChildEvent::Question(asked) = event { Some(asked) } else { None };
                let mut state = shared.lock();
                state.question_number += 1;
                state.pending_question = asked;
                state.progress = None;
            };
            let (.., status) = tokio::join!(
                for_each_event(questions, LINE_LIMIT, ask),
                for_each_event(stderr, LINE_LIMIT, |event| shared.lock().record(event)),
                process.wait()
            );
            let mut state = shared.lock();
            state.pending_question = None;
            state.ended = true;
            if status.is_ok_and(|status| status.success()) {
                // A leftover marker is harmless, because it is ignored once the agent is enabled for the vault.
                let _ = std::fs::remove_file(marker);
            } else {
                state.error.get_or_insert_with(aborted_message);
            }
        };
        Ok(Self { state, answers, listener: tokio::spawn(listen).abort_handle() })
    }
}

/// Returns the name of the marker file in the agent folder that exists while a setup in the web UI is unfinished.
fn marker(vault: &VaultFolder) -> String {
    format!("guiding-{}", vault.name())
}

/// Starts an action, replacing one that is only waiting for an answer. The child validates the request.
pub(super) async fn begin_action(
    dialogue: &mut Option<ChildDialogue>,
    target: ChildTarget<'_>,
    errand: &Value,
) -> anyhow::Result<()> {
    let state = dialogue.as_ref().map(|it| it.state.lock().clone());
    ensure!(
        state.is_none_or(|it| it.ended || (it.is_action && it.pending_question.is_some())),
        Message::plain("Potluck is busy in another tab")
    );
    Ok(dialogue.insert(ChildDialogue::start(target, true)?).answers.write_all(format!("{errand}\n").as_bytes()).await?)
}

/// Passes `answer` to the child if it is for the current question, and starts the setup wizard if the computer needs
/// it. `restart` discards the running dialogue first. Returns the dialogue's state, or null if there is none.
pub(super) async fn poll(
    dialogue: &mut Option<ChildDialogue>,
    target @ (_, vault): ChildTarget<'_>,
    answer: Option<(u64, Value)>,
    restart: bool,
) -> anyhow::Result<Value> {
    let is_begun = AgentFolder::beside(vault).path(&marker(vault)).exists();
    let is_due = (is_begun || !vault.is_set_up()) && !AgentSettings::read(vault)?.is_some_and(|it| it.enabled);
    if restart || dialogue.is_none() {
        // Drop the old child before the new one starts.
        *dialogue = None;
        if is_due {
            *dialogue = Some(ChildDialogue::start(target, false)?);
        }
    }
    let Some(ChildDialogue { state, answers, .. }) = dialogue else { return Ok(Value::Null) };
    let is_awaited = |turn: u64| {
        let mut state = state.lock();
        let is_awaited = state.question_number == turn && state.pending_question.take().is_some();
        if is_awaited && state.is_action {
            state.warnings.clear();
        }
        is_awaited
    };
    if let Some((turn, answer)) = answer
        && is_awaited(turn)
    {
        answers
            .write_all(Zeroizing::new(format!("{answer}\n")).as_bytes())
            .await
            .context(Message::plain("the set-up has ended"))?;
    }
    Ok(json!(*state.lock()))
}
