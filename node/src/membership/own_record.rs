//! What a node says of itself in the member table: its addresses, its capacity, and whether it is leaving.

pub mod capacity;
pub(crate) mod uptime;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use potluck_proto::member::{ADDRESS_LIMIT, MemberRecord, Standing};

use self::capacity::{Announced, OfferCap};
use crate::core::{Core, SOFTWARE};
use crate::membership::View;
use crate::store::segments::disk::{STORE_FOLDER, shelves};

/// Why a node signs a new record of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// It has started, which begins a new life.
    Start,
    /// Something in the record has changed.
    Change,
    /// Peers know a record or a life of this node that this process did not make, or shards that it has lost.
    Outdo,
    /// It is empty and has left for good, unless its leave was called off meanwhile.
    Left,
    /// Its leave is called off, unless it has left meanwhile.
    Stay,
}

/// What goes into the node's next record.
pub(crate) struct OwnRecord {
    announced: Mutex<Option<Announced>>,
    cap: Mutex<OfferCap>,
    /// The bytes that the operator has offered since the start. They take the place of the setting.
    offered: Mutex<Option<u64>>,
    leaving: AtomicBool,
    /// The node has left, and its peers know.
    left: AtomicBool,
}

impl OwnRecord {
    pub(crate) fn open(folder: &Path, view: &View) -> std::io::Result<Self> {
        Ok(Self {
            announced: Mutex::new(Announced::read(folder)?),
            cap: Mutex::default(),
            offered: Mutex::default(),
            leaving: AtomicBool::new(view.table.record(&view.me).is_some_and(|record| record.leaving)),
            left: AtomicBool::new(false),
        })
    }
}

impl Core {
    /// Whether the node is leaving the cluster.
    #[must_use]
    pub fn leaving(&self) -> bool {
        self.record.leaving.load(Ordering::Relaxed)
    }

    /// Notes that enough peers know that the node has left.
    pub(crate) fn note_left(&self) {
        self.record.left.store(true, Ordering::Relaxed);
    }

    /// Whether the node has left and its peers know, so that it may be switched off.
    #[must_use]
    pub fn left(&self) -> bool {
        self.record.left.load(Ordering::Relaxed)
    }

    /// Starts leaving: the node goes off the ring, so all its shards become surplus and move away.
    pub async fn leave(self: &Arc<Self>) -> std::io::Result<()> {
        self.record.leaving.store(true, Ordering::Relaxed);
        self.renew_course(Renewal::Change).await?;
        // It may now free what the others have freed while it was away. The next check for that could be hours off.
        self.membership.view().table.vaults().for_each(|cert| self.live_sets.tell(cert.vault(), u64::MAX));
        Ok(())
    }

    /// Calls the leave off: the node goes back on the ring. Returns false if it has left already.
    pub async fn stay(self: &Arc<Self>) -> std::io::Result<bool> {
        self.renew_course(Renewal::Stay).await.map(|()| !self.leaving())
    }

    /// Publishes whether this node is leaving. After an error it goes on as its record says.
    async fn renew_course(self: &Arc<Self>, why: Renewal) -> std::io::Result<()> {
        self.blocking(move |core| core.renew_record(why)).await.flatten().inspect_err(|_| {
            let view = self.membership.view();
            self.record
                .leaving
                .store(view.table.record(&view.me).is_some_and(|record| record.leaving), Ordering::Relaxed);
        })
    }

    /// Signs a new record of this node. After an error the old one stays in force. Blocks on the disk.
    pub fn renew_record(&self, why: Renewal) -> std::io::Result<()> {
        let addresses = self.addresses();
        let capacity = self.capacity()?;
        // Another process's record has its own life, which the new record must exceed.
        let new_life = matches!(why, Renewal::Start | Renewal::Outdo) || self.membership.rival().is_some();
        self.membership.renew(|old| {
            // Renewals take turns, so only one of `Left` and `Stay` takes effect.
            let left = (why == Renewal::Left && self.leaving()) || old.is_some_and(|old| old.left);
            if why == Renewal::Stay && !left {
                if self.leaving() {
                    self.inventory.note_return();
                }
                self.record.leaving.store(false, Ordering::Relaxed);
            }
            MemberRecord {
                cert: self.identity.cert.clone(),
                generation: 0,
                life: old.map_or(0, |old| old.life) + u64::from(new_life),
                addresses: self.mapping.added_to(addresses),
                capacity,
                left,
                leaving: self.leaving(),
                full: self.store.full(),
                fill: self.fill(old.map(|old| old.fill), capacity),
                software: SOFTWARE.into(),
            }
        })
    }

