//! Maintains this node's own signed record in the member table: its addresses, its capacity, and whether it is leaving.
//!
//! Each renewal raises the record's *generation*, and gossip then spreads it. The record also has an *incarnation*
//! (`start_count`), which rises when the node restarts or loses shards. A new incarnation makes peers ask again which
//! shards the node holds. A *rival* is another process that runs with this node's key.
//!
//! A departure has three stages:
//!
//! 1. The record says `leaving`, and the node hands its shards to others. The operator can still cancel.
//! 2. Once the node is empty, the record says `left`. That is final.
//! 3. Once enough peers know that, the task in `farewell` sets `has_left`.
//!
//! `offered_space` computes the capacity and the fill level that the record publishes.

mod capacity;
pub(crate) mod farewell;
mod offered_space;
mod uptime;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use potluck_proto::member::{ADDRESS_LIMIT, MemberRecord, MemberStatus};
use potluck_proto::sync::Mutex;
use potluck_sys::durable;

use self::capacity::{CapacityLimiter, MeasuredCapacity};
use self::uptime::UptimeMeter;
use super::{Membership, View};
use crate::context::{NodeContext, SOFTWARE, Subsystem};
use crate::identity::RUNNING_TIME_FILE;
use crate::store::segments::SegmentStore;

/// The reason why a node signs a new record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// Something in the record has changed.
    Change,
    /// The node has started, has lost shards, or must supersede a record that this process did not sign.
    NewIncarnation,
    /// The leaving node is empty, so the new record says `left`, unless the departure was cancelled first.
    Left,
    /// The operator cancels the departure. That is ignored if the record already says `left`.
    Stay,
}

/// Adds the addresses that the router has mapped for this node to a list of addresses.
pub(crate) type AddMappedAddresses = Box<dyn Fn(Vec<SocketAddr>) -> Vec<SocketAddr> + Send + Sync>;

/// The state from which this node's next record is built.
pub(crate) struct OwnRecord {
    ctx: Arc<NodeContext>,
    membership: Arc<Membership>,
    store: Arc<SegmentStore>,
    add_mapped_addresses: AddMappedAddresses,
    uptime: UptimeMeter,
    /// The capacity that was derived from the free space. Only used if none is configured. The lock is held while the
    /// value is saved.
    measured_capacity: std::sync::Mutex<Option<MeasuredCapacity>>,
    /// Limits a configured capacity to what the disk can hold.
    capacity_limiter: Mutex<CapacityLimiter>,
    /// The capacity in bytes that the operator has set since the start. It overrides the one in the settings.
    capacity_override: Mutex<Option<u64>>,
    is_leaving: AtomicBool,
    /// The node has left, and enough peers know that.
    has_left: AtomicBool,
}

impl Subsystem for OwnRecord {
    fn context(&self) -> &NodeContext {
        &self.ctx
    }
}

impl OwnRecord {
    /// Loads the saved capacity and uptime from the data folder.
    pub(crate) fn open(
        ctx: Arc<NodeContext>,
        membership: Arc<Membership>,
        store: Arc<SegmentStore>,
        add_mapped_addresses: AddMappedAddresses,
    ) -> io::Result<Self> {
        Ok(Self {
            measured_capacity: MeasuredCapacity::read(&ctx.config.data)?.into(),
            uptime: UptimeMeter::open(&ctx.config.data)?,
            capacity_limiter: Mutex::default(),
            capacity_override: Mutex::default(),
            is_leaving: AtomicBool::new(is_marked_leaving(&membership.view())),
            has_left: AtomicBool::new(false),
            ctx,
            membership,
            store,
            add_mapped_addresses,
        })
    }

