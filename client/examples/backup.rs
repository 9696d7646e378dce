//! Backs a folder up into this machine's vault, and restores that snapshot elsewhere.
//!
//! `cargo run --example backup -- FOLDER TARGET`. Set `POTLUCK_PASSPHRASE` if the vault has one.

use std::env;
use std::error::Error;
use std::path::PathBuf;

use potluck_engine::archive::{Backup, BackupOptions, Event, Restore, RestoreOptions, Selection, Source};
use potluck_engine::tasks::Unobserved;
use potluck_engine::tasks::selection::pick;
use potluck_engine::{Environment, Home, Session};

fn report(event: Event<'_>) {
    if let Event::LeftOut { path, reason, .. } = event {
        eprintln!("left out: {}: {reason}", path.display());
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [folder, target] = &Vec::from_iter(env::args_os().skip(1).map(PathBuf::from))[..] else {
        return Err("usage: backup FOLDER TARGET".into());
    };
    let (home, passphrase) = (Home::find(None)?, env::var("POTLUCK_PASSPHRASE").ok());
    let session = Session::open(&Environment::real()?, home.only_or_default(None)?, passphrase.as_deref()).await?;

    let source = Source::files(std::slice::from_ref(folder))?;
    let backup = Backup::new(&session, &source, BackupOptions::default());
    let started = backup.start(&report).await?;
    let made = backup.run(&started, session.writer().await?, &report).await?;
    println!("snapshot {} has {} bytes", made.id, made.bytes);

    let state = session.state().await?;
    let all = session.snapshots(&state).await?;
    let snapshot = &pick(&Unobserved, &session, &all, &made.id)?.snapshot;
    let reader = session.reader(&state.at(snapshot));
    let everything = Selection::new(snapshot, Vec::from_iter(reader.lookup("/").await?));
    let options = RestoreOptions::default();
    let restore = Restore { session: &session, reader: &reader, home: &home, options, reporter: &report };
    println!("restored {} files", restore.snapshot(&everything, target).await?.files);
    session.close().await;
    Ok(())
}
