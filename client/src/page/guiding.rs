//! The set-up and the errands on the page. Each is a process that waits at each question until the page has an answer.
//!
//! So a tab can be closed at any step. If the process ends, the set-up can be repeated, and goes on from what is there.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, ensure};
use potluck_engine::agent::Settings;
use potluck_proto::sync::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::task::AbortHandle;
use zeroize::Zeroizing;

use crate::machine::agent_folder::AgentFolder;
use crate::machine::{FOR_PAGE, agent};
use crate::session::VaultFolder;

/// Most bytes of a line from the process, and most warnings that are kept.
const LINE_LIMIT: u64 = 4 << 20;
const WARNINGS: usize = 20;

/// How the set-up stands.
#[derive(Default, Clone, Serialize)]
struct Stand {
    /// Counts the questions, so that an answer cannot land on a later one.
    turn: u64,
    /// The question that waits, with what was wrong with the last answer.
    asked: Option<Value>,
    warnings: Vec<String>,
    error: Option<String>,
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
    command.args(agent::options(vault)).args(words).env(FOR_PAGE, "1").stdin(Stdio::null()).kill_on_drop(true);
    command
}

fn piped(mut command: Command) -> std::io::Result<Child> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}

/// Runs such a command with this standard input, and returns its result with its warnings.
pub(super) async fn run(place: Place<'_>, words: &[&str], input: &str) -> anyhow::Result<Value> {
    let mut process = piped(command(place, words))?;
    // A process that ends without reading says why.
    let _ = process.stdin.take().context("no pipe")?.write_all(input.as_bytes()).await;
    let (done, mut stand) = (process.wait_with_output().await?, Stand::default());
    String::from_utf8_lossy(&done.stderr).lines().for_each(|line| stand.hear(line));
    ensure!(done.status.success(), stand.error.unwrap_or(stand.warnings.join(" ")));
    Ok(json!({ "result": serde_json::from_slice::<Value>(&done.stdout)?, "warnings": stand.warnings }))
}

impl Stand {
    /// Takes a line of standard error. The node's commands write plain text there.
    fn hear(&mut self, line: &str) {
        let value = serde_json::from_str::<Value>(line).unwrap_or_default();
        let plain = value.is_null().then(|| line.trim().trim_start_matches("warning: ")).filter(|it| !it.is_empty());
        self.error = value["error"].as_str().map(String::from).or(self.error.take());
        self.warnings.extend(value["warning"].as_str().or(plain).map(String::from));
        self.warnings.truncate(WARNINGS);
        if value.get("progress").is_some() {
            self.progress = Some(value);
        }
    }
}

async fn each_line(pipe: impl AsyncRead + Unpin, take: impl Fn(&str)) {
    let (mut pipe, mut line) = (BufReader::new(pipe), Zeroizing::new(Vec::new()));
    while (&mut pipe).take(LINE_LIMIT).read_until(b'\n', &mut line).await.is_ok_and(|length| length > 0) {
        take(&String::from_utf8_lossy(&line));
        line.clear();
    }
}

impl Guiding {
    fn start(place @ (_, vault): Place<'_>, is_errand: bool) -> anyhow::Result<Self> {
        if !is_errand {
            AgentFolder::beside(vault).open(&mark(vault))?;
        }
        let mut process = piped(command(place, &["agent", if is_errand { "errand" } else { "guide" }]))?;
        let pipes = process.stdin.take().zip(process.stdout.take()).zip(process.stderr.take());
        let (((answers, questions), said), stand) = (pipes.context("no pipes")?, Arc::<Mutex<Stand>>::default());
        // An answer from a tab that shows an earlier process must not fit.
        *stand.lock() = Stand { is_errand, turn: rand::random::<u32>().into(), ..Stand::default() };
        let (shared, mark) = (stand.clone(), AgentFolder::beside(vault).path(&mark(vault)));
        let listen = async move {
            let ask = |line: &str| {
                // A command that an errand runs may print its result too.
                let asked = serde_json::from_str::<Value>(line).ok().filter(|it| it.get("question").is_some());
                let mut stand = shared.lock();
                (stand.turn, stand.asked) = (stand.turn + 1, asked);
                stand.progress = None;
            };
            let (.., status) = tokio::join!(
                each_line(questions, ask),
                each_line(said, |line| shared.lock().hear(line)),
                process.wait()
            );
            let mut stand = shared.lock();
            (stand.asked, stand.ended) = (None, true);
            if status.is_ok_and(|status| status.success()) {
                // While the agent looks after the vault, the mark means nothing.
                let _ = std::fs::remove_file(mark);
            } else {
                stand.error.get_or_insert("Potluck has broken this off".into());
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
    ensure!(stand.is_none_or(|it| it.ended || (it.is_errand && it.asked.is_some())), "Potluck is busy in another tab");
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
        answers.write_all(Zeroizing::new(format!("{answer}\n")).as_bytes()).await.context("the set-up has ended")?;
    }
    Ok(json!(*stand.lock()))
}
