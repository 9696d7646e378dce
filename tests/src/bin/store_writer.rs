//! Writes to a segment store until killed, logging to standard output. Used by `tests/tests/e2e/store.rs`.

use std::fs::File;
use std::os::fd::AsFd;

use clap::Parser;
use potluck_tests::store_writer::{OperationLog, WriterPlan, run};
use rustix::process::{Signal, set_parent_process_death_signal};

fn main() -> anyhow::Result<()> {
    // Do not keep filling the disk after the test has died.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let out = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    run(&WriterPlan::parse(), OperationLog(&out))
}
