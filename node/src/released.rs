//! The paths that released versions had, for programs that were written against them. Nothing here uses them.
//!
//! Each module below lists what the module of that name has lost, and that module passes the list on. Four
//! modules still use what they have lost, and a list would clash with their imports: `config`, `node`, `swim` and
//! `audit` re-export it themselves.

pub(crate) mod root {
    pub use potluck_proto::durable;

    pub use crate::core::capacity;
    pub use crate::membership::{gate, import, invites, join};
    pub use crate::monitoring::{http, overview, page};
    pub use crate::network::{mapping, reach, route};
    pub use crate::upkeep::trash;
    pub use crate::vaults::{endings, heads, parcels, quota, sweeps};
}

pub(crate) mod cli {
    pub use crate::cli::invite::InviteArgs;
}

pub(crate) mod membership {
    pub use crate::network::rival;
    pub use crate::repair::absence;
}

pub(crate) mod monitoring {
    pub use crate::metrics;
}

pub(crate) mod repair {
    pub use crate::policy as decide;
    pub use crate::policy::{
        agenda, budget, census, counts, excess, failed_audits, grace, ledger, locations, moves, plan, queue, reason,
        refusals, rota, scores, situation,
    };

    #[doc(hidden)]
    pub mod act {
        pub use crate::repair::{absence, audit, survey};
    }

    #[doc(hidden)]
    pub mod disproved {
        pub use crate::policy::failed_audits::FailedAudits as Disproved;
    }

    #[doc(hidden)]
    pub mod inventory {
        pub use crate::policy::locations::{Judgement, Locations as Inventory};
    }

    #[doc(hidden)]
    pub mod patience {
        pub use crate::policy::budget::{background_cost, shard_cost, stretch};
        pub use crate::policy::grace::{SILENCE_PATIENCE, Seen, UPLOAD_PATIENCE, Urgency, nap, silent, takeover, wait};
    }

    #[doc(hidden)]
    pub mod tally {
        pub use potluck_proto::verdict::SPARES;

        pub use crate::policy::counts::Counts as Tally;
    }
}

pub(crate) mod sweeps {
    pub use crate::upkeep::sweeping::run;
}

pub(crate) mod upkeep {
    pub use crate::core::capacity;
    pub use crate::upkeep::trash::run as trash;
}
