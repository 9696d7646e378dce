//! Which snapshots are meant by `--host`, `--tag` and `--path`.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::Args;
use potluck_proto::text;

use super::failure::Missing;
use super::{human, typed};
use crate::session::Kept;
use crate::vault::snapshot::Snapshot;

/// Which snapshots are meant, by what they are of.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct Chosen {
    /// Only those of this machine
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Only those with this tag; may be repeated: with all of them
    #[arg(long, value_name = "TAG")]
    tag: Vec<String>,
    /// Only those of this path; may be repeated: of all of them
    #[arg(long, value_name = "PATH")]
    path: Vec<PathBuf>,
}

impl Chosen {
    /// Whether any is meant.
    pub(super) fn is_any(&self) -> bool {
        self.host.is_none() && self.tag.is_empty() && self.path.is_empty()
    }

    /// Those that are meant. Where there are snapshots and none is, the error says what was asked for.
    pub(super) fn among(&self, all: &[Kept]) -> Result<Vec<Kept>, Missing> {
        let (mut kept, mut asked) = (all.to_vec(), Vec::new());
        if let Some(host) = &self.host {
            kept.retain(called(all, host, |snapshot| vec![&snapshot.host]));
            asked.push(format!("the host \"{}\"", text::excerpt(host)));
        }
        for tag in typed::each_tag(&self.tag) {
            kept.retain(called(all, tag, |snapshot| typed::each_tag(&snapshot.tags).collect()));
            asked.push(format!("the tag \"{}\"", text::excerpt(tag)));
        }
        for path in &self.path {
            let [written, followed] = typed::absolute(path);
            // What came from standard input has a name and no path.
            let forms = [path, &written, &followed].map(|form| typed::composed(form.as_os_str().as_bytes()));
            let has = |kept: &Kept, form: &[u8]| kept.snapshot.paths.iter().any(|path| typed::composed(path) == form);
            // Only the most literal form that is known counts: `forget` must not thin out a second group.
            let meant = forms.iter().find(|form| kept.iter().any(|kept| has(kept, form)));
            kept.retain(|kept| meant.is_some_and(|form| has(kept, form)));
            asked.push(format!("the path {}", human::path(&followed)));
        }
        if kept.is_empty() && !all.is_empty() {
            return Err(Missing(format!("no snapshot has {}: 'potluck snapshots' lists all", asked.join(" and "))));
        }
        Ok(kept)
    }
}

/// Tells the snapshots that have a name. Capitals count only where some snapshot has it just as it was typed.
fn called(all: &[Kept], wanted: &str, names: fn(&Snapshot) -> Vec<&str>) -> impl Fn(&Kept) -> bool {
    let exactly =
        move |kept: &Kept| names(&kept.snapshot).iter().any(|name| text::composed(name) == text::composed(wanted));
    let roughly = move |kept: &Kept| names(&kept.snapshot).iter().any(|name| text::same_name(name, wanted));
    let is_known = all.iter().any(exactly);
    move |kept| if is_known { exactly(kept) } else { roughly(kept) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_in_other_spellings_unless_those_tell_snapshots_apart() {
        let all = [("nas", "final,2026"), ("NAS", "Final"), ("bu\u{308}ro", "x")].map(|(host, tag)| {
            let snapshot = Snapshot { host: host.into(), tags: vec![tag.into()], ..Snapshot::default() };
            Kept { id: String::new(), key: bytes::Bytes::new(), snapshot, by: None }
        });
        let count = |chosen: Chosen| chosen.among(&all).map_or(0, |kept| kept.len());
        let host = |host: &str| count(Chosen { host: Some(host.into()), ..Chosen::default() });
        assert_eq!(["nas", "Nas", "Büro ", "attic"].map(host), [1, 2, 1, 0]);
        let tag = |tag: &str| count(Chosen { tag: vec![tag.into()], ..Chosen::default() });
        assert_eq!(["final", "FINAL", "2026, final", "final,x", ""].map(tag), [1, 2, 1, 0, 0]);
    }
}
