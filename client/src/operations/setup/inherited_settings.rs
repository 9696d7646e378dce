//! Copies a lost or replaced computer's settings to this one, from the record in its last backup.
//!
//! The *profile* is the nightly backup's TOML configuration file. A thief can make a stolen computer record anything.
//! Only the profile's *harmless* keys, which select files and limit bandwidth, are therefore applied without asking.
//! The other keys can run commands or delete backups; the code calls them *commands*. A *copy* is a replica of the
//! vault in a local folder, usually on an external disk.

use std::path::{Path, PathBuf};

use potluck_engine::archive::paths::as_stored;
use potluck_engine::archive::{PathKind, readable_snapshots};
use potluck_engine::human;
use potluck_engine::local::choices::UserChoices;
use potluck_engine::local::copies::RegisteredCopies;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::message::Message;
use potluck_engine::nightly::{AgentSettings, Profile};
use potluck_engine::recovery::{LostComputer, RecoveryLocations, RecoveryPlan};
use potluck_engine::tasks::waiting;
use potluck_engine::vault::setup::RecordedCopy;
use potluck_proto::human::Span;
use potluck_sys::durable;
use toml::{Table, Value};

use crate::os;
use crate::system::agent;
use crate::system::error::{SystemError, step, write_error};
use crate::system::host::{HostContext, Passphrase, SetupEvent};
use crate::system::nightly::NightlyBackup;

/// The harmless keys: those at the top of a profile, and those under `[backup]`.
const BANDWIDTH_KEYS: [&str; 2] = ["limit-upload", "limit-download"];
const FILTER_KEYS: [&str; 11] = [
    "exclude",
    "exclude-path",
    "exclude-caches",
    "exclude-kind",
    "exclude-if-present",
    "exclude-larger-than",
    "exclude-xattr",
    "one-file-system",
    "tag",
    "compression",
    "read-concurrency",
];

/// The file that keeps the lost computer's complete profile, if only a part of it was applied.
const FORMER_PROFILE: &str = "nightly.former.toml";

/// A lost computer's settings, with paths translated for this computer.
#[derive(Default)]
pub(super) struct InheritedSettings {
    /// The folders to back up.
    folders: Vec<PathBuf>,
    /// The schedule, the retention policy and the notification targets.
    settings: Option<AgentSettings>,
    /// The user's decisions, such as accepted gaps and erased paths.
    choices: Option<UserChoices>,
    /// The copies that continue here, and those that the member has to set up again.
    copies: Vec<RecordedCopy>,
    ended_copies: Vec<RecordedCopy>,
    /// The text of the profile, its harmless keys, and its other keys.
    profile: Option<String>,
    harmless: Table,
    needs_consent: Table,
    /// Whether a thief may have written these settings.
    is_untrusted: bool,
    /// The paths that were erased from the backups, if a thief may have erased them.
    erased: Vec<String>,
}

/// Splits a profile into its harmless keys and the others, and drops the backed-up paths and the device. Exclusions are
/// translated to local paths, except below the `awaited` folders, whose disks are expected to return.
fn split(profile: Table, places: &RecoveryLocations, awaited: &[PathBuf]) -> (Table, Table) {
    let (mut plain, mut rest): (Table, Table) =
        profile.into_iter().partition(|(key, _)| BANDWIDTH_KEYS.contains(&key.as_str()));
    rest.retain(|key, _| !["home", "vault", "paths"].contains(&key));
    if let Some(Value::Table(backup)) = rest.get("backup").cloned() {
        let (mut filters, mut others): (Table, Table) =
            backup.into_iter().partition(|(key, _)| FILTER_KEYS.contains(&key.as_str()));
        others.remove("paths");
        for key in ["exclude", "exclude-path"] {
            let Some(value) = filters.get_mut(key) else { continue };
            // Translates one exclusion. A pattern (`exclude`) keeps the snapshot form of paths, and its trailing slash.
            let moved = |value: &Value| {
                let is_in = |text: &str, it: &Path| {
                    Path::new(text).starts_with(it) || Path::new(text).starts_with(as_stored(it))
                };
                let text = value.as_str().filter(|text| !awaited.iter().any(|folder| is_in(text, folder)));
                let place = text.and_then(|text| Some((places.local_path_of_setting(text)?, text.ends_with('/'))));
                place.map_or(value.clone(), |(place, is_folder)| match key {
                    "exclude" => format!("{}{}", as_stored(&place).display(), if is_folder { "/" } else { "" }).into(),
                    _ => place.display().to_string().into(),
                })
            };
            *value = Value::Array(value.as_array().map_or(vec![moved(value)], |all| all.iter().map(moved).collect()));
        }
        plain.insert("backup".into(), filters.into());
        if others.is_empty() {
            rest.remove("backup")
        } else {
            rest.insert("backup".into(), others.into())
        };
    }
    (plain, rest)
}

