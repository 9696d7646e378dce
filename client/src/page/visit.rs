//! One vault while its page is open: the session, the snapshots, and the tickets for files.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use potluck_engine::message::Message;
use potluck_engine::nightly::unattended;
use potluck_engine::recovery::Recovery;
use potluck_engine::session::{Environment, Home, Session, SessionError, VaultFolder};
use potluck_engine::tasks::browse::{Source, Sources};
use potluck_engine::vault::entry::Entry;
use potluck_proto::sync::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, OnceCell, Semaphore};

use super::guiding::Guiding;
use crate::system::agent_folder::{is_same, secret};

/// Only the newest tickets are good.
const TICKETS: usize = 64;

/// Whole pictures that are in memory at once.
const DECODERS: usize = 3;

pub(super) struct Visit {
    pub(super) secret: String,
    pub(super) home: Home,
    pub(super) vault: VaultFolder,
    pub(super) program: PathBuf,
    pub(super) decoders: Semaphore,
    pub(super) putting: Mutex<Option<Putting>>,
    pub(super) guiding: tokio::sync::Mutex<Option<Guiding>>,
    opened: tokio::sync::Mutex<Option<Arc<Opened>>>,
    tickets: Mutex<VecDeque<(String, Ticket)>>,
}

pub(super) struct Opened {
    pub(super) session: Session,
    sources: Sources,
    /// Only a search needs these, and finding them reads the vault's history.
    forgotten: OnceCell<Vec<Source>>,
}

/// A path in a vault. It travels as hexadecimal digits, because a name need not be text.
#[derive(Clone, Default, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Key(pub(crate) Bytes);

/// A file or a folder in one snapshot.
#[derive(Clone, Deserialize)]
pub(super) struct Item {
    pub(super) source: String,
    pub(super) key: Key,
}

#[derive(Clone, Deserialize)]
pub(super) struct Ticket {
    pub(super) items: Vec<Item>,
    pub(super) download: bool,
}

/// How the last putting back stands.
#[derive(Clone, Default, Serialize)]
pub(super) struct Putting {
    pub(super) ended: bool,
    pub(super) cancelled: bool,
    pub(super) bytes: u64,
    pub(super) total: u64,
    pub(super) files: u64,
    pub(super) same: u64,
    pub(super) left_out: u64,
    /// The first few places, and the first few reasons.
    pub(super) places: Vec<String>,
    pub(super) problems: Vec<Message>,
    /// The folders that have the replaced files which are in no backup.
    pub(super) moved_to: Vec<String>,
    #[serde(skip)]
    pub(super) cancel: Arc<Notify>,
}

impl TryFrom<String> for Key {
    type Error = &'static str;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        (0..digits.len()).step_by(2).map(byte).collect::<Option<_>>().map(Self).ok_or("this is no path")
    }
}

impl Visit {
    pub(super) fn new(home: Home, vault: VaultFolder, program: PathBuf) -> Self {
        let (putting, guiding, opened, tickets) = Default::default();
        Self {
            secret: secret(),
            home,
            vault,
            program,
            decoders: Semaphore::new(DECODERS),
            putting,
            guiding,
            opened,
            tickets,
        }
    }

    /// A session that the page does not keep.
    pub(super) async fn session(&self) -> Result<Session, SessionError> {
        Box::pin(Session::open(&Environment::real()?, unattended(&self.vault)?, None)).await
    }

    /// The vault as it was last read, or as it is now if it is wanted `anew`.
    pub(super) async fn open(&self, anew: bool) -> Result<Arc<Opened>, SessionError> {
        let mut opened = self.opened.lock().await;
        let session = match opened.take() {
            Some(old) if !anew => return Ok(opened.insert(old).clone()),
            Some(old) => old.session.clone(),
            None => self.session().await?,
        };
        // The status reports a recovery that cannot be read.
        let recovered = Recovery::read(&self.vault).ok().flatten().map(|it| it.plan.places.recovered_paths());
        let sources = Box::pin(Sources::read(&session, recovered.as_ref())).await?;
        Ok(opened.insert(Arc::new(Opened { session, sources, forgotten: OnceCell::new() })).clone())
    }

    /// Returns the ticket's address.
    pub(super) fn issue(&self, ticket: Ticket) -> String {
        let mut tickets = self.tickets.lock();
        let name = secret();
        tickets.truncate(TICKETS - 1);
        tickets.push_front((name.clone(), ticket));
        format!("/file/{name}")
    }

    pub(super) fn ticket(&self, shown: &str) -> Option<Ticket> {
        self.tickets.lock().iter().find(|(name, _)| is_same(name, shown)).map(|(_, ticket)| ticket.clone())
    }
}

impl Opened {
    pub(super) fn sources(&self) -> &[Source] {
        &self.sources.listed
    }

    /// The forgotten snapshots that the vault's delay still keeps.
    pub(super) async fn forgotten(&self) -> Result<&[Source], SessionError> {
        Ok(self.forgotten.get_or_try_init(|| Box::pin(self.sources.forgotten(&self.session))).await?)
    }

    pub(super) async fn source(&self, id: &str) -> anyhow::Result<&Source> {
        if let Some(listed) = self.sources().iter().find(|source| source.id == id) {
            return Ok(listed);
        }
        self.forgotten()
            .await?
            .iter()
            .find(|source| source.id == id)
            .context(Message::plain("this backup is gone: choose another day"))
    }

    pub(super) async fn find(&self, item: &Item) -> anyhow::Result<(&Source, Bytes, Entry)> {
        let source = self.source(&item.source).await?;
        let (key, entry) =
            source.reader.lookup(&item.key.0).await?.context(Message::plain("this backup does not have that file"))?;
        Ok((source, key, entry))
    }
}
