//! What `get`, `restore` and `drill` say about the files that they have written.

use crate::archive::{RestoreError, RestoreStats};
use crate::cli::failure;
use crate::cli::terminal::screen::Screen;
use crate::{ExitCode, human};

/// The counts of existing files, in parentheses.
pub(crate) fn asides(stats: &RestoreStats) -> String {
    let of = |count: u64, what: &str| (count > 0).then(|| format!("{count} {what}"));
    let asides =
        [of(stats.same, "there already"), of(stats.replaced, "replaced"), of(stats.kept, "different but kept")];
    let asides: Vec<String> = asides.into_iter().flatten().collect();
    if asides.is_empty() { String::new() } else { format!(" ({})", asides.join(", ")) }
}

/// Warns about everything that was not restored, and returns the exit code.
pub(crate) fn conclude(stats: &RestoreStats, screen: &Screen) -> ExitCode {
    for (kind, (count, first, error)) in &stats.metadata_errors.0 {
        let (count, first) = (human::count(*count, "path"), human::path(first));
        screen.warn(format!(
            "{kind} could not be set for {count}; the contents are restored. The first is {first}: {error}"
        ));
    }
    if stats.left_out > 0 {
        screen.warn(format!("{} left out", human::count(stats.left_out, "file")));
    }
    ExitCode::of_left_out(stats.left_out + stats.incomplete)
}

/// Adds to an error how far the restore got.
pub(crate) fn explain(error: RestoreError) -> anyhow::Error {
    let files = potluck_proto::human::many(error.restored, "file is", "files are");
    if error.is_disk_full() {
        let cause = failure::text(&error.into());
        anyhow::anyhow!("the disk is full. {files} restored; make room and run this again ({cause})")
    } else if error.restored > 0 {
        anyhow::Error::new(error).context(format!("{files} restored, and the same command resumes from there"))
    } else {
        error.into()
    }
}
