//! A run begins by uploading what ended mounts have left, in each vault that its profile uses.

use clap::CommandFactory;

use super::reading::Step;
use crate::cli::Arguments;
use crate::cli::context::Context;
use crate::cli::mount::staged::has_leftovers;
use crate::cli::options::Options;
use crate::cli::screen::Screen;

/// One `mount --flush` for each vault that needs it, with the options of the first step on that vault.
pub(super) async fn steps(steps: &[Step], options: &Options, screen: &Screen) -> Vec<Step> {
    let common: Vec<String> =
        Arguments::command().get_arguments().filter_map(|flag| Some(format!("--{}", flag.get_long()?))).collect();
    let (mut seen, mut flushes) = (Vec::new(), Vec::new());
    for step in steps {
        let own = step.arguments().ok().map(|line| line.command.options_over(options));
        // The step itself will say why its vault cannot be found.
        let Some(vault) = own.and_then(|own| Context::new(own, screen).ok()?.folder().ok()) else { continue };
        if !seen.contains(&vault) && has_leftovers(screen, &vault).await {
            let is_common = |flag: &str| flag != "--vault" && common.iter().any(|common| common == flag);
            let flags =
                step.flags().filter(|word| word.to_string_lossy().split('=').next().is_some_and(is_common)).cloned();
            let words = flags.chain(["--flush".into(), format!("--vault={}", vault.name()).into()]).collect();
            flushes.push(Step { command: "mount", words });
        }
        seen.push(vault);
    }
    flushes
}
