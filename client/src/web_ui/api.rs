//! The web UI's API: every call that its scripts can make, and the handlers. `web/types.d.ts` has the response types.
//!
//! A *source* is a snapshot or the vault's live files, and a *key* (as `HexPath`) is a path within one. A *copy* is a
//! replica of the vault in a local folder. An *action* is a sequence of forms that a child process runs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use axum::Json;
use axum::response::{IntoResponse, Response};
use potluck_engine::health::Dismissals;
use potluck_engine::local::choices::UserChoices;
use potluck_engine::local::copies::RegisteredCopies;
use potluck_engine::local::home::{VaultFolder, expanded};
use potluck_engine::message::Message;
use potluck_engine::nightly::{AgentSettings, mask_password};
use potluck_engine::session::Session;
use potluck_engine::tasks::storage::space_breakdown;
use potluck_engine::vault::gaps::GapKind;
use potluck_proto::cert::Rights;
use potluck_proto::notification::NotificationTargets;
use serde::Deserialize;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::ui_session::{FileTicket, HexPath, SnapshotItem, UiSession};
use super::{browse, dialogue, folders, restore, storage, thumbnail};
use crate::explain;
use crate::operations::selection::{BackupSelection, add_link_targets};
use crate::system::agent::{require_right_to_prune, save_settings, settings};
use crate::system::agent_folder::AgentFolder;
use crate::system::agent_report::AgentReport;
use crate::system::migrate::refuse_timer;
use crate::system::{copies, now_ms};

/// A call, as the JSON body of `POST /call`. The serde names are an interface to the scripts.
#[derive(Deserialize)]
#[serde(tag = "call", rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum ApiCall {
    /// Polls the setup wizard or a running action. `answer` has a question's number and its answer; `anew` restarts the
    /// dialogue.
    #[serde(rename = "guide")]
    PollDialogue {
        answer: Option<(u64, Value)>,
        anew: bool,
    },
    /// Lists the nodes with their public addresses.
    #[serde(rename = "doors")]
    NodeAddresses,
    /// Tests whether the local node is reachable. If `deputy` names a node, first gives it the right to invite, which
    /// may need the words of the cluster `key`.
    Reach {
        deputy: Option<String>,
        key: String,
    },
    /// Starts an action. `cli/setup/actions.rs` defines the request.
    #[serde(rename = "errand")]
    StartAction {
        errand: Value,
    },
    /// Hides a problem from the overview.
    Dismiss {
        token: String,
    },
    /// Lists the disks that can hold a copy.
    Disks,
    /// Lists the largest entries of `folder`, or else the size of each computer's backup.
    Storage {
        folder: Option<SnapshotItem>,
    },
    /// Reports how much of the quota goes to live files, old versions and deleted data.
    #[serde(rename = "room-use")]
    QuotaUsage,
    /// Returns the agent's current activity and its past runs.
    Activity,
    /// Returns the output of `potluck status`.
    #[serde(rename = "verdict")]
    Status,
    BackUp,
    Pause {
        minutes: u16,
    },
    /// Stops reporting the gaps of this kind at or below `path`.
    AcceptGap {
        kind: GapKind,
        path: String,
    },
    /// Adds an excluded path or a symlink's target to the nightly backup.
    KeepTargets {
        path: PathBuf,
    },
    /// Saves whether this computer needs no backups, and whether other members are notified if its backups stop.
    Choose {
        restores_only: Option<bool>,
        tells_club: Option<bool>,
    },
    /// Registers a copy in `folder` if `keep` is set, and otherwise forgets it.
    Copy {
        folder: PathBuf,
        keep: bool,
    },
    Sources,
    /// Lists one page of the folder `key`, starting after the entry `after`.
    List {
        source: String,
        key: Option<HexPath>,
        after: Option<HexPath>,
    },
    /// Searches the folder `below` for file names that contain `part`. With `deleted`, finds only deleted files.
    Search {
        part: String,
        below: HexPath,
        deleted: bool,
    },
    Versions {
        item: SnapshotItem,
    },
    Thumbnail {
        item: SnapshotItem,
    },
    /// Returns the URL from which the browser can fetch some files.
    Ticket(FileTicket),
    /// Returns whether restoring `items` would meet different local files.
    HasConflict {
        items: Vec<SnapshotItem>,
    },
    /// Starts a restore.
    #[serde(rename = "put-back")]
    StartRestore {
        items: Vec<SnapshotItem>,
        replace: bool,
        into: Option<PathBuf>,
    },
    /// Polls or cancels the running restore.
    #[serde(rename = "putting")]
    RestoreProgress {
        cancel: bool,
    },
    /// Lists the subfolders of a local folder.
    Folders {
        path: Option<PathBuf>,
    },
    /// Measures a local folder.
    Size {
        path: PathBuf,
    },
    Settings,
    Save {
        settings: Box<AgentSettings>,
        selection: Option<BackupSelection>,
    },
    TestNotices,
    Devices,
    /// Adds a device. Here and in `Revoke`, `words` is the recovery phrase.
    AddDevice {
        name: String,
        words: String,
    },
    Revoke {
        name: String,
        words: String,
    },
}

