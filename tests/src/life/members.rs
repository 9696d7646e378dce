//! The simulated users (*members*) of a life: their devices, their local files, and the steps that set them up.
//!
//! The setup follows `potluck join` and the manual. Every file content of a member has a unique size, so the model
//! identifies contents by size.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, ensure};
use bytes::Bytes;
use potluck::cli::Exit;
use potluck::mount::Volume;
use potluck_engine::local::home::Home;
use potluck_engine::os::simulated;
use potluck_engine::session::Session;
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_proto::stripe::Scheme;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::Life;
use super::machines::FOUNDER;
use super::oracle::ExpectedVault;
use super::processes::{SimInstallation, Sockets, field};
use super::script::SimDeviceRole;
use crate::sim::{self, PortMapping};

/// An upper bound on the number of key changes of a vault in one life.
const EPOCHS: u16 = 64;

/// How long a guest's access lasts, in days.
const GUEST_DAYS: i64 = 6;

/// A user with one vault.
pub(super) struct Member {
    pub(super) devices: BTreeMap<SimDeviceRole, SimInstallation>,
    /// Devices that were, or may have been, revoked.
    pub(super) revoked: BTreeSet<SimDeviceRole>,
    /// The revoked devices whose revocation was not acknowledged.
    pub(super) half_revoked: BTreeSet<SimDeviceRole>,
    pub(super) sheet: PathBuf,
    /// When the nightly backup was set up, or last began.
    pub(super) last_night: Instant,
    /// The sizes of the files in each device's folder, by name.
    pub(super) folders: BTreeMap<SimDeviceRole, BTreeMap<String, u64>>,
    /// The live files, with all their versions.
    pub(super) files: Vec<LiveFile>,
    /// The scheme that the owner has chosen, and the time since which the vault has recorded that choice.
    pub(super) scheme: (Option<Scheme>, Option<Instant>),
    pub(super) mount: Mount,
    /// Whether the owner has accepted a loss that exceeded the guaranteed redundancy.
    pub(super) has_accepted_loss: bool,
}

/// A live file.
#[derive(Default)]
pub(super) struct LiveFile {
    /// The name by which the owner knows it, if that is certain.
    pub(super) name: Option<String>,
    /// The sizes of its versions, oldest first.
    pub(super) versions: Vec<u64>,
    /// The newest version that the mount has staged and not yet uploaded.
    pub(super) staged: Option<u64>,
    /// The owner has removed it, or tried to. Its staged changes may then lack the rest of the file.
    pub(super) is_removed: bool,
}

/// The laptop's mount, if it runs.
#[derive(Default)]
pub(super) struct Mount {
    pub(super) volume: Rc<RefCell<Option<Arc<Volume>>>>,
    pub(super) sockets: Option<Sockets>,
}

impl Mount {
    /// Unmounts without uploading the staged changes.
    pub(super) fn end(&mut self) {
        self.volume.take();
        self.sockets.take().iter().for_each(Sockets::close);
    }
}

impl Life {
    pub(super) fn new_device(&mut self, host: String) -> anyhow::Result<SimInstallation> {
        let cluster = &mut self.machines.cluster;
        let ip = cluster.new_ip();
        let home = cluster.new_folder()?;
        if self.machines.all.iter().any(|machine| !machine.is_public) {
            cluster.put_behind_router(ip, PortMapping::Preserved);
        }
        Ok(SimInstallation { host, ip, home })
    }

