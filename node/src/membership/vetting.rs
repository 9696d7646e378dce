//! Notes when this node has first seen each machine, and tells the view which are no longer new.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::clocks::Stamp;
use potluck_proto::member::Arrivals;
use potluck_sys::durable;
use tokio::sync::watch;

use super::Membership;
use crate::context::NodeContext;
use crate::identity::ARRIVALS;

/// Longest and shortest time between two looks. A machine that was not seen yet counts as new.
const INTERVAL: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(2);

/// Runs until `stop` is set.
pub(crate) async fn run(ctx: Arc<NodeContext>, membership: Arc<Membership>, mut stop: watch::Receiver<bool>) {
    let folder = ctx.config.data.clone();
    let read = ctx.executor.run(move || crate::identity::arrivals(&folder)).await;
    let mut arrivals = read.map_err(io::Error::other).flatten().unwrap_or_else(|error| {
        tracing::warn!(%error, "the list of arrivals cannot be read: all machines are vetted anew");
        Arrivals::default()
    });
    let mut is_unsaved = false;
    let mut confirmed_ms = None;
    let mut views = membership.watch();
    loop {
        let view = membership.view();
        let now = membership.stamp(ctx.running_ms());
        // A node that has just joined does not know the others yet.
        let is_informed = membership.is_informed();
        is_unsaved |= is_informed && arrivals.follow(&view.table, now);
        // A clock that is in doubt for a while makes no machine new again.
        confirmed_ms = now.wall_ms.or(confirmed_ms);
        membership.set_aged(arrivals.aged(Stamp { wall_ms: confirmed_ms, ..now }));
        if is_unsaved {
            let bytes = arrivals.encode();
            let path = ctx.config.data.join(ARRIVALS);
            let saved = ctx.executor.run(move || durable::replace(&path, &bytes)).await;
            match saved.map_err(io::Error::other).flatten() {
                Ok(()) => is_unsaved = false,
                Err(error) => tracing::warn!(%error, "the list of arrivals cannot be saved: will retry"),
            }
        }
        let news = async {
            tokio::time::sleep(PAUSE).await;
            if is_informed {
                let _ = tokio::time::timeout(INTERVAL, views.wait_for(|new| new.digest != view.digest)).await;
            }
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = news => {}
        }
    }
}
