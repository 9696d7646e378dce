//! The ways in for the page: each question is a line of JSON on standard output, and each answer one on standard input.

use std::io::{BufRead, Read};
use std::path::Path;

use potluck_engine::archive::paths::as_stored;
use potluck_engine::message::Message;
use potluck_engine::session::VaultFolder;
use potluck_engine::vault::keys::{VaultSecret, WORD_COUNT};
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_node::admin::Decision;
use potluck_proto::text::phrase;
use serde::Serialize;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::pdf;
use crate::cli::context::Context;
use crate::cli::failure::{Interrupted, Usage};
use crate::cli::machine::host;
use crate::cli::terminal::prompt;
use crate::cli::terminal::screen::Screen;
use crate::cli::vault::theft_advice;
use crate::operations::govern::Governor;
use crate::operations::selection::on_disk;
use crate::operations::setup;
use crate::operations::setup::{Answer, Guide, PrintedPaper, Question, Way, Wishes};
use crate::system::MachineError;
use crate::system::agent_folder::AgentFolder;
use crate::system::host::Passphrase;
use crate::system::join::PassphraseUse;
use crate::system::node::OwnNode;
use crate::{child, explain};

/// Longest answer, in bytes.
const ANSWER_LIMIT: u64 = 1 << 20;

pub(super) struct Relay<'a>(pub(super) &'a Screen);

/// Shows a paper, and asks for the word with this `number` as `text`.
#[derive(Serialize)]
struct PaperQuestion<'a> {
    ask: &'static str,
    #[serde(flatten)]
    paper: &'a PrintedPaper,
    number: usize,
    /// The paper as a PDF, in Base64. It is made here, so that the agent only relays it.
    pdf: &'a str,
}

/// `potluck agent guide`: sets this computer up, and leaves the first backup to the agent.
pub(crate) async fn guide(context: &Context<'_>) -> anyhow::Result<()> {
    let wishes = Wishes { asks: true, ..Wishes::default() };
    let arrived = Box::pin(setup::set_up(host(context), &Relay(context.screen), Way::Asked, &wishes)).await?;
    let theft = arrived.locked_out.iter().flat_map(|out| theft_advice(&arrived.join.vault, out));
    theft.chain(crate::os::lacks_disk_access().map(Message::plain)).for_each(|advice| context.screen.tell(advice));
    // A recovery ends with a backup of its own.
    if !arrived.recovers {
        AgentFolder::of(&context.home).request(&arrived.join.vault)?;
    }
    Ok(())
}

/// `potluck agent reach`: prints what the node's doctor finds. Standard input has the cluster's key, if that is needed.
pub(crate) fn reach(context: &Context<'_>, deputy: Option<&str>) -> anyhow::Result<()> {
    let key = prompt::read_bounded(std::io::stdin().lock())?;
    let governor = Governor::find(host(context))?;
    if let Some(deputy) = deputy {
        let decisions = governor.machines(&[deputy.into()]).into_iter().map(Decision::Delegate).collect::<Vec<_>>();
        anyhow::ensure!(!decisions.is_empty(), Message::plain("that machine is no member any more"));
        governor.apply(decisions, governor.lacks_key().then_some(&key))?;
    }
    Ok(context.screen.object(&json!(governor.examine()?))?)
}

pub(super) fn read_line<T: serde::de::DeserializeOwned>() -> anyhow::Result<T> {
    let mut line = Zeroizing::new(String::new());
    if std::io::stdin().lock().take(ANSWER_LIMIT).read_line(&mut line)? == 0 {
        return Err(Interrupted.into());
    }
    Ok(serde_json::from_str(&line)?)
}

impl Relay<'_> {
    pub(super) fn exchange(&self, question: Value, trouble: Option<Message>) -> anyhow::Result<Answer> {
        let mut asked = json!({ "question": question, "trouble": trouble });
        if !child::sends_messages() {
            child::flatten_messages(&mut asked);
        }
        self.0.raw(Zeroizing::new(format!("{asked}\n")).as_bytes())?;
        read_line()
    }

    /// Shows a paper until the user has typed one of its words.
    fn show(&self, ask: &'static str, paper: &PrintedPaper) -> anyhow::Result<()> {
        let index = rand::random_range(0..WORD_COUNT);
        let pdf = Zeroizing::new(base64_simd::STANDARD.encode_to_string(&*pdf::render(paper)));
        let question = serde_json::to_value(PaperQuestion { ask, paper, number: index + 1, pdf: &pdf })?;
        let mut trouble = None;
        while !self.exchange(question.clone(), trouble)?.text.trim().eq_ignore_ascii_case(paper.words[index]) {
            trouble = Some(Message::plain("that is not the right word"));
        }
        Ok(())
    }
}

impl Guide for Relay<'_> {
    type Error = anyhow::Error;

    fn ask(&self, question: &Question<'_>, trouble: Option<&MachineError>) -> anyhow::Result<Answer> {
        // The page has all paths as a snapshot does.
        let local = |path: &Path| on_disk(path).unwrap_or_else(|| path.into());
        let mut shown = serde_json::to_value(question)?;
        if let Question::Folders { folders: Some(folders), .. } = question {
            shown["folders"] = folders.iter().map(|path| as_stored(path).to_string_lossy().into_owned()).collect();
        }
        let mut answer = self.exchange(shown, trouble.map(|why| explain::error(why)))?;
        answer.folders.iter_mut().for_each(|path| *path = local(path.as_ref()).display().to_string());
        answer.skipped.iter_mut().for_each(|path| *path = local(path));
        if matches!(question, Question::Recovery(_)) && !answer.text.is_empty() {
            *answer.text = local(answer.text.as_ref()).display().to_string();
        }
        Ok(answer)
    }

    fn prepare(&self, _: &VaultFolder) -> anyhow::Result<()> {
        Ok(())
    }

    fn words(&self, _: bool) -> anyhow::Result<VaultSecret> {
        let mut trouble = None;
        loop {
            let answer = self.ask(&Question::Words { needs_address: false }, trouble.as_ref())?;
            match VaultSecret::from_words(&answer.text) {
                Ok(words) => return Ok(words),
                Err(why) => trouble = Some(MachineError::Garbled(Message::plain(why))),
            }
        }
    }

    fn passphrase(&self, need: PassphraseUse, _: &VaultFolder, _: bool) -> anyhow::Result<Passphrase> {
        match need {
            PassphraseUse::Opening => {
                let text = "this vault has a passphrase: run 'potluck join' at a terminal";
                let plain = "Your backups have a passphrase, and only a terminal can ask for that.";
                Err(anyhow::Error::new(Usage(text.into())).context(Message::new(plain, text)))
            }
            _ => Ok(None),
        }
    }

    fn hand_over(&self, sheet: &RecoverySheet, _: bool) -> anyhow::Result<bool> {
        self.show("sheet", &PrintedPaper::of_sheet(sheet)).map(|()| true)
    }

    fn hand_over_key(&self, node: &OwnNode<'_>) -> anyhow::Result<Option<Zeroizing<String>>> {
        let words = Zeroizing::new(node.cluster_key()?);
        self.show("key", &PrintedPaper::of_cluster_key(&phrase::read(&words)?)).map(|()| Some(words))
    }
}
