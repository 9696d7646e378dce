//! Shows progress on standard error: a bar on a terminal, JSON objects with `--json`, and otherwise nothing.
//!
//! For a transfer, a background task samples the engine's counters, and `TransferStats` derives the speed and the
//! remaining time from them.

mod backlog;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use potluck_engine::human;
use potluck_engine::session::{Progress, Session};
use potluck_engine::tasks::SLOW_WAIT_THRESHOLD;
use potluck_proto::sync::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::backlog::{UploadBacklog, UploadSample};
use super::screen::Screen;
use crate::cli::os;

/// How often the counters are sampled.
const TICK: Duration = Duration::from_millis(100);

/// Time between two objects with `--json`.
const JSON_INTERVAL: Duration = Duration::from_secs(1);

/// The assumed width of a terminal that reports none.
const DEFAULT_COLUMNS: usize = 80;

/// Columns of the bar itself.
const BAR_WIDTH: usize = 8;

/// The indicatif template for a transfer whose size is known.
const BAR_TEMPLATE: &str = "{spinner} {prefix} {bar:8} {wide_msg}";

/// A transfer must run this long before its end is estimated.
const MIN_TIME_FOR_ESTIMATE: Duration = Duration::from_secs(1);

/// The time constant of the smoothed speed.
const SMOOTHING_TIME: Duration = Duration::from_secs(3);

/// Traffic below this many bytes per second is taken to be keep-alives.
const KEEP_ALIVE_RATE: f64 = 4096.0;

/// A progress bar that disappears on drop. It is cut to one line, so the most important parts come first.
pub(crate) struct ProgressMeter {
    bar: ProgressBar,
    /// A spinner's label, shown before its message.
    label: String,
    transfer: Option<Arc<Mutex<TransferStats>>>,
    sampler: Option<JoinHandle<()>>,
}

/// The measurements of a running transfer.
#[derive(Default)]
struct TransferStats {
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
    /// The bytes read that are uploaded, or need no upload.
    done: u64,
    /// Bytes of shards sent at the last sample, acknowledged or not.
    sent: u64,
    /// The smoothed speed, in bytes per second.
    rate: f64,
    /// Time since `done` last changed.
    since_progress: Duration,
    /// Time since the start.
    age: Duration,
    /// Time since anything moved.
    since_activity: Duration,
    /// Estimates the bytes that are read but not sent yet.
    backlog: UploadBacklog,
}

/// Returns the weight of the latest interval, `time`, in an exponential moving average that has run for `age`. Early
/// on, this yields the plain mean.
fn weight(time: Duration, age: Duration) -> f64 {
    let time = time.as_secs_f64().max(1e-3);
    let age = age.as_secs_f64().max(1e-3);
    (1.0 - (-time / SMOOTHING_TIME.as_secs_f64()).exp()).max(time / age)
}

/// The counters at one moment.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// Bytes of files that were read.
    read: u64,
    /// The bytes read that have to be uploaded.
    new: u64,
    shards: UploadSample,
    /// The session's total traffic in bytes.
    traffic: u64,
}

impl TransferStats {
    /// Reads the counters. If there are none, the bar's `position` is taken as the bytes read.
    fn sample(&self, position: u64) -> Sample {
        let (Some(progress), Some(session)) = (&self.progress, &self.session) else {
            return Sample { read: position, ..Sample::default() };
        };
        Sample {
            read: progress.bytes_read.load(Ordering::Relaxed),
            new: progress.bytes_new.load(Ordering::Relaxed),
            shards: UploadSample {
                acknowledged: progress.bytes_sent.load(Ordering::Relaxed),
                unacknowledged: progress.bytes_waiting.load(Ordering::Relaxed),
                is_uploading: session.cluster().writer().is_putting(),
            },
            traffic: session.connection().traffic(),
        }
    }

    /// Records a sample taken `time` after the last one. Bytes that still wait for their upload are not done.
    fn record(&mut self, sample: Sample, time: Duration) {
        self.backlog.record(sample.shards, sample.traffic.saturating_sub(self.traffic), time);
        let unsent = (sample.new as f64 * self.backlog.unsent_share()) as u64;
        // Keep `done` from falling with the estimate. It falls only with `read`, when the job starts a new pass.
        let done = sample.read.saturating_sub(unsent).max(self.done).min(sample.read);
        self.read = sample.read;
        let sent = (sample.shards.acknowledged + self.backlog.in_flight()).max(self.sent);
        self.step(done, sent, time);
        self.record_traffic(sample.traffic, time);
    }

