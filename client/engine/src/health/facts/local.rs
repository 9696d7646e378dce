//! What this computer knows without asking anybody.

use std::collections::BTreeMap;
use std::path::PathBuf;

use potluck_proto::id::DeviceId;

use crate::health::dismissals::Dismissals;
use crate::health::policy::ProblemKind;
use crate::local::choices::Choices;
use crate::local::copies::Copies;
use crate::local::erasures::Erasures;
use crate::local::home::VaultFolder;
use crate::local::lineage::Lineage;
use crate::local::omissions::Omissions;
use crate::local::recovery;
use crate::local::recovery::RecoveryStanding;
use crate::nightly::{AgentFile, Hold, Journal, Record, Settings, waits_for_first_friend};
use crate::session::access::phrase_check;
use crate::vault::gaps::{Gap, GapKind, Gaps};

/// The facts in a vault's folder. Times are milliseconds since 1970.
#[derive(Default)]
pub struct LocalFacts {
    /// The agent's runs, if it looks after this vault.
    pub journal: Option<Journal>,
    /// What the agent waits for.
    pub hold: Option<Hold>,
    /// The agent is at work on this vault.
    pub is_working: bool,
    /// The agent cannot write its own files.
    pub is_disk_full: bool,
    /// The cluster was to be asked, with a key that is at hand.
    pub has_asked: bool,
    /// This machine's node does not run, and `join` can start it.
    pub can_start_node: bool,
    /// When the agent first saw each kind of problem that it still sees.
    pub first_seen_ms: BTreeMap<ProblemKind, u64>,
    pub(crate) nightly_profile: PathBuf,
    /// Why the agent's settings cannot be read.
    pub(crate) settings_flaw: Option<String>,
    /// The files with the member's decisions that cannot be read, each with what it held.
    pub(crate) lost_decisions: Vec<(PathBuf, &'static str)>,
    pub(crate) recovery: Option<RecoveryStanding>,
    pub(crate) is_shutting_out: bool,
    pub(crate) waits_for_first_friend: bool,
    pub(crate) lineage: Lineage,
    pub(crate) words_checked_ms: Option<u64>,
    pub(crate) dismissals: Dismissals,
    pub(crate) copies: Copies,
    /// The mounts that the last run has not entered, unless the member has accepted that.
    pub(crate) omitted_mounts: Vec<String>,
    /// The folders that the nightly backup leaves out for their kind, each with that kind's name.
    pub omitted_folders: BTreeMap<String, String>,
    /// The remarks of the last run.
    pub(crate) remarks: Gaps,
    /// This program's version, and what each member says that it runs.
    pub(crate) version: String,
    pub(crate) members_versions: Vec<String>,
}

impl LocalFacts {
    /// Reads them.
    #[must_use]
    pub fn of(vault: &VaultFolder) -> Self {
        let settings = Settings::read(vault);
        // A slip in the settings does not stop the agent.
        let has_agent = settings.as_ref().map_or(true, |it| it.as_ref().is_some_and(|it| it.enabled));
        let mut journal = Journal::read(vault);
        let choices = Choices::of(vault);
        journal.gaps = choices.apply(&journal.gaps);
        let mounts = journal.gaps.all().iter().filter(|gap| has_agent && gap.kind == GapKind::Mount);
        let judged = mounts.map(|gap| choices.judge(Gap { accepted: false, ..gap.clone() }));
        let omitted_mounts = judged.filter(|gap| !gap.accepted).map(|gap| gap.path).collect();
        let table = vault.known_members();
        let decisions = [
            (vault.unreadable_state::<Copies>(), "which copies it should update"),
            (vault.unreadable_state::<Choices>(), "which gaps you have accepted, and whether to keep all backups"),
            (vault.unreadable_state::<Erasures>(), "what is left to do of an erasure"),
        ];
        Self {
            remarks: if has_agent { choices.apply(&journal.gaps.remarks()) } else { Gaps::default() },
            journal: has_agent.then_some(journal),
            nightly_profile: vault.nightly_profile(),
            settings_flaw: settings.err().map(|why| why.to_string()),
            lost_decisions: decisions.into_iter().filter_map(|(path, held)| Some((path?, held))).collect(),
            recovery: recovery::recovery_standing(vault),
            is_shutting_out: recovery::shut_out_file(vault).exists(),
            waits_for_first_friend: waits_for_first_friend(vault),
            lineage: Lineage::of(vault),
            words_checked_ms: phrase_check::words_checked_ms(vault),
            dismissals: Dismissals::of(vault),
            copies: Copies::of(vault),
            omitted_mounts,
            omitted_folders: vault.read_state::<Omissions>().unwrap_or_default().0,
            version: env!("CARGO_PKG_VERSION").into(),
            members_versions: table.iter().flat_map(|it| it.members().map(|record| record.software.clone())).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn is_recovering(&self) -> bool {
        self.recovery.as_ref().is_some_and(|it| it.ended_ms.is_none())
    }
}

/// A profile that is to run every day.
#[derive(Debug, Default)]
pub struct ScheduledBackup {
    /// Its file.
    pub profile: PathBuf,
    /// It is the one that `join` has set up.
    pub is_nightly: bool,
    /// The device that it backs up with.
    pub device: Option<DeviceId>,
    /// That device is the nightly one, and the vault has revoked it.
    pub is_revoked: bool,
    /// `None` until it has run.
    pub record: Option<Record>,
    /// Why the profile cannot be run.
    pub flaw: Option<String>,
    /// The name of its timer, if that is installed and does not run.
    pub dead_timer: Option<String>,
    /// The agent is to run it, and does not run.
    pub lacks_agent: bool,
    /// It waits until a lost computer's files are back.
    pub awaits_recovery: bool,
}
