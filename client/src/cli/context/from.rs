//! `--from`: reads a vault from local folders. Each is a *copy* (a replica of the vault that `potluck copy` has
//! written) or the data directory of a stopped node.
//!
//! If the vault is set up on this computer, the folders serve the data that they have, and the cluster serves the rest.
//! Only the folders are read if the recovery phrase is given with `--words`, the vault is not set up here, the cluster
//! does not answer, or the folders have newer commits than the cluster. The entry point is `SourceFolders::open`.

use std::path::{Path, PathBuf};

use potluck_engine::copy::{CopyError, CopyFolder, FolderSources};
use potluck_engine::human;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::session::{FolderCredentials, Freshness, Session};
use potluck_engine::tasks::waiting;
use potluck_node::store::offline;
use potluck_proto::id::VaultId;
use zeroize::Zeroizing;

use super::CommandContext;
use crate::cli::failure::{KeyError, NotFoundError};
use crate::system::copies;

/// Adds the vault's shards and heads in a stopped node's data directory to `index`. Returns the unreadable files.
fn index_node_directory(index: &mut FolderSources, path: &Path, vault: VaultId) -> Vec<PathBuf> {
    let mut add_shard = |shard, file: &_, header, offset| index.add_shard(shard, file, header, offset);
    let contents = offline::read(path, vault, &mut add_shard);
    index.add_heads(contents.heads, &contents.table);
    contents.unread
}

/// How many entries of a folder are searched when looking for a copy inside it.
const MAX_SEARCHED_ENTRIES: usize = 1000;

/// The folders given with `--from`, sorted into copies and nodes' data directories.
pub(in crate::cli) struct SourceFolders {
    pub(in crate::cli) copies: Vec<CopyFolder>,
    nodes: Vec<PathBuf>,
}

/// Finds a copy directly inside `folder`. Users often name the root of a disk instead of the copy on it.
pub(in crate::cli) fn find_copy_in(folder: &Path) -> Option<PathBuf> {
    let entries = std::fs::read_dir(folder).ok()?.flatten().take(MAX_SEARCHED_ENTRIES);
    entries.map(|entry| entry.path()).find(|path| CopyFolder::open(path).is_ok())
}

impl SourceFolders {
    /// Classifies the folders of `--from`. Fails if one is neither a copy nor a node's data directory.
    pub(in crate::cli) fn of(context: &CommandContext<'_>) -> anyhow::Result<Self> {
        let mut copies = Vec::new();
        let mut nodes = Vec::new();
        for path in &context.options.sources {
            let path = copies::real_path(path)?;
            match CopyFolder::open(&path) {
                Err(CopyError::Absent(_)) if offline::is_node(&path) => nodes.push(path),
                Err(CopyError::Absent(_)) => {
                    let what = "is neither a copy, with a file potluck-copy, nor a node's folder";
                    let advice = match find_copy_in(&path) {
                        Some(copy) => format!("did you mean {}?", human::path(&copy)),
                        None => "is its disk plugged in?".into(),
                    };
                    return Err(NotFoundError(format!("{} {what}: {advice}", human::path(&path))).into());
                }
                copy => copies.push(copy?),
            }
        }
        Ok(Self { copies, nodes })
    }

    /// Finds the vault on this computer whose keys open these folders. Returns `None` if `--words` is given.
    pub(in crate::cli) fn local_vault(&self, context: &CommandContext<'_>) -> Option<VaultFolder> {
        if context.options.words.is_some() {
            return None;
        }

        let mut candidates = Vec::from_iter(context.vault_folder().ok().filter(VaultFolder::is_set_up));
        // A copy names its vault, so the other vaults can be tried too, unless the user has selected one.
        if !self.copies.is_empty() && context.vault.is_none() {
            let names = context.home.vaults().unwrap_or_default();
            candidates.extend(names.into_iter().flat_map(|name| context.home.vault(&name)));
        }
        // Nodes' data directories name no single vault, so without a copy the selected vault is used.
        let Some(copy) = self.copies.first() else { return candidates.into_iter().next() };
        candidates.into_iter().find(|folder| folder.settings().is_ok_and(|settings| settings.vault == copy.vault()))
    }

