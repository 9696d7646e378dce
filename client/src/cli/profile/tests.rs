//! Tests that a profile is parsed like the command line, and that scheduled jobs get unique names.

use std::collections::BTreeSet;

use clap::{CommandFactory, FromArgMatches};

use super::step::StepCommand;
use super::*;
use crate::cli::Arguments;

fn read(text: &str) -> Result<Vec<ProfileStep>, String> {
    let profile = Profile::parse(Path::new("p"), text);
    profile.and_then(|profile| ProfileStep::all(&profile, &CommonOptions::default())).map_err(|error| error.to_string())
}

/// Each flag is tried with every sample, and together with each other flag. Both readers must agree.
#[test]
fn the_keys_of_a_section_are_the_flags_of_its_command() {
    let samples =
        ["true", "7", "0", "300", "''", "'2MB'", "'3d'", "'5%'", "2020-03-04", "'/a=/b'", "'tags,host'", "'trash'"];
    for name in ["backup", "forget", "prune", "check"] {
        let command = Arguments::command().find_subcommand(name).unwrap().clone();
        let flags = BTreeSet::from_iter(command.get_arguments().map(|flag| flag.get_long().unwrap_or("paths")));
        let profile = Profile::parse(Path::new("p"), &format!("[{name}]")).unwrap();
        let section = &profile.sections().unwrap()[0];
        StepCommand::read(section).unwrap();
        assert_eq!(BTreeSet::from_iter(section.finish().unwrap()), flags);

        let mut parser = Arguments::command();
        let mut is_accepted = |keys: &[(&str, &str)]| {
            let text = String::from_iter(keys.iter().map(|(key, value)| format!("\n{key} = {value}")));
            let words = keys.iter().map(|(key, value)| match (*key, value.trim_matches('\'')) {
                (_, "true") => format!("--{key}"),
                ("paths", value) => value.into(),
                (_, value) => format!("--{key}={value}"),
            });
            let typed = parser.try_get_matches_from_mut(["potluck".into(), name.into()].into_iter().chain(words));
            let typed = typed.and_then(|matches| Arguments::from_arg_matches(&matches));
            let written = read(&format!("[{name}]{text}")).ok().map(|steps| format!("{:?}", steps[0].command));
            assert_eq!(written, typed.ok().map(|line| format!("{:?}", line.command)), "[{name}]{text}");
            written.is_some()
        };
        let mut good = Vec::new();
        for flag in flags {
            let accepted = Vec::from_iter(samples.into_iter().filter(|value| is_accepted(&[(flag, value)])));
            let key = (flag, *accepted.first().unwrap_or(&"7"));
            for other in &good {
                is_accepted(&[*other, key]);
            }
            good.push(key);
        }
    }
}

#[test]
fn the_example_is_a_profile() {
    assert_eq!(read(EXAMPLE).unwrap().iter().filter(|step| step.options.limit_upload.is_some()).count(), 4);
}

#[test]
fn errors_name_the_unknown_key_or_section() {
    for (text, word) in [
        ("", "none of"),
        ("[backup]\npaths = [\"/a\"]\ncolour = 1", "colour is not an option"),
        ("[restore]\n", "[restore]"),
        ("before = 3\n[prune]", "before"),
        ("[forget]\n\nkeep-dayly = 7", "line 3"),
        ("[forget]\nkeep-dayly = 7", "Did you mean keep-daily?"),
        ("[forget]\nkeep-last = 7\nkeep_last = 1", "twice"),
        ("[prune]\nafter = \"true\"", "above the first section"),
        ("paths = \"/a\"\n[prune]", "belongs under [backup]"),
        ("[prune", "TOML"),
        ("[forget]\nkeep-last = \"many\"", "[forget]"),
    ] {
        let why = read(text).unwrap_err();
        assert!(why.contains(word), "{text}: {why}");
    }
    assert_eq!(read("[[backup]]\npaths = \"/a\"\n[[backup]]\npaths = \"/b\"").unwrap().len(), 2);
}

#[test]
fn top_level_paths_apply_only_to_the_backup() {
    let steps = read("paths = [\"~/a\"]\n[Backup]\ndry_run = true\n[forget]\nkeep-last = 1_0").unwrap();
    let path = std::env::home_dir().unwrap().join("a");
    let [backup, forget] = [0, 1].map(|number| format!("{:?}", steps[number].command));
    assert!(backup.contains(&format!("paths: [{path:?}]")) && backup.contains("dry_run: true"), "{backup}");
    assert!(forget.contains("ids: []") && forget.contains("keep_last: Some(10)"), "{forget}");
}

#[test]
fn errors_about_long_lines_stay_short() {
    let long = "x".repeat(20_000);
    let many = "1,".repeat(20_000);
    for text in ["X", "[X]", "[prune]\nX = 1", "[prune]\nmax-unused = \"X\"", "[prune]\nX = [N]"] {
        let why = read(&text.replace('X', &long).replace('N', &many)).unwrap_err();
        assert!(why.starts_with("p: line ") && why.len() < 700, "{text}: {}", why.len());
    }
}

#[test]
fn job_names_are_unique() {
    let of = |path, lasting: &[(&str, &str)]| {
        let lasting: Vec<_> = lasting.iter().map(|(name, value)| (*name, (*value).to_string())).collect();
        job_name(Path::new(path), &lasting)
    };
    assert_eq!(of("/a/potluck.toml", &[("passphrase-file", "/p")]), "potluck");
    assert!(of("/a/home.toml", &[]).starts_with("potluck-home-"));
    let others = [of("/b/home.toml", &[]), of("/a/фото.toml", &[]), of("/a/дача.toml", &[])];
    let vaults = ["a", "b"].map(|vault| of("/a/potluck.toml", &[("vault", vault)]));
    let all = BTreeSet::from_iter(others.into_iter().chain(vaults).chain([of("/a/home.toml", &[])]));
    assert_eq!(all.len(), 6, "{all:?}");
}

#[test]
fn times_of_day_are_parsed_in_common_formats() {
    assert_eq!((parse_time_of_day("03:00"), parse_time_of_day("23:59")), (Ok((3, 0)), Ok((23, 59))));
    assert_eq!(
        ["3:30 PM", " 15.30", "15:30:00", "12am"].map(parse_time_of_day),
        [(15, 30), (15, 30), (15, 30), (0, 0)].map(Ok)
    );
    assert!(
        ["", "3", "3.5", "3:00 UTC", "24:00", "12:60", "a:b"].iter().all(|wrong| parse_time_of_day(wrong).is_err())
    );
}
