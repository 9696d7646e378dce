//! How many files were restored, and what is said of it.

use super::super::human;
use super::super::screen::Screen;
use super::dress::Unset;
use super::failed::is_full;

/// What became of the files so far.
#[derive(Debug, Default)]
pub(in crate::cli) struct Done {
    /// Made.
    pub(in crate::cli) files: u64,
    pub(in crate::cli) bytes: u64,
    /// There already.
    pub(in crate::cli) same: u64,
    /// Of those made, in the place of others.
    pub(in crate::cli) replaced: u64,
    /// Others were there and stay.
    pub(in crate::cli) kept: u64,
    pub(in crate::cli) left_out: u64,
    /// Those of them that nodes may have which are away.
    pub(super) waiting: u64,
    /// Made under another name, as the target takes theirs for that of another file.
    pub(super) renamed: u64,
    /// Made without extended attributes that the snapshot lacks.
    pub(super) incomplete: u64,
    /// Anything at all was asked for.
    pub(super) any_wanted: bool,
    pub(super) unset: Unset,
}

impl Done {
    /// What happened besides, in brackets.
    pub(in crate::cli) fn asides(&self) -> String {
        let of = |count: u64, what: &str| (count > 0).then(|| format!("{count} {what}"));
        let asides = [
            of(self.same, "there already"),
            of(self.replaced, "in the place of others"),
            of(self.kept, "differing left alone"),
        ];
        let asides: Vec<String> = asides.into_iter().flatten().collect();
        if asides.is_empty() { String::new() } else { format!(" ({})", asides.join(", ")) }
    }

    /// An error that broke it off, with what stays.
    pub(super) fn cut(&self, error: anyhow::Error) -> anyhow::Error {
        let here = self.files + self.same;
        let files = potluck_proto::human::many(here, "file is", "files are");
        match error.chain().filter_map(|cause| cause.downcast_ref()).any(is_full) {
            true => anyhow::anyhow!("the disk is full. {files} restored; make room and run this again ({error:#})"),
            false if here > 0 => error.context(format!("{files} restored, and the same command goes on from there")),
            false => error,
        }
    }

    /// Says what is not as it was, and gives the exit code.
    pub(in crate::cli) fn end(&self, screen: &Screen) -> u8 {
        self.unset.tell(screen);
        if self.left_out > 0 {
            screen.warn(format!("{} left out", human::count(self.left_out, "file")));
        }
        if self.left_out + self.incomplete > 0 { 3 } else { 0 }
    }
}
