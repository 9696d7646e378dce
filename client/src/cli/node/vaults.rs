//! `potluck node vaults` and `quota`: list the cluster's vaults, change their quotas and end them.
//!
//! An *ended* vault is read-only, and each node deletes it after 90 days of its own running time. A *quota* is a fixed
//! limit in bytes, where 0 means none; a vault without one may be limited by its member's *share* of the cluster.

use std::path::{Path, PathBuf};

use anyhow::bail;
use bytes::Bytes;
use clap::{Args, Subcommand};
use potluck_node::config::zone;
use potluck_node::context::running_ms;
use potluck_node::vaults::endings::Endings;
use potluck_proto::capacity::cluster::ClusterChange;
use potluck_proto::human::{ByteSize, format_size};
use potluck_proto::id::VaultId;
use potluck_proto::member::MemberTable;
use potluck_proto::records::vault_ending::ENDED_VAULT_RETENTION;
use potluck_proto::text::strip_blanks_and_quotes;
use potluck_proto::wire;
use potluck_proto::wire::{admin, reply, request};

use super::flags::{env_unless_empty, path};
use super::scheme::print_preview;
use super::{DataDirArgs, EXIT_OK, NodeSelector};

/// Options of `vaults`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct VaultsArgs {
    #[command(subcommand)]
    change: Option<VaultsCommand>,
    /// The node's data folder
    #[arg(long, env = env_unless_empty("POTLUCK_DATA"), value_name = "DIR", value_parser = path(), required = true)]
    data: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The subcommands of `vaults`.
#[derive(Debug, Subcommand)]
enum VaultsCommand {
    /// End a vault (on the founding node): it becomes read-only, and each node deletes it after 90 days
    #[command(after_help = "Every command warns the vault's owner. Each node counts the 90 days in its own running \
time. Until they are over, 'potluck node vaults keep' cancels the end and makes the vault writable again.")]
    End(VaultArgs),
    /// Cancel the end of a vault (on the founding node)
    Keep(VaultArgs),
    /// Say whose a vault is, so that it counts in that member's share (on the founding node)
    Assign {
        #[command(flatten)]
        vault: VaultArgs,
        /// A machine of that member, by name or id
        machine: NodeSelector,
    },
}

/// Names a vault.
#[derive(Debug, Args)]
struct VaultArgs {
    #[command(flatten)]
    data_dir: DataDirArgs,
    /// The vault's member, or the first digits of its id, as 'potluck node vaults' shows them
    vault: String,
}

/// Options of `quota`.
#[derive(Debug, Args)]
pub(crate) struct QuotaArgs {
    #[command(flatten)]
    data_dir: DataDirArgs,
    /// The vault's member, or the first digits of its id, as 'potluck node vaults' shows them
    vault: String,
    /// The quota, in bytes of shards across all nodes; it takes the place of a share, and 0 removes it
    #[arg(value_parser = ByteSize::space)]
    size: ByteSize,
}

pub(super) async fn run(args: VaultsArgs) -> anyhow::Result<u8> {
    match (args.change, args.data) {
        (Some(VaultsCommand::End(args)), _) => end(args).await,
        (Some(VaultsCommand::Keep(args)), _) => keep(args).await,
        (None, Some(data)) => list(&data, args.json).await,
        (Some(VaultsCommand::Assign { vault, machine }), _) => assign(vault, &machine).await,
        (None, None) => bail!("name the node's folder with --data"),
    }
}

/// One vault in the list.
struct Row {
    vault: VaultId,
    quota: u64,
    /// The bytes that it stores on this node.
    local_bytes: u64,
    /// Days until this node deletes it, if it was ended.
    days_left: Option<u64>,
}

/// Prints each vault with its quota and the bytes that it stores on this node.
async fn list(data: &Path, json: bool) -> anyhow::Result<u8> {
    let admin_client = super::connect(data)?;
    let table = admin_client.members().await?;
    let endings = Endings::open(data)?;
    // The total time for which this node has run. The countdown of an ended vault goes by that, not by the wall clock.
    let running_ms = running_ms(data)?;
    let days_left = |vault: &VaultId| {
        // A vault that was just ended has no countdown yet (it starts within a minute), so the full time is left.
        let left = || endings.countdown(vault).map_or(ENDED_VAULT_RETENTION, |count| count.remaining(running_ms));
        table.vault_states().has_ended(vault).then(|| left().as_secs().div_ceil(86_400))
    };

    let mut rows = Vec::new();
    for cert in table.vaults() {
        let call = wire::VaultUse { vault: Bytes::copy_from_slice(cert.vault().as_bytes()) };
        match admin_client.call(request::Kind::VaultUse(call)).await? {
            reply::Kind::VaultUse(reply) => {
                let vault = cert.vault();
                let quota = cert.quota();
                rows.push(Row { vault, quota, local_bytes: reply.bytes, days_left: days_left(&vault) });
            }
            _ => bail!("the node sent an unexpected reply"),
        }
    }
    // A vault's certificate is void if the node that admitted it has lost its right to invite.
    for cert in table.delegations().void_vaults() {
        eprintln!("warning: vault {} is shut out with its inviter: a new quota lets it in again", cert.vault().short());
    }

    if json {
        let vault = |row: &Row| {
            serde_json::json!({
                "vault": row.vault.to_string(),
                "member": table.admin_records().owner_name(&row.vault),
                "quota": row.quota,
                "here": row.local_bytes,
                "ends": row.days_left.is_some(),
                "days_left": row.days_left,
            })
        };
        say!("{:#}", serde_json::json!({ "vaults": rows.iter().map(vault).collect::<Vec<_>>() }));
        return Ok(EXIT_OK);
    }
    if rows.is_empty() {
        say!("No vault has been admitted: 'potluck node invite --vault' makes an invite for one.");
        return Ok(EXIT_OK);
    }
    say!("{:<16}  {:>10}  {:>10}  member", "vault", "quota", "on this node");
    for Row { vault, quota, local_bytes, days_left } in rows {
        let member = table.admin_records().owner_name(&vault).map_or("nobody".into(), |name| format!("{name:?}"));
        let no_quota_text = if table.admin_records().is_limited_by_share(&vault) { "its share" } else { "none" };
        let quota = if quota == 0 { no_quota_text.into() } else { format_size(quota) };
        let ends = match days_left {
            None => String::new(),
            Some(0) => "  ended: it is being deleted here".into(),
            Some(days) => {
                format!("  ends: it can only be read, and is deleted here when this node has run {days} days more")
            }
        };
        say!("{:<16}  {quota:>10}  {:>12}  {member}{ends}", vault.short(), format_size(local_bytes));
    }
    Ok(EXIT_OK)
}

