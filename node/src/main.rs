//! The storage daemon alone, without the client: the same commands as `potluck node`.

use std::process::ExitCode;

use clap::Parser;
use potluck_node::cli::{self, NodeCommand};
use potluck_process::eprintln;
use potluck_process::signals::{CommandEnd, die_if_caught};

/// Potluck's storage node
#[derive(Debug, Parser)]
#[command(name = "potluck-node", version)]
struct Arguments {
    #[command(subcommand)]
    command: NodeCommand,
}

fn main() -> ExitCode {
    let command = Arguments::parse().command;
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(cli::connection_threads()).enable_all().build();
    let code = match runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(cli::run(command))) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("potluck-node: {error:#}");
            ExitCode::FAILURE
        }
    };
    // Only a running node catches signals.
    die_if_caught(if code == ExitCode::SUCCESS { CommandEnd::ServiceStopped } else { CommandEnd::ServiceFailed });
    code
}