/// Executes an API call for a logged-in session.
pub(super) async fn handle(ui_session: Arc<UiSession>, call: ApiCall) -> anyhow::Result<Response> {
    let vault = &ui_session.vault;
    let folder = AgentFolder::of(&ui_session.home);
    let value = match call {
        ApiCall::PollDialogue { answer, anew } => {
            dialogue::poll(&mut *ui_session.dialogue.lock().await, (&ui_session.program, vault), answer, anew).await?
        }
        ApiCall::NodeAddresses => node_addresses(vault)?,
        ApiCall::Reach { deputy, key } => {
            let deputy = deputy.map(|id| format!("--deputy={id}"));
            dialogue::run(
                (&ui_session.program, vault),
                &Vec::from_iter(["agent", "reach"].into_iter().chain(deputy.as_deref())),
                &Zeroizing::new(key),
            )
            .await?
        }
        ApiCall::StartAction { errand } => {
            json!(
                dialogue::begin_action(&mut *ui_session.dialogue.lock().await, (&ui_session.program, vault), &errand)
                    .await?
            )
        }
        ApiCall::Dismiss { token } => json!(Dismissals::add(vault, &token, now_ms())?),
        ApiCall::Disks => {
            let own = vault.clone();
            json!(tokio::task::spawn_blocking(move || copies::disks(Some(&own))).await?)
        }
        ApiCall::Storage { folder } => json!(storage::level(&*ui_session.open(folder.is_none()).await?, folder).await?),
        ApiCall::QuotaUsage => {
            let opened = ui_session.open(false).await?;
            json!(Box::pin(space_breakdown(&opened.session, opened.sources())).await?)
        }
        ApiCall::Activity => json!(AgentReport::of(vault, now_ms())?.map(|report| report.to_json())),
        ApiCall::Status => verdict(&ui_session).await?,
        ApiCall::BackUp => json!(folder.request_backup(vault)?),
        ApiCall::Pause { minutes } => match folder.pause(Duration::from_secs(60) * minutes.into())? {
            (_, Some(why)) => {
                anyhow::bail!(Message::new("The pause holds for backups, but not for repairs.", why.to_string()))
            }
            (until_ms, None) => json!(until_ms),
        },
        ApiCall::AcceptGap { kind, path } => {
            json!(UserChoices::change(vault, |it| _ = it.accepted.insert((kind, path)))?)
        }
        ApiCall::KeepTargets { path } => {
            let own = vault.clone();
            let targets = tokio::task::spawn_blocking(move || add_link_targets(&own, &path)).await??;
            folder
                .request_backup(vault)
                .map(|()| targets.iter().map(|target| potluck_engine::human::path(target)).collect())?
        }
        ApiCall::Choose { restores_only, tells_club } => json!(UserChoices::change(vault, |it| {
            it.restores_only = restores_only.unwrap_or(it.restores_only);
            it.notifies_members = tells_club.or(it.notifies_members);
        })?),
        ApiCall::Copy { folder, keep } => {
            let own = vault.clone();
            tokio::task::spawn_blocking(move || choose_copy(&own, &folder, keep)).await??
        }
        ApiCall::Sources => browse::sources(&*ui_session.open(true).await?),
        ApiCall::List { source, key, after } => {
            browse::list(ui_session.open(false).await?.source(&source).await?, key, after).await?
        }
        ApiCall::Search { part, below, deleted } => {
            return Ok(browse::search(ui_session.open(false).await?, ui_session.vault.clone(), part, below, deleted));
        }
        ApiCall::Versions { item } => browse::versions(&*ui_session.open(false).await?, &item).await?,
        ApiCall::Thumbnail { item } => return Ok(thumbnail::of(&ui_session, &item).await?.into_response()),
        ApiCall::Ticket(ticket) => {
            // Read the first byte now, because a browser does not show why a download has failed.
            let opened = ui_session.open(false).await?;
            let (source, _, entry) =
                opened.find(ticket.items.first().context(Message::plain("choose a file"))?).await?;
            source.reader.open(entry).read_at(0, 1).await?;
            json!(ui_session.issue_ticket(ticket))
        }
        ApiCall::HasConflict { items } => json!(Box::pin(restore::has_conflict(&ui_session, &items)).await?),
        ApiCall::StartRestore { items, replace, into } => {
            json!(restore::start(ui_session.clone(), items, replace, into)?)
        }
        ApiCall::RestoreProgress { cancel } => {
            let restore = ui_session.restore.lock().clone();
            if cancel && let Some(restore) = &restore {
                restore.cancel.notify_one();
            }
            json!(restore)
        }
        ApiCall::Folders { path } => {
            tokio::task::spawn_blocking(move || folders::list(path, ui_session.home.path())).await??
        }
        ApiCall::Size { path } => serde_json::to_value(
            tokio::task::spawn_blocking(move || folders::size(path, ui_session.home.path())).await?,
        )?,
        ApiCall::Settings => settings_json(&ui_session)?,
        ApiCall::Save { settings, selection } => {
            check_desktop_notifications(vault, &settings).await?;
            save(&ui_session, *settings, selection).and_then(|()| settings_json(&ui_session))?
        }
        ApiCall::TestNotices => json!(test_notices(vault).await?),
        ApiCall::Devices => devices(&ui_session.open(false).await?.session).await?,
        ApiCall::AddDevice { name, words } => change_device(&ui_session, "add-device", &name, words.into()).await?,
        ApiCall::Revoke { name, words } => {
            change_device(&ui_session, "revoke-device", &name, words.into()).await?;
            // Open a new session, because the cached one may still have the keys from before the revocation.
            devices(&ui_session.session().await?).await?
        }
    };
    Ok(Json(value).into_response())
}

