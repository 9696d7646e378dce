//! A run begins by uploading what ended mounts have left, in each vault that its profile uses.

use super::step::Step;
use crate::cli::context::Context;
use crate::cli::mount::staged::has_leftovers;
use crate::cli::options::Options;
use crate::cli::terminal::screen::Screen;

/// One flush for each vault that needs it, with the options of the first step on that vault.
pub(super) async fn steps(steps: &[Step], options: &Options, screen: &Screen) -> Vec<Step> {
    let (mut seen, mut flushes) = (Vec::new(), Vec::new());
    for own in steps.iter().map(Step::options) {
        // The step itself will say why its vault cannot be found.
        let Ok(vault) = Context::new(own.over(options), screen).and_then(|context| context.folder()) else { continue };
        if !seen.contains(&vault) && has_leftovers(screen, &vault).await {
            flushes.push(Step::Flush(Options { vault: Some(vault.name().into()), ..own.clone() }));
        }
        seen.push(vault);
    }
    flushes
}
