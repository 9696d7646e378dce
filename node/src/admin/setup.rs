//! Makes a node, and changes its settings and the addresses that it knows.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use clap::Parser;
use futures_util::future::join_all;
use potluck_net::look_up;
use potluck_proto::admin_record::Ruling;
use potluck_proto::cert::MemberCert;
use potluck_proto::human::{Address, ByteSize};
use potluck_proto::invite::Invitation;
use potluck_proto::key::SecretKey;
use potluck_proto::member::MemberTable;
use potluck_proto::wire::{self, admin};
use potluck_sys::durable;
use prost::Message;
use rand::SeedableRng;

use super::keep::Change;
use super::operator::Operator;
use super::request::{Readmission, Setting};
use crate::config::{Config, ConfigArgs};
use crate::identity::{self, TABLE};
use crate::membership::join::{self, JoinError};
use crate::parts::{bind_udp, system_clock};

#[derive(Parser)]
#[command(name = "potluck node")]
struct SettingFlags {
    #[command(flatten)]
    args: ConfigArgs,
}

/// Reads typed-in values as their flags are read. Also returns whether a flag is among them.
pub fn read_settings(
    data: &Path,
    settings: &[(Setting, String)],
) -> anyhow::Result<(ConfigArgs, impl Fn(&str) -> bool + use<>)> {
    let words = settings.iter().map(|(setting, value)| format!("{}={value}", setting.flag()));
    let parsed = SettingFlags::try_parse_from([String::new()].into_iter().chain(words));
    let args = parsed.map_err(|error| anyhow!(error.to_string().trim().to_owned()))?.args;
    let flags = Vec::from_iter(settings.iter().map(|(setting, _)| setting.flag()));
    Ok((ConfigArgs { data: Some(data.into()), ..args }, move |flag: &str| flags.contains(&flag)))
}

fn rng() -> anyhow::Result<rand::rngs::StdRng> {
    rand::rngs::StdRng::try_from_rng(&mut rand::rngs::SysRng).context("cannot get random bytes from the system")
}

/// Makes the first node of a new cluster. Returns the cluster's key.
pub fn found(config: &Config) -> anyhow::Result<(SecretKey, MemberCert)> {
    Ok(identity::found(&config.data, config.zone.as_deref(), system_clock()(), &mut rng()?)?)
}

/// Switches shares on in a cluster that has not run yet.
pub fn begin_shares(data: &Path, key: &SecretKey) -> anyhow::Result<()> {
    write_shares(data, key).context("shares are still off: see 'potluck node shares'")
}

fn write_shares(data: &Path, cluster: &SecretKey) -> io::Result<()> {
    let table = MemberTable::new(cluster.public().into()).admin_record(cluster.into(), [Ruling::Shares(true)]);
    durable::replace(&data.join(TABLE), &table.encode_to_vec())
}

/// Makes a node whose certificate the cluster's key signs. The key is not saved.
pub fn rejoin(data: &Path, readmission: &Readmission) -> anyhow::Result<()> {
    let key = SecretKey::from_seed(&readmission.key);
    // The table takes only the entries of this key's cluster.
    let mut table = MemberTable::new(key.public().into());
    table.merge(&wire::Table::decode(&readmission.table[..])?);
    let node = identity::prepare(data, &mut rng()?)?.public().into();
    let cert = table.readmit(&key, readmission.vault.0, node, system_clock()());
    let cert = cert.context("this member has never had a node in the cluster of that key")?;
    // There is no log yet. The node imports this file when it starts.
    durable::replace(&data.join(TABLE), &table.to_wire().encode_to_vec())?;
    Ok(identity::admit(data, &cert)?)
}

/// Lets a token also lead to these places.
pub async fn add_doors(token: &mut Invitation, places: &[Address]) -> anyhow::Result<()> {
    match token {
        Invitation::Short(token) => token.doors.extend_from_slice(places),
        Invitation::Single(token) => drop(token.addresses.splice(..0, addresses(places).await?)),
    }
    Ok(())
}

/// Redeems a token. A member only finds the others again by it.
pub async fn join(config: &Config, token: Invitation) -> anyhow::Result<MemberCert> {
    let is_inner = token.doors().iter().all(Address::is_inner);
    let bind = bind_udp((Ipv6Addr::UNSPECIFIED, 0).into());
    let is_member = identity::exists(&config.data)?.is_some_and(|cert| cert.cluster() == token.cluster());
    let cert = match is_member {
        true => join::find_again(&config.data, token, &bind).await,
        false => join::join(&config.data, token, config.zone.as_deref().unwrap_or_default(), &bind, &mut rng()?).await,
    };
    cert.map_err(|error| match error {
        JoinError::Unreachable(_) if is_inner => {
            let text = format!("this token works only inside the inviter's own network, and {error}");
            anyhow::Error::new(error).context(text)
        }
        error => error.into(),
    })
}

/// Keeps these settings for the next start. Returns whether any has changed.
pub fn set(args: &ConfigArgs, is_typed: impl Fn(&str) -> bool) -> anyhow::Result<bool> {
    let config = args.load()?;
    let (_, cert) = identity::operator(&config.data)?;
    let is_moved = args.settings.zone.is_some() && config.zone.as_deref() != Some(cert.zone());
    ensure!(!is_moved, "a node cannot change its zone: let it leave, and join again");
    Ok(Change::plan(&config, args, is_typed)?.map(Change::write).transpose()?.is_some())
}

/// Keeps a new capacity, and then tells the running node. Returns whether that has taken it.
pub async fn resize(data: &Path, bytes: u64) -> anyhow::Result<bool> {
    let size = ByteSize(bytes).to_string();
    let (args, is_typed) = read_settings(data, &[(Setting::Capacity, size)])?;
    set(&args, is_typed)?;
    let bytes = args.load()?.capacity.unwrap_or(bytes);
    // A node that is stopped, or older than 0.6, gets it from the file at its next start.
    let Ok(operator) = Operator::connect(data) else { return Ok(false) };
    let is_taken = operator.admin(admin::Kind::Offer(admin::Offer { bytes })).await.is_ok();
    operator.close().await;
    Ok(is_taken)
}

/// The addresses of those places that have any. Fails if places are given and none has.
async fn addresses(places: &[Address]) -> anyhow::Result<Vec<SocketAddr>> {
    let found = join_all(places.iter().map(look_up)).await;
    match found.first() {
        Some(Err(why)) if found.iter().all(Result::is_err) => anyhow::bail!("{why}"),
        _ => Ok(found.into_iter().flatten().flatten().collect()),
    }
}

/// Lets the running node look for a member at these places. Returns that member's label.
pub async fn meet(data: &Path, places: &[Address]) -> anyhow::Result<String> {
    let addresses = addresses(places).await?.iter().map(ToString::to_string).collect();
    let operator = Operator::connect(data)?;
    let reply = operator.admin(admin::Kind::Meet(admin::Meet { addresses })).await?;
    operator.close().await;
    Ok(reply.text)
}
