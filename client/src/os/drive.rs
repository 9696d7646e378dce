//! Builds the commands that connect a WebDAV share as a drive. `potluck mount` uses them on Windows and macOS.

use std::path::Path;
use std::process::Command;

/// The gateway's WebDAV share. Its strings must contain no quote or backslash.
pub(crate) struct Share<'a> {
    pub(crate) url: &'a str,
    pub(crate) user: &'a str,
    pub(crate) password: &'a str,
    /// The file with the certificate to trust.
    pub(crate) authority: &'a Path,
}

/// A command with its standard input.
pub(crate) struct DriveCommand {
    pub(crate) command: Command,
    pub(crate) input: String,
}

fn command(program: &str, words: &[&str]) -> DriveCommand {
    let mut command = Command::new(program);
    command.args(words);
    DriveCommand { command, input: String::new() }
}

/// Where the share appears.
#[derive(Debug, PartialEq)]
pub(crate) enum Drive {
    /// Such as `P:`.
    Letter(String),
    /// A macOS volume, whose path below /Volumes the Finder chooses.
    Volume,
}

impl Drive {
    /// Interprets the place that the user has named, if any. The error is a message for the user.
    pub(crate) fn at(place: Option<&Path>) -> Result<Self, &'static str> {
        match place {
            _ if cfg!(windows) => Self::letter(&place.unwrap_or(Path::new("P:")).to_string_lossy()),
            None => Ok(Self::Volume),
            Some(_) => Err("the Finder chooses the drive's place: run 'potluck mount' without a folder"),
        }
    }

    fn letter(typed: &str) -> Result<Self, &'static str> {
        match typed.trim_end_matches([':', '\\', '/']).as_bytes() {
            [letter] if letter.is_ascii_alphabetic() => {
                Ok(Self::Letter(format!("{}:", char::from(letter.to_ascii_uppercase()))))
            }
            _ => Err("name a free drive letter, as in 'potluck mount P:'"),
        }
    }

    /// Tells the user where the snapshots are on the drive.
    pub(crate) fn backups(&self) -> String {
        match self {
            Self::Letter(letter) => format!(r"{letter}\.snapshots"),
            Self::Volume => "the hidden folder .snapshots of the new drive, which Cmd-Shift-. shows".into(),
        }
    }

    /// Returns the commands that trust the share's certificate and connect the drive.
    pub(crate) fn connect(&self, Share { url, user, password, authority }: &Share<'_>) -> Vec<DriveCommand> {
        let [mut trust, connect] = match self {
            Self::Letter(letter) => [
                command("certutil", &["-user", "-addstore", "Root"]),
                command("net", &["use", letter, url, password, &format!("/user:{user}"), "/persistent:no"]),
            ],
            // The password goes through standard input, because other users can read a command's arguments.
            Self::Volume => [
                command("/usr/bin/security", &["add-trusted-cert", "-p", "ssl"]),
                DriveCommand {
                    input: format!(r#"mount volume "{url}" as user name "{user}" with password "{password}""#),
                    ..command("/usr/bin/osascript", &["-"])
                },
            ],
        };
        trust.command.arg(authority);
        vec![trust, connect]
    }

    pub(crate) fn disconnect(&self, share: &Share<'_>) -> DriveCommand {
        match self {
            Self::Letter(letter) => command("net", &["use", letter, "/delete", "/y"]),
            Self::Volume => command("/sbin/umount", &[&format!("{}/", share.url.trim_end_matches('/'))]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_letter_is_read_as_people_type_it() {
        assert!(["p", "P:", r"p:\"].iter().all(|typed| Drive::letter(typed) == Ok(Drive::Letter("P:".into()))));
        assert!(["Photos", "", "*", r"P:\Photos"].iter().all(|typed| Drive::letter(typed).is_err()));
    }
}
