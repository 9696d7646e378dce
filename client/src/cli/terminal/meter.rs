//! Progress on standard error: a bar on a terminal, objects with `--json`, and otherwise nothing.

mod backlog;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use potluck_engine::human;
use potluck_engine::session::{Progress, Session};
use potluck_engine::tasks::PATIENCE;
use potluck_proto::sync::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::backlog::{Backlog, Look};
use super::screen::Screen;
use crate::cli::os;

/// How often the counters are sampled.
const TICK: Duration = Duration::from_millis(100);

/// Time between two objects with `--json`.
const REPORT: Duration = Duration::from_secs(1);

/// The assumed width of a terminal that reports none.
const COLUMNS: usize = 80;

/// Columns of the bar itself.
const BAR: usize = 8;

/// The form of a transfer whose size is known.
const WITH_BAR: &str = "{spinner} {prefix} {bar:8} {wide_msg}";

/// A transfer must run this long before its end is estimated.
const FORETOLD: Duration = Duration::from_secs(1);

/// The time constant of the smoothed speed.
const MEMORY: Duration = Duration::from_secs(3);

/// Traffic below this many bytes per second is only keep-alives.
const ALIVE: f64 = 4096.0;

/// A progress bar that disappears on drop. It is cut to one line, so the most important parts come first.
pub(crate) struct Meter {
    bar: ProgressBar,
    /// A spinner's label, shown before its message.
    what: String,
    transfer: Option<Arc<Mutex<Transfer>>>,
    watcher: Option<JoinHandle<()>>,
}

/// The measurements of a running transfer.
#[derive(Default)]
struct Transfer {
    /// The counters to follow. Without them, the bar's own position counts.
    progress: Option<Arc<Progress>>,
    /// The session whose traffic shows whether data is moving.
    session: Option<Session>,
    /// Its traffic in bytes at the last sample.
    traffic: u64,
    /// The current activity, if it is not the transfer itself.
    note: String,
    /// Bytes read at the last sample.
    read: u64,
    /// Those of them that are uploaded, or need no upload.
    done: u64,
    /// Bytes of shards sent at the last sample, acknowledged or not.
    sent: u64,
    /// Bytes a second.
    rate: f64,
    /// Time since `done` last changed.
    pause: Duration,
    /// Time since the start.
    age: Duration,
    /// Time since anything moved.
    still: Duration,
    backlog: Backlog,
}

/// The weight of the last `time` in a speed measured for `age`. Early on, this yields the plain mean.
fn weight(time: Duration, age: Duration) -> f64 {
    let time = time.as_secs_f64().max(1e-3);
    let age = age.as_secs_f64().max(1e-3);
    (1.0 - (-time / MEMORY.as_secs_f64()).exp()).max(time / age)
}

/// The counters at one moment.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// Bytes of files that were read.
    read: u64,
    /// Those of them that have to be uploaded.
    new: u64,
    shards: Look,
    /// The session's total traffic in bytes.
    traffic: u64,
}

impl Transfer {
    /// Reads the counters. Without any, the bar's `position` counts.
    fn sample(&self, position: u64) -> Sample {
        let (Some(progress), Some(session)) = (&self.progress, &self.session) else {
            return Sample { read: position, ..Sample::default() };
        };
        Sample {
            read: progress.bytes_read.load(Ordering::Relaxed),
            new: progress.bytes_new.load(Ordering::Relaxed),
            shards: Look {
                sent: progress.bytes_sent.load(Ordering::Relaxed),
                waiting: progress.bytes_waiting.load(Ordering::Relaxed),
                putting: session.cluster().writer().is_putting(),
            },
            traffic: session.connection().traffic(),
        }
    }

    /// Records a sample taken `time` after the last one. Bytes that still wait for their upload are not done.
    fn record(&mut self, sample: Sample, time: Duration) {
        self.backlog.step(sample.shards, sample.traffic.saturating_sub(self.traffic), time);
        let unsent = (sample.new as f64 * self.backlog.unsent_share()) as u64;
        // The estimate may fall, but only a new pass may move the bar back.
        let done = sample.read.saturating_sub(unsent).max(self.done).min(sample.read);
        self.read = sample.read;
        let sent = (sample.shards.sent + self.backlog.in_flight()).max(self.sent);
        self.step(done, sent, time);
        self.hear(sample.traffic, time);
    }