/// Returns the exclusions that every new setup has as well. A thief gains nothing from them.
fn default_exclusions(profile: &Table) -> Table {
    let kinds = profile.get("backup").and_then(|backup| backup.get("exclude-kind")?.as_array());
    let Some(kinds) = kinds else { return Table::new() };
    let usual = PathKind::LEFT_OUT_BY_DEFAULT.map(|kind| Value::from(kind.name()));
    let kept = Vec::from_iter(usual.into_iter().filter(|kind| kinds.contains(kind)));
    let backup = Table::from_iter([("exclude-kind".to_owned(), kept.into())]);
    Table::from_iter([("backup".to_owned(), backup.into())])
}

/// Returns whether a profile has only its `usual` exclusions, and those of Potluck's `own` folders.
fn has_only_defaults(profile: &Table, usual: &Table, own: &[PathBuf]) -> bool {
    let is_own = |path: &Value| path.as_str().is_some_and(|path| own.iter().any(|own| own == Path::new(path)));
    let is_default = |(key, value): (&String, &Value)| match &key[..] {
        "exclude-caches" => value.as_bool() == Some(true),
        "exclude-path" => value.as_array().is_some_and(|paths| paths.iter().all(is_own)),
        _ => usual.get("backup").and_then(|backup| backup.get(key)) == Some(value),
    };
    profile.iter().all(|(key, value)| key == "backup" && value.as_table().is_some_and(|it| it.iter().all(is_default)))
}

/// Reverses `split`: adds the keys of `rest` to `plain`, and merges the tables that both have.
fn merged(mut plain: Table, rest: Table) -> Table {
    for (key, value) in rest {
        match (plain.get_mut(&key), value) {
            (Some(Value::Table(filters)), Value::Table(others)) => filters.extend(others),
            (_, value) => _ = plain.insert(key, value),
        }
    }
    plain
}

/// Describes where notifications are sent, without revealing any password.
fn describe_targets(AgentSettings { notify, .. }: &AgentSettings) -> String {
    let host = |address: &str| {
        let authority = address.split_once("://").map_or(address, |(_, rest)| rest).split(['/', '?']).next();
        authority.and_then(|authority| authority.rsplit('@').next()).unwrap_or_default().to_owned()
    };
    let mut all = Vec::new();
    if notify.desktop {
        all.push("this desktop".to_owned());
    }
    if !notify.mail.is_empty() {
        // The record in a backup has `***` in place of the SMTP password.
        let lacks =
            if notify.smtp.contains(":***@") { " (once you have typed its password again on your page)" } else { "" };
        all.push(format!("{} by {}{lacks}", notify.mail, host(&notify.smtp)));
    }
    for (kind, address) in [("ntfy", &notify.ntfy), ("a webhook", &notify.webhook), ("a ping", &notify.ping)] {
        if !address.is_empty() {
            all.push(format!("{kind} at {}", host(address)));
        }
    }
    human::name(if all.is_empty() { "nobody".into() } else { all.join(", ") }.as_bytes())
}

