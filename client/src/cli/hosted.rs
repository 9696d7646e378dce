//! Runs a command in-process, inside a host program that supplies the environment, the output streams and the signals.
//!
//! The simulation tests use this to run the same code as users do. Commands that prompt, start other programs or write
//! file contents to standard output still use the real process.

use std::ffi::OsString;
use std::sync::Arc;

use clap::Parser;
use potluck_engine::ExitCode;

use super::process::{CURRENT, Hosted};
use super::terminal::screen::Screen;
use super::{Arguments, exit_code, run};

/// The result of a hosted command.
#[derive(Debug, Clone)]
pub struct Exit {
    /// The exit code.
    pub code: u8,
    /// The command's standard output.
    pub out: String,
    /// The command's standard error.
    pub err: String,
}

impl Hosted {
    /// Runs a command line, given without the program's name.
    pub async fn run(self: Arc<Self>, words: Vec<OsString>) -> Exit {
        let arguments = match Arguments::try_parse_from(["potluck".into()].into_iter().chain(words)) {
            Ok(arguments) => arguments,
            Err(error) => return Exit { code: ExitCode::Usage.number(), out: String::new(), err: error.to_string() },
        };
        let screen = Screen::plain(&arguments.all_options());
        let work = async { exit_code(Box::pin(run(arguments.command, arguments.options, &screen)).await, &screen) };
        // Through the task-local `CURRENT`, the command finds this host instead of the real process.
        let code = CURRENT.scope(Some(self.clone()), work).await;
        let [out, err] = [&self.out, &self.err].map(|text| String::from_utf8_lossy(&text.lock()).into_owned());
        Exit { code: code.number(), out, err }
    }
}
