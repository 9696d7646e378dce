//! The hosts that run the nodes of a simulation, and the failures and operator actions (*blows*) applied to them.
//!
//! Machines are identified by their numbers in `SimCluster`. An *open* machine is publicly reachable, and an *image* is
//! a copy of a machine's folder and disk to which it can be reverted.

use futures_util::FutureExt;
use potluck_net::EndpointLimits;
use potluck_node::config::{HttpAddress, Settings};
use potluck_node::store::segments::disk::Disk;
use potluck_node::store::segments::log::segment_number;
use potluck_node::throttle::PAUSE_FILE;
use potluck_proto::human::ByteSize;
use potluck_proto::member::MemberStatus;

use super::script::{MachineFailure, NewMachine, Script};
use crate::cluster::{NodeImage, SimCluster};
use crate::sim::{NetConfig, Network, PortMapping};

/// The founder's machine. It is publicly reachable, holds the cluster's key, and never leaves or dies.
pub(super) const FOUNDER: usize = 0;

/// The size in bytes of a disk that is not full.
const DISK: u64 = 1 << 40;

/// A machine's membership status, regardless of whether it is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MachineStatus {
    Member,
    Leaving,
    /// The machine is permanently off, and the founder has not yet declared it lost.
    Dead,
    /// The machine has left, or was declared lost.
    Gone,
}

pub(super) struct Machine {
    pub(super) zone: usize,
    pub(super) is_public: bool,
    pub(super) status: MachineStatus,
    pub(super) is_full: bool,
    pub(super) is_paused: bool,
    /// Whether a thief has stolen or invited this machine.
    pub(super) belongs_to_thief: bool,
    image: Option<NodeImage>,
}

impl Machine {
    fn new(zone: usize, is_public: bool) -> Self {
        Self {
            zone,
            is_public,
            status: MachineStatus::Member,
            is_full: false,
            is_paused: false,
            belongs_to_thief: false,
            image: None,
        }
    }

    pub(super) fn exists(&self) -> bool {
        matches!(self.status, MachineStatus::Member | MachineStatus::Leaving)
    }
}

pub(super) struct Machines {
    pub(super) cluster: SimCluster,
    pub(super) all: Vec<Machine>,
}

impl Machines {
    /// Founds a cluster with the default settings.
    pub(super) async fn found(network: Network, script: &Script) -> anyhow::Result<Self> {
        let settings = Settings {
            http: Some(HttpAddress::Off),
            background_budget: script.slow_repair.then_some(ByteSize(100_000)),
            ..Settings::default()
        };
        // The search for larger packets would take most of a life's processor time.
        let limits = EndpointLimits { largest_packet: 1200, ..EndpointLimits::node() };
        let mut cluster = SimCluster::found_within(network, script.seed, settings, limits).await?;
        cluster.stop(FOUNDER).await;
        cluster.offer(FOUNDER, 500_000_000);
        cluster.start(FOUNDER).await?;
        Ok(Self { cluster, all: vec![Machine::new(0, true)] })
    }

    pub(super) fn runs(&self, number: usize) -> bool {
        self.cluster.node(number).is_some()
    }

    pub(super) fn can_invite(&self) -> bool {
        self.runs(FOUNDER) && !self.all[FOUNDER].is_full
    }

    /// Returns whether any publicly reachable machine is running.
    pub(super) fn has_public_node(&self) -> bool {
        !self.matching(|number, machine| machine.is_public && self.runs(number)).is_empty()
    }

    /// Returns the numbers of the machines for which `fit` is true.
    pub(super) fn matching(&self, fit: impl Fn(usize, &Machine) -> bool) -> Vec<usize> {
        (0..self.all.len()).filter(|number| fit(*number, &self.all[*number])).collect()
    }

    /// Returns whether every machine that the cluster still expects is running.
    pub(super) fn are_all_up(&self) -> bool {
        let is_awaited =
            |number, machine: &Machine| machine.status != MachineStatus::Gone || self.is_departure_forgotten(number);
        self.matching(|number, machine| !self.runs(number) && is_awaited(number, machine)).is_empty()
    }

    /// Returns whether any running node considers this machine lost.
    pub(super) fn is_lost(&self, number: usize) -> bool {
        let mut views = self.cluster.running().map(|node| node.membership().view());
        views.any(|view| view.table.status(&self.cluster.id(number)) == Some(MemberStatus::Lost))
    }

    /// Returns whether the running nodes still list this machine as a member. For a machine that is gone, this means
    /// that all nodes that had recorded its departure were reverted to older images.
    fn is_departure_forgotten(&self, number: usize) -> bool {
        let nodes = (0..self.all.len()).filter_map(|other| self.cluster.node(other));
        let known: Vec<_> =
            nodes.filter_map(|node| node.membership().view().table.status(&self.cluster.id(number))).collect();
        !known.is_empty() && known.iter().all(|standing| *standing == MemberStatus::Member)
    }

    pub(super) async fn join(&mut self, newcomer: NewMachine) -> anyhow::Result<()> {
        let zone = if newcomer.shares_zone { 0 } else { self.all.len() };
        let number = self.cluster.admit(zone, newcomer.router).await?;
        self.all.push(Machine::new(zone, newcomer.router.is_none()));
        if newcomer.shares_zone {
            self.cluster.network.set_path(self.cluster.ip(number), self.cluster.ip(FOUNDER), NetConfig::perfect());
        }
        self.cluster.offer(number, newcomer.capacity);
        self.cluster.start(number).await
    }