/// Registers or forgets the copy in `folder`, and returns the status of all copies.
fn choose_copy(vault: &VaultFolder, folder: &Path, keeps: bool) -> anyhow::Result<Value> {
    ensure!(expanded(folder.into()).is_absolute(), Message::plain("type the whole path of the folder"));
    let folder = copies::real_path(folder)?;
    if keeps {
        ensure!(settings(vault)?.enabled, Message::plain("choose folders under Settings first"));
        copies::choose((vault, vault.settings()?.vault), &folder, now_ms())?;
    } else {
        RegisteredCopies::forget(vault, &folder)?;
    }
    let mut all = copies::objects(vault, now_ms());
    for chosen in all.as_array_mut().into_iter().flatten().filter(|copy| copy["folder"].as_str() == folder.to_str()) {
        chosen["beside_originals"] = copies::is_beside_originals(vault, &folder).into();
    }
    Ok(all)
}

/// Runs the code of `potluck status` in a child process, so that both always agree.
async fn verdict(ui_session: &UiSession) -> anyhow::Result<Value> {
    let ran = dialogue::run((&ui_session.program, &ui_session.vault), &["agent", "verdict"], "").await;
    ran.context(Message::plain("your backups cannot be opened on this computer"))
}

async fn test_notices(vault: &VaultFolder) -> anyhow::Result<Vec<Message>> {
    let targets = settings(vault)?.notify;
    let results = targets.channels().into_iter().zip(potluck_notify::test(&targets).await);
    Ok(Vec::from_iter(results.map(|(channel, sent)| match sent {
        Ok(_) => Message::plain(format!("Sent by {}.", channel.name())),
        Err(why) => Message::new(format!("The test by {} has failed.", channel.name()), why.to_string()),
    })))
}

