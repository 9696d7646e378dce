//! How stripes get on a roll: writers name them with their heads, and head replicas pass them on to each other.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::wire::{self, Code, reply, request};

use super::Enrolled;
use crate::core::Core;
use crate::membership::View;
use crate::repair::act::poll::ASK_DEADLINE;
use crate::store::VaultTag;

/// How long heads wait for their roll. The replica that has asked for them waits five seconds.
const HEAD_START: Duration = Duration::from_secs(1);

/// Puts those of `stripes` on a vault's roll that no sweep has condemned.
pub(crate) async fn enroll(core: &Arc<Core>, vault: VaultId, mut stripes: Vec<Enrolled>) -> Result<(), wire::Error> {
    stripes.retain(|it| !core.sweeps.has_dropped(&vault, &it.stripe, it.sweep));
    if stripes.is_empty() {
        return Ok(());
    }
    let added = core.blocking(move |core| {
        // The margin must cover a stripe before it counts as acknowledged.
        let (tag, view) = (VaultTag::from(&vault), core.membership.view());
        for it in stripes.iter().filter(|it| !core.rolls.has(tag, &it.stripe)) {
            if let Some(held) = core.store.held(&it.stripe).first().filter(|held| held.vault == tag && !held.complete) {
                core.overview.arrivals.acknowledged(it.stripe, held.scheme, it.spare, &view);
            }
        }
        core.rolls.add(tag, stripes);
    });
    added.await.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))
}

/// Answers another replica, or a device.
pub(crate) async fn answer(
    core: &Arc<Core>,
    replica: Option<NodeId>,
    call: wire::Enroll,
) -> Result<wire::EnrollReply, wire::Error> {
    let (vault, stripes) = (wire::id("vault", &call.vault)?, Enrolled::read(&call.stripes)?);
    if core.membership.view().table.vault(&vault).is_none() {
        return Err(wire::Error::new(Code::NotFound, format!("vault {} is not known here", vault.short())));
    }
    let tag = VaultTag::from(&vault);
    enroll(core, vault, stripes.clone()).await?;
    if call.lacking {
        let is_held = |stripe: &StripeId| core.store.held(stripe).iter().any(|held| held.vault == tag);
        stripes.iter().map(|it| it.stripe).filter(is_held).for_each(|stripe| core.alerts.add(stripe));
        core.rolls.doubt(tag, stripes.iter().map(|it| it.stripe));
    }
    let own = if call.sums.is_empty() { Vec::new() } else { core.rolls.sums(tag) };
    let differing = (0..).zip(own.iter().zip(&call.sums)).filter(|(_, (own, theirs))| own != theirs);
    if let Some(replica) = replica.filter(|_| !own.is_empty() && own == call.sums) {
        core.rolls.agree(tag, replica, false);
    }
    let is_whole = core.rolls.called.borrow().as_ref().is_some_and(|called| called.is_sure);
    Ok(wire::EnrollReply { differing: differing.map(|(first, _)| first).collect(), is_whole })
}

/// Fills the roll of a replica that is about to get newer heads. If this node then lost its disk, nobody else might
/// miss their stripes. What does not arrive in time follows with the next comparison.
pub(crate) async fn tell_ahead(core: &Core, node: NodeId, vault: VaultId) {
    let view = core.membership.view();
    if view.head_list(&vault).contains(&node) {
        let sums = core.rolls.sums(VaultTag::from(&vault));
        _ = tokio::time::timeout(HEAD_START, tell(core, &view, node, vault, sums)).await;
    }
}

/// Sends a node those parts of a vault's roll in which its own differs from these `sums`. `None` if it is silent.
pub(super) async fn tell(core: &Core, view: &View, node: NodeId, vault: VaultId, sums: Vec<u64>) -> Option<()> {
    let peer = view.peer(&node)?;
    let send = |stripes, sums| {
        let call = wire::Enroll { vault: Bytes::copy_from_slice(vault.as_bytes()), stripes, sums, lacking: false };
        core.endpoint.call(&peer, request::Kind::Enroll(call), Vec::new(), ASK_DEADLINE)
    };
    let wire::EnrollReply { differing, is_whole } = match send(Vec::new(), sums).await {
        Ok((reply::Kind::Enroll(reply), _)) => reply,
        // An older node keeps no rolls.
        Err(error) if error.code() == Some(Code::BadRequest) => wire::EnrollReply::default(),
        _ => return None,
    };
    if differing.is_empty() {
        core.rolls.agree(VaultTag::from(&vault), node, is_whole);
    }
    let mut differs = [false; 256];
    differing.into_iter().filter_map(|first| u8::try_from(first).ok()).for_each(|it| differs[usize::from(it)] = true);
    let mut after = None;
    while differs.contains(&true) {
        let page = core.rolls.page(VaultTag::from(&vault), after, wire::HAVE_LIMIT);
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        let lacking = page.iter().filter(|(stripe, _)| differs[usize::from(stripe.0[0])]);
        let stripes: Vec<_> = lacking.map(|(stripe, entry)| entry.to_wire(stripe)).collect();
        if !stripes.is_empty() {
            send(stripes, Vec::new()).await.ok()?;
        }
    }
    Some(())
}
