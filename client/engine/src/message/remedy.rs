//! The actions that problems and messages can suggest to the user. The terminal shows a *remedy* as a command to type,
//! and the web UI shows it as a button.

use std::path::PathBuf;

use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::stripe::Scheme;
use serde::{Deserialize, Serialize};

use crate::{dates, human};

/// An action that resolves a problem, or helps to.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "their labels describe them")]
pub enum Remedy {
    /// No command can help, as when a disk must be plugged in. The advice says what to do.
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
    NewWords,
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
    SetAddress,
    /// Decide whether this node publishes its address on the DHT.
    ChooseDht,
    FindDeleted,
}

/// A remedy, rendered for the terminal and the web UI.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RenderedRemedy {
    /// The identifier by which the web UI selects the button's action.
    pub(crate) action: String,
    pub(crate) label: String,
    /// The arguments after `potluck`.
    pub(crate) command: Vec<String>,
    /// The whole command, quoted for a shell.
    pub(crate) line: String,
    /// The short ID of the node or vault that the remedy applies to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target: Option<String>,
    /// Whether the command resolves the problem. If not, it shows information for a decision.
    #[serde(rename = "ends")]
    resolves_problem: bool,
}

impl Remedy {
    fn target(&self) -> Option<String> {
        match self {
            Self::RetireMachine { node } | Self::EvictMachine { node } => Some(node.short()),
            Self::EndVault { vault } => Some(vault.short()),
            _ => None,
        }
    }

    /// Renders the remedy; `None` for `ByHand`. The command gets `--vault` if `vault` is given.
    pub(crate) fn render(&self, vault: Option<&str>) -> Option<RenderedRemedy> {
        // The nightly profile names its own vault.
        let vault = if matches!(self, Self::BackUp { .. }) { None } else { vault };
        let step = |action: &str, label: &str, arguments: &[&str]| {
            let mut command: Vec<String> = arguments.iter().map(|argument| argument.to_string()).collect();
            // Node commands do not belong to a vault.
            if let Some(vault) = vault
                && arguments.first() != Some(&"node")
            {
                command.extend(["--vault".into(), vault.into()]);
            }
            let line = command
                .iter()
                .fold(String::from("potluck"), |line, word| format!("{line} {}", human::shell_word(word)));
            RenderedRemedy {
                action: action.into(),
                label: label.into(),
                command,
                line,
                target: self.target(),
                resolves_problem: true,
            }
        };
        let review = |action: &str, label: &str, words: &[&str]| RenderedRemedy {
            resolves_problem: false,
            ..step(action, label, words)
        };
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
            Self::NewWords => review("new-words", "Move to new words", &["vault", "move", "--help"]),
            Self::Leave => step("leave", "Take this computer out", &["leave"]),
            Self::Recover => step("recover", "Go on with the recovery", &["recover"]),
            Self::RecoverEarlier { backup } => {
                step("recover-earlier", "Bring that one back", &["recover", "--backup", human::short_id(backup)])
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
                step("end-vault", "The founder can delete them", &["node", "vaults", "end", &vault.short()])
            }
            Self::ChooseScheme { scheme } => {
                step("choose-scheme", "The founder can choose it", &["node", "scheme", &scheme.to_string()])
            }
            Self::ReviewSchemes => review("schemes", "See the prices", &["node", "scheme"]),
            Self::AcceptLoss => step("accept-loss", "Otherwise go on without them", &["prune", "--accept-loss"]),
            Self::Undelete { since_ms } => {
                step("undelete", "Undo it", &["undelete", "--since", &dates::format_exact(*since_ms)])
            }
            Self::ShutOutThief { since_ms } => step(
                "shut-out",
                "Shut it out",
                &["vault", "recover", "--stolen", "--since", &dates::format_exact(*since_ms)],
            ),
            Self::PrintSheet => step("print-sheet", "Print a new one", &["vault", "sheet"]),
            Self::CheckSheet => step("check-sheet", "Check your paper", &["vault", "sheet", "--check"]),
            Self::ReviewGaps => review("gaps", "See the files", &["gaps"]),
            Self::ReviewDeleted => review("deleted", "See what can come back", &["undelete"]),
            Self::ReviewLoss { before } => {
                review("loss", "See what has gone", &["diff", human::short_id(before), "latest"])
            }
            Self::FindDeleted => review("find-deleted", "See the deleted files", &["undelete"]),
            Self::ChooseDht => review("dht", "Decide", &["join", "--dht"]),
            Self::SetAddress => review("address", "Set the address", &["node", "doctor"]),
            Self::ReviewMount => review("mount", "See why", &["mount", "--status"]),
            Self::Check => review("check", "See what is affected", &["check"]),
            Self::CheckData => review("check-data", "See which files", &["check", "--read-data"]),
        })
    }
}
