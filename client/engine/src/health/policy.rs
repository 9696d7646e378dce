//! The table of all kinds of problems: how each affects the answer to "is the data safe?", and when and how urgently
//! the agent sends a notification. A test checks that manual/reference/problems.md matches this table, and `summary.rs`
//! describes each kind in a sentence.

use potluck_proto::notification::Urgency;
use potluck_proto::time_units::{DAY_MS, HOUR_MS};
use serde::{Deserialize, Serialize};

use crate::nightly::NotificationCause;

/// A scheduled backup is overdue after this time, which allows a computer to sleep through one night. The alert
/// `PotluckBackupOverdue` uses the same time.
pub(super) const OVERDUE_MS: u64 = 2 * DAY_MS;

/// The notification delay for a problem that offline nodes may explain. Until then, they are assumed to be asleep.
pub(super) const OFFLINE_NOTIFICATION_DELAY_MS: u64 = 4 * DAY_MS;

/// The best possible answer to "is the data safe?" while a problem lasts. `None` leaves the answer unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "all but `None` are named for an answer")]
pub enum Effect {
    None,
    Unknown,
    Careful,
    No,
}

/// How one kind of problem is treated.
#[derive(Debug, Clone, Copy)]
pub struct Policy {
    /// The kind's name for scripts.
    pub name: &'static str,
    /// How it affects the answer.
    pub(crate) effect: Effect,
    /// How long it must have lasted before a notification is sent.
    pub(crate) wait_ms: u64,
    /// The interval at which the notification is repeated.
    pub reminder_ms: u64,
    /// The notification's priority.
    pub urgency: Urgency,
    /// Whether the agent's ping to a monitoring service reports a failure once `wait_ms` has passed.
    pub(crate) fails_ping: bool,
    /// The topic of its notification. Problems with the same cause share one notification.
    pub(crate) cause: NotificationCause,
    /// Its name in the `concerns` of `status --json`, which lists the problems that worsen the answer although the
    /// nodes cannot see them. The nodes' own verdicts, and kinds without an effect, have none.
    pub(crate) concern: Option<&'static str>,
}