impl InheritedSettings {
    /// Reads the settings of `lost`. If a thief may have written them, retention keeps at least the default backups,
    /// and everything in the profile but the default exclusions needs the user's consent.
    pub(super) fn of(lost: &LostComputer, plan: &RecoveryPlan) -> Self {
        let places = &plan.locations;
        let awaited = Vec::from_iter(plan.absent_folders().into_iter().map(|folder| folder.local_path));
        let fetched = lost.main_backup().snapshot.paths.iter().filter(|path| !plan.is_on_surviving_disk(path));
        let folders = fetched.map(|path| places.local_path(path)).chain(awaited.clone()).collect();
        let Some((setup, _)) = &lost.setup else { return Self { folders, ..Self::default() } };
        let mut settings = setup.agent_toml.as_ref().and_then(|text| text.parse::<AgentSettings>().ok());
        let mut choices = setup.choices_json.as_ref().and_then(|text| serde_json::from_str::<UserChoices>(text).ok());
        let read = |text: &str| Profile::parse(FORMER_PROFILE.as_ref(), text).ok().map(Profile::into_table);
        let profile = setup.profile_toml.as_ref().and_then(|text| Some((text.clone(), read(text)?)));
        let (mut harmless, mut needs_consent) =
            profile.clone().map(|(_, table)| split(table, places, &awaited)).unwrap_or_default();

        let mut erased = Vec::new();
        if places.is_untrusted {
            erased.extend(choices.iter().flat_map(|it| &it.erased).map(|it| it.path.clone()));
            if let Some(settings) = &mut settings {
                settings.keep = settings.keep.longer(Default::default());
            }
            needs_consent = merged(std::mem::take(&mut harmless), needs_consent);
            choices = None;
            harmless = default_exclusions(&needs_consent);
            let former_keys =
                profile.as_ref().and_then(|(_, table)| places.local_path_of_setting(table.get("home")?.as_str()?));
            if has_only_defaults(
                &needs_consent,
                &harmless,
                &Vec::from_iter(os::caches().into_iter().chain(former_keys)),
            ) {
                needs_consent.clear();
            }
        }
        if let Some(UserChoices { accepted, erased, .. }) = &mut choices {
            let moved = |path: &str| Some(as_stored(&places.local_path_of_setting(path)?).display().to_string());
            *accepted = accepted.iter().filter_map(|(kind, path)| Some((*kind, moved(path)?))).collect();
            for paths in erased.iter_mut().flat_map(|it| [&mut it.dropped, &mut it.excluded]) {
                *paths = paths.iter().filter_map(|path| places.local_path_of_setting(path.to_str()?)).collect();
            }
        }

        // Do not inherit the copies of an untrusted computer: merely probing a path that a thief has chosen can contact
        // the thief's server.
        let continues = |copy: &RecordedCopy| !places.is_untrusted && Path::new(&copy.path).is_absolute();
        let (copies, ended_copies) = lost.copies().into_iter().partition(continues);
        let profile = profile.map(|(text, _)| text);
        let is_untrusted = places.is_untrusted;
        Self {
            folders,
            settings,
            choices,
            copies,
            ended_copies,
            profile,
            harmless,
            needs_consent,
            is_untrusted,
            erased,
        }
    }

