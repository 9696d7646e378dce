//! The questions of the ways in, and the front end that presents them. The page gets both as JSON.

use std::path::PathBuf;

use potluck_engine::message::Message;
use potluck_engine::session::VaultFolder;
use potluck_engine::vault::keys::VaultSecret;
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_proto::club::Prospect;
use serde::{Deserialize, Deserializer, Serialize};
use zeroize::Zeroizing;

use crate::system::error::MachineError;
use crate::system::host::Passphrase;
use crate::system::join::PassphraseUse;
use crate::system::node::OwnNode;

/// Presents questions and papers. It decides nothing.
pub(crate) trait Guide {
    type Error: From<MachineError>;

    /// `trouble` says what was wrong with the last answer to the same question.
    fn ask(&self, question: &Question<'_>, trouble: Option<&MachineError>) -> Result<Answer, Self::Error>;

    /// Fails if the sheet of this vault, should it be new, could not be handed over.
    fn prepare(&self, vault: &VaultFolder) -> Result<(), Self::Error>;

    /// The words of a vault that is here. They are `for_locking` it, or else for giving it a new node.
    fn words(&self, for_locking: bool) -> Result<VaultSecret, Self::Error>;

    /// A new one is offered only if it `may_ask`.
    fn passphrase(&self, need: PassphraseUse, vault: &VaultFolder, may_ask: bool) -> Result<Passphrase, Self::Error>;

    /// Returns whether the words are safe elsewhere now.
    fn hand_over(&self, sheet: &RecoverySheet, is_new: bool) -> Result<bool, Self::Error>;

    /// The same for the words of the cluster's key, which it returns if they are safe.
    fn hand_over_key(&self, node: &OwnNode<'_>) -> Result<Option<Zeroizing<String>>, Self::Error>;
}

/// Each names the fields of its [`Answer`].
#[derive(Serialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
pub(crate) enum Question<'a> {
    /// `way`, and the token or the code as `text`.
    Way,
    /// Whether to get the backups of this member back: `yes`.
    Earlier { name: &'a str },
    /// The words or the whole sheet as `text`, and perhaps an `address`.
    Words { needs_address: bool },
    /// A member's `address`.
    Address,
    /// Whether the public DHT may be searched for the cluster: `yes`.
    SearchDht { terms: &'a str },
    /// The number of the lost `computer`, if any, whether it was stolen (`yes`), and since when as `text`. If this one
    /// `replaces` it, it is not lost.
    Computer { computers: &'a [Listed], asks_which: bool, asks_theft: bool, replaces: bool },
    /// Whether the disk of this `folder` has outlived the computer: `yes`.
    Disk { folder: &'a str, bytes: u64, is_likely: bool },
    /// Whether to begin (`yes`), and whether the profile's `commands` may run. Or another home folder as `text`,
    /// or the id of another `backup`.
    Recovery(&'a Plan),
    /// The person's name as `text`, and the `folders` without the `skipped` ones. Each is asked for if it has a
    /// default here.
    Folders { name: Option<&'a str>, folders: Option<&'a [PathBuf]> },
    /// Whether to keep what this link leads to: `yes`.
    Link { link: &'a str, target: &'a str },
    /// A founder's only node would share a disk with the files. A folder on another disk as `text`, or whether to wait
    /// for the first friend: `yes`.
    Alone,
    /// Whether to give another amount, although that has these harmful `consequences`: `yes`.
    Harm { consequences: &'a str },
    /// The space to give, as `text`.
    Space(&'a Outlook),
    /// The words of the cluster's key as `text`, as no node can invite this one. With none, it gives no space for now.
    ClusterKey,
    /// Whether the desktop has just shown a test notice: `yes`.
    Seen,
    /// Whether the router may be asked for a port: `yes`.
    Router,
    /// Whether this machine is to be announced on the DHT: `yes`.
    Dht { terms: &'a str },
    /// The home's outside `address`, if any. `forward` says what to do in the router.
    Door { forward: &'a str, has_refused: bool },
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Choice {
    Invited,
    Another,
    Lost,
    Replaces,
    Found,
}

/// What the user has typed or ticked.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Answer {
    pub(crate) way: Option<Choice>,
    #[serde(deserialize_with = "secret")]
    pub(crate) text: Zeroizing<String>,
    pub(crate) address: String,
    pub(crate) folders: Vec<String>,
    pub(crate) skipped: Vec<PathBuf>,
    pub(crate) computer: Option<usize>,
    /// The number of the chosen option in an errand's form.
    pub(crate) option: usize,
    pub(crate) backup: Option<String>,
    pub(crate) yes: bool,
    pub(crate) commands: bool,
}

fn secret<'de, D: Deserializer<'de>>(from: D) -> Result<Zeroizing<String>, D::Error> {
    String::deserialize(from).map(Zeroizing::new)
}

/// A computer that has backed up into the vault.
#[derive(Serialize)]
pub(crate) struct Listed {
    pub(crate) name: String,
    /// The beginning of its last snapshot's id, and that snapshot's time in milliseconds since 1970.
    pub(crate) snapshot: String,
    pub(crate) time_ms: u64,
    pub(crate) bytes: u64,
    pub(crate) folders: Vec<String>,
    /// Such as "shut out already".
    pub(crate) remark: Option<&'static str>,
}

/// One of a computer's backups.
#[derive(Serialize)]
pub(crate) struct ListedBackup {
    pub(crate) id: String,
    pub(crate) time_ms: u64,
    pub(crate) bytes: u64,
    /// The files of the large loss that came after it, if the plan lacks them.
    pub(crate) lost_after: Option<u64>,
}

/// What a recovery is going to do.
#[derive(Serialize)]
pub(crate) struct Plan {
    pub(crate) name: String,
    pub(crate) time_ms: u64,
    /// If not, the lost computer is shut out when the recovery begins.
    pub(crate) is_shut_out: bool,
    /// The old computer still works, and is shut out only after its last backup.
    pub(crate) replaces: bool,
    /// All that can be chosen, the newest first.
    pub(crate) backups: Vec<ListedBackup>,
    /// The member must say whether to go back to before a large loss.
    pub(crate) asks_backup: bool,
    /// Sentences on what does not come back.
    pub(crate) notes: Vec<Message>,
    /// Each folder as it was, and its place here.
    pub(crate) moves: Vec<(String, String)>,
    /// The folder for the files whose places are taken.
    pub(crate) aside: String,
    /// Bytes of the files, and bytes that are free in the home folder.
    pub(crate) bytes: u64,
    pub(crate) free: u64,
    /// Sentences on the settings that come back, or do not.
    pub(crate) settings: Vec<Message>,
    /// The part of the profile that could run a command, write a file or delete backups. It may be empty.
    pub(crate) commands: String,
}

/// What a person should know before giving space. Sizes are bytes.
#[derive(Serialize)]
pub(crate) struct Outlook {
    /// The size of the chosen folders, and whether all of them were measured.
    pub(crate) need: u64,
    pub(crate) is_measured: bool,
    /// The seconds that the first backup takes on a line of 10 and of 40 Mbit/s.
    pub(crate) seconds: [u64; 2],
    /// The most that can be given.
    pub(crate) free: u64,
    pub(crate) default: u64,
    pub(crate) may_give_nothing: bool,
    /// What some offers would bring, the smallest first. There are none if the other members are not known.
    pub(crate) prospects: Vec<Prospect>,
    /// What they assume, in a sentence. It may be empty.
    pub(crate) premise: &'static str,
}

/// Refuses an answer, in words that suit both front ends.
pub(super) fn refuse<T>(why: impl std::fmt::Display) -> Result<T, MachineError> {
    Err(MachineError::Refused(Message::plain(why)))
}

pub(super) struct Asker<'a, G> {
    pub(super) guide: &'a G,
    /// There is somebody to ask.
    pub(super) asks: bool,
}

impl<G: Guide> Asker<'_, G> {
    /// Asks until `read` takes the answer.
    pub(super) fn until<T>(
        &self,
        question: Question<'_>,
        read: impl Fn(&Answer) -> Result<T, MachineError>,
    ) -> Result<T, G::Error> {
        self.after(None, question, read)
    }

    /// The same after some `trouble`. Without anybody to ask, that ends the run.
    pub(super) fn after<T>(
        &self,
        mut trouble: Option<MachineError>,
        question: Question<'_>,
        read: impl Fn(&Answer) -> Result<T, MachineError>,
    ) -> Result<T, G::Error> {
        loop {
            if let Some(error) = trouble.take_if(|_| !self.asks) {
                return Err(error.into());
            }
            match read(&self.guide.ask(&question, trouble.as_ref())?) {
                Ok(value) => return Ok(value),
                Err(why) => trouble = Some(why),
            }
        }
    }
}