    /// Updates the smoothed speed and the timers with the new totals, `time` after the last sample.
    fn step(&mut self, done: u64, sent: u64, time: Duration) {
        let moved = (done, sent) != (self.done, self.sent);
        self.since_activity = if moved { Duration::ZERO } else { self.since_activity + time };
        self.age += time;
        self.since_progress += time;
        // Update the speed only when `done` changes, because on a slow link it jumps by a whole stripe after many
        // seconds.
        if done != self.done {
            let since_progress = self.since_progress.as_secs_f64().max(1e-3);
            let latest_weight = weight(self.since_progress, self.age);
            self.rate += (done.saturating_sub(self.done) as f64 / since_progress - self.rate) * latest_weight;
            self.since_progress = Duration::ZERO;
        }
        self.done = done;
        self.sent = sent;
    }

    /// Records the total network traffic, `time` after the last sample.
    fn record_traffic(&mut self, traffic: u64, time: Duration) {
        if traffic.abs_diff(self.traffic) as f64 > KEEP_ALIVE_RATE * time.as_secs_f64() {
            self.since_activity = Duration::ZERO;
        }
        self.traffic = traffic;
    }

    /// Returns the speed to show, in bytes per second. During a stall it is capped at the mean, because read-ahead
    /// inflates it.
    fn speed(&self) -> f64 {
        let mean = self.done as f64 / self.age.as_secs_f64().max(1e-3);
        if self.since_progress < SLOW_WAIT_THRESHOLD { self.rate } else { self.rate.min(mean) }
    }

    /// Estimates the time until both reading and sending end.
    fn left(&self, total: u64) -> Option<Duration> {
        let unread = total.saturating_sub(self.read) as f64;
        let reading = (unread > 0.0).then(|| unread / self.speed());
        let left =
            reading.into_iter().chain(self.backlog.seconds_left(unread / self.read.max(1) as f64)).reduce(f64::max)?;
        let known = self.age >= MIN_TIME_FOR_ESTIMATE && total > 0 && left.is_finite();
        known.then(|| Duration::from_secs_f64(left.clamp(0.0, 1e9)))
    }

    /// Formats the text after the bar, in at most `width` columns. A `total` of 0 bytes means unknown.
    fn line(&self, total: u64, width: usize) -> String {
        let mut parts = vec![match total {
            0 => human::size(self.done),
            total => format!("{} of {}", human::size(self.done), human::size(total)),
        }];
        let left = self.left(total).map(|left| format!("{} left", short_duration(left)));
        if !self.note.is_empty() {
            parts.push(self.note.clone());
            if self.read >= total && self.since_activity < SLOW_WAIT_THRESHOLD {
                parts.extend(left);
            }
        } else if self.since_activity >= SLOW_WAIT_THRESHOLD {
            parts.push("waiting for nodes".into());
        } else {
            parts.push(human::speed(self.speed() as u64, Duration::from_secs(1)));
            parts.extend(left);
        }
        if let Some(progress) = &self.progress {
            parts.push(format!("{} sent", human::size(self.sent)));
            let files = progress.files.load(Ordering::Relaxed);
            let new = progress.bytes_new.load(Ordering::Relaxed);
            if files > 0 {
                parts.push(human::count(files, "file"));
            }
            if new > 0 {
                let deduplicated_percent = 100 * self.read.saturating_sub(new) / self.read.max(1);
                parts.push(format!("{deduplicated_percent} % there already"));
            }
        }
        let mut line = String::new();
        for part in parts {
            if !line.is_empty() {
                if line.len() + 2 + part.len() > width {
                    break;
                }
                line.push_str("  ");
            }
            line.push_str(&part);
        }
        line
    }

    /// Returns the progress as the object that `--json` prints.
    fn object(&self, label: &str, total: u64) -> Value {
        let mut value = json!({
            "progress": label,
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

/// Formats a duration briefly: `12 s`, `4 min`, `3 h`, `5 d`.
fn short_duration(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..100 => format!("{seconds} s"),
        seconds @ 100..6000 => format!("{} min", seconds / 60),
        seconds @ 6000..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} d", seconds / 86_400),
    }
}

/// Returns the terminal's columns that remain after the spinner, the label, the bar and their spaces.
fn text_width(label: &str) -> usize {
    os::columns(std::io::stderr()).unwrap_or(DEFAULT_COLUMNS).saturating_sub(2 + label.len() + 1 + BAR_WIDTH + 1)
}

fn set_template(bar: &ProgressBar, template: &str) {
    // The templates are constants and valid. A bad one would show the default bar.
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.progress_chars("━╸─"));
    }
}

