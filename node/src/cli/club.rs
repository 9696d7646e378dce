//! `potluck node scheme`, and the consequences that the other commands show before they change the club.

use std::io::{self, IsTerminal};

use anyhow::ensure;
use clap::Args;
use potluck_proto::club::{Change, Club};
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::admin;

use super::reports::gather;
use super::{DONE, Operator, Own};
use crate::config::Switch;
use crate::identity;
use crate::parts::system_clock;

/// Options of `scheme`.
#[derive(Debug, Args)]
pub struct SchemeArgs {
    #[command(flatten)]
    own: Own,
    /// The scheme for all members' new data. Default: only list the choices, each with its price
    #[arg(value_name = "K+M")]
    scheme: Option<Scheme>,
}

/// The club as the running node and the others report it.
pub(super) async fn survey(operator: &Operator) -> anyhow::Result<(MemberTable, Club)> {
    let (table, replies) = gather(operator).await?;
    let reports = replies.iter().map(|(node, report)| (*node, report));
    // Without the file, the node vets all machines anew, too.
    let aged = identity::arrivals(&operator.data).unwrap_or_default().aged_at(system_clock()());
    let club = Club::of(&table, &aged).with_reports(&table, reports);
    Ok((table, club))
}

pub(super) fn agrees(question: &str) -> bool {
    eprint!("{question} [y/N] ");
    io::stdin().lines().next().is_some_and(|line| line.is_ok_and(|line| line.parse() == Ok(Switch::On)))
}

/// Shows what a change would do. A forecast that fails stops nothing.
pub(super) async fn show_first(operator: &Operator, title: &str, change: Change) {
    match survey(operator).await {
        Ok((_, club)) => eprintln!("{title}:\n{}", club.foresee(&[change])),
        Err(why) => eprintln!("warning: the consequences cannot be shown: {why:#}"),
    }
}

/// Shows what a usual machine of the member `name` would do, after the `earlier` change.
pub(super) async fn show_join(operator: &Operator, name: &str, earlier: Option<Change>) -> anyhow::Result<()> {
    let (table, club) = survey(operator).await?;
    let replaced = if let Some(Change::Retire(node)) = &earlier { table.record(node) } else { None };
    let zone = match name {
        "" => replaced.map_or("your friend", |record| record.cert.zone()),
        name => table.zone_of(name),
    };
    let capacity = club.usual_capacity();
    let changes = Vec::from_iter([Change::Join { zone: zone.into(), capacity }].into_iter().chain(earlier));
    let consequences = club.foresee(&changes);
    eprintln!("If the new machine gives {}:\n{consequences}", potluck_proto::human::rough(capacity));
    if consequences.losses_before == 0 {
        eprintln!("  Each byte needs a copy on that machine, so a smaller disk leaves you both less room.");
    } else if consequences.losses == consequences.losses_before
        && let Some(disks) = club.disks_for_next_loss()
    {
        eprintln!("{disks}");
    }
    Ok(())
}

pub(super) async fn scheme(args: SchemeArgs) -> anyhow::Result<u8> {
    let operator = Operator::connect(&args.own.data)?;
    let (table, club) = survey(&operator).await?;
    let Some(scheme) = args.scheme else {
        operator.close().await;
        return list(&table, &club);
    };
    club.check_choice(&table, scheme).map_err(|why| anyhow::anyhow!("nothing was changed: {why}"))?;
    let consequences = club.foresee(&[Change::Choose(scheme)]);
    eprintln!("With {scheme}:\n{consequences}");
    let asks = consequences.is_harmful() && io::stdin().is_terminal() && io::stderr().is_terminal();
    ensure!(!asks || agrees("Go on?"), "nothing was changed");
    operator.admin(admin::Kind::Scheme(admin::Scheme { k: scheme.k() as u32, m: scheme.m() as u32 })).await?;
    operator.close().await;
    say!("The club's scheme is {scheme}. It stays until you choose again, or a machine joins or goes.");
    Ok(DONE)
}

fn list(table: &MemberTable, club: &Club) -> anyhow::Result<u8> {
    say!("The club's scheme is {}.", club.scheme());
    if let Err(why) = club.check_choice(table, club.scheme()) {
        say!("It follows the machines, as {why}.");
        return Ok(DONE);
    }
    if club.signed_scheme() != club.scheme() {
        say!("It keeps room for a third copy. Choosing 1+1 below frees that room for your files.");
    }
    for scheme in club.choices() {
        say!("\nWith 'potluck node scheme {scheme}':\n{}", club.foresee(&[Change::Choose(scheme)]));
    }
    if let Some(disks) = club.disks_for_next_loss() {
        say!("\n{disks}");
    }
    Ok(DONE)
}
