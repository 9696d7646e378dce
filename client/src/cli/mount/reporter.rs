//! Turns a mount's events into messages and a progress bar in the terminal, or into log lines for a daemon.

use std::path::Path;
use std::time::Instant;

use potluck_engine::human;

use super::daemon::Log;
use crate::cli::terminal::meter::Meter;
use crate::cli::terminal::notices::conflict_words;
use crate::cli::terminal::screen::Screen;
use crate::mount::{Event, News, Waiting, amount};

/// Reports the events of one mount.
pub(super) struct Teller<'a> {
    screen: &'a Screen,
    path: String,
    /// If set, messages go to this log instead of the screen.
    pub(super) log: Option<Log>,
    /// The progress bar of an upload, and its total in bytes.
    meter: Option<(Meter, u64)>,
    /// When the final upload began.
    ending: Option<Instant>,
}

impl<'a> Teller<'a> {
    pub(super) fn new(screen: &'a Screen, mountpoint: &Path) -> Self {
        Self { screen, path: human::path(mountpoint), log: None, meter: None, ending: None }
    }

    pub(super) fn tell(&mut self, news: News) {
        let path = &self.path;
        match news {
            News::Mounted => {}
            News::Cleared => self.note(&format!("an earlier mount had died at {path}, and is cleared away")),
            News::Resumed(at, waiting) => {
                self.note(&format!("uploading {} that a mount at {} has left", amount(&waiting), human::path(&at)));
            }
            News::Torn(place, bytes) => match place.remains() {
                Some(remains) => self.warn(&remains),
                None if bytes == 0 => {}
                None => self.warn(&format!(
                    "a crash has cut off the last write to {}: {} are dropped",
                    human::path(place.mountpoint()),
                    human::size(bytes)
                )),
            },
            News::Uncached(why) => {
                self.warn(&format!("reads are not cached, as 'cache' in the vault's folder cannot be used: {why}"))
            }
            News::Stuck(why) => self.warn(&format!("the changes of an earlier mount still wait: {why}")),
            News::Event(Event::Failed(why)) => {
                self.warn(&format!("a program could not read from {path} or write to it: {why}"))
            }
            News::Event(Event::UploadFailed(why)) => {
                self.warn(&format!("the changes in {path} wait on this machine, and are tried again: {why}"));
            }
            News::Event(Event::Uploaded) => self.note(&format!("the changes in {path} reach the cluster again")),
            News::Event(Event::Conflict(conflict)) => self.warn(&conflict_words(&conflict)),
            News::Event(Event::Zeroed(file, bytes)) => {
                self.warn(&format!(
                    "{file} is uploaded with zeros in the place of {} that are lost",
                    human::size(bytes)
                ));
            }
            News::Event(Event::Offline(why)) => {
                self.warn(&format!("{path} is offline, and has only what is on this machine: {why}"));
            }
            News::Event(Event::Online) => self.note(&format!("{path} reaches the cluster again")),
            News::Busy => self.warn(&format!(
                "programs still use {path}: it is unmounted when they finish, or at once with another Ctrl-C"
            )),
            News::Ending(waiting) => {
                let way_out =
                    if self.log.is_some() { "" } else { ". Ctrl-C stops now and keeps the rest on this machine" };
                self.note(&format!("unmounted; uploading {}{way_out}", amount(&waiting)));
                self.ending = Some(Instant::now());
            }
            News::Progress(waiting) => self.progress(&waiting),
        }
    }

    pub(super) fn progress(&mut self, waiting: &Waiting) {
        if waiting.changes == 0 || self.log.is_some() {
            return;
        }
        // The bar covers only the remaining bytes. A jump at its start would distort the displayed speed.
        let rest = waiting.bytes.saturating_sub(waiting.uploaded);
        self.meter.take_if(|(_, total)| rest > total.saturating_mul(2));
        let start = || (Meter::bytes(self.screen, "uploading", rest), rest);
        let (meter, total) = self.meter.get_or_insert_with(start);
        meter.set(total.saturating_sub(rest));
    }

    /// Reports that the final upload has succeeded, if there was one.
    pub(super) fn finish(&self) {
        if let Some(begun) = self.ending {
            self.note(&format!("the cluster has everything, after {}", human::span(begun.elapsed())));
        }
    }

    pub(super) fn note(&self, text: &str) {
        self.output(text, || self.screen.note(text));
    }

    fn warn(&self, text: &str) {
        self.output(&format!("warning: {text}"), || self.screen.warn(text));
    }

    fn output(&self, text: &str, print: impl FnOnce()) {
        match (&self.log, &self.meter) {
            (Some(log), _) => log.write(text),
            (None, Some((meter, _))) => meter.aside(print),
            (None, None) => print(),
        }
    }
}
