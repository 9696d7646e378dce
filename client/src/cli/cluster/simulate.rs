//! `potluck cluster simulate`: runs years of a hypothetical cluster in seconds.
//!
//! It contacts no node. `SimulateArgs::model` turns the flags into a model from [`potluck_node::simulate`], and
//! `simulate` runs that model and prints the results. *Churn* is the pattern in which nodes go offline, return and are
//! lost. It is random, or replayed from a *trace* that lists when each node was online.

mod plot;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use potluck_engine::{ExitCode, human};
use potluck_node::config::Settings;
use potluck_node::simulate::{Churn, ClusterModel, ModelError, RareLossEstimate, SimulationReport, Trace};
use potluck_proto::capacity::cluster::PlannedCluster;
use potluck_proto::capacity::planner::ASSUMED_REPAIR_RATE;
use potluck_proto::coding::availability::stripes_of_file;
use potluck_proto::human::{ByteSize, Percent, Span, decimal};
use potluck_proto::stripe::Scheme;
use potluck_proto::text::{Text, TextError};
use serde_json::json;

use super::plan::{DiskSizes, overhead, parse_disks, parse_probability};
use crate::cli::context::CommandContext;
use crate::cli::failure::UsageError;
use crate::cli::options::CommonOptions;
use crate::cli::terminal::meter::ProgressMeter;
use crate::cli::terminal::table::Table;

/// Seconds in a year, and in a twelfth of it.
const YEAR: f64 = 31_557_600.0;
const MONTH: f64 = YEAR / 12.0;

/// Bytes per second in one megabit per second.
const BYTES_PER_MEGABIT: f64 = 125_000.0;

/// The bytes that each node holds, unless `--stored` or `--disks` is given.
const DEFAULT_STORED_BYTES: u64 = 2_000_000_000_000;

/// Limits on nodes, years and stripes. Larger simulations would take days, or all memory.
const NODES_LIMIT: u64 = 100_000;
const YEARS_LIMIT: f64 = 1000.0;
/// The limit on nodes times years, for `--desktops`.
const DESKTOP_YEARS_LIMIT: f64 = 100_000.0;
const STRIPES_LIMIT: u64 = 10_000_000;

