//! Reads a passphrase from a command, a file, the environment or the terminal. It never comes from an argument, which
//! every user of the machine could read.

use std::io::{ErrorKind, IsTerminal, Read};
use std::path::Path;

use anyhow::{Context, bail};
use potluck_engine::local::home::{VaultFolder, expanded};
use potluck_engine::vault::keyfile::spelling;
use potluck_process::output::spawn_piped;
use potluck_process::signals::forward_ctrl_c;
use potluck_proto::text::{Decoded, TextError, excerpt};
use zeroize::Zeroizing;

use crate::cli::failure::{Interrupted, NoPassphrase};
use crate::cli::options::Options;

/// Environment variable that holds the passphrase.
pub(crate) const VARIABLE: &str = "POTLUCK_PASSPHRASE";

/// How a passphrase is given without a terminal.
const USUAL_WAYS: &str = "--passphrase-file, --passphrase-command or POTLUCK_PASSPHRASE";

/// Longest passphrase, in bytes.
pub(crate) const LIMIT: usize = 1024;

/// Most bytes that are read of a file. The longest line fits in any encoding.
const READ_LIMIT: usize = 4 * LIMIT;

/// Shortest new passphrase, in characters. A thief with the key file could try all shorter ones.
const SHORTEST: usize = 8;

/// How often a person is asked for a passphrase.
const TRIES: usize = 3;

/// The passphrase from the options or the environment, if any.
fn given(options: &Options) -> anyhow::Result<Option<Zeroizing<String>>> {
    if let Some(command) = &options.passphrase_command {
        return from_command(command).map(Some);
    }
    if let Some(path) = &options.passphrase_file {
        return from_file(path).map(Some);
    }
    match std::env::var(VARIABLE) {
        Ok(text) if !text.is_empty() => Ok(Some(Zeroizing::new(text))),
        Err(std::env::VarError::NotUnicode(_)) => bail!("{VARIABLE} is not UTF-8"),
        _ => Ok(None),
    }
}

/// The passphrase of an existing vault. A person may correct a slip; opening the vault reports the last one.
pub(crate) fn ask(options: &Options, vault: &VaultFolder) -> anyhow::Result<Zeroizing<String>> {
    if let Some(text) = given(options)? {
        return Ok(text);
    }
    let typed = || at_terminal(&format!("Passphrase of vault {}: ", vault.name()), USUAL_WAYS);
    for _ in 1..TRIES {
        let text = typed()?;
        if !vault.refuses(&text)? {
            return Ok(text);
        }
        eprintln!("That is not the passphrase.");
    }
    typed()
}

/// A passphrase for a new key file; at a terminal it is asked for twice.
pub(crate) fn choose(options: &Options) -> anyhow::Result<Zeroizing<String>> {
    let text = match given(options)? {
        Some(text) => text,
        None => twice_at_terminal(USUAL_WAYS)?,
    };
    long_enough(&text)?;
    Ok(text)
}

/// Like [`choose`], but the default is none. A terminal's user is `asked`, and may correct a slip.
pub(crate) fn offer(options: &Options, asked: bool) -> anyhow::Result<Option<Zeroizing<String>>> {
    if let Some(text) = given(options)? {
        return Ok(long_enough(&text).map(|()| Some(text))?);
    }
    if !asked {
        return Ok(None);
    }
    eprintln!("With a passphrase, a thief of this machine cannot delete your backups. Most commands then ask for it.");
    loop {
        let text = at_terminal(&format!("A passphrase of at least {SHORTEST} characters [none]: "), USUAL_WAYS)?;
        if text.is_empty() {
            return Ok(None);
        } else if long_enough(&text).is_err() {
            eprintln!("It needs at least {SHORTEST} characters.");
        } else if spelling(&at_terminal("Repeat the passphrase: ", USUAL_WAYS)?) == spelling(&text) {
            return Ok(Some(text));
        } else {
            eprintln!("The two differ.");
        }
    }
}

/// A replacement passphrase. The options and the environment still hold the old one.
pub(crate) fn choose_another(file: Option<&Path>) -> anyhow::Result<Zeroizing<String>> {
    let text = match file {
        Some(path) => from_file(path)?,
        None => twice_at_terminal("--new-passphrase-file for the new one, or --no-passphrase")?,
    };
    long_enough(&text)?;
    Ok(text)
}

fn twice_at_terminal(other_ways: &str) -> anyhow::Result<Zeroizing<String>> {
    let text = at_terminal(&format!("New passphrase for this device, at least {SHORTEST} characters: "), other_ways)?;
    long_enough(&text)?;
    if spelling(&at_terminal("Repeat the passphrase: ", other_ways)?) != spelling(&text) {
        return Err(NoPassphrase("the two passphrases differ: nothing was changed".into()).into());
    }
    Ok(text)
}