    /// Indexes the shards and heads in the folders, and warns about damage.
    async fn build_index(&self, context: &CommandContext<'_>, vault: VaultId) -> anyhow::Result<FolderSources> {
        let copies = self.copies.clone();
        let node_directories = self.nodes.clone();
        let indexing = context.environment.executor.run(move || {
            let mut index = FolderSources::new(vault);
            let mut warnings = Vec::new();
            for copy in copies {
                let name = human::path(copy.path());
                let is_newest_intact = index.add_copy(copy)?;
                if !is_newest_intact {
                    warnings.push(format!("the last state in {name} is damaged: an earlier one counts"));
                }
            }
            for path in node_directories {
                let unread = index_node_directory(&mut index, &path, vault);
                warnings.extend(unread.iter().take(3).map(|path| format!("{} cannot be read", human::path(path))));
            }
            Ok::<_, CopyError>((index, warnings))
        });
        let (index, warnings) = waiting(context.screen, "the lists in the folders", indexing).await??;
        for warning in warnings {
            context.screen.warn(warning);
        }
        Ok(index)
    }

    /// Opens the vault with these folders as sources. Without `with_cluster`, no node is contacted.
    pub(in crate::cli) async fn open(
        &self,
        context: &CommandContext<'_>,
        passphrase: Option<Zeroizing<String>>,
        with_cluster: bool,
    ) -> anyhow::Result<Session> {
        let passphrase = passphrase.as_ref().map(|text| text.as_str());
        let Some(folder) = self.local_vault(context) else { return self.open_with_phrase(context).await };
        let vault = folder.settings()?.vault;
        if with_cluster && let Some(session) = self.try_open_with_cluster(context, &folder, vault, passphrase).await? {
            return Ok(session);
        }
        self.open_without_cluster(context, vault, FolderCredentials::Device(&folder, passphrase)).await
    }

    /// Opens a session that reads from both the folders and the cluster. Warns and returns `None` if the cluster cannot
    /// be used.
    async fn try_open_with_cluster(
        &self,
        context: &CommandContext<'_>,
        folder: &VaultFolder,
        vault: VaultId,
        passphrase: Option<&str>,
    ) -> anyhow::Result<Option<Session>> {
        let opening = Session::open_allowing_offline(&context.environment, folder.clone(), passphrase);
        let (session, connect_error) = waiting(context.screen, "any node of the cluster to answer", opening).await?;
        let fallback_reason = if let Some(error) = connect_error {
            error.to_string()
        } else {
            // Add the folders as sources. That fails if they have newer commits than the cluster, because the session
            // takes its state from the cluster and would miss those commits.
            match session.copies().read_from_if_not_ahead(self.build_index(context, vault).await?).await {
                Ok(freshness) => {
                    if matches!(freshness, Freshness::PossiblyStale(_)) {
                        context
                            .screen
                            .note("few nodes answer, so this may be slow. To do without them, add --words FILE");
                    }
                    return Ok(Some(session));
                }
                Err(error) => error.to_string(),
            }
        };
        session.close().await;
        context.screen.warn(format!("only the folders are read, and may lack the newest backups: {fallback_reason}"));
        Ok(None)
    }

    /// Opens the folders with the recovery phrase alone. Fails if a copy belongs to another vault.
    async fn open_with_phrase(&self, context: &CommandContext<'_>) -> anyhow::Result<Session> {
        // If the phrase is missing and `--words` was not given, suggest that flag.
        let phrase = context.recovery_phrase().map_err(|error| match context.options.words {
            None if error.is::<potluck_engine::session::SessionError>() => {
                KeyError("this vault is not set up here: give its 24 words with --words FILE".into()).into()
            }
            _ => error,
        })?;
        let vault: VaultId = phrase.signing().public().into();
        if let Some(foreign_copy) = self.copies.iter().find(|copy| copy.vault() != vault) {
            let path = human::path(foreign_copy.path());
            return Err(KeyError(format!("these words do not open the copy at {path}")).into());
        }
        self.open_without_cluster(context, vault, FolderCredentials::Phrase(phrase)).await
    }

    async fn open_without_cluster(
        &self,
        context: &CommandContext<'_>,
        vault: VaultId,
        credentials: FolderCredentials<'_>,
    ) -> anyhow::Result<Session> {
        let open = Session::from_folders(&context.environment, self.build_index(context, vault).await?, credentials);
        let session = waiting(context.screen, "the last complete state in the folders", open).await?;
        if let Some(warning) = session.copies().fallback_warning() {
            context.screen.warn(warning);
        }
        Ok(session)
    }
}