    /// Describes which settings are restored, and which are not.
    pub(super) fn describe(&self) -> Vec<Message> {
        let schedule =
            self.settings.as_ref().map(|it @ AgentSettings { every, time: (hour, minute), hours, .. }| {
                let hours = if *hours == Default::default() { String::new() } else { format!(", within {hours}") };
                let rhythm = match every.as_secs() {
                    86_400 => "every day at".into(),
                    3600 => "every hour, counted from".into(),
                    seconds if seconds % 3600 == 0 => format!("every {} hours, counted from", seconds / 3600),
                    _ => format!("every {}, counted from", Span(*every)),
                };
                format!(
                    "Potluck backs up {rhythm} {hour:02}:{minute:02}{hours}. Notices go to {}.",
                    describe_targets(it)
                )
            });
        let keys = self.harmless.iter().flat_map(|(key, value)| match value {
            Value::Table(filters) => Vec::from_iter(filters),
            value => vec![(key, value)],
        });
        let rules = Vec::from_iter(keys.map(|(key, value)| human::name(format!("{key} = {value}").as_bytes())));
        let rules = match &self.profile {
            None => Some(Message::plain("It does not say what was left out of the backups either.")),
            Some(_) => (!rules.is_empty()).then(|| {
                let text = format!("These exclusions and speed limits are taken over: {}.", rules.join("; "));
                if self.is_untrusted {
                    Message::new("The trash and the usual caches stay out of your backups.", text)
                } else {
                    Message::new(
                        "This computer leaves out the same files as the old one, and keeps to the same speed limits.",
                        text,
                    )
                }
            }),
        };
        let schedule =
            schedule.unwrap_or("That backup has no hours and no notices in it: set them again on your page.".into());
        let name = |copy: &RecordedCopy| human::name(copy.path.as_bytes());
        let erased = self.erased.iter().map(|path| {
            let path = human::name(path.as_bytes());
            Message::plain(format!(
                "Somebody had removed {path} from your backups, so it does not come back now. In case that was the \
                 thief, it is kept. To get it back or to remove it for good, tick “Only deleted files” under “Find files”."
            ))
        });
        let copies =
            self.copies.iter().map(|it| format!("The copy in {} goes on whenever its disk is there.", name(it)));
        let ended = self.ended_copies.iter().map(|copy| {
            let fact = format!("The copy in {} ends, until you name it again", name(copy));
            Message::new(format!("{fact}."), format!("{fact} with 'potluck copy DIR'."))
        });
        [Message::plain(schedule)]
            .into_iter()
            .chain(rules)
            .chain(erased)
            .chain(copies.map(Message::plain))
            .chain(ended)
            .collect()
    }

    /// Returns the settings that need the member's consent, as they would appear in the files.
    pub(super) fn commands(&self) -> String {
        let metrics = self.settings.iter().map(|it| &it.metrics).filter(|path| !path.as_os_str().is_empty());
        let metrics = metrics.map(|path| format!("# The agent writes its metrics to {}\n", path.display()));
        let text = metrics.collect::<String>() + &self.needs_consent.to_string();
        Vec::from_iter(text.lines().map(|line| human::name(line.as_bytes()))).join("\n")
    }

    /// Saves the settings, unless this computer has already made backups with its own. Returns the folders to back up.
    ///
    /// `takes_commands` is the user's consent to the settings that `commands` returns. Without it, they are only saved
    /// in `FORMER_PROFILE`.
    pub(super) fn apply(
        mut self,
        host: HostContext<'_>,
        vault: &VaultFolder,
        takes_commands: bool,
    ) -> Result<Vec<PathBuf>, SystemError> {
        let nightly = NightlyBackup::of(vault)?;
        let has_commands = !self.commands().is_empty();
        let own = nightly.changeable_folders()?.unwrap_or_default();
        // Drop the folders of a recovery that was started with another target, as they have no files yet.
        let own = Vec::from_iter(own.into_iter().filter(|folder| !self.folders.contains(folder) && nightly.has_run()));
        self.folders.extend(own);
        for RecordedCopy { path, updated_ms } in &self.copies {
            RegisteredCopies::inherit(vault, path.as_ref(), *updated_ms, (host.environment.clock)())
                .map_err(step("the list of copies is not saved"))?;
        }
        if nightly.has_run() {
            return Ok(self.folders);
        }

        if let Some(mut settings) = self.settings {
            settings.enabled = false;
            if !takes_commands {
                settings.metrics = PathBuf::new();
            }
            agent::save_settings(vault, &settings, (host.environment.clock)())?;
        }
        if let Some(choices) = self.choices {
            UserChoices::change(vault, |own| *own = choices).map_err(step("the choices are not saved"))?;
        }
        let text = self.profile.unwrap_or_default();
        let is_one_backup = self.needs_consent.get("backup").is_none_or(Value::is_table);
        if has_commands && !(takes_commands && is_one_backup) {
            let file = vault.path().join(FORMER_PROFILE);
            durable::replace(&file, text.as_bytes()).map_err(write_error(&file))?;
            host.listener.report(SetupEvent::CommandsLeftOut(&file));
            self.needs_consent.clear();
        }
        // Create the folders that will contain Potluck's caches, because only an existing folder can have an exclusion.
        for folder in self.folders.iter().filter(|folder| os::caches().iter().any(|own| own.starts_with(folder))) {
            durable::make_plain_folder(folder).map_err(write_error(folder))?;
        }
        nightly.initialize_profile(merged(self.harmless, self.needs_consent), &self.folders).map(|()| self.folders)
    }
}