/// Sets a vault's quota, and says what limits the vault from now on.
pub(super) async fn set_quota(args: QuotaArgs) -> anyhow::Result<u8> {
    let admin_client = super::connect(&args.data_dir.data)?;
    let before = admin_client.members().await?;
    let vault = find(&before, &strip_blanks_and_quotes(&args.vault).to_ascii_lowercase())?;
    let bytes = args.size.0;
    let call = admin::Quota { vault: Bytes::copy_from_slice(vault.as_bytes()), bytes };
    let reply = admin_client.admin(admin::Kind::Quota(call)).await?;
    match bytes {
        0 if admin_client.members().await?.admin_records().is_limited_by_share(&vault) => {
            say!("Vault {} may store its member's share.", vault.short())
        }
        0 => say!("Vault {} may store as much as it wants.", vault.short()),
        _ => say!(
            "Vault {} may store {} in all. The other nodes hear of it within a minute; what it stores already stays.",
            vault.short(),
            args.size
        ),
    }
    let quota_replaces_share = bytes > 0 && before.admin_records().is_limited_by_share(&vault);
    if quota_replaces_share && let Some(member) = before.admin_records().owner_name(&vault) {
        say!(
            "That includes parity, and takes the place of the share of {member:?}, even if that is larger. 0 undoes it."
        );
    }
    if !reply.text.is_empty() {
        eprintln!("warning: {}", reply.text);
    }
    Ok(EXIT_OK)
}

/// Makes a vault count in the share of the member who owns the node `machine`.
async fn assign(args: VaultArgs, machine: &NodeSelector) -> anyhow::Result<u8> {
    let admin_client = super::connect(&args.data_dir.data)?;
    let vault = find(&admin_client.members().await?, &strip_blanks_and_quotes(&args.vault).to_ascii_lowercase())?;
    let node = super::find_node(&admin_client, machine).await?;
    admin_client.admin(potluck_node::admin::ClusterDecision::Assign(vault, node).to_call()).await?;
    say!(
        "Vault {} belongs to {:?}.",
        vault.short(),
        admin_client.members().await?.admin_records().owner_name(&vault).unwrap_or_default()
    );
    admin_client.close().await;
    Ok(EXIT_OK)
}

async fn end(args: VaultArgs) -> anyhow::Result<u8> {
    let admin_client = super::connect(&args.data_dir.data)?;
    let vault = find(&admin_client.members().await?, &strip_blanks_and_quotes(&args.vault).to_ascii_lowercase())?;
    print_preview(&admin_client, "Without that vault", ClusterChange::EndVault(vault)).await;
    admin_client.admin(admin::Kind::End(admin::Vault { vault: Bytes::copy_from_slice(vault.as_bytes()) })).await?;

    let id = vault.short();
    let days = ENDED_VAULT_RETENTION.as_secs() / 86_400;
    say!(
        "Vault {id} ends. From now on it can only be read, and every command warns its owner. A node that \
         has run for {days} days more deletes its share of the vault. Until then 'potluck node vaults keep {id}' \
         cancels this."
    );
    Ok(EXIT_OK)
}

/// Cancels the end of a vault.
async fn keep(args: VaultArgs) -> anyhow::Result<u8> {
    let admin_client = super::connect(&args.data_dir.data)?;
    let vault = find(&admin_client.members().await?, &strip_blanks_and_quotes(&args.vault).to_ascii_lowercase())?;
    admin_client.admin(admin::Kind::Keep(admin::Vault { vault: Bytes::copy_from_slice(vault.as_bytes()) })).await?;

    say!("Vault {} stays. The other nodes hear of it within a minute; then it takes new files again.", vault.short());
    Ok(EXIT_OK)
}

/// Resolves a member's name or a unique id prefix to a vault.
pub(super) fn find(table: &MemberTable, name_or_id: &str) -> anyhow::Result<VaultId> {
    let all = table.vaults().chain(table.delegations().void_vaults());
    let is_named =
        |vault: &VaultId| table.admin_records().owner_name(vault).is_some_and(|name| zone::is_same(name, name_or_id));
    let mut found =
        all.map(|cert| cert.vault()).filter(|vault| is_named(vault) || vault.to_string().starts_with(name_or_id));
    match (found.next(), found.next()) {
        (Some(vault), None) if !name_or_id.is_empty() => Ok(vault),
        (Some(first), Some(second)) => {
            let ids = Vec::from_iter([first, second].into_iter().chain(found).map(|vault| vault.short())).join(" or ");
            bail!("several vaults fit {name_or_id:?}: name one by its id, {ids}")
        }
        _ => {
            bail!(
                "no vault has the member or an id that begins with {name_or_id:?}: 'potluck node vaults' lists them all"
            )
        }
    }
}