    /// Updates the speed.
    fn step(&mut self, done: u64, sent: u64, time: Duration) {
        let moved = (done, sent) != (self.done, self.sent);
        self.still = if moved { Duration::ZERO } else { self.still + time };
        (self.age, self.pause) = (self.age + time, self.pause + time);
        // On a slow link, progress jumps by a whole stripe after many seconds.
        if done != self.done {
            let pause = self.pause.as_secs_f64().max(1e-3);
            let news = weight(self.pause, self.age);
            self.rate += (done.saturating_sub(self.done) as f64 / pause - self.rate) * news;
            self.pause = Duration::ZERO;
        }
        (self.done, self.sent) = (done, sent);
    }

    /// Records the total network traffic, `time` after the last sample.
    fn hear(&mut self, traffic: u64, time: Duration) {
        if traffic.abs_diff(self.traffic) as f64 > ALIVE * time.as_secs_f64() {
            self.still = Duration::ZERO;
        }
        self.traffic = traffic;
    }

    /// The speed to show, in bytes per second. After a pause it is capped, because read-ahead inflates it.
    fn speed(&self) -> f64 {
        let mean = self.done as f64 / self.age.as_secs_f64().max(1e-3);
        if self.pause < PATIENCE { self.rate } else { self.rate.min(mean) }
    }

    /// The estimated time until both reading and sending end.
    fn left(&self, total: u64) -> Option<Duration> {
        let unread = total.saturating_sub(self.read) as f64;
        let reading = (unread > 0.0).then(|| unread / self.speed());
        let left = reading.into_iter().chain(self.backlog.left(unread / self.read.max(1) as f64)).reduce(f64::max)?;
        let known = self.age >= FORETOLD && total > 0 && left.is_finite();
        known.then(|| Duration::from_secs_f64(left.clamp(0.0, 1e9)))
    }

    /// The text after the bar, cut to `room` columns. A `total` of 0 bytes means unknown.
    fn line(&self, total: u64, room: usize) -> String {
        let mut parts = vec![match total {
            0 => human::size(self.done),
            total => format!("{} of {}", human::size(self.done), human::size(total)),
        }];
        let left = self.left(total).map(|left| format!("{} left", rough(left)));
        if !self.note.is_empty() {
            parts.push(self.note.clone());
            parts.extend(left.filter(|_| self.read >= total && self.still < PATIENCE));
        } else if self.still >= PATIENCE {
            parts.push("waiting for nodes".into());
        } else {
            parts.push(human::speed(self.speed() as u64, Duration::from_secs(1)));
            parts.extend(left);
        }
        if let Some(progress) = &self.progress {
            parts.push(format!("{} sent", human::size(self.sent)));
            let files = progress.files.load(Ordering::Relaxed);
            let new = progress.bytes_new.load(Ordering::Relaxed);
            parts.extend((files > 0).then(|| human::count(files, "file")));
            let known = 100 * self.read.saturating_sub(new) / self.read.max(1);
            parts.extend((new > 0).then(|| format!("{known} % there already")));
        }
        let mut line = String::new();
        for part in parts {
            if !line.is_empty() {
                if line.len() + 2 + part.len() > room {
                    break;
                }
                line.push_str("  ");
            }
            line.push_str(&part);
        }
        line
    }

    /// The same as JSON.
    fn object(&self, what: &str, total: u64) -> Value {
        let mut value = json!({
            "progress": what,
            "bytes": self.done,
            "bytes_per_second": self.speed() as u64,
        });
        if total > 0 {
            value["total"] = total.into();
        }
        if let Some(left) = self.left(total) {
            value["seconds_left"] = left.as_secs().into();
        }
        if let Some(progress) = &self.progress {
            value["files"] = progress.files.load(Ordering::Relaxed).into();
            value["new_bytes"] = progress.bytes_new.load(Ordering::Relaxed).into();
            value["sent_bytes"] = self.sent.into();
        }
        if !self.note.is_empty() {
            value["note"] = self.note.clone().into();
        }
        value
    }
}

/// A short form of a duration: `12 s`, `4 min`, `3 h`, `5 d`.
fn rough(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..100 => format!("{seconds} s"),
        seconds @ 100..6000 => format!("{} min", seconds / 60),
        seconds @ 6000..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} d", seconds / 86_400),
    }
}