/// Copies the notification targets from the member's most recent other computer. A failure only causes a warning.
pub(super) async fn copy_notification_targets(host: HostContext<'_>, vault: &VaultFolder, passphrase: &Passphrase) {
    let taken = Box::pin(async {
        if AgentSettings::read(vault).map_err(step("the agent's settings cannot be read"))?.is_some() {
            return Ok(None);
        }
        let session = host.open(vault, passphrase).await?;
        let computers = async {
            let state = session.state().await?;
            LostComputer::all(&session, &state, &readable_snapshots(&session, &state, host.observer).await?).await
        };
        let computers = computers.await;
        session.close().await;
        let settings =
            |it: &LostComputer| Some((it.host().to_owned(), it.setup.as_ref()?.0.agent_toml.as_ref()?.parse().ok()?));
        let mut computers = computers?.into_iter().filter(|it| it.belongs_to_owner && !it.is_revoked);
        let Some((name, AgentSettings { notify, .. })) = computers.find_map(|it| settings(&it)) else {
            return Ok(None);
        };
        let mut own = AgentSettings { enabled: false, notify, ..AgentSettings::default() };
        // Pings from this computer would hide that the other one has stopped.
        own.notify.ping.clear();
        agent::save_settings(vault, &own, (host.environment.clock)())?;
        Ok::<_, SystemError>(Some((name, describe_targets(&own))))
    });
    host.listener
        .report(SetupEvent::NotificationsCopied(waiting(host.observer, "your other computers' settings", taken).await));
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stolen_computer_with_the_default_profile_leaves_nothing_to_agree_to() {
        let is_default = |more: &str| {
            let profile = format!("[backup]\nexclude-caches = true\nexclude-kind = ['trash']\n{more}").parse().unwrap();
            has_only_defaults(&profile, &default_exclusions(&profile), &["/keys".into()])
        };
        assert!(is_default("exclude-path = ['/keys']"));
        for more in ["exclude-path = ['/keys', '/photos']", "exclude = ['*']", "[forget]\nkeep-last = 1"] {
            assert!(!is_default(more), "{more}");
        }
    }

    #[test]
    fn only_what_chooses_files_and_speeds_comes_without_a_question() {
        let places = r#"{"old_home": "/C/Users/ann", "home": "/all/anna", "aside": "/all/anna/From pc", "staying": [],
            "in_use": [], "is_doubted": false}"#;
        let profile = r#"
            home = 'x'
            Limit_Upload = '2MB'
            BEFORE = 'evil'
            passphrase-command = 'evil'
            [Backup]
            paths = ['C:\Users\ann']
            exclude_path = 'C:\Users\ann\Films'
            exclude = ['*.tmp', '/C/Users/ann/*/cache/']
            stdin-command = 'evil'
            [forget]
            keep-last = 1
        "#;
        let profile = Profile::parse(FORMER_PROFILE.as_ref(), profile).unwrap().into_table();
        let (plain, rest) = split(profile, &serde_json::from_str(places).unwrap(), &[]);
        let filters = "exclude = ['*.tmp', '/all/anna/*/cache/']\nexclude-path = ['/all/anna/Films']";
        assert_eq!(plain, format!("limit-upload = '2MB'\n[backup]\n{filters}").parse().unwrap());
        let commands =
            "before = 'evil'\npassphrase-command = 'evil'\nbackup.stdin-command = 'evil'\nforget.keep-last = 1";
        assert_eq!(rest, commands.parse().unwrap());
    }
}