impl ProgressMeter {
    /// Creates a bar for `total` bytes; 0 means unknown. Needs a Tokio runtime.
    pub(crate) fn bytes(screen: &Screen, label: &str, total: u64) -> Self {
        let template = if total == 0 { "{spinner} {prefix}  {wide_msg}" } else { BAR_TEMPLATE };
        let mut meter = Self::with(screen, label, total, template);
        if !screen.shows_progress() {
            return meter;
        }
        let transfer = Arc::new(Mutex::new(TransferStats::default()));
        meter.transfer = Some(transfer.clone());
        let bar = meter.bar.clone();
        let screen = screen.clone();
        let label = label.to_string();
        meter.sampler = Some(tokio::spawn(async move {
            let interval = if screen.prints_json_progress() { JSON_INTERVAL } else { TICK };
            let mut ticks = tokio::time::interval_at(Instant::now() + interval, interval);
            let mut last = Instant::now();
            loop {
                ticks.tick().await;
                let mut transfer = transfer.lock();
                let sample = transfer.sample(bar.position());
                let now = Instant::now();
                transfer.record(sample, now - std::mem::replace(&mut last, now));
                if let Some(progress) = &transfer.progress {
                    // A prune or a check learns its total only while it runs.
                    if let (None, total @ 1..) = (bar.length(), progress.total.load(Ordering::Relaxed)) {
                        bar.set_length(total);
                        set_template(&bar, BAR_TEMPLATE);
                    }
                    // A file may have grown since it was measured.
                    if bar.length().is_some_and(|total| sample.read > total) {
                        bar.set_length(sample.read);
                    }
                    bar.set_position(transfer.done);
                }
                let total = bar.length().unwrap_or(0);
                if screen.prints_json_progress() {
                    screen.object_to_stderr(&transfer.object(&label, total));
                } else {
                    bar.set_message(transfer.line(total, text_width(&label)));
                }
            }
        }));
        meter
    }

    /// Creates a bar for `total` items, or a spinner if that is 0.
    pub(crate) fn items(screen: &Screen, label: &str, total: u64) -> Self {
        let template =
            if total == 0 { "{spinner} {wide_msg}" } else { "{spinner} {prefix} {bar:8} {pos} of {len}  {wide_msg}" };
        let mut meter = Self::with(screen, label, total, template);
        if total == 0 {
            meter.label = label.to_string();
            meter.bar.set_message(label.to_string());
        }
        meter
    }

    fn with(screen: &Screen, label: &str, total: u64, template: &str) -> Self {
        let target = if screen.draws_progress() { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let bar = ProgressBar::with_draw_target((total > 0).then_some(total), target);
        set_template(&bar, template);
        bar.set_prefix(label.to_string());
        if !bar.is_hidden() {
            bar.enable_steady_tick(TICK);
        }
        Self { bar, label: String::new(), transfer: None, sampler: None }
    }

    /// Takes the position from an upload's counters.
    pub(crate) fn follow(&mut self, progress: &Arc<Progress>, session: &Session) {
        if let Some(transfer) = &self.transfer {
            let mut transfer = transfer.lock();
            transfer.progress = Some(progress.clone());
            transfer.session = Some(session.clone());
        }
    }

    pub(crate) fn add(&self, amount: u64) {
        self.bar.inc(amount);
    }

    pub(crate) fn set(&self, position: u64) {
        self.bar.set_position(position);
    }

    /// Shows the current activity.
    pub(crate) fn set_activity(&self, text: impl Into<String>) {
        let text = text.into();
        match &self.transfer {
            Some(transfer) => transfer.lock().note = text,
            None if self.label.is_empty() => self.bar.set_message(text),
            None => self.bar.set_message(format!("{}  {text}", self.label)),
        }
    }

    /// Returns a function that any task can call to print a warning with the bar hidden.
    pub(crate) fn warning_sink(&self, screen: &Screen) -> impl Fn(&str) + Send + Sync + 'static {
        let bar = self.bar.clone();
        let screen = screen.clone();
        move |text| bar.suspend(|| screen.warn(text))
    }

