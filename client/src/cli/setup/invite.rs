//! `potluck invite`: one short token that admits a friend's node and vault.

use std::path::PathBuf;

use clap::Args;
use potluck_proto::human::{ByteSize, Span};
use serde_json::json;

use super::notices::host;
use crate::ExitCode;
use crate::cli::context::Context;
use crate::cli::options::Options;
use crate::human;
use crate::machine::node::{InviteOptions, OwnNode};

#[derive(Debug, Args)]
pub(crate) struct Invite {
    /// Whom you invite. Machines under one name are taken to fail together, so data is not left to them alone
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// How much the friend may store, parity included. Default: no limit
    #[arg(long, value_name = "SIZE", value_parser = ByteSize::space)]
    quota: Option<ByteSize>,
    /// How long the token can be used
    #[arg(long, value_name = "TIME", default_value = "7d")]
    valid_for: Span,
    /// The node's folder, if 'potluck join' or 'found' did not set it up
    #[arg(long, value_name = "DIR", env = "POTLUCK_DATA")]
    data: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) options: Options,
}

pub(crate) fn invite(context: &Context<'_>, args: &Invite) -> anyhow::Result<ExitCode> {
    let terms = InviteOptions { zone: args.name.as_deref(), quota: args.quota, valid_for: args.valid_for };
    let (screen, token) = (context.screen, &OwnNode::find(host(context), args.data.clone())?.invite(&terms)?);
    if screen.json {
        screen.object(&json!({ "token": token }))?;
    } else if screen.is_watched() {
        let whom = args.name.as_ref().map_or("your friend".into(), |name| human::name(name.as_bytes()));
        screen.code(token)?;
        screen.line(format!(
            "\nSend this command to {whom} alone. It works once, within {}, while this machine is on:",
            args.valid_for
        ))?;
        screen.line(format!("\npotluck join {token}"))?;
    } else {
        screen.line(token)?;
    }
    Ok(ExitCode::Success)
}