// Defines `ProblemKind` and its method `policy` from the rows below.
macro_rules! table {
    ($($kind:ident $name:literal $effect:ident $hours:literal $days:literal $urgency:ident $fails_ping:literal
       $cause:ident $concern:expr;)*) => {
        /// A kind of problem. The variants are ordered from worst to least serious.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[expect(missing_docs, reason = "manual/reference/problems.md describes them")]
        pub enum ProblemKind {
            $(#[serde(rename = $name)] $kind,)*
        }

        impl ProblemKind {
            /// Every kind, worst first.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Returns this kind's row of the table.
            #[must_use]
            pub fn policy(self) -> Policy {
                match self {
                    $(Self::$kind => Policy {
                        name: $name,
                        effect: Effect::$effect,
                        wait_ms: HOUR_MS.saturating_mul($hours),
                        reminder_ms: DAY_MS.saturating_mul($days),
                        urgency: Urgency::$urgency,
                        fails_ping: $fails_ping,
                        cause: NotificationCause::$cause,
                        concern: $concern,
                    },)*
                }
            }
        }
    };
}

// The columns are the fields of `Policy`. `wait` is in hours: 1 lets a computer catch up after waking, 6 gives repair
// time to work, and 24 outlasts a day with a wrong clock. `reminder` is in days. Older versions keyed the agent's file
// `agent.told` by cause, so each of their causes must also be the name of a kind.
table! {
//  kind        name          effect   wait  reminder  urgency  ping   cause     concern
    No          "no"          No       0     7         Urgent   true   No        None;
    Lost        "lost"        No       0     7         Urgent   true   No        Some("lost");
    Careful     "careful"     Careful  6     7         High     false  Careful   None;
    Unknown     "unknown"     Unknown  96    7         High     false  Careful   None;
    Unread      "unread"      Careful  6     7         High     false  Careful   Some("unread");
    Ended       "ended"       Careful  0     7         Urgent   true   Careful   Some("ended");
    Theft       "theft"       Careful  0     7         Urgent   true   Deleted   Some("deleted");
    Emptied     "emptied"     Careful  6     7         High     false  Careful   Some("deleted");
    Damaged     "damaged"     Careful  0     7         Urgent   true   Upkeep    Some("failed");
    Replaced    "replaced"    Careful  0     365       Normal   false  Replaced  Some("unsaved");
    Failing     "failing"     Careful  1     7         High     true   Failed    Some("overdue");
    Overdue     "overdue"     Careful  1     7         High     false  Overdue   Some("overdue");
    Stopped     "stopped"     Careful  24    30        Normal   false  Overdue   Some("overdue");
    Failed      "failed"      Careful  0     7         High     true   Failed    Some("failed");
    Postponed   "postponed"   Careful  48    7         High     false  Overdue   Some("failed");
    Settings    "settings"    Careful  0     7         High     false  Upkeep    Some("failed");
    Choices     "choices"     Careful  0     7         High     false  Careful   Some("failed");
    Disk        "disk"        Careful  0     7         High     true   Failed    Some("gap");
    Full        "full"        Careful  0     7         High     true   Room      Some("gap");
    Rotten      "rotten"      Careful  0     7         High     false  Rotten    Some("gap");
    LeftOut     "left-out"    Careful  0     30        High     false  LeftOut   Some("gap");
    Twin        "twin"        Careful  0     7         High     false  Careful   Some("twin");
    Recovery    "recovery"    Careful  6     7         High     false  Careful   Some("recovery");
    Staged      "staged"      Careful  6     7         High     false  Careful   Some("staged");
    Gateway     "gateway"     Careful  6     7         High     false  Careful   Some("gateway");
    Timer       "timer"       Careful  6     7         High     false  Careful   Some("timer");
    Unsaved     "unsaved"     Careful  96    30        Normal   false  Overdue   Some("unsaved");
    Quorum      "quorum"      Careful  96    7         High     false  Careful   Some("quorum");
    Clock       "clock"       Careful  0     7         Normal   false  Upkeep    Some("failed");
    Upkeep      "upkeep"      Careful  0     7         Normal   false  Upkeep    Some("failed");
    Stalled     "stalled"     Careful  6     7         Normal   false  Careful   Some("failed");
    Stolen      "stolen"      None     0     3         Urgent   false  Club      None;
    Deleted     "deleted"     None     0     7         Urgent   false  Deleted   None;
    Shrunk      "shrunk"      None     0     30        High     false  Shrunk    None;
    Recovered   "recovered"   None     0     30        High     false  Recovered None;
    Altered     "altered"     None     0     365       High     false  Rotten    None;
    Conflict    "conflict"    None     0     365       High     false  Careful   None;
    Erased      "erased"      None     0     365       High     false  LeftOut   None;
    Cache       "cache"       None     0     365       High     false  LeftOut   None;
    NodeDown    "node-down"   None     6     7         High     false  Careful   None;
    NodeDisk    "node-disk"   None     0     7         High     false  Careful   None;
    NodeSpace   "node-space"  None     24    90        Normal   false  Club      None;
    Dht         "dht"         None     0     365       Normal   false  Club      None;
    Room        "room"        None     0     7         High     false  Room      None;
    Thinning    "thinning"    None     0     7         High     false  Thinning  None;
    Adopted     "adopted"     None     0     21        Normal   false  Adopted   None;
    Unpruned    "unpruned"    None     96    365       Normal   false  Unpruned  None;
    Catalog     "catalog"     None     6     30        Normal   false  Upkeep    None;
    Mount       "mount"       None     0     365       Normal   false  LeftOut   None;
    Behind      "behind"      None     96    30        Normal   false  Club      None;
    Absent      "absent"      None     0     14        Normal   false  Club      None;
    LessRoom    "less-room"   None     24    365       Normal   false  Club      None;
    Spaceless   "spaceless"   None     96    30        Normal   false  Club      None;
    Unrepaired  "unrepaired"  None     96    90        Normal   false  Club      None;
    Inviter     "inviter"     None     96    90        Normal   false  Club      None;
    Scheme      "scheme"      None     240   365       Normal   false  Club      None;
    Departed    "departed"    None     720   90        Normal   false  Club      None;
    Outdated    "outdated"    None     720   365       Normal   false  Club      None;
    Sheet       "sheet"       None     0     30        Normal   false  Sheet     None;
    Friend      "friend"      None     0     7         Normal   false  Friend    None;
    Joined      "joined"      None     0     30        Normal   false  Joined    None;
    Words       "words"       None     24    30        Normal   false  Words     None;
    Copy        "copy"        None     24    30        Normal   false  Copy      None;
    Version     "version"     None     0     365       Normal   false  Version   None;
}

impl ProblemKind {
    /// Whether this is a minor problem. It may come and go without a new notification before its reminder is due, and
    /// it does not delay the notification "all is well again".
    pub(super) fn is_minor(self) -> bool {
        self.policy().effect == Effect::None
            || matches!(self, Self::Full | Self::LeftOut | Self::Stopped | Self::Replaced)
    }
}
