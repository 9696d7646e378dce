//! Shows progress on standard error: a bar on a terminal, JSON objects with `--json`, and otherwise nothing.
//!
//! For a transfer, a background task samples the engine's counters, and `TransferStats` derives the speed and the
//! remaining time from them.

mod stats;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use potluck_engine::session::{Progress, Session};
use potluck_proto::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::stats::TransferStats;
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

/// A progress bar that disappears on drop. It is cut to one line, so the most important parts come first.
pub(crate) struct ProgressMeter {
    bar: ProgressBar,
    /// A spinner's label, shown before its message. It is empty for a bar and for a transfer.
    label: String,
    transfer: Option<Arc<Mutex<TransferStats>>>,
    sampler: Option<JoinHandle<()>>,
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

/// Samples the transfer at a fixed interval, and shows the result. It runs until its task is aborted.
async fn run_sampler(transfer: Arc<Mutex<TransferStats>>, bar: ProgressBar, screen: Screen, label: String) {
    let interval = if screen.prints_json_progress() { JSON_INTERVAL } else { TICK };
    let mut ticks = tokio::time::interval_at(Instant::now() + interval, interval);
    let mut last_sample_at = Instant::now();
    loop {
        ticks.tick().await;
        let mut transfer = transfer.lock();
        let sample = transfer.sample(bar.position());
        let now = Instant::now();
        transfer.record(sample, now - last_sample_at);
        last_sample_at = now;
        if let Some(progress) = &transfer.progress {
            update_bar_length(&bar, progress.total.load(Ordering::Relaxed), sample.read_bytes);
            bar.set_position(transfer.done_bytes);
        }
        let total_bytes = bar.length().unwrap_or(0);
        if screen.prints_json_progress() {
            screen.object_to_stderr(&transfer.to_json(&label, total_bytes));
        } else {
            bar.set_message(transfer.format_line(total_bytes, text_width(&label)));
        }
    }
}

/// Sets the bar's length once the total is known, and raises it if more has been read.
fn update_bar_length(bar: &ProgressBar, total_bytes: u64, read_bytes: u64) {
    // A prune or a check learns its total only while it runs.
    if bar.length().is_none() && total_bytes > 0 {
        bar.set_length(total_bytes);
        set_template(bar, BAR_TEMPLATE);
    }
    // A file may have grown since it was measured.
    if bar.length().is_some_and(|length| read_bytes > length) {
        bar.set_length(read_bytes);
    }
}

impl ProgressMeter {
    /// Creates a bar for `total` bytes; 0 means unknown. Needs a Tokio runtime.
    pub(crate) fn bytes(screen: &Screen, label: &str, total: u64) -> Self {
        let template = if total == 0 { "{spinner} {prefix}  {wide_msg}" } else { BAR_TEMPLATE };
        let mut meter = Self::with_template(screen, label, total, template);
        if !screen.shows_progress() {
            return meter;
        }
        let transfer = Arc::new(Mutex::new(TransferStats::default()));
        meter.transfer = Some(transfer.clone());
        meter.sampler = Some(tokio::spawn(run_sampler(transfer, meter.bar.clone(), screen.clone(), label.to_string())));
        meter
    }

    /// Creates a bar for `total` items, or a spinner if that is 0.
    pub(crate) fn items(screen: &Screen, label: &str, total: u64) -> Self {
        let template =
            if total == 0 { "{spinner} {wide_msg}" } else { "{spinner} {prefix} {bar:8} {pos} of {len}  {wide_msg}" };
        let mut meter = Self::with_template(screen, label, total, template);
        if total == 0 {
            meter.label = label.to_string();
            meter.bar.set_message(label.to_string());
        }
        meter
    }

    fn with_template(screen: &Screen, label: &str, total: u64, template: &str) -> Self {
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
            Some(transfer) => transfer.lock().activity = text,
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