/// The terminal's columns left after the spinner, `what`, the bar and their spaces.
fn room(what: &str) -> usize {
    os::columns(std::io::stderr()).unwrap_or(COLUMNS).saturating_sub(2 + what.len() + 1 + BAR + 1)
}

fn set_form(bar: &ProgressBar, form: &str) {
    // The templates are constants and valid. A bad one would show the default bar.
    if let Ok(style) = ProgressStyle::with_template(form) {
        bar.set_style(style.progress_chars("━╸─"));
    }
}

impl Meter {
    /// A bar for `total` bytes; 0 means unknown. Needs a Tokio runtime.
    pub(crate) fn bytes(screen: &Screen, what: &str, total: u64) -> Self {
        let form = if total == 0 { "{spinner} {prefix}  {wide_msg}" } else { WITH_BAR };
        let mut meter = Self::with(screen, what, total, form);
        if !screen.measures() {
            return meter;
        }
        let transfer = Arc::new(Mutex::new(Transfer::default()));
        meter.transfer = Some(transfer.clone());
        let bar = meter.bar.clone();
        let screen = screen.clone();
        let what = what.to_string();
        meter.watcher = Some(tokio::spawn(async move {
            let pace = if screen.reports() { REPORT } else { TICK };
            let mut ticks = tokio::time::interval_at(Instant::now() + pace, pace);
            let mut last = Instant::now();
            loop {
                ticks.tick().await;
                let mut transfer = transfer.lock();
                let sample = transfer.sample(bar.position());
                let now = Instant::now();
                transfer.record(sample, now - std::mem::replace(&mut last, now));
                if let Some(progress) = &transfer.progress {
                    // A prune or a check learns its size on the way.
                    if let (None, total @ 1..) = (bar.length(), progress.total.load(Ordering::Relaxed)) {
                        bar.set_length(total);
                        set_form(&bar, WITH_BAR);
                    }
                    // A file may have grown since it was measured.
                    if bar.length().is_some_and(|total| sample.read > total) {
                        bar.set_length(sample.read);
                    }
                    bar.set_position(transfer.done);
                }
                let total = bar.length().unwrap_or(0);
                if screen.reports() {
                    screen.side_object(&transfer.object(&what, total));
                } else {
                    bar.set_message(transfer.line(total, room(&what)));
                }
            }
        }));
        meter
    }

    /// A bar for `total` items, or a spinner if that is 0.
    pub(crate) fn things(screen: &Screen, what: &str, total: u64) -> Self {
        let form =
            if total == 0 { "{spinner} {wide_msg}" } else { "{spinner} {prefix} {bar:8} {pos} of {len}  {wide_msg}" };
        let mut meter = Self::with(screen, what, total, form);
        if total == 0 {
            meter.what = what.to_string();
            meter.bar.set_message(what.to_string());
        }
        meter
    }

    fn with(screen: &Screen, what: &str, total: u64, form: &str) -> Self {
        let target = if screen.draws() { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let bar = ProgressBar::with_draw_target((total > 0).then_some(total), target);
        set_form(&bar, form);
        bar.set_prefix(what.to_string());
        if !bar.is_hidden() {
            bar.enable_steady_tick(TICK);
        }
        Self { bar, what: String::new(), transfer: None, watcher: None }
    }

    /// Takes the position from an upload's counters.
    pub(crate) fn follow(&mut self, progress: &Arc<Progress>, session: &Session) {
        if let Some(transfer) = &self.transfer {
            let mut transfer = transfer.lock();
            (transfer.progress, transfer.session) = (Some(progress.clone()), Some(session.clone()));
        }
    }

    pub(crate) fn add(&self, amount: u64) {
        self.bar.inc(amount);
    }

    pub(crate) fn set(&self, position: u64) {
        self.bar.set_position(position);
    }

    /// Shows the current activity.
    pub(crate) fn say(&self, text: impl Into<String>) {
        let text = text.into();
        match &self.transfer {
            Some(transfer) => transfer.lock().note = text,
            None if self.what.is_empty() => self.bar.set_message(text),
            None => self.bar.set_message(format!("{}  {text}", self.what)),
        }
    }

    /// A function that any task can call to warn with the bar out of the way.
    pub(crate) fn warner(&self, screen: &Screen) -> impl Fn(&str) + Send + Sync + 'static {
        let bar = self.bar.clone();
        let screen = screen.clone();
        move |text| bar.suspend(|| screen.warn(text))
    }

