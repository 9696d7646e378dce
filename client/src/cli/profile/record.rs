//! Records a profile's results in each vault that it backs up into.

use std::path::Path;

use super::step::Step;
use crate::cli::context::Context;
use crate::cli::options::Options;
use crate::cli::terminal::screen::Screen;
use crate::session::VaultFolder;
use crate::tasks::routine::{News, Record};

/// Updates the record in each vault that the profile's `steps` back up into.
pub(super) fn keep(profile: &Path, steps: &[Step], news: News<'_>, options: &Options, screen: &Screen) {
    // Each vault with the time, and with the numbers of its backups.
    let mut vaults: Vec<(VaultFolder, u64, Vec<usize>)> = Vec::new();
    let backups = steps.iter().filter_map(|step| if let Step::Backup(backup) = step { Some(backup) } else { None });
    for (number, backup) in (1..).zip(backups).filter(|(_, backup)| !backup.dry_run) {
        // The step itself says why its vault cannot be found.
        let Ok(context) = Context::new(backup.options.over(options), screen) else { continue };
        let Ok(vault) = context.folder() else { continue };
        match vaults.iter_mut().find(|(known, ..)| *known == vault) {
            Some((.., numbers)) => numbers.push(number),
            None => vaults.push((vault, (context.environment.clock)(), vec![number])),
        }
    }
    for (vault, now_ms, numbers) in vaults {
        if let Err(error) = Record::update(&vault, profile, news, &numbers, now_ms) {
            screen.warn(format!("'potluck status' will not know how this profile fares: {error}"));
        }
    }
}
