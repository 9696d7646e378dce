//! A daily run of a profile, in the words of systemd, cron or launchd. It starts nothing.

use std::path::{Path, PathBuf};
use std::process::Command;

use potluck_sys::durable;
use potluck_sys::os::canonical;

use super::error::{MachineError, step, unwritten};

/// How long a scheduled run keeps retrying.
const PATIENCE: &str = "2h";

pub(crate) struct Job {
    pub(crate) name: String,
    pub(crate) program: PathBuf,
    pub(crate) profile: PathBuf,
    /// Further options of the run.
    pub(crate) lasting: Vec<(&'static str, String)>,
    /// Hour and minute.
    pub(crate) at: (u8, u8),
    pub(crate) on_mains: bool,
}

impl Job {
    fn words(&self) -> impl Iterator<Item = String> {
        let program = self.program.display().to_string();
        let profile = self.profile.display().to_string();
        let lasting = self.lasting.iter().flat_map(|(name, value)| [format!("--{name}"), value.clone()]);
        [program, "run".into(), profile, "--retry".into(), PATIENCE.into()].into_iter().chain(lasting)
    }

    /// For schedulers that know nothing of batteries.
    fn careful_words(&self) -> impl Iterator<Item = String> {
        self.words().chain(self.on_mains.then(|| "--on-mains".into()))
    }

    pub(crate) fn cron_line(&self) -> String {
        let line: Vec<String> = self.careful_words().map(|word| for_cron(&word)).collect();
        format!("{} {} * * * {} --quiet", self.at.1, self.at.0, line.join(" "))
    }

    pub(crate) fn property_list(&self) -> Result<String, MachineError> {
        let home = std::env::var("HOME").map_err(|_| MachineError::NoHome)?;
        Ok(property_list(&self.name, self.careful_words(), self.at, &home))
    }

    /// The user's service and timer, each with its path.
    pub(crate) fn units(&self) -> Result<[(PathBuf, String); 2], MachineError> {
        let line = self.words().map(|word| for_systemd(&word)).collect::<Vec<_>>().join(" ");
        let (hour, minute) = self.at;
        let service = format!(
            "[Unit]\nDescription=Potluck: backup as {} says\n{}\n[Service]\nType=oneshot\nExecStart={line}\nNice=10\nIOSchedulingClass=idle\n",
            self.profile.display().to_string().replace('%', "%%"),
            if self.on_mains { "ConditionACPower=true\n" } else { "" },
        );
        let timer = format!(
            "[Unit]\nDescription=Potluck: daily backup\n\n[Timer]\nOnCalendar=*-*-* {hour:02}:{minute:02}:00\nRandomizedDelaySec=15min\nPersistent=true\n\n\
             [Install]\nWantedBy=timers.target\n"
        );
        let folder = units_folder()?;
        let place = |kind| folder.join(format!("{}.{kind}", self.name));
        Ok([(place("service"), service), (place("timer"), timer)])
    }