/// Lists the nodes with their public addresses and their right to invite, and says whether this computer has a node.
fn node_addresses(vault: &VaultFolder) -> anyhow::Result<Value> {
    let table = vault.known_members()?;
    let open = BTreeMap::from_iter(table.routes().public_addresses());
    let machines = table.members().map(|record| record.node()).map(|node| {
        let address = open.get(&node).map(ToString::to_string);
        let name = table.names().name(&node).or(table.record(&node).map(|record| record.cert.zone()));
        json!({ "id": node.short(), "name": name, "address": address, "invites": table.delegations().delegation(&node).is_some() })
    });
    Ok(
        json!({ "machines": Value::from_iter(machines), "has_node": crate::system::has_node(&vault.path().with_file_name("")) }),
    )
}

/// Returns the agent's settings and the backup selection, with the mail password masked.
fn settings_json(UiSession { vault, .. }: &UiSession) -> anyhow::Result<Value> {
    let mut settings = settings(vault)?;
    let selection = BackupSelection::read(vault);
    settings.notify.smtp = mask_password(&settings.notify.smtp);
    let why = selection.as_ref().err().map(explain::failure);
    Ok(
        json!({ "settings": settings, "selection": selection.ok(), "why": why, "may_thin": vault.can_prune_unattended()? }),
    )
}

/// Fails if desktop notifications are being switched on but do not work, since the user would rely on them.
async fn check_desktop_notifications(vault: &VaultFolder, new: &AgentSettings) -> anyhow::Result<()> {
    if !new.notify.desktop || settings(vault)?.notify.desktop {
        return Ok(());
    }
    let desktop = NotificationTargets { desktop: true, ..NotificationTargets::default() };
    match potluck_notify::test(&desktop).await.into_iter().find_map(Result::err) {
        Some(why) => {
            anyhow::bail!(Message::new("This computer shows no notices. Choose mail or ntfy.", why.to_string()))
        }
        None => Ok(()),
    }
}

/// Validates and saves the agent's settings and the backup selection.
fn save(
    UiSession { vault, .. }: &UiSession,
    mut new: AgentSettings,
    selection: Option<BackupSelection>,
) -> anyhow::Result<()> {
    let old = settings(vault)?;
    // A request must not be able to name a file that the agent writes to.
    new.metrics = old.metrics;
    new.enabled = old.enabled;
    // The browser only has the masked password. If it comes back unchanged, keep the real one.
    if new.notify.smtp == mask_password(&old.notify.smtp) {
        new.notify.smtp = old.notify.smtp;
    }
    ensure!(!new.notify.smtp.contains(":***@"), Message::plain("type the mail server's password again"));
    potluck_notify::check(&new.notify).map_err(|why| Message::plain(format!("notices cannot go by {why}")))?;
    if new.thin && !old.thin {
        require_right_to_prune(vault)?;
    }
    refuse_timer(vault)?;
    if let Some(selection) = selection {
        selection.write(vault)?;
    }
    Ok(save_settings(vault, &new, now_ms())?)
}

/// Lists the vault's devices, and says whether this computer may change them.
async fn devices(session: &Session) -> anyhow::Result<Value> {
    let all = session.devices().list(&Box::pin(session.state()).await?).await?;
    let nightly = session.folder().nightly_home().vault(potluck_engine::local::home::DEFAULT_VAULT)?.device().ok();
    let all = all.iter().map(|device| {
        let id = device.cert.device();
        let rights = device.cert.rights();
        json!({
            "name": device.name, "revoked": device.revoked, "own": id == session.device() || Some(id) == nightly,
            "writes": rights.contains(Rights::WRITE), "deletes": rights.contains(Rights::ALL), "since_ms": device.cert.issued_ms(),
        })
    });
    Ok(
        json!({ "devices": Value::from_iter(all), "may_change": session.may_remove().is_ok(), "needs_words": !session.is_owner() }),
    )
}

/// Adds or revokes the device `name` in a child process, so that the agent never derives a key from the recovery phrase
/// (`words`).
async fn change_device(
    ui_session: &UiSession,
    command: &str,
    name: &str,
    words: Zeroizing<String>,
) -> anyhow::Result<Value> {
    dialogue::run((&ui_session.program, &ui_session.vault), &["agent", command, "--", name], &words).await
}
