//! What `potluck join` and `leave` ask of a data folder. They may have to ask through `sudo`, so the answer is JSON.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use potluck_proto::wire::StatusReply;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{DONE, Operator, Own};
use crate::config::ConfigArgs;
use crate::identity::{self, Identity, IdentityError};

/// How long a node that has started may take to find another member.
const START: Duration = Duration::from_secs(20);

const PAUSE: Duration = Duration::from_millis(100);

/// Options of `about`.
#[derive(Debug, Args)]
pub struct AboutArgs {
    #[command(flatten)]
    own: Own,
    /// Wait until the node runs and reaches another member
    #[arg(long)]
    wait: bool,
}

/// The node in a data folder.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct About {
    /// Its cluster's id.
    pub cluster: String,
    /// It has the cluster's key.
    pub governs: bool,
    /// The bytes that its settings offer.
    pub capacity: Option<u64>,
    /// The address of its page.
    pub http: Option<SocketAddr>,
    /// The members that it reaches, and all members; `None` if it does not answer.
    pub members: Option<(u64, u64)>,
    /// It answers that it is leaving, or has left.
    pub leaves: bool,
}

async fn status(data: &Path) -> Option<StatusReply> {
    let operator = Operator::connect(data).ok()?;
    let status = operator.status().await.ok();
    operator.close().await;
    status
}

/// Prints an [`About`], or `null` if the folder holds no node.
pub(super) async fn about(AboutArgs { own: Own { data }, wait }: AboutArgs) -> anyhow::Result<u8> {
    let Some(cert) = identity::exists(&data)? else {
        say!("null");
        return Ok(DONE);
    };
    let config = ConfigArgs { data: Some(data.clone()), ..ConfigArgs::default() }.load()?;
    let (over, mut members, mut leaves) = (Instant::now() + START, None, false);
    // With `wait` the lock is not tried, as that could disturb a node that is starting.
    while wait || matches!(Identity::open(&data), Err(IdentityError::Locked(_))) {
        let status = status(&data).await;
        leaves = status.as_ref().is_some_and(|status| status.leaving || status.left);
        members = status.map(|status| (status.members_up, status.members));
        if !wait || leaves || members.is_some_and(|(up, all)| up >= all.min(2)) || Instant::now() >= over {
            break;
        }
        sleep(PAUSE).await;
    }
    let (cluster, governs) = (cert.cluster().to_string(), identity::governs(&data));
    let about = About { cluster, governs, capacity: config.capacity, http: config.http, members, leaves };
    say!("{}", serde_json::to_string(&about)?);
    Ok(DONE)
}
