//! One thing that is wrong, in plain words, and what to do about it.

use std::path::PathBuf;

use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::stripe::Scheme;
use serde::{Deserialize, Serialize};

use super::policy::{ABSENCE_MS, Effect, ProblemKind};
use crate::nightly::Cause;
use crate::{dates, human};

/// Something that a member should know. Times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Problem {
    /// Its row in the table.
    pub kind: ProblemKind,
    /// The profile, computer, copy or member that it is about. Empty for this computer and its vault.
    pub subject: String,
    /// When it began. If no fact says that, when it was first seen.
    pub since_ms: u64,
    /// What is the matter, as a part of a sentence.
    pub text: String,
    /// What else to know, in whole sentences.
    pub advice: String,
    summary: [&'static str; 2],
    /// What dismisses it, if it can be dismissed.
    pub(super) dismissal: Option<String>,
    /// What to do.
    #[serde(skip)]
    pub remedy: Remedy,
    #[serde(rename = "remedy")]
    step: Option<RemedyStep>,
    /// The vault that commands must name, as it is not the default one.
    #[serde(skip)]
    vault: Option<String>,
    /// What it does to the answer.
    pub effect: Effect,
    /// The cause of its notice.
    pub cause: Cause,
    /// For how long it must have been seen before that notice.
    pub wait_ms: u64,
    /// Grows with each new event, which is then told at once.
    #[serde(skip)]
    pub(super) event: u64,
    /// What a notice says instead, because the other words name a file.
    #[serde(skip)]
    discreet: Option<String>,
    #[serde(skip)]
    pub(super) witness: Witness,
}

/// Where the facts behind a problem come from. Only a look that has heard that witness can end the problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Witness {
    Computer,
    Nodes,
    Vault,
    /// The search for signs of a thief.
    History,
}

impl Problem {
    pub(super) fn new(kind: ProblemKind, text: String, witness: Witness, since_ms: u64, vault: Option<&str>) -> Self {
        let policy = kind.policy();
        Self {
            kind,
            subject: String::new(),
            since_ms,
            text,
            advice: String::new(),
            summary: kind.summary(),
            dismissal: None,
            remedy: Remedy::ByHand,
            step: None,
            vault: vault.map(String::from),
            effect: policy.effect,
            cause: policy.cause,
            wait_ms: policy.wait_ms,
            event: 0,
            discreet: None,
            witness,
        }
    }

    pub(super) fn about(&mut self, subject: impl Into<String>) -> &mut Self {
        self.subject = subject.into();
        self
    }

    pub(super) fn since(&mut self, ms: u64) -> &mut Self {
        self.since_ms = ms;
        self
    }

    pub(super) fn event(&mut self, event: u64) -> &mut Self {
        self.event = event;
        self
    }

    pub(super) fn advise(&mut self, advice: impl Into<String>) -> &mut Self {
        self.advice = advice.into();
        self
    }

    pub(super) fn offer(&mut self, remedy: Remedy) -> &mut Self {
        self.step = remedy.step(self.vault.as_deref());
        self.remedy = remedy;
        self
    }

    pub(super) fn discreetly(&mut self, sentences: impl Into<String>) -> &mut Self {
        self.discreet = Some(sentences.into());
        self
    }

    pub(super) fn by_absence(&mut self, are_some_away: bool) -> &mut Self {
        if are_some_away {
            self.wait_ms = ABSENCE_MS;
        }
        self
    }

    /// The advice, and the remedy as a command to type.
    #[must_use]
    pub fn guidance(&self) -> String {
        let command = self.step.as_ref().map(|step| format!("{}: '{}'.", step.label, step.line));
        format!("{} {}", self.advice, command.unwrap_or_default()).trim().into()
    }

    /// The name of its remedy, that remedy's label, and the words of its command after `potluck`.
    #[must_use]
    pub fn command(&self) -> Option<(&str, &str, &[String])> {
        self.step.as_ref().map(|step| (step.action, step.label, &step.command[..]))
    }

    /// All of it, for a terminal.
    #[must_use]
    pub fn line(&self) -> String {
        format!("{}. {}", self.text, self.guidance()).trim_end().into()
    }

    /// All of it in whole sentences that name no file.
    pub(super) fn notice(&self) -> String {
        let mut text =
            self.discreet.as_ref().map_or_else(|| self.line(), |it| format!("{it} 'potluck open' says more."));
        if let Some(first) = text.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        text
    }
}

/// What a member can do about a problem. The terminal shows it as a command, and the page as a button.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "their labels describe them")]
pub enum Remedy {
    /// No command can do it, as with plugging a disk in. The advice says what to do.
    ByHand,
    BackUp {
        nightly: PathBuf,
    },
    RunProfile {
        profile: PathBuf,
    },
    RunAgent,
    StartAgent,
    SetUp,
    NewKey,
    Leave,
    Recover,
    RecoverEarlier {
        backup: String,
    },
    Retire {
        device: String,
    },
    GiveSpace,
    JoinAgain,
    Invite,
    TakeOver,
    RetireMachine {
        node: NodeId,
    },
    EvictMachine {
        node: NodeId,
    },
    EndVault {
        vault: VaultId,
    },
    ChooseScheme {
        scheme: Scheme,
    },
    ReviewSchemes,
    AcceptLoss,
    Undelete {
        since_ms: u64,
    },
    ShutOutThief {
        since_ms: u64,
    },
    PrintSheet,
    CheckSheet,
    ReviewGaps,
    ReviewDeleted,
    ReviewLoss {
        before: String,
    },
    ReviewMount,
    Check,
    CheckData,
    StartNode,
}

