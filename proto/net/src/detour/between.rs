//! A rendezvous node's services: it introduces two peers that cannot dial each other, and knocks to test if a port is
//! open.
//!
//! A member reports and knocks at only addresses that it sees on its own direct connections. A summoned node sends
//! fewer bytes than the summons had, and all of this is rate-limited, so it cannot amplify a flood.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::peer::Peer;
use potluck_proto::wire;
use potluck_proto::wire::{Code, reply, request};
use tokio::time::{Instant, sleep, timeout};

use super::relay::party;
use super::routes::{Hop, may_name, parse_address};
use super::switch;
use crate::calls::exchange;
use crate::connection::dial;
use crate::connection::link::Link;
use crate::line::allowance::Allowance;
use crate::shared::Shared;
use crate::{CallError, Role};

/// The allowance of one node or vault: per second, and burst.
const FAVOURS: (u32, u32) = (64, 2048);

/// The cost of each call. A summons is cheap, so that one caller cannot exhaust its rendezvous node's allowance.
const SUMMONS: usize = 1;
const INTRODUCTION: usize = 4;
const KNOCKING: usize = 64;

/// Timeout of a summons and of a request to knock.
const DEADLINE: Duration = Duration::from_secs(3);

/// The pauses between three knocks, of which some may get lost or come too early.
const PAUSES: [Duration; 2] = [Duration::from_millis(150), Duration::from_millis(300)];

/// Most ports that are knocked at.
const PORTS: usize = 2;

/// Another member's findings about how this process can be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Witness {
    /// Where that member is.
    pub at: SocketAddr,
    /// Where it sees this process.
    pub sees: SocketAddr,
    /// Its knock arrived, from a port to which this process had sent nothing.
    pub came_in: bool,
}

/// Refuses strangers, relayed callers and callers over their allowance.
fn grant(shared: &Shared, link: &Link, cost: usize, to_devices: bool) -> Result<(), wire::Error> {
    if link.is_stranger() || link.caller().is_relayed() || !(to_devices || matches!(link.caller.role, Role::Node(_))) {
        return Err(wire::Error::new(Code::Forbidden, "this call is for members on a direct connection"));
    }
    let mut favours = shared.favours.lock();
    let now = Instant::now();
    let allowance = favours.entry(party(&link.caller)).or_insert_with(|| Allowance::new(FAVOURS, now));
    if allowance.take(cost, now) {
        Ok(())
    } else {
        Err(wire::Error::new(Code::Overloaded, "too many of these calls; come back later"))
    }
}

pub(crate) async fn introduce(
    shared: &Arc<Shared>,
    link: &Link,
    wish: wire::Introduce,
) -> Result<reply::Kind, wire::Error> {
    grant(shared, link, INTRODUCTION, true)?;
    let other =
        shared.pool().direct(wire::id("node", &wish.to)?).filter(|other| matches!(other.caller.role, Role::Node(_)));
    let other = other.ok_or_else(|| wire::Error::new(Code::NotFound, "it has no connection to that node"))?;
    let ends = [link, &other].map(|end| (end.caller(), end.hop()));
    let fresh = shared.token();
    let [here, there] = ends.each_ref().map(|(_, hop)| hop.address.to_string());
    let opened = shared.switch.relay.lock().open(ends, fresh, Instant::now());
    let circuit = opened.clone().unwrap_or(0);
    let summon = request::Kind::Summon(wire::Summon { address: here, token: wish.token, circuit });
    match exchange::over(shared, other, summon, DEADLINE).await {
        Ok(_) => Ok(reply::Kind::Introduced(wire::Introduced { address: there, circuit, refusal: opened.err() })),
        Err(error) => Err(wire::Error::new(Code::NotFound, format!("that node does not answer it: {error}"))),
    }
}

/// Punches a hole in this side's router for a dialler. If the knock arrives, it also shows the port to dial.
pub(crate) fn summon(shared: &Arc<Shared>, link: &Link, summon: &wire::Summon) -> Result<reply::Kind, wire::Error> {
    grant(shared, link, SUMMONS, false)?;
    let address =
        parse_address(&summon.address).ok_or_else(|| wire::Error::new(Code::BadRequest, "that is no address"))?;
    let relay = link.hop();
    if summon.circuit != 0 && shared.switch.routes.lock().add(relay, summon.circuit, Instant::now()).is_none() {
        return Err(wire::Error::new(Code::Overloaded, "too many relayed connections"));
    }
    let switch = shared.switch.clone();
    let knock = switch::knock(summon.token);
    if may_name(relay.address, address) {
        thrice(move || switch.send(Hop { address, local: None }, &knock, knock.len()));
    }
    Ok(reply::Kind::Summoned(wire::Summoned {}))
}

pub(crate) fn knock(shared: &Arc<Shared>, link: &Link, wish: &wire::Knock) -> Result<reply::Kind, wire::Error> {
    grant(shared, link, KNOCKING, false)?;
    let side =
        shared.side_door.get().ok_or_else(|| wire::Error::new(Code::Forbidden, "this process has no second port"))?;
    let seen_at = link.hop().address;
    let knock = switch::knock(wish.token);
    for port in wish.ports.iter().take(PORTS).filter_map(|port| u16::try_from(*port).ok()) {
        let side = side.clone();
        thrice(move || side(SocketAddr::new(seen_at.ip(), port), &knock));
    }
    Ok(reply::Kind::Knocked(wire::Knocked { seen_at: seen_at.to_string() }))
}

fn thrice(send: impl Fn() + Send + 'static) {
    send();
    tokio::spawn(async move {
        for pause in PAUSES {
            sleep(pause).await;
            send();
        }
    });
}

/// Has a member knock at these ports of this process's outside address.
pub(crate) async fn witness(shared: &Arc<Shared>, peer: &Peer, ports: &[u16]) -> Result<Witness, CallError> {
    let (link, _) = dial::connect(shared, peer, Instant::now() + DEADLINE).await?;
    let token = shared.token();
    let at = link.hop().address;
    let knock = shared.switch.listen(token);
    let wish = request::Kind::Knock(wire::Knock { token, ports: ports.iter().copied().map(u32::from).collect() });
    let sees = match exchange::over(shared, link, wish, DEADLINE).await? {
        reply::Kind::Knocked(knocked) => parse_address(&knocked.seen_at),
        _ => None,
    };
    let sees = sees.ok_or_else(|| CallError::BadReply("it names no address".into()))?;
    Ok(Witness { at, sees, came_in: timeout(2 * PAUSES.iter().sum::<Duration>(), knock).await.is_ok() })
}