    /// Offers so many bytes until the next start, and tells the others. Returns false if that needs a start. Blocks on
    /// the disk.
    pub(crate) fn offer(&self, bytes: u64) -> std::io::Result<bool> {
        if !self.store.resize(bytes)? {
            return Ok(false);
        }
        *self.record.offered.lock().unwrap_or_else(PoisonError::into_inner) = Some(bytes);
        self.refresh_record().map(|()| true)
    }

    /// The bytes that a person has offered, if any.
    fn offered(&self) -> Option<u64> {
        self.record.offered.lock().unwrap_or_else(PoisonError::into_inner).or(self.config.capacity)
    }

    /// What the disks hold, if that is clearly less than this node offers.
    pub(crate) fn disk_shortage(&self, announced: u64) -> Option<u64> {
        let offered = self.offered().unwrap_or(announced);
        self.store.disk_holds().ok().filter(|holds| capacity::falls_short(*holds, offered))
    }

    /// Bytes that this node offers to the ring: as configured, or from the free space and its last announcement.
    fn capacity(&self) -> std::io::Result<u64> {
        if let Some(offered) = self.offered() {
            let view = self.membership.view();
            let before = view.table.record(&view.me).map(|record| record.capacity);
            // The record must still say that the node is full if its disk fails.
            let holds = self.store.disk_holds().unwrap_or(before.unwrap_or(offered));
            let mut cap = self.record.cap.lock().unwrap_or_else(PoisonError::into_inner);
            return Ok(cap.next(before, offered, holds, self.running_ms()));
        }
        let mut announced = self.record.announced.lock().unwrap_or_else(PoisonError::into_inner);
        // The store may be on a separate disk.
        let store = self.identity.folder.join(STORE_FOLDER);
        let disk =
            shelves::space(if store.is_dir() { &store } else { &self.identity.folder }, &shelves::in_use(&store)?)?;
        let usage = self.store.usage();
        let measured = self.config.capacity_on(disk.free, usage.live + usage.trash);
        let next = Announced::next(*announced, measured, self.running_ms());
        if *announced != Some(next) {
            next.write(&self.identity.folder)?;
            *announced = Some(next);
        }
        Ok(next.bytes)
    }

    fn fill(&self, before: Option<u8>, capacity: u64) -> u8 {
        // A full node earns only for what it holds. After a change, much of that is trash, which must stay for a week.
        let usage = self.store.usage();
        capacity::fill(before, usage.live + if self.store.full() { usage.trash } else { 0 }, capacity)
    }

    /// Renews the record if it is stale. Blocks on the disk.
    pub(crate) fn refresh_record(&self) -> std::io::Result<()> {
        // A rival's record is superseded elsewhere, at a limited rate.
        let is_due = self.record_is_stale()? && self.membership.rival().is_none();
        let renewed = if is_due { self.renew_record(Renewal::Change) } else { Ok(()) };
        if renewed.is_err() {
            self.membership.renew_room(self.capacity()?, self.store.full());
        }
        renewed
    }

    fn record_is_stale(&self) -> std::io::Result<bool> {
        let view = self.membership.view();
        let Some(record) = view.table.record(&view.me) else { return Ok(true) };
        Ok(record.full != self.store.full()
            || record.addresses != self.mapping.added_to(self.addresses())
            || record.capacity != self.capacity()?
            || record.fill != self.fill(Some(record.fill), record.capacity)
            || is_lost(&view))
    }

    /// This node's addresses: the configured ones, then the discovered ones. Not every router lets its own house in
    /// from outside, and a provider may change the address.
    fn addresses(&self) -> Vec<SocketAddr> {
        let view = self.membership.view();
        let before = view.table.record(&view.me).map_or(&[][..], |record| &record.addresses);
        let given = &self.config.advertise;
        let others = view.ring.len().saturating_sub(1);
        let before: Vec<SocketAddr> = before.iter().filter(|at| !given.contains(at)).copied().collect();
        let found = self.membership.outside.addresses(self.endpoint.local_address(), others, &before);
        let adds = |at: &SocketAddr| given.iter().all(|given| given.ip() != at.ip() && !at.ip().is_loopback());
        given.iter().copied().chain(found.into_iter().filter(adds)).take(ADDRESS_LIMIT).collect()
    }
}

/// Whether this node's own table declares it lost. A record of a higher generation revokes that.
pub(crate) fn is_lost(view: &View) -> bool {
    view.table.standing(&view.me) == Some(Standing::Lost)
}
