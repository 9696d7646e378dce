//! The questions of `join` about space and folders, and their defaults. A wrong answer is asked for again.

use std::path::{Path, PathBuf};

use potluck_proto::human::ByteSize;
use potluck_proto::text::bare;

use super::usage;
use crate::archive::Source;
use crate::cli::terminal::prompt;
use crate::cli::terminal::screen::Screen;
use crate::human;
use crate::machine::join::usual_space;
use crate::session::home::expanded;

const GB: u64 = 1_000_000_000;

/// How deep `join` looks for links, and how many it offers.
const LINK_LEVELS: usize = 2;
const LINKS_OFFERED: usize = 10;

/// The space to give, on a disk with `free` bytes. The default is the `present` amount, or a quarter of them.
pub(super) fn space(free: u64, present: Option<u64>, asked: bool) -> anyhow::Result<ByteSize> {
    let default = ByteSize(present.unwrap_or(usual_space(free)));
    if !asked {
        return Ok(default);
    }
    let question = format!("How much space do you give? {}GB are free [{default}]: ", free / GB);
    prompt::until(&question, default, |answer| match ByteSize::space(answer).map_err(|error| error.to_string())? {
        ByteSize(0) => Err("A node has to give some space.".into()),
        ByteSize(bytes) if bytes > free.saturating_add(present.unwrap_or(0)) => {
            Err("The disk has not that much.".into())
        }
        size => Ok(size),
    })
}

/// The folders to keep. The default is the `present` ones, or the home folder.
pub(super) fn folders(present: Option<Vec<PathBuf>>, asked: bool) -> anyhow::Result<Vec<PathBuf>> {
    let Some(default) = present.or_else(|| Some(vec![std::env::home_dir()?])) else {
        return usage("HOME is not set: name what to keep with --folder");
    };
    if !asked {
        return Ok(default);
    }
    let shown: Vec<String> = default.iter().map(|path| human::path(path)).collect();
    let shown = if shown.is_empty() { "none".into() } else { shown.join(", ") };
    prompt::until(&format!("Which folders do you want to keep? Put commas between them [{shown}]: "), default, list)
}

/// Offers to keep what lies behind the links near the top of the folders. The first backup finds the deeper ones.
pub(super) fn with_targets(screen: &Screen, mut folders: Vec<PathBuf>, asked: bool) -> anyhow::Result<Vec<PathBuf>> {
    // The backup itself says why a folder cannot be read.
    let Ok(source) = Source::files(&folders) else { return Ok(folders) };
    let real = folders.iter().flat_map(|folder| potluck_proto::os::canonical(folder));
    let links = Vec::from_iter(real.flat_map(|folder| source.links_out(&folder, LINK_LEVELS)).take(LINKS_OFFERED));
    for (link, target) in links.into_iter().filter(|(_, target)| target.to_str().is_some()) {
        let (link, is_kept) = (human::path(&link), folders.iter().any(|folder| target.starts_with(folder)));
        let fact = format!("{link} is a link to {}, outside the folders that you keep.", human::path(&target));
        if !asked {
            screen.note(format!("{fact} To keep that too: potluck gaps --keep {link}"));
        } else if !is_kept && prompt::yes(&format!("{fact} Keep that too?"), true)? {
            folders.push(target);
        }
    }
    Ok(folders)
}

/// Reads folders with commas or blanks between them. A name that exists is never split.
fn list(answer: &str) -> Result<Vec<PathBuf>, String> {
    let each = |parts: &mut dyn Iterator<Item = &str>| -> Result<Vec<PathBuf>, String> {
        parts.map(bare).filter(|part| !part.is_empty()).map(|part| folder(Path::new(part))).collect()
    };
    if answer.eq_ignore_ascii_case("none") {
        return Ok(Vec::new());
    }
    each(&mut [answer].into_iter()).or_else(|_| each(&mut answer.split([',', ';']))).or_else(|why| {
        // A terminal escapes the blanks of a folder that is dropped on it.
        let unescaped = answer.replace("\\ ", " ");
        each(&mut unescaped.split(',')).or_else(|_| each(&mut answer.split(' '))).map_err(|_| why)
    })
}

/// The absolute path of something to keep. A relative one is also looked for in the home folder.
pub(super) fn folder(named: &Path) -> Result<PathBuf, String> {
    let places = [Some(expanded(named.into())), std::env::home_dir().map(|home| home.join(named))];
    let found =
        places.into_iter().flatten().find(|place| place.exists()).and_then(|place| std::path::absolute(place).ok());
    match found {
        Some(path) if path.to_str().is_some() => Ok(path.components().collect()),
        Some(path) => Err(format!("the name {} is not UTF-8: name a folder above it", human::path(&path))),
        None => Err(format!("there is no folder {}", human::path(named))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_are_read_as_people_list_them() {
        let top = tempfile::tempdir().unwrap();
        let [plain, blank, comma] = ["a", "my photos", "b, c"].map(|name| top.path().join(name));
        [&plain, &blank, &comma].iter().for_each(|path| std::fs::create_dir(path).unwrap());
        let [a, photos, both] = [&plain, &blank, &comma].map(|path| path.to_str().unwrap());
        for typed in
            [format!("{a}, {photos}"), format!("'{a}/';\"{photos}\","), format!("{a},{}", photos.replace(' ', "\\ "))]
        {
            assert_eq!(list(&typed), Ok(vec![plain.clone(), blank.clone()]), "{typed}");
        }
        assert_eq!(list(both), Ok(vec![comma.clone()]));
        assert_eq!(list(&format!("{a} {a}")).unwrap().len(), 2);
        assert_eq!(list("None"), Ok(Vec::new()));
        assert!(list(&format!("{a}, {a}x")).unwrap_err().ends_with("ax"));
    }
}