#[derive(Debug, Args)]
#[command(
    after_help = "The model uses the nodes' own ring, repair rules and delays; the network is left out. A sample of \
files stands for all data. Nodes come and go independently, unless a trace says otherwise: one session per line, as \
NODE BEGIN END in seconds.\n\
A run without losses does not prove that none can happen: the bounds show how much is known. More --files or --years \
narrow them, and --rare estimates losses that no sample shows. In a small cluster all stripes share the same nodes, \
so only more --years or another --seed helps."
)]
pub(crate) struct SimulateArgs {
    /// Nodes in the cluster
    #[arg(long, value_name = "N", default_value = "30", value_parser = clap::value_parser!(u64).range(1..=NODES_LIMIT))]
    nodes: u64,
    /// Simulate nodes with these disks, in the order in which they join, for example 4TB,2TB,2TB,1TB,500GB
    #[arg(long, value_name = "SIZES", value_parser = parse_disks)]
    #[arg(conflicts_with_all = ["nodes", "trace", "desktops", "rare"])]
    disks: Option<DiskSizes>,
    /// Number of zones. Default: one per node
    #[arg(long, value_name = "N", default_value = "0", hide_default_value = true)]
    zones: usize,
    /// Coding scheme, as k+m. Default: that of a new vault
    #[arg(long, value_name = "K+M")]
    scheme: Option<Scheme>,
    /// Share of the time that a node is up
    #[arg(long, value_name = "PERCENT", value_parser = parse_probability, default_value = "80%")]
    online: f64,
    /// How long a node is offline, on average
    #[arg(long, value_name = "TIME", default_value = "8h")]
    absence: Span,
    /// Share of nodes lost with their data each month; each is replaced, after 30 days if there are at most 14 nodes
    #[arg(long, value_name = "PERCENT", value_parser = parse_loss_rate, default_value = "2%")]
    monthly_loss: f64,
    /// Share of nodes that silently lose their data each month, until audits notice
    #[arg(long, value_name = "PERCENT", value_parser = parse_loss_rate, default_value = "0%", conflicts_with = "rare")]
    monthly_silent_loss: f64,
    /// Take nodes and their sessions from this file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["nodes", "online", "absence", "monthly_loss", "years"])]
    trace: Option<PathBuf>,
    /// Let nodes come and go like office PCs: up 81% of the time, with many short absences and a few very long ones
    #[arg(long, conflicts_with_all = ["trace", "online", "absence", "rare"])]
    desktops: bool,
    /// Years to simulate
    #[arg(long, value_name = "N", value_parser = parse_years, default_value = "1")]
    years: f64,
    /// Files in the sample
    #[arg(long, value_name = "N", default_value = "8")]
    files: u64,
    /// Size of each file
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    file: ByteSize,
    /// Bytes that a node holds, on average. Default: 2TB, or with --disks half of what fits
    #[arg(long, value_name = "SIZE", value_parser = ByteSize::space)]
    stored: Option<ByteSize>,
    /// Bytes a second that each node may move for repair. Default: 2.5MB, an uplink of 20 Mbit/s
    #[arg(long, value_name = "SIZE", value_parser = ByteSize::speed)]
    budget: Option<ByteSize>,
    /// How long a node may be offline before its data is rebuilt elsewhere. Default: a node's repair_lazy_after
    #[arg(long, value_name = "TIME")]
    repair_lazy_after: Option<Span>,
    /// Estimate the probability of losses too rare for the sample to show; takes minutes
    #[arg(long, conflicts_with = "trace")]
    rare: bool,
    /// Random seed; the same seed gives the same result
    #[arg(long, value_name = "N", default_value = "1")]
    seed: u64,
    /// Plot daily repair traffic and repair times into this file (SVG)
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

/// Parses a percentage below 100 into a fraction.
fn parse_loss_rate(text: &str) -> Result<f64, String> {
    let percent = text.parse::<Percent>().map_err(|error| error.to_string())?;
    if percent.0 < 100.0 { Ok(percent.fraction()) } else { Err("it must be below 100%: write for example 2%".into()) }
}

/// Returns the mean lifetime at this monthly loss rate, or `None` if nothing is ever lost.
fn mean_lifetime(monthly_loss: f64) -> Option<Duration> {
    // Lifetimes are exponential, so the rate per month is -ln(1 - monthly_loss). A loss of 2 % gives 49.5 months.
    (monthly_loss > 0.0).then(|| Duration::from_secs_f64(MONTH / -(-monthly_loss).ln_1p()))
}

fn parse_years(text: &str) -> Result<f64, String> {
    let years =
        text.trim().parse().or_else(|_| decimal(text)).ok().filter(|years| *years > 0.0 && *years <= YEARS_LIMIT);
    years.ok_or_else(|| format!("{text:?} is not a number of years up to {YEARS_LIMIT}"))
}

/// Reads a churn trace, which lists when each node was online.
fn read_trace(path: &Path) -> anyhow::Result<Trace> {
    let failed = || format!("cannot read {}", path.display());
    let text = match Text::read(File::open(path).with_context(failed)?, potluck_node::simulate::TRACE_LIMIT) {
        Err(TextError::Read(error)) => return Err(error).with_context(failed),
        read => read.map_err(|error| UsageError(format!("{}: {error}", path.display())))?,
    };
    Trace::parse(&text).map_err(|error| UsageError(format!("{}, {error}", path.display())).into())
}

/// How many nodes there are, how they come and go, and for how long.
struct Population {
    churn: Churn,
    node_count: usize,
    duration: Duration,
}

fn duration_or_zero(span: Option<Span>) -> Duration {
    span.map_or(Duration::ZERO, |span| span.0)
}

impl SimulateArgs {
    /// Takes the nodes' sessions from a trace file, a generated trace of desktops, or else a random process.
    fn population(&self) -> anyhow::Result<Population> {
        if let Some(path) = &self.trace {
            let trace = read_trace(path)?;
            let trace_seconds = trace.len();
            return Ok(Population {
                node_count: trace.nodes(),
                duration: Duration::from_secs(trace_seconds),
                churn: Churn::Trace(trace),
            });
        }
        if self.desktops && self.nodes as f64 * self.years > DESKTOP_YEARS_LIMIT {
            return Err(UsageError(format!("--desktops allows up to {DESKTOP_YEARS_LIMIT} nodes times years")).into());
        }
        let node_count = self.disks.as_ref().map_or(self.nodes as usize, |DiskSizes(sizes)| sizes.len());
        let duration = Duration::from_secs_f64(self.years * YEAR);
        let lifetime = mean_lifetime(self.monthly_loss);
        let churn = if self.desktops {
            Churn::Trace(Trace::of_desktops(node_count, duration, lifetime, self.seed))
        } else {
            Churn::Random { away: 1.0 - self.online, absence: self.absence.0, lifetime }
        };
        Ok(Population { churn, node_count, duration })
    }

