//! Prints the verdict on whether the data is safe, for the status commands. It is computed by
//! [`potluck_proto::verdict`].

use std::io;

use owo_colors::Style;
use potluck_proto::verdict::{SafetyAnswer, Verdict};

use crate::cli::terminal::screen::Screen;
use crate::cli::terminal::table::Table;

/// The help text on the exit codes of the status commands.
pub(crate) const EXIT_CODES: &str = "Exit codes:
  0  the data is safe, or the nodes are still counting
  5  too few nodes answer to tell
  8  careful: somebody should act
  9  some data cannot be read
'potluck --help all' lists the others.";

/// Returns the verdict's text in green, yellow or red.
pub(crate) fn painted(screen: &Screen, verdict: &Verdict) -> String {
    let style = match verdict.answer {
        SafetyAnswer::Yes => Style::new().green(),
        SafetyAnswer::Careful | SafetyAnswer::Unknown => Style::new().yellow(),
        SafetyAnswer::No => Style::new().red(),
    };
    screen.paint(&verdict.text, style.bold())
}

/// Prints the verdict, its advice, and then the tables.
pub(crate) fn print(screen: &Screen, verdict: &Verdict, tables: &[Table]) -> io::Result<()> {
    let mut lines = vec![format!("Is the data safe? {}", painted(screen, verdict))];
    lines.extend(verdict.advice.clone());
    lines.extend(tables.iter().map(|table| format!("\n{}", table.render(screen))));
    screen.line(lines.join("\n"))
}
