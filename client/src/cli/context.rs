//! The first steps of every vault command: find the vault, open it, read its state and warn about problems.

pub(super) mod from;

use std::ffi::OsString;
use std::sync::OnceLock;

use potluck_engine::archive::readable_snapshots;
use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::health::doubts;
use potluck_engine::human;
use potluck_engine::human::short;
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::message::Message;
use potluck_engine::session::{
    Committed, Environment, ListedSnapshot, Session, SessionError, Speed, State, Writer, latest,
};
use potluck_engine::tasks::selection::pick_for;
use potluck_engine::tasks::{Notice, Observer, waiting};
use potluck_engine::vault::keys::VaultSecret;
use potluck_engine::vault::merge::Conflict;
use potluck_proto::clocks;
use zeroize::Zeroizing;

use self::from::Folders;
use super::failure::NotCertain;
use super::options::{Options, VAULT_VARIABLE, Which};
use super::process::Hosted;
use super::terminal::passphrase;
use super::terminal::screen::Screen;
use super::terminal::words::read_words;

pub(super) struct Context<'a> {
    pub(super) options: Options,
    pub(super) screen: &'a Screen,
    pub(super) home: Home,
    pub(super) environment: Environment,
    /// The vault that the user has named, if any.
    pub(super) vault: Option<String>,
    /// The vault's words, once the user has given them.
    pub(super) words: OnceLock<VaultSecret>,
}

impl<'a> Context<'a> {
    pub(super) fn new(options: Options, screen: &'a Screen) -> Result<Self, SessionError> {
        let home = Home::find(options.home.clone())?;
        let [upload, download] = [options.limit_upload, options.limit_download].map(|limit| limit.map(|size| size.0));
        let outside = Hosted::current().map_or_else(Environment::real, |hosted| Ok(hosted.environment()))?;
        let environment = Environment { speed: Speed { upload, download }, node: options.node.clone(), ..outside };
        let from_environment = || std::env::var(VAULT_VARIABLE).ok().filter(|name| !name.is_empty());
        Ok(Self {
            vault: options.vault.clone().or_else(from_environment),
            options,
            screen,
            home,
            environment,
            words: OnceLock::new(),
        })
    }

    /// Tunes the context for a command that moves few bytes.
    pub(super) fn brief(self) -> Self {
        Self { environment: Environment { brief: true, ..self.environment }, ..self }
    }

    /// The same context, asking this node first if one is given, and `--node` names none.
    pub(super) fn at(&self, node: Option<NodeAddress>) -> Self {
        let environment = Environment { node: self.environment.node.clone().or(node), ..self.environment.clone() };
        let options = self.options.clone();
        let home = self.home.clone();
        let vault = self.vault.clone();
        Self { options, screen: self.screen, home, environment, vault, words: self.words.clone() }
    }

    /// The folder of the selected vault.
    pub(super) fn folder(&self) -> Result<VaultFolder, SessionError> {
        Ok(self.home.only_or_default(self.vault.as_deref())?)
    }

    /// Opens the selected vault, asking for its passphrase if it has one.
    pub(super) async fn open(&self) -> anyhow::Result<Session> {
        self.open_with(self.passphrase()?).await
    }

    /// Opens the selected vault for work that needs its words, and asks for them if this machine lacks them.
    pub(super) async fn open_as_owner(&self) -> anyhow::Result<Session> {
        let session = self.open().await?;
        self.unlock(&session)?;
        Ok(session)
    }

    /// The same for a vault that is open.
    pub(super) fn unlock(&self, session: &Session) -> anyhow::Result<()> {
        if session.is_owner() { Ok(()) } else { Ok(session.access().unlock(self.ask_words()?)?) }
    }

    /// The words of `--words`, or from the terminal.
    pub(super) fn ask_words(&self) -> anyhow::Result<VaultSecret> {
        let words = self.words.get().cloned().map_or_else(|| read_words(self.options.words.as_deref()), Ok)?;
        Ok(self.words.get_or_init(|| words).clone())
    }

    /// Asks for the selected vault's passphrase, if it has one.
    pub(super) fn passphrase(&self) -> anyhow::Result<Option<Zeroizing<String>>> {
        let folder = match &self.options.sources[..] {
            [] => Some(self.folder()?),
            _ => Folders::of(self)?.vault_here(self),
        };
        let Some(folder) = folder else { return Ok(None) };
        (folder.needs_passphrase()? == Some(true)).then(|| passphrase::ask(&self.options, &folder)).transpose()
    }

    pub(super) async fn open_with(&self, passphrase: Option<Zeroizing<String>>) -> anyhow::Result<Session> {
        if !self.options.sources.is_empty() {
            return Box::pin(Folders::of(self)?.open(self, passphrase, true)).await;
        }
        let folder = self.folder()?;
        let passphrase = passphrase.as_ref().map(|text| text.as_str());
        let open = Session::open(&self.environment, folder, passphrase);
        let session = waiting(self.screen, "any node of the cluster to answer", open).await?;
        self.screen.watch(session.cluster().members().absentees());
        self.tell_of_end(&session);
        self.tell_of_clock(&session);
        Ok(session)
    }