    /// Returns whether the node is leaving the cluster.
    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    /// Returns whether the node has left and its peers know that, so that it may be switched off.
    pub(crate) fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }

    /// Publishes that the node is leaving, which takes it off the ring.
    pub(crate) async fn start_leaving(self: &Arc<Self>) -> io::Result<()> {
        self.is_leaving.store(true, Ordering::Relaxed);
        let renewed = self.blocking(|record| record.renew(Renewal::Change)).await.flatten();
        renewed.inspect_err(|_| self.reset_leaving())
    }

    /// Publishes that the node stays, unless it has left already. If that ends a departure, `on_departure_cancelled`
    /// runs before the node counts as staying, so that the caller can prepare for its return to the ring.
    pub(crate) async fn cancel_leaving(
        self: &Arc<Self>,
        on_departure_cancelled: impl FnOnce() + Send + 'static,
    ) -> io::Result<()> {
        let renewed =
            self.blocking(|record| record.sign_and_publish(Renewal::Stay, on_departure_cancelled)).await.flatten();
        renewed.inspect_err(|_| self.reset_leaving())
    }

    /// Makes the flag agree with the published record again, after a renewal has failed.
    fn reset_leaving(&self) {
        self.is_leaving.store(is_marked_leaving(&self.membership.view()), Ordering::Relaxed);
    }

    /// Signs and publishes a new record. After an error the old one stays in force. Blocks on the disk.
    pub(crate) fn renew(&self, reason: Renewal) -> io::Result<()> {
        self.sign_and_publish(reason, || {})
    }

    /// Does the work of `renew` and `cancel_leaving`.
    fn sign_and_publish(&self, reason: Renewal, on_departure_cancelled: impl FnOnce()) -> io::Result<()> {
        let addresses = self.addresses();
        let capacity = self.capacity_to_publish()?;
        // A rival's record has its own incarnation, which the new record must exceed.
        let is_new_incarnation = reason == Renewal::NewIncarnation || self.membership.rival_record().is_some();
        self.membership.renew_own_record(|old| {
            let left = self.resolve_departure(reason, old.is_some_and(|old| old.left), on_departure_cancelled);
            MemberRecord {
                cert: self.ctx.identity.cert.clone(),
                // `Membership::renew_own_record` sets the generation.
                generation: 0,
                start_count: old.map_or(0, |old| old.start_count) + u64::from(is_new_incarnation),
                addresses: (self.add_mapped_addresses)(addresses),
                capacity,
                left,
                leaving: self.is_leaving(),
                full: self.store.is_full(),
                used_sixteenths: self.fill_level(old.map(|old| old.used_sixteenths), capacity),
                software: SOFTWARE.into(),
            }
        })
    }

    /// Returns whether the new record says that the node has left. `had_left` is what the old record says.
    ///
    /// For `Renewal::Stay` it also clears `is_leaving`, unless the node has left. If `Left` and `Stay` race, the first
    /// wins, because renewals are serialized.
    fn resolve_departure(&self, reason: Renewal, had_left: bool, on_departure_cancelled: impl FnOnce()) -> bool {
        let is_leaving_complete = reason == Renewal::Left && self.is_leaving();
        let is_departure_final = is_leaving_complete || had_left;
        if reason == Renewal::Stay && !is_departure_final {
            if self.is_leaving() {
                on_departure_cancelled();
            }
            self.is_leaving.store(false, Ordering::Relaxed);
        }
        is_departure_final
    }

    /// Renews the record if it is out of date. Blocks on the disk.
    pub(crate) fn refresh(&self) -> io::Result<()> {
        // A rival's record is superseded by the task in `network::rival`, at a limited rate.
        let is_due = self.is_stale()? && self.membership.rival_record().is_none();
        let renewed = if is_due { self.renew(Renewal::Change) } else { Ok(()) };
        if renewed.is_err() {
            // The disk may be completely full. Peers must still learn that and stop sending shards, so publish without
            // saving.
            self.membership.renew_capacity_unsaved(self.capacity_to_publish()?, self.store.is_full());
        }
        renewed
    }

    /// Returns whether the published record no longer matches the node's state.
    fn is_stale(&self) -> io::Result<bool> {
        let view = self.membership.view();
        let Some(record) = view.table.record(&view.me) else { return Ok(true) };
        Ok(record.full != self.store.is_full()
            || record.addresses != (self.add_mapped_addresses)(self.addresses())
            || record.capacity != self.capacity_to_publish()?
            || record.used_sixteenths != self.fill_level(Some(record.used_sixteenths), record.capacity)
            || is_declared_lost(&view))
    }

    /// Saves the total time for which this node has ever run, and updates `uptime_percent` from it. Blocks on the disk.
    pub(crate) fn save_running_time(&self) -> io::Result<()> {
        let running_ms = self.ctx.running_ms();
        durable::replace(&self.ctx.identity.folder.join(RUNNING_TIME_FILE), &running_ms.to_le_bytes())?;
        self.uptime.sample(self.ctx.now_ms(), running_ms)
    }

    /// Returns the percentage of the time in which this node runs, or `None` during its first week.
    pub(crate) fn uptime_percent(&self) -> Option<u8> {
        self.uptime.percent()
    }

    /// Returns this node's addresses: the configured ones, and then the discovered ones.
    ///
    /// Both kinds are needed: not every router lets its own LAN use the public address, and a provider may change it.
    fn addresses(&self) -> Vec<SocketAddr> {
        let view = self.membership.view();
        let configured = &self.ctx.config.advertise;
        let published = view.table.record(&view.me).map_or(&[][..], |record| &record.addresses);
        let discovered_before =
            Vec::from_iter(published.iter().filter(|address| !configured.contains(address)).copied());
        let peer_count = view.ring.len().saturating_sub(1);
        // Peers report at which address they see this node, and `peer_count` decides how many of them must agree.
        // While no peer reports the router's address, it is taken from `discovered_before`.
        let mut discovered = self.membership.public_addresses.addresses(
            self.ctx.endpoint.local_address(),
            peer_count,
            &discovered_before,
        );
        if !configured.is_empty() {
            // Beside configured addresses, loopback is of no use. Neither is a discovered address that has the IP of a
            // configured one, whose port the operator has chosen.
            discovered.retain(|address| {
                !address.ip().is_loopback() && configured.iter().all(|known| known.ip() != address.ip())
            });
        }
        configured.iter().copied().chain(discovered).take(ADDRESS_LIMIT).collect()
    }
}

fn is_marked_leaving(view: &View) -> bool {
    view.table.record(&view.me).is_some_and(|record| record.leaving)
}

/// Returns whether the member table declares this node lost. A record of a higher generation revokes that.
pub(crate) fn is_declared_lost(view: &View) -> bool {
    view.table.status(&view.me) == Some(MemberStatus::Lost)
}