/// A remedy as a front end shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct RemedyStep {
    action: &'static str,
    label: &'static str,
    /// The words after `potluck`.
    command: Vec<String>,
    /// The whole command, for a shell.
    line: String,
    /// Following the advice and running the command ends the problem. Other commands show what the member must decide.
    ends: bool,
}

impl Remedy {
    fn step(&self, vault: Option<&str>) -> Option<RemedyStep> {
        // The nightly profile names its own key.
        let vault = vault.filter(|_| !matches!(self, Self::BackUp { .. }));
        let step = |action, label, words: &[&str]| {
            // A node serves all vaults.
            let vault = vault.filter(|_| words.first() != Some(&"node"));
            let words =
                Vec::from_iter(words.iter().copied().chain(vault.into_iter().flat_map(|name| ["--vault", name])));
            let line = words.iter().fold(String::from("potluck"), |line, word| format!("{line} {}", quoted(word)));
            RemedyStep { action, label, command: words.iter().map(|word| (*word).into()).collect(), line, ends: true }
        };
        let review = |action, label, words: &[&str]| RemedyStep { ends: false, ..step(action, label, words) };
        Some(match self {
            Self::ByHand => return None,
            Self::BackUp { nightly } => step("back-up", "Run the backup", &["run", &nightly.to_string_lossy()]),
            Self::RunProfile { profile } => {
                step("run-profile", "Run that profile", &["run", &profile.to_string_lossy()])
            }
            Self::RunAgent => step("run-agent", "Try again", &["agent", "now"]),
            Self::StartAgent => step("start-agent", "Start the agent", &["agent", "start"]),
            Self::StartNode => step("start", "Start it", &["join", "--yes"]),
            Self::SetUp => step("set-up", "Set up the nightly backup", &["join"]),
            Self::NewKey => step("new-key", "Give this computer its own key", &["join", "--new-key"]),
            Self::Leave => step("leave", "Take this computer out", &["leave"]),
            Self::Recover => step("recover", "Go on with the recovery", &["recover"]),
            Self::RecoverEarlier { backup } => {
                step("recover-earlier", "Bring that one back", &["recover", "--backup", human::short(backup)])
            }
            Self::Retire { device } => step("retire", "Retire that computer", &["device", "revoke", device]),
            Self::GiveSpace => step("give-space", "Give more space", &["join", "--space", "SIZE"]),
            Self::JoinAgain => step("join-again", "Give space again", &["join", "TOKEN"]),
            Self::Invite => step("invite", "Invite a friend", &["invite", "NAME"]),
            Self::TakeOver => step("take-over", "Take the club over", &["node", "restore-key"]),
            Self::RetireMachine { node } => {
                step("retire-machine", "Go on without it", &["node", "lost", &node.short()])
            }
            Self::EvictMachine { node } => step("evict-machine", "Shut it out", &["node", "evict", &node.short()]),
            Self::EndVault { vault } => {
                step("end-vault", "The founder ends them", &["node", "vaults", "end", &vault.short()])
            }
            Self::ChooseScheme { scheme } => {
                step("choose-scheme", "The founder can choose it", &["node", "scheme", &scheme.to_string()])
            }
            Self::ReviewSchemes => review("schemes", "See the prices", &["node", "scheme"]),
            Self::AcceptLoss => step("accept-loss", "Otherwise go on without them", &["prune", "--accept-loss"]),
            Self::Undelete { since_ms } => {
                step("undelete", "Undo it", &["undelete", "--since", &dates::exact(*since_ms)])
            }
            Self::ShutOutThief { since_ms } => {
                step("shut-out", "Shut it out", &["vault", "recover", "--stolen", "--since", &dates::exact(*since_ms)])
            }
            Self::PrintSheet => step("print-sheet", "Print a new one", &["vault", "sheet"]),
            Self::CheckSheet => step("check-sheet", "Check your paper", &["vault", "sheet", "--check"]),
            Self::ReviewGaps => review("gaps", "See the files", &["gaps"]),
            Self::ReviewDeleted => review("deleted", "See what can come back", &["undelete"]),
            Self::ReviewLoss { before } => {
                review("loss", "See what has gone", &["diff", human::short(before), "latest"])
            }
            Self::ReviewMount => review("mount", "See why", &["mount", "--status"]),
            Self::Check => review("check", "See what is affected", &["check"]),
            Self::CheckData => review("check-data", "See which files", &["check", "--read-data"]),
        })
    }
}

/// One word for any shell. A name or a path is somebody's text, so it gives way to `NAME` if a shell could run it.
fn quoted(word: &str) -> String {
    let has_only = |signs: &str| word.chars().all(|sign| sign.is_alphanumeric() || signs.contains(sign));
    if has_only("-_+.:/") {
        word.into()
    } else if has_only("-_+.:/ \\'()&,@~#") && !word.ends_with('\\') {
        format!("\"{word}\"")
    } else {
        "NAME".into()
    }
}