    /// Runs `print` with the bar out of the way.
    pub(crate) fn aside<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        if let Some(watcher) = &self.watcher {
            watcher.abort();
        }
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_is_told_in_one_line_of_eighty_columns() {
        // The text follows the spinner, the longest label (fetching), the bar, and spaces.
        const ROOM: usize = COLUMNS - (2 + 8 + 1 + BAR + 1);
        let total = 99_900 << 20;
        let mut transfer = Transfer { progress: Some(Arc::default()), ..Transfer::default() };
        transfer.step(0, 0, TICK);
        assert_eq!(transfer.line(total, ROOM), "0 B of 105 GB  0.0 MB/s  0 B sent", "no end is foretold yet");
        for tick in 1..=600 {
            let shards = Look { sent: tick * 23_000_000, ..Look::default() };
            transfer.record(Sample { read: tick * 12_000_000, shards, ..Sample::default() }, TICK);
            let line = transfer.line(total, ROOM);
            assert!(line.len() <= ROOM && line.contains("sent"), "{line}");
            assert_eq!(line.contains("left"), tick >= 9, "{line}");
        }
        assert_eq!(transfer.line(total, ROOM), "7.2 GB of 105 GB  120 MB/s  13 min left  13.8 GB sent");
        (0..30).for_each(|_| transfer.step(600 * 12_000_000, 600 * 23_000_000, TICK));
        let line = transfer.line(total, ROOM);
        assert!(line.contains("waiting for nodes") && line.len() <= ROOM, "{line}");
        transfer.hear(100_000, TICK);
        assert!(transfer.line(total, ROOM).contains("114 MB/s"), "a long stripe is on its way");
        (0..30).for_each(|tick| {
            transfer.step(600 * 12_000_000, 600 * 23_000_000, TICK);
            transfer.hear(100_000 + 100 * tick, TICK);
        });
        assert!(transfer.line(total, ROOM).contains("waiting for nodes"), "only signs of life");
        transfer.note = "committing".into();
        assert_eq!(transfer.line(0, ROOM), "7.2 GB  committing  13.8 GB sent");
        let value = transfer.object("storing", total);
        assert_eq!((value["total"].as_u64(), value["bytes"].as_u64()), (Some(total), Some(7_200_000_000)));
        assert!(value["seconds_left"].is_u64() && value["note"] == "committing" && value["files"] == 0, "{value}");
    }

    #[test]
    fn over_a_slow_line_the_speed_is_that_of_whole_stripes() {
        let mut transfer = Transfer::default();
        for tick in 1..=400 {
            transfer.step(tick / 100 * 16_000_000, 0, TICK);
            let speed = transfer.rate / 1.6e6;
            assert!(tick < 100 || (0.9..1.1).contains(&speed), "{tick}: {speed}");
        }
    }

    #[test]
    fn what_is_read_and_not_sent_is_time_left_and_not_done() {
        let mut transfer = Transfer::default();
        let total = 40_000_000;
        // All is read at once, and twice as much leaves in 20 seconds.
        let shards = Look { sent: 0, waiting: 2 * total, putting: true };
        let mut sample = Sample { read: total, new: total, shards, traffic: 0 };
        for tick in 1..200 {
            sample.traffic += 420_000;
            transfer.record(sample, TICK);
            assert!(transfer.done.abs_diff(total / 200 * u64::from(tick)) < total / 50, "{tick}: {}", transfer.done);
            assert!(transfer.sent.abs_diff(2 * transfer.done) < 10, "{tick}: {}", transfer.sent);
            assert!(tick < 10 || transfer.left(total).unwrap().abs_diff(TICK * (200 - tick)) < FORETOLD, "{tick}");
        }
        sample.traffic += total;
        transfer.record(sample, TICK);
        assert!(transfer.line(total, COLUMNS).starts_with("39.2 MB of 40"), "nothing is acknowledged yet");
        transfer.record(Sample { shards: Look { sent: 2 * total, ..Look::default() }, ..sample }, TICK);
        assert_eq!(transfer.done, total);
        assert_eq!(transfer.left(total), None, "nobody knows how long the commit takes");
    }
}