    /// Adds a large machine of the thief's, with an invite from a delegate.
    pub(super) async fn admit_thief_machine(&mut self, delegate: usize) -> anyhow::Result<()> {
        let number = self.cluster.admit_by(delegate, self.all.len()).await?;
        self.all.push(Machine { belongs_to_thief: true, ..Machine::new(number, true) });
        self.cluster.offer(number, 4 << 30);
        self.cluster.start(number).await
    }

    /// Applies a blow to a running machine, and returns whether it took effect. `MachineFailure::Rot` is left to the
    /// oracle, which must know the corrupted shard.
    pub(super) async fn inject(&mut self, number: usize, blow: MachineFailure) -> anyhow::Result<bool> {
        let cluster = &mut self.cluster;
        let machine = &mut self.all[number];
        let Some(node) = cluster.node(number) else { return Ok(false) };
        match blow {
            MachineFailure::Leave | MachineFailure::Die if number == FOUNDER => return Ok(false),
            MachineFailure::Sleep => cluster.stop(number).await,
            MachineFailure::Kill | MachineFailure::Reboot => cluster.kill(number).await,
            MachineFailure::Wipe => cluster.destroy(number).await,
            MachineFailure::Image => machine.image = Some(cluster.copy_of(number)?),
            MachineFailure::Revert => {
                let Some(image) = machine.image.take() else { return Ok(false) };
                cluster.kill(number).await;
                cluster.restore(number, image)?;
            }
            MachineFailure::DeleteSegments => {
                let disk = cluster.disk(number);
                disk.list()?
                    .iter()
                    .filter(|name| segment_number(name).is_some())
                    .try_for_each(|name| disk.unlink(name))?;
                disk.sync_folder()?;
            }
            MachineFailure::Rot => {}
            MachineFailure::Pause => {
                machine.is_paused = true;
                let until_ms = node.context().now_ms() + potluck_node::throttle::LONGEST_PAUSE_MS;
                std::fs::write(node.identity().folder.join(PAUSE_FILE), until_ms.to_string())?;
            }
            MachineFailure::Fill => {
                cluster.fill(number);
                machine.is_full = true;
            }
            MachineFailure::Leave if node.leave().await.is_err() => return Ok(false),
            MachineFailure::Leave => machine.status = MachineStatus::Leaving,
            MachineFailure::Stay
                if machine.status == MachineStatus::Leaving && node.cancel_leave().await.is_ok_and(|stays| stays) =>
            {
                machine.status = MachineStatus::Member;
            }
            MachineFailure::Stay => return Ok(false),
            MachineFailure::Die => {
                cluster.kill(number).await;
                machine.status = MachineStatus::Dead;
            }
        }
        Ok(true)
    }

    /// Starts a stopped machine, and frees its disk. Does nothing if the machine is running, dead or gone.
    pub(super) async fn start(&mut self, number: usize) -> anyhow::Result<()> {
        if self.all[number].exists() && !self.runs(number) {
            self.cluster.disk(number).resize(DISK);
            self.all[number].is_full = false;
            self.cluster.start(number).await?;
            // An image that was taken during a leave resumes that leave.
            if self.cluster.node(number).is_some_and(|node| node.is_leaving()) {
                self.all[number].status = MachineStatus::Leaving;
            }
        }
        Ok(())
    }

    /// Starts all stopped machines, frees their disks and ends pauses. Dead machines are replaced or declared lost.
    pub(super) async fn restore_all(&mut self) -> anyhow::Result<()> {
        for number in 0..self.all.len() {
            self.cluster.disk(number).resize(DISK);
            (self.all[number].is_full, self.all[number].is_paused) = (false, false);
            self.start(number).await?;
        }
        self.cluster.running().try_for_each(|node| std::fs::write(node.identity().folder.join(PAUSE_FILE), "0"))?;
        for number in self.matching(|number, machine| machine.status == MachineStatus::Dead && number % 2 == 0) {
            self.replace(number).await?;
        }
        let is_counted =
            |number, machine: &Machine| machine.status == MachineStatus::Dead || self.is_departure_forgotten(number);
        for number in self.matching(|number, machine| !machine.exists() && is_counted(number, machine)) {
            // The founder refuses while it still considers the node up. After a revert it may not know the node at all.
            let declared = self.cluster.declare_lost(number).await;
            let id = self.cluster.id(number);
            let founder = self.cluster.node(FOUNDER).map(|node| node.membership().view());
            if declared.is_ok() || founder.is_some_and(|view| view.table.status(&id).is_none()) {
                self.all[number].status = MachineStatus::Gone;
            }
        }
        Ok(())
    }

    /// Replaces a dead machine with a new one, unless the founder still considers the dead one up or does not know it.
    async fn replace(&mut self, former: usize) -> anyhow::Result<()> {
        let Machine { zone, is_public, .. } = self.all[former];
        let Ok(number) = self.cluster.replace(former, (!is_public).then_some(PortMapping::Preserved)).await else {
            return Ok(());
        };
        self.all.push(Machine::new(zone, is_public));
        self.all[former].status = MachineStatus::Gone;
        self.cluster.offer(number, 200_000_000);
        self.cluster.start(number).await
    }

    /// Acts as service manager and operator: restarts nodes that have exited, for example because their files were
    /// deleted, and switches off nodes that have left. Returns whether anything changed.
    pub(super) async fn supervise(&mut self) -> anyhow::Result<bool> {
        let mut changed = false;
        for number in 0..self.all.len() {
            let Some(node) = self.cluster.node(number) else { continue };
            let has_left = node.has_left();
            if has_left || node.failed().now_or_never().is_some() {
                self.cluster.stop(number).await;
                if has_left {
                    self.all[number].status = MachineStatus::Gone;
                }
                self.start(number).await?;
                changed = true;
            }
        }
        Ok(changed)
    }
}