    /// Writes the units.
    pub(crate) fn install(&self) -> Result<(), MachineError> {
        self.units()?.iter().try_for_each(|(place, unit)| write_unit(place, unit))
    }
}

/// Writes a unit, a desktop entry or a job of launchd durably. systemd would take an empty unit for a masked one.
pub(super) fn write_unit(place: &Path, text: &str) -> Result<(), MachineError> {
    // The user may keep such files elsewhere, behind links.
    let file = canonical(place).ok().filter(|file| file.is_file()).unwrap_or_else(|| place.into());
    let made = durable::make_plain_folder(&file.with_file_name(""));
    made.and_then(|()| durable::publish(&file, text.as_bytes())).map_err(unwritten(place))
}

/// The folder that this variable names, or else its `usual` place in the user's home.
pub(super) fn user_folder(variable: &str, usual: &str) -> Result<PathBuf, MachineError> {
    Ok(match std::env::var_os(variable).filter(|folder| !folder.is_empty()) {
        Some(folder) => folder.into(),
        None => PathBuf::from(std::env::var_os(crate::os::HOME_VARIABLE).ok_or(MachineError::NoHome)?).join(usual),
    })
}

fn units_folder() -> Result<PathBuf, MachineError> {
    Ok(user_folder("XDG_CONFIG_HOME", ".config")?.join("systemd/user"))
}

/// The name of the user's timer that runs this profile, if one is installed.
pub(super) fn installed_timer(profile: &Path) -> Option<String> {
    let words = format!("{} {}", for_systemd("run"), for_systemd(&profile.display().to_string()));
    let runs_it = |timer: &Path| {
        std::fs::read_to_string(timer.with_extension("service")).is_ok_and(|service| service.contains(&words))
    };
    std::fs::read_dir(units_folder().ok()?).ok()?.flatten().find_map(|unit| {
        let name = unit.file_name().into_string().ok()?;
        (name.starts_with("potluck") && name.ends_with(".timer") && runs_it(&unit.path())).then_some(name)
    })
}

/// The beginning of a command to the user's own systemd.
pub(super) fn systemctl() -> Command {
    let mut command = Command::new("systemctl");
    // After `su` or over some SSH setups, nothing points to the user's manager.
    if std::env::var_os("XDG_RUNTIME_DIR").is_none() {
        command.env("XDG_RUNTIME_DIR", format!("/run/user/{}", crate::os::user_id()));
    }
    command.arg("--user");
    command
}

/// The path that this program was called by. Links stay unresolved, because an upgrade points them at the new version
/// and removes the running file.
pub(crate) fn program() -> Result<PathBuf, MachineError> {
    called_path().map_err(step("cannot find the path of this program"))
}

fn called_path() -> std::io::Result<PathBuf> {
    let variable = |name| std::env::var_os(name).unwrap_or_default();
    let running = canonical(&std::env::current_exe()?)?;
    let called = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let places = match called.components().count() {
        1 => std::env::split_paths(&variable("PATH")).map(|folder| folder.join(&called)).collect(),
        _ => vec![called],
    };
    // Only the shell knows which links led to the working folder.
    let here = PathBuf::from(variable("PWD"));
    let mut places = places.into_iter().flat_map(|place| [here.join(&place), place]);
    let found = places.find(|place| canonical(place).is_ok_and(|real| real == running));
    found.map_or(Ok(running), std::path::absolute)
}

/// Quotes an argument for systemd.
pub(super) fn for_systemd(word: &str) -> String {
    let word = word.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%").replace('$', "$$");
    format!("\"{word}\"")
}

/// Quotes an argument for cron and its shell.
fn for_cron(word: &str) -> String {
    format!("'{}'", word.replace('\'', "'\\''").replace('%', "\\%"))
}

/// A launchd job that runs this command line daily and logs to a file below `home`.
fn property_list(name: &str, words: impl Iterator<Item = String>, (hour, minute): (u8, u8), home: &str) -> String {
    let daily = format!(
        "<key>StartCalendarInterval</key>\n  <dict>\n    <key>Hour</key>\n    <integer>{hour}</integer>\n    \
         <key>Minute</key>\n    <integer>{minute}</integer>\n  </dict>\n  <key>Nice</key>\n  <integer>10</integer>\n  \
         <key>LowPriorityIO</key>\n  <true/>"
    );
    launchd_job(name, words, &daily, home)
}

/// The same with any `keys` that say when it runs.
pub(super) fn launchd_job(name: &str, words: impl Iterator<Item = String>, keys: &str, home: &str) -> String {
    let escaped = |word: String| word.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let words: String = words.map(|word| format!("    <string>{}</string>\n", escaped(word))).collect();
    let log = escaped(format!("{home}/Library/Logs/{name}.log"));
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <!DOCTYPE plist PUBLIC \"-//Apple//DTD PLIST 1.0//EN\" \"http://www.apple.com/DTDs/PropertyList-1.0.dtd\">\n\
         <plist version=\"1.0\">\n<dict>\n  <key>Label</key>\n  <string>{name}</string>\n  <key>ProgramArguments</key>\n  <array>\n{words}  \
         </array>\n  {keys}\n  <key>StandardOutPath</key>\n  <string>{log}</string>\n  \
         <key>StandardErrorPath</key>\n  <string>{log}</string>\n</dict>\n</plist>"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_reach_the_program_as_they_are() {
        let word = r#"lookup "my vault" 100% $HOME \ it's"#;
        assert_eq!(for_systemd(word), r#""lookup \"my vault\" 100%% $$HOME \\ it's""#);
        assert_eq!(for_cron(word), r#"'lookup "my vault" 100\% $HOME \ it'\''s'"#);
    }
}
