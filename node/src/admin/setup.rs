//! Creates a node by founding or joining a cluster, and changes its settings and the peer addresses that it knows.
//!
//! A node joins with an invite's *token*, which has *bootstrap addresses* at which to contact the cluster. There are
//! two kinds: `Invitation::Short` admits a node and a vault together, and `Invitation::Single` admits one of the two.
//! The *cluster key* signs the nodes' certificates, so whoever has that key needs no invite.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::Path;

use futures_util::future::join_all;
use potluck_net::look_up;
use potluck_proto::cert::MemberCert;
use potluck_proto::human::{Address, ByteSize};
use potluck_proto::invite::Invitation;
use potluck_proto::key::SecretKey;
use potluck_proto::member::MemberTable;
use potluck_proto::records::admin_record::RecordedDecision;
use potluck_proto::wire::{self, admin};
use potluck_sys::durable;
use prost::Message;
use rand::SeedableRng;

use super::client::AdminClient;
use super::config_file::ConfigFileEdit;
use super::error::AdminError;
use super::request::{Readmission, Setting};
use crate::config::{Config, ConfigSources};
use crate::identity::{self, TABLE_FILE};
use crate::membership::join::{self, JoinError};
use crate::parts::{bind_udp, system_clock};

/// Parses words such as `--capacity=1TB`, together with the environment, exactly as `potluck node set` does.
///
/// The program supplies this, so that a request and the command line accept the same values and give the same errors.
pub type SettingsParser = fn(&[String]) -> Result<ConfigSources, String>;

/// The parsed settings of a request.
pub(super) struct ConfigUpdate {
    pub(super) sources: ConfigSources,
    /// The flags that the request has set, as opposed to the environment.
    explicit_flags: Vec<&'static str>,
}

impl ConfigUpdate {
    /// Parses the `settings` for the node in `data`, by passing them to `parse` as command-line flags.
    pub(super) fn parse(
        data: &Path,
        settings: &[(Setting, String)],
        parse: SettingsParser,
    ) -> Result<Self, AdminError> {
        let words = Vec::from_iter(settings.iter().map(|(setting, value)| format!("{}={value}", setting.flag())));
        let sources = parse(&words).map_err(AdminError::InvalidSetting)?;
        Ok(Self {
            sources: ConfigSources { data: Some(data.into()), ..sources },
            explicit_flags: settings.iter().map(|(setting, _)| setting.flag()).collect(),
        })
    }

    /// Returns whether the request itself has set this flag.
    pub(super) fn is_explicit(&self, flag: &str) -> bool {
        self.explicit_flags.contains(&flag)
    }

    /// Saves the settings for the node's next start.
    pub(super) fn save(&self) -> Result<(), AdminError> {
        save_settings(&self.sources, |flag| self.is_explicit(flag))?;
        Ok(())
    }
}

fn system_seeded_rng() -> Result<rand::rngs::StdRng, AdminError> {
    rand::rngs::StdRng::try_from_rng(&mut rand::rngs::SysRng).map_err(AdminError::Random)
}

/// Creates the first node of a new cluster. Returns the cluster key and the node's certificate.
pub fn found_cluster(config: &Config) -> Result<(SecretKey, MemberCert), AdminError> {
    Ok(identity::found(&config.data, config.zone.as_deref(), system_clock()(), &mut system_seeded_rng()?)?)
}

/// Enables shares, which limit each member to the space that it contributes. The node must not have run yet.
pub fn enable_shares(data: &Path, cluster_key: &SecretKey) -> Result<(), AdminError> {
    write_shares(data, cluster_key).map_err(AdminError::SharesNotEnabled)
}

/// Writes a member table with only the decision to enable shares. The node imports it at its first start.
fn write_shares(data: &Path, cluster_key: &SecretKey) -> io::Result<()> {
    let table = MemberTable::new(cluster_key.public().into())
        .admin_records()
        .sign_decisions(cluster_key.into(), [RecordedDecision::EnforceShares(true)]);
    durable::replace(&data.join(TABLE_FILE), &table.encode_to_vec())
}