    /// Runs `print` with the bar hidden.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }
}

impl Drop for ProgressMeter {
    fn drop(&mut self) {
        if let Some(sampler) = &self.sampler {
            sampler.abort();
        }
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_fits_in_eighty_columns() {
        // The text follows the spinner, the longest label (fetching), the bar, and spaces.
        const WIDTH: usize = DEFAULT_COLUMNS - (2 + 8 + 1 + BAR_WIDTH + 1);
        let total = 99_900 << 20;
        let mut transfer = TransferStats { progress: Some(Arc::default()), ..TransferStats::default() };
        transfer.step(0, 0, TICK);
        assert_eq!(transfer.line(total, WIDTH), "0 B of 105 GB  0.0 MB/s  0 B sent", "no end is foretold yet");
        for tick in 1..=600 {
            let shards = UploadSample { acknowledged: tick * 23_000_000, ..UploadSample::default() };
            transfer.record(Sample { read: tick * 12_000_000, shards, ..Sample::default() }, TICK);
            let line = transfer.line(total, WIDTH);
            assert!(line.len() <= WIDTH && line.contains("sent"), "{line}");
            assert_eq!(line.contains("left"), tick >= 9, "{line}");
        }
        assert_eq!(transfer.line(total, WIDTH), "7.2 GB of 105 GB  120 MB/s  13 min left  13.8 GB sent");
        (0..30).for_each(|_| transfer.step(600 * 12_000_000, 600 * 23_000_000, TICK));
        let line = transfer.line(total, WIDTH);
        assert!(line.contains("waiting for nodes") && line.len() <= WIDTH, "{line}");
        transfer.record_traffic(100_000, TICK);
        assert!(transfer.line(total, WIDTH).contains("114 MB/s"), "a long stripe is on its way");
        for tick in 0..30 {
            transfer.step(600 * 12_000_000, 600 * 23_000_000, TICK);
            transfer.record_traffic(100_000 + 100 * tick, TICK);
        }
        assert!(transfer.line(total, WIDTH).contains("waiting for nodes"), "only signs of life");
        transfer.note = "committing".into();
        assert_eq!(transfer.line(0, WIDTH), "7.2 GB  committing  13.8 GB sent");
        let value = transfer.object("storing", total);
        assert_eq!((value["total"].as_u64(), value["bytes"].as_u64()), (Some(total), Some(7_200_000_000)));
        assert!(value["seconds_left"].is_u64() && value["note"] == "committing" && value["files"] == 0, "{value}");
    }

    #[test]
    fn speed_is_steady_when_progress_jumps_by_whole_stripes() {
        let mut transfer = TransferStats::default();
        for tick in 1..=400 {
            transfer.step(tick / 100 * 16_000_000, 0, TICK);
            let speed = transfer.rate / 1.6e6;
            assert!(tick < 100 || (0.9..1.1).contains(&speed), "{tick}: {speed}");
        }
    }

    #[test]
    fn bytes_read_but_not_sent_count_as_remaining() {
        let mut transfer = TransferStats::default();
        let total = 40_000_000;
        // All is read at once, and twice as much leaves in 20 seconds.
        let shards = UploadSample { acknowledged: 0, unacknowledged: 2 * total, is_uploading: true };
        let mut sample = Sample { read: total, new: total, shards, traffic: 0 };
        for tick in 1..200 {
            sample.traffic += 420_000;
            transfer.record(sample, TICK);
            assert!(transfer.done.abs_diff(total / 200 * u64::from(tick)) < total / 50, "{tick}: {}", transfer.done);
            assert!(transfer.sent.abs_diff(2 * transfer.done) < 10, "{tick}: {}", transfer.sent);
            assert!(
                tick < 10 || transfer.left(total).unwrap().abs_diff(TICK * (200 - tick)) < MIN_TIME_FOR_ESTIMATE,
                "{tick}"
            );
        }
        sample.traffic += total;
        transfer.record(sample, TICK);
        assert!(transfer.line(total, DEFAULT_COLUMNS).starts_with("39.2 MB of 40"), "nothing is acknowledged yet");
        transfer.record(
            Sample { shards: UploadSample { acknowledged: 2 * total, ..UploadSample::default() }, ..sample },
            TICK,
        );
        assert_eq!(transfer.done, total);
        assert_eq!(transfer.left(total), None, "nobody knows how long the commit takes");
    }
}
