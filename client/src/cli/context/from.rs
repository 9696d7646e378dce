//! `--from`: opens the vault with copies, or with the folders of stopped nodes.
//!
//! A vault that is set up here keeps its cluster, and the folders serve what they have. With `--words`, without a
//! set-up or without a cluster that answers, they are all that there is.

use std::path::{Path, PathBuf};

use potluck_engine::copy::{CopyError, CopyFolder, Sources};
use potluck_engine::human;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::session::{Freshness, Opener, Session};
use potluck_engine::tasks::waiting;
use potluck_proto::id::VaultId;
use zeroize::Zeroizing;

use super::Context;
use crate::cli::failure::{Missing, NoKey};
use crate::system::copies;

mod nodes {
    pub(super) use potluck_node::store::stopped::is_node;

    use super::{Path, PathBuf, Sources, VaultId};

    /// Returns what could not be read.
    pub(super) fn add(sources: &mut Sources, path: &Path, vault: VaultId) -> Vec<PathBuf> {
        let mut found = |shard, file: &_, header, start| sources.add_shard(shard, file, header, start);
        let known = potluck_node::store::stopped::read(path, vault, &mut found);
        sources.add_heads(known.heads, &known.table);
        known.unread
    }
}

/// Most entries of a wrong folder that are searched for a copy.
const NEIGHBOURS: usize = 1000;

/// The folders of `--from`, by their kind.
pub(in crate::cli) struct Folders {
    pub(in crate::cli) copies: Vec<CopyFolder>,
    nodes: Vec<PathBuf>,
}

/// A copy right below this folder, as at the top of a disk.
pub(in crate::cli) fn copy_below(folder: &Path) -> Option<PathBuf> {
    let entries = std::fs::read_dir(folder).ok()?.flatten().take(NEIGHBOURS);
    entries.map(|entry| entry.path()).find(|path| CopyFolder::open(path).is_ok())
}

impl Folders {
    pub(in crate::cli) fn of(context: &Context<'_>) -> anyhow::Result<Self> {
        let mut copies = Vec::new();
        let mut nodes = Vec::new();
        for path in &context.options.sources {
            let path = copies::real_path(path)?;
            match CopyFolder::open(&path) {
                Err(CopyError::Absent(_)) if nodes::is_node(&path) => nodes.push(path),
                Err(CopyError::Absent(_)) => {
                    let what = "is neither a copy, with a file potluck-copy, nor a node's folder";
                    let advice = match copy_below(&path) {
                        Some(copy) => format!("did you mean {}?", human::path(&copy)),
                        None => "is its disk plugged in?".into(),
                    };
                    return Err(Missing(format!("{} {what}: {advice}", human::path(&path))).into());
                }
                copy => copies.push(copy?),
            }
        }
        Ok(Self { copies, nodes })
    }

    /// The vault on this machine that has their keys, unless the user has given the words.
    pub(in crate::cli) fn vault_here(&self, context: &Context<'_>) -> Option<VaultFolder> {
        let chosen = context.folder().ok().filter(VaultFolder::is_set_up);
        let others = context.home.vaults().unwrap_or_default().into_iter().flat_map(|name| context.home.vault(&name));
        let fits = |folder: &VaultFolder| {
            self.copies.first().is_none_or(|copy| folder.profile().is_ok_and(|it| it.vault == copy.vault()))
        };
        let mut all = chosen.into_iter().chain(others.filter(|_| !self.copies.is_empty() && context.vault.is_none()));
        all.find(fits).filter(|_| context.options.words.is_none())
    }

    async fn sources(&self, context: &Context<'_>, vault: VaultId) -> anyhow::Result<Sources> {
        let copies = self.copies.clone();
        let paths = self.nodes.clone();
        let read = context.environment.executor.run(move || {
            let mut sources = Sources::new(vault);
            let mut warnings = Vec::new();
            for copy in copies {
                let name = human::path(copy.path());
                let is_last = sources.add_copy(copy)?;
                warnings
                    .extend((!is_last).then(|| format!("the last state in {name} is damaged: an earlier one counts")));
            }
            for path in paths {
                let unread = nodes::add(&mut sources, &path, vault);
                warnings.extend(unread.iter().take(3).map(|path| format!("{} cannot be read", human::path(path))));
            }
            Ok::<_, CopyError>((sources, warnings))
        });
        let (sources, warnings) = waiting(context.screen, "the lists in the folders", read).await??;
        warnings.into_iter().for_each(|warning| context.screen.warn(warning));
        Ok(sources)
    }

    /// Opens the vault. Without `with_cluster` it asks no node.
    pub(in crate::cli) async fn open(
        &self,
        context: &Context<'_>,
        passphrase: Option<Zeroizing<String>>,
        with_cluster: bool,
    ) -> anyhow::Result<Session> {
        let env = &context.environment;
        let passphrase = passphrase.as_ref().map(|text| text.as_str());
        let Some(folder) = self.vault_here(context) else {
            let words = context.ask_words().map_err(|error| match context.options.words {
                None if error.is::<potluck_engine::session::SessionError>() => {
                    NoKey("this vault is not set up here: give its 24 words with --words FILE".into()).into()
                }
                _ => error,
            })?;
            let vault = words.signing().public().into();
            if let Some(other) = self.copies.iter().find(|copy| copy.vault() != vault) {
                return Err(NoKey(format!("these words do not open the copy at {}", human::path(other.path()))).into());
            }
            return self.open_alone(context, vault, Opener::Words(words)).await;
        };
        let vault = folder.profile()?.vault;
        if with_cluster {
            let open = Session::open_anyway(env, folder.clone(), passphrase);
            let (session, cut_off) = waiting(context.screen, "any node of the cluster to answer", open).await?;
            let why = match cut_off {
                Some(why) => why.to_string(),
                None => match session.copies().read_beside(self.sources(context, vault).await?).await {
                    Ok(Freshness::PossiblyStale(_)) => {
                        context
                            .screen
                            .note("few nodes answer, so this may be slow. To do without them, add --words FILE");
                        return Ok(session);
                    }
                    Ok(_) => return Ok(session),
                    Err(why) => why.to_string(),
                },
            };
            session.close().await;
            context.screen.warn(format!("only the folders are read, and may lack the newest backups: {why}"));
        }
        self.open_alone(context, vault, Opener::Device(&folder, passphrase)).await
    }

    async fn open_alone(&self, context: &Context<'_>, vault: VaultId, opener: Opener<'_>) -> anyhow::Result<Session> {
        let open = Session::from_folders(&context.environment, self.sources(context, vault).await?, opener);
        let session = waiting(context.screen, "the last complete state in the folders", open).await?;
        if let Some(warning) = session.copies().fallback_warning() {
            context.screen.warn(warning);
        }
        Ok(session)
    }
}
