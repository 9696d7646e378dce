//! The table of all kinds of problems. A test holds the table in manual/reference/problems.md to it.

use potluck_proto::notice::Urgency;
use serde::{Deserialize, Serialize};

use crate::nightly::{Cause, DAY_MS, HOUR_MS};

/// A scheduled backup is overdue after this time, as a computer may sleep through one night. The alert
/// `PotluckBackupOverdue` waits as long.
pub(super) const OVERDUE_MS: u64 = 2 * DAY_MS;

/// A problem that absent machines may explain waits this long for its notice. Until then they only sleep.
pub(super) const ABSENCE_MS: u64 = 4 * DAY_MS;

/// The best answer that "is the data safe?" can have while a problem lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "all but `None` are named for an answer")]
pub enum Effect {
    None,
    Unknown,
    Careful,
    No,
}

/// What follows from a kind of problem.
#[derive(Debug, Clone, Copy)]
pub struct Policy {
    /// The kind's name for scripts.
    pub name: &'static str,
    /// What it does to the answer.
    pub effect: Effect,
    /// For how long it must have been seen before its notice goes out.
    pub wait_ms: u64,
    /// The time between two notices.
    pub reminder_ms: u64,
    /// How much its notice may disturb.
    pub urgency: Urgency,
    /// Whether the ping reports a failure once the wait is over.
    pub fails_ping: bool,
    /// The cause under which it is told.
    pub cause: Cause,
    /// Its name among the `concerns` of a status. The nodes' own verdicts have none, nor has a kind without effect.
    pub concern: Option<&'static str>,
}

macro_rules! table {
    ($($kind:ident $name:literal $effect:ident $hours:literal $days:literal $urgency:ident $fails_ping:literal
       $cause:ident $concern:expr;)*) => {
        /// A kind of problem. The worst comes first.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[expect(missing_docs, reason = "manual/reference/problems.md describes them")]
        pub enum ProblemKind {
            $(#[serde(rename = $name)] $kind,)*
        }

        impl ProblemKind {
            /// Every kind, the worst first.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Its row of the table.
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
                        cause: Cause::$cause,
                        concern: $concern,
                    },)*
                }
            }
        }
    };
}

// The wait is in hours: 1 lets a computer that wakes catch up, 6 lets repair work, and 24 outlasts a day with a wrong
// clock. The reminder is in days. Each released cause is also the name of a kind, so a released `agent.told` opens.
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
    /// A lesser problem may come and go, and is told no more often than its reminder. It does not hold back "all is
    /// well again".
    pub(super) fn is_lesser(self) -> bool {
        self.policy().effect == Effect::None
            || matches!(self, Self::Full | Self::LeftOut | Self::Stopped | Self::Replaced)
    }
}