    /// Returns the scheme that a new vault would get at the start of the simulation. Of a trace's nodes, only the
    /// founders count, which are those that are members from the start.
    fn default_scheme(&self, churn: &Churn, node_count: usize) -> Scheme {
        if let Some(DiskSizes(sizes)) = &self.disks {
            return PlannedCluster::of_disks(sizes, self.online).scheme;
        }
        let (initial_node_count, uptime) = match churn {
            Churn::Trace(trace) => (trace.founders().min(node_count), 1.0 - trace.absent_fraction()),
            Churn::Random { .. } => (node_count, self.online),
        };
        PlannedCluster::of_identical_nodes(initial_node_count, uptime).scheme
    }

    /// Builds the model from the arguments, with a node's default settings for the rest.
    fn model(&self) -> anyhow::Result<ClusterModel> {
        let defaults = Settings::defaults();
        let Population { churn, node_count, duration } = self.population()?;
        let stripes_per_file = stripes_of_file(self.file.0);
        if self.files.saturating_mul(stripes_per_file) > STRIPES_LIMIT {
            let files = human::count(self.files, "file");
            anyhow::bail!(UsageError(format!(
                "{files} of {stripes_per_file} stripes each are too many: use fewer or smaller files, up to \
                 {STRIPES_LIMIT} stripes"
            )));
        }
        let mut model = ClusterModel {
            nodes: node_count,
            disks: self.disks.clone().map(|DiskSizes(sizes)| sizes).unwrap_or_default(),
            zones: self.zones,
            scheme: self.scheme.unwrap_or_else(|| self.default_scheme(&churn, node_count)),
            files: self.files as usize,
            stripes_per_file: stripes_per_file as usize,
            time: duration,
            churn,
            silent_loss_after: mean_lifetime(self.monthly_silent_loss),
            stored: DEFAULT_STORED_BYTES,
            repair_bytes_per_second: self.budget.map_or(ASSUMED_REPAIR_RATE, |budget| budget.0),
            repair_lazy_after: duration_or_zero(self.repair_lazy_after.or(defaults.repair_lazy_after)),
            lost_after: duration_or_zero(defaults.lost_after),
            steady_after: potluck_node::repair::survey::STEADY_AFTER,
            trash_time: duration_or_zero(defaults.trash_time),
            seed: self.seed,
        };
        // Without `--stored`, the disks of `--disks` are half full. Nodes without a disk size keep the default.
        if let Some(ByteSize(bytes)) = self.stored {
            model.stored = bytes;
        } else if let Some(max_bytes) = model.max_stored() {
            model.stored = max_bytes / 2;
        }
        Ok(model)
    }
}

/// Runs `potluck cluster simulate`.
pub(crate) async fn simulate(context: &CommandContext<'_>, args: SimulateArgs) -> anyhow::Result<ExitCode> {
    let model = args.model()?;
    let ClusterModel { scheme, time: duration, nodes, stored: bytes_per_node, repair_bytes_per_second, .. } = model;
    let meter = ProgressMeter::items(context.screen, "simulating", 0);
    // Run on another thread, so that Ctrl-C still works.
    let simulated = tokio::task::spawn_blocking(move || {
        let report = model.run()?;
        let rare = args.rare.then(|| model.estimate_rare_loss()).transpose()?;
        Ok::<_, ModelError>((model, report, rare))
    });
    let simulated = simulated.await?;
    drop(meter);
    let (model, report, rare) = simulated.map_err(|error| UsageError(error.to_string()))?;
    if let Some(path) = &args.plot {
        let svg = plot::draw(&report)?;
        std::fs::write(path, svg).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let screen = context.screen;
    if screen.json {
        screen.object(&results_json(&model, &report, rare.as_ref()))?;
        return Ok(ExitCode::Success);
    }
    let stored = if model.disks.is_empty() {
        ByteSize(bytes_per_node).to_string()
    } else {
        format!("{} on average", human::size(bytes_per_node))
    };
    screen.remark(format!(
        "{} of {nodes} nodes with {stored} and {} Mbit/s for repair, each up {:.0} % of the time; {} lost. \
         {scheme} has an overhead of {:.2} x.\n",
        human::span(duration),
        repair_bytes_per_second as f64 / BYTES_PER_MEGABIT,
        (1.0 - report.away) * 100.0,
        human::count(report.deaths, "node"),
        overhead(scheme),
    ))?;
    screen.line(results_table(&report, rare.as_ref(), args.file.0).render(screen))?;
    Ok(ExitCode::Success)
}

/// Returns the output of `--json`: the main parameters of the model, and all results.
fn results_json(model: &ClusterModel, report: &SimulationReport, rare: Option<&RareLossEstimate>) -> serde_json::Value {
    fn bounds([least, likeliest, greatest]: [f64; 3]) -> serde_json::Value {
        json!({ "least": least, "likeliest": likeliest, "greatest": greatest })
    }
    json!({
        "scheme": model.scheme.to_string(),
        "nodes": model.nodes,
        "disk_bytes": model.disks,
        "seconds": model.time.as_secs(),
        "stored_bytes": model.stored,
        "budget_bytes": model.repair_bytes_per_second,
        "seed": model.seed,
        "away": report.away,
        "deaths": report.deaths,
        "silent_losses": {
            "p50": report.detection_times.quantile(0.5),
            "p99": report.detection_times.quantile(0.99),
            "count": report.detection_times.len(),
        },
        "stripes": report.stripes,
        "lost_stripes": report.lost_stripes,
        "files": report.files,
        "lost_files": report.lost_files,
        "yearly_loss": bounds(report.yearly_loss()),
        "rare_yearly_loss": rare.map(|rare| bounds(rare.yearly_loss())),
        "stripe_unreadable": report.stripe_unreadable,
        "file_unreadable": report.file_unreadable,
        "repaired_bytes_per_node_day": report.repaired,
        "rebalanced_bytes_per_node_day": report.rebalanced,
        "copies": report.copies,
        "repair_seconds": {
            "p50": report.repair_times.quantile(0.5),
            "p90": report.repair_times.quantile(0.9),
            "p99": report.repair_times.quantile(0.99),
            "count": report.repair_times.len(),
        },
    })
}

/// Returns the table of results. `file_size` is the size of each file, in bytes.
fn results_table(report: &SimulationReport, rare: Option<&RareLossEstimate>, file_size: u64) -> Table {
    let [min_yearly_loss, _, max_yearly_loss] = report.yearly_loss();
    let mut table = Table::new(0, &[]);
    let fraction = |count: u64, total: u64, noun: &str| match count {
        0 => format!("none of {}", human::count(total, noun)),
        _ => format!("{count} of {}", human::count(total, noun)),
    };
    table.labelled_row(
        "lost",
        format!(
            "{}, {}",
            fraction(report.lost_stripes, report.stripes, "stripe"),
            fraction(report.lost_files, report.files, "file")
        ),
    );
    // The yearly loss is the probability that a stripe is lost within a year. The sample only gives bounds for it.
    let bounds = if min_yearly_loss > 0.0 {
        format!(
            "{} to {} of stripes survive a year",
            human::percent(1.0 - max_yearly_loss),
            human::percent(1.0 - min_yearly_loss)
        )
    } else {
        format!("{} of stripes or more survive a year", human::percent(1.0 - max_yearly_loss))
    };
    table.labelled_row("durability", format!("{bounds}, as far as this sample shows"));
    // `--rare` estimates the same probability for losses that are too rare to occur in the sample.
    if let Some([min_yearly_loss, likeliest_yearly_loss, max_yearly_loss]) = rare.map(RareLossEstimate::yearly_loss) {
        let worst_odds = one_in(max_yearly_loss);
        let best_odds = one_in(min_yearly_loss);
        let estimated = if max_yearly_loss > 0.0 && max_yearly_loss < RareLossEstimate::NEGLIGIBLE {
            format!("fewer than 1 stripe of {} lost within a year", one_in(RareLossEstimate::NEGLIGIBLE))
        } else {
            format!(
                "1 stripe of {} lost within a year; of {worst_odds} to {best_odds} in other trials",
                one_in(likeliest_yearly_loss)
            )
        };
        table.labelled_row("estimated", estimated);
    }
    table.labelled_row(
        "availability",
        format!(
            "{} for a stripe; for a file of {}, {}",
            human::percent(1.0 - report.stripe_unreadable),
            human::size(file_size),
            human::percent(1.0 - report.file_unreadable)
        ),
    );
    let format_bytes = |bytes: f64| human::size(bytes as u64);
    table.labelled_row(
        "moved",
        format!(
            "{} per node and day for repair, {} for rebalancing",
            format_bytes(report.repaired),
            format_bytes(report.rebalanced)
        ),
    );
    // The detection times say how long audits took to notice a silent loss.
    for (name, times) in [("repaired", &report.repair_times), ("detected", &report.detection_times)] {
        if !times.is_empty() {
            let within = |quantile| human::span(Duration::from_secs_f64(times.quantile(quantile)));
            table.labelled_row(name, format!("half within {}, 99 % within {}", within(0.5), within(0.99)));
        }
    }
    table.labelled_row("stored", format!("{:.2} copies of each shard on average", report.copies));
    table
}

/// Formats a probability as the N of "1 in N", to one significant digit: 0.0031 gives "300", and 2e-12 "5 x 10^11".
fn one_in(probability: f64) -> String {
    if probability == 0.0 {
        return "too many to estimate".into();
    }
    let reciprocal = format!("{:.0e}", 1.0 / probability);
    match reciprocal.split_once('e') {
        Some((digit, zeros)) if zeros.len() > 1 => format!("{digit} x 10^{zeros}"),
        Some((digit, zeros)) => format!("{digit}{}", "0".repeat(zeros.parse().unwrap_or(0))),
        None => reciprocal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probabilities_have_one_significant_digit() {
        assert_eq!((one_in(1.0), one_in(0.0035), one_in(2.0e-11)), ("1".into(), "300".into(), "5 x 10^10".into()));
        assert_eq!(one_in(0.0), "too many to estimate");
    }

    #[test]
    fn losses_and_years() {
        assert_eq!((parse_loss_rate("0.0%"), parse_loss_rate("2%")), (Ok(0.0), Ok(0.02)));
        assert!(parse_loss_rate("100%").is_err() && parse_years("0").is_err() && parse_years("1001").is_err());
        assert_eq!(parse_years("0.5"), Ok(0.5));
    }
}