/// Creates a node for an existing member without an invite, by signing its certificate with the cluster key. That key
/// is not saved.
pub(super) fn readmit(data: &Path, readmission: &Readmission) -> Result<(), AdminError> {
    let key = SecretKey::from_seed(&readmission.key);
    // Merging accepts only entries that belong to this key's cluster.
    let mut table = MemberTable::new(key.public().into());
    table.merge(&wire::Table::decode(&readmission.table[..])?);

    let node = identity::prepare_node_key(data, &mut system_seeded_rng()?)?.public().into();
    let cert = table.readmit(&key, readmission.vault.0, node, system_clock()());
    let cert = cert.ok_or(AdminError::NeverAMember)?;
    // There is no log yet. The node imports this file when it starts.
    durable::replace(&data.join(TABLE_FILE), &table.to_wire().encode_to_vec())?;
    Ok(identity::save_certificate(data, &cert)?)
}

/// Adds `hosts` to the bootstrap addresses of a token.
pub async fn add_bootstrap_addresses(token: &mut Invitation, hosts: &[Address]) -> Result<(), AdminError> {
    match token {
        Invitation::Short(token) => token.addresses.extend_from_slice(hosts),
        Invitation::Single(token) => {
            // This kind of token holds only numeric addresses, so host names are resolved now. The new addresses go
            // first.
            let mut addresses = resolve(hosts).await?;
            addresses.append(&mut token.addresses);
            token.addresses = addresses;
        }
    }
    Ok(())
}

/// Redeems a token. A node that is already a member only uses it to find the cluster again.
pub async fn join(config: &Config, token: Invitation) -> Result<MemberCert, AdminError> {
    let has_only_lan_addresses = token.bootstrap_addresses().iter().all(Address::is_lan_only);
    let bind = bind_udp((Ipv6Addr::UNSPECIFIED, 0).into());
    let is_member = identity::read_certificate(&config.data)?.is_some_and(|cert| cert.cluster() == token.cluster());
    let result = if is_member {
        join::rejoin(&config.data, token, &bind).await
    } else {
        join::join(&config.data, token, config.zone.as_deref().unwrap_or_default(), &bind, &mut system_seeded_rng()?)
            .await
    };
    result.map_err(|error| match error {
        JoinError::Unreachable(_) if has_only_lan_addresses => AdminError::LanOnlyToken(error),
        error => AdminError::Join(error),
    })
}

/// Saves settings in `node.toml` for the next start, and returns whether any has changed.
///
/// If the file exists, only the settings change for whose flag `is_explicit` returns true. That means that the user
/// typed the flag, and that the value did not merely come from the environment.
pub fn save_settings(sources: &ConfigSources, is_explicit: impl Fn(&str) -> bool) -> Result<bool, AdminError> {
    let config = sources.load()?;
    let (_, cert) = identity::read_credentials(&config.data)?;
    let changes_zone = sources.settings.zone.is_some() && config.zone.as_deref() != Some(cert.zone());
    if changes_zone {
        return Err(AdminError::ZoneChange);
    }

    let Some(edit) = ConfigFileEdit::plan(&config, sources, is_explicit)? else { return Ok(false) };
    edit.write()?;
    Ok(true)
}

/// Saves a new capacity, and then sends it to the running node. Returns whether the node has applied it.
pub(crate) async fn resize(data: &Path, bytes: u64, parse: SettingsParser) -> Result<bool, AdminError> {
    let update = ConfigUpdate::parse(data, &[(Setting::Capacity, ByteSize(bytes).to_string())], parse)?;
    update.save()?;
    // Send the capacity as it was parsed back from the setting's text, so that it equals the value of the next start.
    let bytes = update.sources.load()?.capacity.unwrap_or(bytes);

    // A stopped node reads the capacity from the file at its next start.
    let Ok(client) = AdminClient::connect(data) else { return Ok(false) };
    let is_applied = client.admin(admin::Kind::Offer(admin::Offer { bytes })).await.is_ok();
    client.close().await;
    Ok(is_applied)
}

/// Resolves host names. Fails only if every lookup fails.
async fn resolve(hosts: &[Address]) -> Result<Vec<SocketAddr>, AdminError> {
    let lookups = join_all(hosts.iter().map(look_up)).await;
    match lookups.first() {
        Some(Err(why)) if lookups.iter().all(Result::is_err) => Err(AdminError::Lookup(why.clone())),
        _ => Ok(lookups.into_iter().flatten().flatten().collect()),
    }
}

/// Makes the running node look for a member at these addresses. Returns the display name of the member that it found.
pub async fn contact_member(data: &Path, hosts: &[Address]) -> Result<String, AdminError> {
    let addresses = resolve(hosts).await?.iter().map(ToString::to_string).collect();
    let client = AdminClient::connect(data)?;
    let reply = client.admin(admin::Kind::Meet(admin::Meet { addresses })).await?;
    client.close().await;
    Ok(reply.text)
}