    /// Warns if the cluster's operator has ended the vault.
    pub(super) fn tell_of_end(&self, session: &Session) {
        if let Some(ended) = session.ended() {
            let until = human::date(ended.kept_until_ms());
            let plain =
                format!("The founder has ended your backups. They can only be read, and are deleted after {until}.");
            self.screen.tell(Message::new(plain, format!(
                "the cluster's operator has ended this vault on {}. It can only be read, and nodes begin to delete it \
                 after {}. Get your files out before then, with 'potluck restore --target FOLDER' and 'potluck get -r \
                 / FOLDER', or ask the operator to undo this",
                human::date(ended.since_ms),
                until
            )));
        }
    }

    /// Warns if this machine's clock disagrees with the nodes' clocks.
    pub(super) fn tell_of_clock(&self, session: &Session) {
        if let Some(off) = clocks::wrong(session.cluster().clock_ahead_ms((self.environment.clock)())) {
            let plain = "This computer's clock differs from the club's. Set it, or backups get wrong times.";
            self.screen.tell(Message::new(
                plain,
                format!(
                    "this machine's clock is {off} of the nodes' clocks: correct it. Until then, new snapshots and \
                 expiring device tokens may get wrong times"
                ),
            ));
        }
    }

    pub(super) async fn writer(&self, session: &Session) -> Result<Writer, SessionError> {
        waiting(self.screen, "the vault's newest state from enough nodes", session.writer()).await
    }

    /// Reads the newest state and warns if it may be stale. With `certain`, that is an error.
    pub(super) async fn state(&self, session: &Session, certain: bool) -> anyhow::Result<State> {
        let state = waiting(self.screen, "the vault's newest state", session.state()).await?;
        let doubts = doubts(&state);
        if certain && !doubts.is_empty() {
            return Err(NotCertain(format!("{}: try again later, or without --certain", doubts.join("; "))).into());
        }
        if certain && session.copies().fallback_warning().is_some() {
            return Err(NotCertain("this is not the copy's newest state: try it without --certain".into()).into());
        }
        for doubt in doubts {
            self.screen.warn(doubt);
        }
        if session.copies().has_only_folders() {
            self.screen.note(format!(
                "--from gives the vault as of {}",
                human::date(session.copies().last_commit_ms().await?)
            ));
        }
        self.tell_conflicts(&state.conflicts);
        Ok(state)
    }

    /// The state at an earlier time if one is given, or else the newest.
    pub(super) async fn state_at(&self, session: &Session, at: Option<u64>, certain: bool) -> anyhow::Result<State> {
        let Some(at) = at else { return self.state(session, certain).await };
        let state =
            waiting(self.screen, "the vault's history", async { session.history().past().await.at(at).await }).await?;
        self.screen.note(format!("this is the vault's state of {}", human::date(state.committed_ms)));
        if state.lacks_commits() {
            self.screen.warn("some changes of other devices at that time cannot be read, and are missing here");
        }
        Ok(state)
    }

    /// Commits, and warns about conflicts with other devices' changes.
    pub(super) async fn commit(&self, writer: Writer) -> Result<Committed, SessionError> {
        let committed = writer.commit().await?;
        self.tell_conflicts(&committed.conflicts);
        Ok(committed)
    }

    /// Names the files that two devices changed at once, and their copies.
    pub(super) fn tell_conflicts(&self, conflicts: &[Conflict]) {
        self.screen.notice(Notice::Conflicts(conflicts));
    }

    /// The readable snapshots. Warns about the others.
    pub(super) async fn snapshots(
        &self,
        session: &Session,
        state: &State,
    ) -> Result<Vec<ListedSnapshot>, SessionError> {
        readable_snapshots(session, state, self.screen).await
    }

    /// Prints a hint if a command reads the present files and the vault has only snapshots.
    pub(super) async fn point_to_snapshots(
        &self,
        session: &Session,
        state: &State,
        which: &Which,
    ) -> anyhow::Result<()> {
        if which.snapshot.is_some() || state.files > 0 {
            return Ok(());
        }
        let kept = self.snapshots(session, state).await?;
        if let Some(newest) = latest(&kept, |kept| session.snapshot_list().owns(kept), session.now_ms()) {
            self.screen.note(format!(
                "the vault's files are in {}; the newest is {} of {}. 'potluck ls --snapshot latest' lists it, \
                 'potluck restore latest --target FOLDER' brings it back",
                human::count(kept.len() as u64, "snapshot"),
                short(&newest.id),
                human::date(newest.snapshot.time_ms)
            ));
        }
        Ok(())
    }

    /// The state that a command is to read: the newest, or a snapshot's.
    /// 'latest' prefers the snapshots that have these paths.
    pub(super) async fn view_of(&self, session: &Session, which: &Which, paths: &[OsString]) -> anyhow::Result<State> {
        let state = self.state_at(session, which.at, which.certain).await?;
        match &which.snapshot {
            None => Ok(state),
            Some(name) => {
                let kept = self.snapshots(session, &state).await?;
                Ok(state.at(&pick_for(self.screen, session, &kept, name, paths)?.snapshot))
            }
        }
    }
}