fn from_file(path: &Path) -> anyhow::Result<Zeroizing<String>> {
    let read = || first_line(std::fs::File::open(expanded(path.into()))?);
    read().with_context(|| format!("cannot read the passphrase in {}", path.display()))
}

fn long_enough(text: &str) -> Result<(), NoPassphrase> {
    if spelling(text).chars().count() >= SHORTEST {
        return Ok(());
    }
    Err(NoPassphrase(format!(
        "a passphrase needs at least {SHORTEST} characters; if this device needs none, say so with --no-passphrase"
    )))
}

/// Prompts for a passphrase. Without a terminal, the error advises `other_ways`.
fn at_terminal(prompt: &str, other_ways: &str) -> anyhow::Result<Zeroizing<String>> {
    if !std::io::stdin().is_terminal() && !crate::os::has_terminal() {
        return Err(missing(other_ways));
    }
    // This reads from the terminal itself, because standard input may be a file to store.
    let prompt = prompt.to_owned();
    let answer = super::prompt::typed(|| forward_ctrl_c(|| rpassword::prompt_password(prompt)))?;
    answer.map(Zeroizing::new).map_err(|error| match error.kind() {
        // A command that catches signals survives Ctrl-C at the prompt.
        ErrorKind::Interrupted => Interrupted.into(),
        _ => missing(other_ways),
    })
}

fn missing(other_ways: &str) -> anyhow::Error {
    let why = format!("a passphrase is needed and there is no terminal to prompt on: use {other_ways}");
    NoPassphrase(why).into()
}

fn from_command(command: &str) -> anyhow::Result<Zeroizing<String>> {
    let failed = || format!("the passphrase command \"{}\" failed", excerpt(command));
    let mut child = spawn_piped(crate::os::shell(command)).with_context(failed)?;
    let output = child.stdout.take().context("the passphrase command has no output")?;
    let line = first_line(output);
    let status = child.wait().with_context(failed)?;
    if !status.success() {
        bail!("{} ({status})", failed());
    }
    line.with_context(failed)
}

/// The first line, with its outer blanks: the key file normalizes it. Other lines are ignored.
fn first_line(mut source: impl Read) -> anyhow::Result<Zeroizing<String>> {
    let mut bytes = Zeroizing::new([0; READ_LIMIT]);
    let mut length = 0;
    // A pipe may stay open after the line.
    while length < READ_LIMIT && !Decoded::new(&bytes[..length]).as_str().contains('\n') {
        match source.read(&mut bytes[length..]) {
            Ok(0) => break,
            Ok(count) => length += count,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
    }
    let decoded = Decoded::new(&bytes[..length]);
    let line = decoded.as_str().lines().next().unwrap_or_default().trim_end_matches('\r');
    let line = Zeroizing::new(line.to_owned());
    match line.len() {
        0 => bail!("its first line is empty"),
        1..=LIMIT if decoded.first_invalid_line() == Some(1) => Err(TextError::Encoding(1).into()),
        1..=LIMIT => Ok(line),
        _ => bail!("its first line is longer than {LIMIT} bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_counts_and_has_bounds() {
        assert_eq!(*first_line(&b"open sesame\r\nrest"[..]).unwrap(), "open sesame");
        assert_eq!(*first_line(&b" spaces stay "[..]).unwrap(), " spaces stay ");
        assert_eq!(*first_line(&b"\xff\xfe#\0\xfc\0\r\0\n\0x\0"[..]).unwrap(), "#ü");
        // The letter U+4E0A contains the byte of a line feed, and a pipe may deliver it in parts.
        assert_eq!(*first_line((&b"\xff\xfe\x0a"[..]).chain(&b"\x4e\n\0"[..])).unwrap(), "上");
        assert_eq!(*first_line(&b"key\n\0\xff"[..]).unwrap(), "key");
        assert!(long_enough("\u{feff}short   ").is_err());
        assert!(first_line(&b"\n"[..]).is_err());
        assert!(first_line(&vec![b'x'; LIMIT + 1][..]).is_err());
        assert!(first_line(&[0xff, b'\n'][..]).is_err());
    }

    #[test]
    fn commands_give_passphrases_and_failures_are_told() {
        let options = |command: &str| Options { passphrase_command: Some(command.into()), ..Options::default() };
        assert_eq!(*given(&options("echo correct horse")).unwrap().unwrap(), "correct horse");
        assert!(given(&options("echo x; exit 3")).is_err());
        assert!(choose(&options("echo short")).unwrap_err().to_string().contains("at least 8"));
    }
}