    /// Adds a member, with a vault, a nightly device and a nightly profile.
    pub(super) async fn enrol(&mut self) -> anyhow::Result<()> {
        let member = self.members.len();
        let token = self.machines.cluster.invite(true).await?.to_string();
        let owner = self.new_device(format!("desk-{member}"))?;
        // Snapshots record the profile, which names this folder. So it must be the same in every run.
        let owner = SimInstallation { home: self.files.join(format!("keys-{}", owner.ip)), ..owner };
        fs::create_dir(&owner.home)?;
        let sheet = self.machines.cluster.new_folder()?.join("sheet.txt");
        let made =
            self.run(&owner, &["vault", "create", &token, "--no-passphrase", "--sheet", &path_string(&sheet)]).await?;
        if made.err.contains("disks are full") && self.machines.all.iter().any(|it| it.is_full && it.exists()) {
            return Ok(());
        }
        ensure!(made.code == 0, "no vault: {}", made.err);

        let vault = Home::at(owner.home.clone()).vault("default")?;
        let nightly = SimInstallation { home: vault.nightly_home().path().into(), ..owner.clone() };
        let machines = self.machines.matching(|_, machine| machine.exists());
        self.machines.cluster.give_share(vault.settings()?.vault, machines[member % machines.len()]).await?;
        self.renew_nightly(&owner).await?;
        let home = path_string(&nightly.home);
        let folder = path_string(&self.folder(member, SimDeviceRole::Nightly));
        let profile = format!("home = {home:?}\nvault = \"default\"\n\n[backup]\npaths = [{folder:?}]\n");
        fs::write(vault.nightly_profile(), profile)?;

        self.oracle
            .vaults
            .push(ExpectedVault::new(fs::read_to_string(&sheet)?.parse::<RecoverySheet>()?.secret.keys_until(EPOCHS)));
        self.members.push(Member {
            devices: BTreeMap::from([(SimDeviceRole::Owner, owner), (SimDeviceRole::Nightly, nightly)]),
            revoked: BTreeSet::new(),
            half_revoked: BTreeSet::new(),
            sheet,
            last_night: Instant::now(),
            folders: BTreeMap::new(),
            files: Vec::new(),
            scheme: (None, None),
            mount: Mount::default(),
            has_accepted_loss: false,
        });
        Ok(())
    }

    /// Gives a computer a new nightly device and retires the old one, as `join` does after `--no-folders`.
    pub(super) async fn renew_nightly(&mut self, owner: &SimInstallation) -> anyhow::Result<()> {
        let vault = Home::at(owner.home.clone()).vault("default")?;
        if vault.is_locked_without_passphrase()? {
            return Ok(());
        }
        let (environment, sockets) = self.processes.environments(&self.machines.cluster, owner.ip);
        let renewed = simulated::on(owner.host.clone(), async {
            let session = Session::open(&environment(), vault.clone(), None).await?;
            let token = session.devices().add_nightly().await?;
            let folder = vault.nightly_home().vault("default")?;
            let mut former = None;
            if folder.path().exists() {
                let night = Session::open(&environment(), folder.clone(), None).await?;
                former = Some(night.device());
                night.close().await;
                fs::remove_dir_all(folder.path())?;
            }
            Session::join_vault(&environment(), folder, &token, Protection::Bare).await?.0.close().await;
            if let Some(former) = former {
                ensure!(session.devices().retire(former).await?, "the last night cannot be merged");
            }
            session.close().await;
            anyhow::Ok(())
        });
        let renewed = renewed.await;
        sockets.close();
        renewed
    }

    /// Rejoins a revoked laptop with a new token. The laptop keeps its folder, including all staged changes.
    pub(super) async fn rejoin_laptop(&mut self, member: usize) -> anyhow::Result<Exit> {
        let laptop = self.members[member].devices[&SimDeviceRole::Laptop].clone();
        self.members[member].mount.end();
        self.run_with_words(member, &["device", "revoke", &laptop.host]).await?;
        let added =
            self.run_with_words(member, &["device", "add", "successor", "--long", "--may", "everything"]).await?;
        let token = field(&added, "token");
        let Some(token) = token.as_str() else { return Ok(added) };
        self.run(&laptop, &["vault", "join", token, "--no-passphrase"]).await
    }

