//! Events that test storage shares: a member who contributes no disk stores as much as possible, and the other members
//! must still be able to use their own shares.

use std::fs;

use anyhow::{Context, ensure};
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::admin;
use rand::rngs::StdRng;

use super::Life;
use super::members::path_string;
use super::processes::field;
use super::script::{SimDeviceRole, UserAction};
use crate::sim;

/// The phrase in the error for a write that exceeds a share.
pub(super) const SHARE_EXCEEDED_PHRASE: &str = "share or quota";

/// The fraction of a share that one file fills. The rest is left for padding and for later commands.
const FILLED: f64 = 0.75;

impl Life {
    /// Adds a member without a machine, who backs up until even a small file is rejected.
    pub(super) async fn add_freeloader(&mut self, rng: &mut StdRng) -> anyhow::Result<()> {
        let invite = admin::Invite { both: true, valid_for_s: 600, ..Default::default() };
        let token = self.machines.cluster.operate(admin::Kind::Invite(invite)).await?.token;
        let device = self.new_device("glutton".into())?;
        let folder = self.machines.cluster.new_folder()?;
        fs::create_dir_all(&folder)?;
        let [sheet, file] = ["sheet.txt", "film"].map(|name| path_string(&folder.join(name)));
        let made = self.run(&device, &["vault", "create", &token, "--no-passphrase", "--sheet", &sheet]).await?;
        ensure!(made.code == 0, "no vault: {}", made.err);
        let mut bytes = vec![0; 4 << 20];
        let mut taken = 0;
        while bytes.len() > 100_000 {
            sim::fill(rng, &mut bytes);
            fs::write(&file, &bytes)?;
            match self.run(&device, &["backup", &file]).await?.code {
                0 => taken += bytes.len(),
                _ => bytes.truncate(bytes.len() / 2),
            }
        }
        ensure!(taken > 0, "an empty cluster lends nothing");
        Ok(())
    }

    /// Checks that one nightly backup can fill the share that `status` reports, up to `FILLED`.
    pub(super) async fn use_share(&mut self, member: usize, rng: &mut StdRng) -> anyhow::Result<()> {
        let owner = self.members[member].devices[&SimDeviceRole::Owner].clone();
        let share = field(&self.run(&owner, &["status"]).await?, "share");
        let scheme = field(&self.run(&owner, &["vault", "scheme"]).await?, "scheme");
        let scheme: Scheme = scheme.as_str().context("no scheme")?.parse()?;
        let (share, taken) = share["share_bytes"].as_f64().zip(share["taken_bytes"].as_f64()).context("no share")?;
        let mut bytes = vec![0; ((FILLED * share - taken) * scheme.k() as f64 / scheme.n() as f64) as usize];
        ensure!(bytes.len() > 1 << 20, "a share of only {share} bytes");
        sim::fill(rng, &mut bytes);
        let size = self.write_bytes(member, &self.folder(member, SimDeviceRole::Nightly).join("film"), bytes.into())?;
        self.members[member].folders.entry(SimDeviceRole::Nightly).or_default().insert("film".into(), size);
        let night = self
            .act(member, UserAction::Backup(SimDeviceRole::Nightly, false), rng)
            .await?
            .context("the device is busy")?;
        let exit = self.until_ended(night).await?;
        ensure!(exit.code == 0, "a backup within its share is refused: {}", exit.err);
        Ok(())
    }
}