    /// Adds the laptop or the guest to the vault, if the cluster's current state allows it.
    pub(super) async fn add_device(&mut self, member: usize, role: SimDeviceRole) -> anyhow::Result<()> {
        let name = format!("{role:?}-{member}");
        let ends = jiff::Timestamp::from_second(self.now_ms() as i64 / 1000 + GUEST_DAYS * 86_400)?;
        let terms = if role == SimDeviceRole::Guest { ["--until", &ends.to_string()] } else { ["--may", "everything"] };
        let added = self.run_with_words(member, &[&["device", "add", &name, "--long"], &terms[..]].concat()).await?;
        self.oracle.update_tolerance(member);
        let token = field(&added, "token");
        let Some(token) = token.as_str() else { return Ok(()) };
        let device = self.new_device(name)?;
        if self.run(&device, &["vault", "join", token, "--no-passphrase"]).await?.code == 0 {
            self.members[member].devices.insert(role, device);
        }
        Ok(())
    }

    /// Recovers the vault on a new computer that has only the recovery sheet. If all publicly reachable machines on the
    /// sheet are gone, the founder's address is passed too, as the command advises in that case.
    pub(super) async fn recover(&mut self, member: usize) -> anyhow::Result<Result<SimInstallation, String>> {
        let device = self.new_device("new".into())?;
        let sheet = path_string(&self.members[member].sheet);
        let named = fs::read_to_string(&sheet)?.parse::<RecoverySheet>()?.nodes;
        let cluster = &self.machines.cluster;
        let is_named = |number| named.iter().any(|named| named.node == cluster.id(number));
        let open = self.machines.matching(|number, machine| machine.is_public && is_named(number));
        let is_outdated = !open.is_empty() && open.iter().all(|number| !self.machines.all[*number].exists());
        let founder = format!("--node={}", cluster.ip(FOUNDER));
        let mut words = vec!["vault", "recover", "--sheet", &sheet, "--no-passphrase"];
        words.extend(is_outdated.then_some(&founder[..]));
        let recovered = self.run(&device, &words).await?;
        Ok(if recovered.code == 0 { Ok(device) } else { Err(recovered.err) })
    }

    /// The folder that a device backs up.
    pub(super) fn folder(&self, member: usize, role: SimDeviceRole) -> PathBuf {
        self.files.join(format!("{role:?}-{member}"))
    }

    /// Returns random bytes of a length that keeps content sizes unique, whether the bytes form a new file or are
    /// appended to an existing one.
    pub(super) fn fresh_bytes(&self, member: usize, rng: &mut StdRng) -> Bytes {
        let contents = &self.oracle.vaults[member].contents;
        let is_new = |len: &u64| contents.keys().chain([&0]).all(|old| !contents.contains_key(&(old + len)));
        // Some are large enough for a helper.
        let least = rng.random_range(5_000..60_000);
        let mut bytes = vec![
            0;
            (if least % 10 == 0 { least + 270_000 } else { least }..u64::MAX).find(is_new).unwrap_or(0)
                as usize
        ];
        sim::fill(rng, &mut bytes);
        bytes.into()
    }

    /// Writes a file with new content, and returns its size.
    pub(super) fn write_file(&mut self, member: usize, path: &Path, rng: &mut StdRng) -> anyhow::Result<u64> {
        self.write_bytes(member, path, self.fresh_bytes(member, rng))
    }

    pub(super) fn write_bytes(&mut self, member: usize, path: &Path, bytes: Bytes) -> anyhow::Result<u64> {
        fs::create_dir_all(path.parent().context("a file has a folder")?)?;
        fs::write(path, &bytes)?;
        self.normalize_metadata(path)?;
        let size = bytes.len() as u64;
        self.oracle.vaults[member].contents.insert(size, bytes);
        Ok(size)
    }

    /// Sets the simulated time and fixed permissions on a file and its folder, so that the clock and umask do not
    /// matter.
    pub(super) fn normalize_metadata(&self, path: &Path) -> std::io::Result<()> {
        path.ancestors().take(2).try_for_each(|path| {
            fs::set_permissions(path, Permissions::from_mode(0o700))?;
            File::open(path)?.set_modified(UNIX_EPOCH + Duration::from_millis(self.now_ms()))
        })
    }
}

pub(super) fn path_string(path: &Path) -> String {
    path.to_string_lossy().into()
}
