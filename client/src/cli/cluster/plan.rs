//! `potluck cluster plan`: lists the erasure-coding schemes with which a whole file reaches a required availability.
//!
//! A *scheme* k+m has k data and m parity shards. *Availability* is the probability that enough nodes are up to read
//! every stripe of the file. The command contacts the cluster only if it has to count the nodes.

use clap::Args;
use owo_colors::Style;
use potluck_engine::{ExitCode, human};
use potluck_proto::capacity::cluster::PlannedCluster;
use potluck_proto::capacity::planner::SchemePlanner;
use potluck_proto::coding::availability::{
    ASSUMED_UPTIME, cheapest_schemes_meeting_goal, check_cluster_size, file_availability, stripes_of_file,
};
use potluck_proto::human::{ByteSize, Percent};
use potluck_proto::stripe::Scheme;
use potluck_proto::text::strip_blanks_and_quotes;
use serde_json::json;

use crate::cli::context::CommandContext;
use crate::cli::failure::UsageError;
use crate::cli::options::CommonOptions;
use crate::cli::terminal::table::{Cell, Table};

#[derive(Debug, Args)]
#[command(after_help = "A file is available if all its stripes are, so larger files need more redundancy.\n\
Nodes are assumed to fail independently. Those that share a site or a provider do not, so spread them over zones.\n\
Repair is ignored here: 'potluck cluster simulate' includes it. Only schemes that also survive disk failures are \
offered.")]
pub(crate) struct PlanArgs {
    /// Number of nodes. Default: the cluster's current size
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// Plan for nodes with these disks, in the order in which they join, for example 4TB,2TB,2TB,1TB,500GB
    #[arg(long, value_name = "SIZES", value_parser = parse_disks, conflicts_with = "nodes")]
    disks: Option<DiskSizes>,
    /// Share of the time that a node is up. Default: as the cluster has measured it, or else 80%
    #[arg(long, value_name = "PERCENT", value_parser = parse_probability)]
    online: Option<f64>,
    /// Required availability of the whole file
    #[arg(long, value_name = "PERCENT", value_parser = parse_probability, default_value = "99.9%")]
    goal: f64,
    /// Size of the file
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    file: ByteSize,
    /// Evaluate only this scheme, as k+m
    #[arg(long, value_name = "K+M")]
    scheme: Option<Scheme>,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

/// Parses a percentage above 0 and below 100 into a fraction.
pub(crate) fn parse_probability(text: &str) -> Result<f64, String> {
    match text.parse::<Percent>().map_err(|error| error.to_string())? {
        _ if strip_blanks_and_quotes(text) == "1" => {
            Err("1 may mean either always or 1%: write it with its sign, for example 99.9%".into())
        }
        percent if percent.0 > 0.0 && percent.0 < 100.0 => Ok(percent.fraction()),
        _ => Err("it must be above 0% and below 100%: write for example 99.9%".into()),
    }
}

/// The most sizes that `--disks` takes. The planner models no more nodes.
const MAX_DISKS: usize = 200;

/// The bytes that each node of a hypothetical cluster offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DiskSizes(pub(crate) Vec<u64>);

/// Parses sizes that are separated by commas. Each needs a unit, so that `1,5TB` is not taken for two disks.
pub(crate) fn parse_disks(text: &str) -> Result<DiskSizes, String> {
    let mut sizes = Vec::new();
    for item in strip_blanks_and_quotes(text).split(',') {
        match ByteSize::space(item) {
            Ok(ByteSize(bytes)) if bytes > 0 => sizes.push(bytes),
            _ => return Err(format!("{item:?} is not a disk size: write for example 4TB,1.5TB,500GB")),
        }
    }
    if sizes.len() > MAX_DISKS {
        return Err(format!("more than {MAX_DISKS} disks: use --nodes for a cluster of that size"));
    }
    Ok(DiskSizes(sizes))
}

/// The real or hypothetical nodes that a plan is for.
struct PlannedNodes {
    nodes: usize,
    planner: SchemePlanner,
    /// The scheme that a cluster of these nodes would choose.
    default: Scheme,
}

/// Returns the nodes to plan for. The first case that applies decides:
///
/// 1. `--disks`: nodes with those disks;
/// 2. `--nodes`: that many identical nodes;
/// 3. `--online`: identical nodes, as many as the cluster has;
/// 4. otherwise the cluster's real nodes.
async fn planned_nodes(context: &CommandContext<'_>, plan: &PlanArgs) -> anyhow::Result<PlannedNodes> {
    let identical_nodes = |nodes| {
        let cluster = PlannedCluster::of_identical_nodes(nodes, plan.online.unwrap_or(ASSUMED_UPTIME));
        PlannedNodes { nodes, planner: cluster.planner, default: cluster.scheme }
    };
    if let Some(DiskSizes(sizes)) = &plan.disks {
        let PlannedCluster { planner, scheme } = PlannedCluster::of_disks(sizes, plan.online.unwrap_or(ASSUMED_UPTIME));
        return Ok(PlannedNodes { nodes: sizes.len(), planner, default: scheme });
    }
    if let Some(nodes) = plan.nodes {
        return Ok(identical_nodes(nodes));
    }
    let session = context.open().await?;
    let view = session.cluster().members().view();
    let default = session.cluster().members().planned_scheme();
    session.close().await;
    let nodes = view.ring.len();
    Ok(if plan.online.is_some() {
        identical_nodes(nodes)
    } else {
        PlannedNodes { nodes, planner: SchemePlanner::of(&view.table), default }
    })
}

/// Runs `potluck cluster plan`: prints the default scheme, and then the cheapest schemes that reach the goal, or only
/// the one of `--scheme`. Fails if none of them reaches it.
pub(crate) async fn plan(context: &CommandContext<'_>, plan: PlanArgs) -> anyhow::Result<ExitCode> {
    let PlannedNodes { nodes, planner, default } = planned_nodes(context, &plan).await?;
    let uptime = plan.online.unwrap_or(planner.uptime());
    // Disk sizes are known for `--disks` and for the real cluster, but not for identical hypothetical nodes.
    let has_disk_sizes = plan.disks.is_some() || (plan.nodes.is_none() && plan.online.is_none());
    let capacity = |scheme| has_disk_sizes.then(|| planner.capacity(scheme));
    context.screen.remark(format!(
        "On {} nodes the default is {default}: its overhead is {:.2} x, and a file of 1 GB has an availability of {}.",
        if has_disk_sizes { "these" } else { "identical" },
        overhead(default),
        human::percent(planner.estimate(default).availability)
    ))?;
    // A spare node is one onto which repair can rebuild the shards of a lost node.
    let holds = capacity(default).map(|bytes| format!("It holds {} of files. ", human::size(bytes)));
    let spare = match planner.capacity_with_spare_node(default) {
        0 => "no spare node for repair".into(),
        bytes if has_disk_sizes => format!("a spare node for repair while it stores up to {}", human::size(bytes)),
        _ => "a spare node for repair".into(),
    };
    context.screen.remark(format!("{}It leaves {spare}.", holds.unwrap_or_default()))?;

    let stripes = stripes_of_file(plan.file.0);
    let with_availability = |scheme: Scheme| (scheme, file_availability(scheme, nodes, uptime, stripes));
    // Echo the user's figures as percentages with up to six decimals, without the rounding used for probabilities.
    let exact_percent = |part: f64| format!("{} %", (part * 1e8).round() / 1e6);
    let goal = exact_percent(plan.goal);
    let online = exact_percent(uptime);
    let file = human::size(plan.file.0);
    let node_count = human::count(nodes as u64, "node");

    // Find the schemes that reach the goal.
    let candidates = match plan.scheme {
        None => cheapest_schemes_meeting_goal(nodes, uptime, stripes, plan.goal)
            .into_iter()
            .map(with_availability)
            .collect::<Vec<_>>(),
        Some(scheme) => {
            check_cluster_size(scheme, nodes).map_err(|error| UsageError(error.to_string()))?;
            let (_, readable) = with_availability(scheme);
            if readable < plan.goal {
                let readable = human::percent(readable);
                return Err(UsageError(format!(
                    "{scheme} is not enough: a file of {file} has an availability of {readable}, not {goal}. Omit \
                     --scheme to see which schemes are"
                ))
                .into());
            }
            vec![with_availability(scheme)]
        }
    };
    if candidates.is_empty() {
        return Err(UsageError(format!(
            "no scheme reaches the goal: with {node_count}, each up {online} of the time, a file of {file} stays \
             below an availability of {goal}. Add nodes, or keep them online longer"
        ))
        .into());
    }
    let candidates = Vec::from_iter(candidates.into_iter().map(|(scheme, availability)| Candidate {
        scheme,
        availability,
        capacity: capacity(scheme),
        leaves_spare_node: planner.leaves_spare_node(scheme),
        is_default: scheme == default,
    }));

    if context.screen.json {
        for candidate in &candidates {
            context.screen.object(&candidate.to_json())?;
        }
        return Ok(ExitCode::Success);
    }
    let stripes = human::count(stripes, "stripe");
    context.screen.remark(format!(
        "For {node_count}, each up {online} of the time: a file of {file} ({stripes}) has an availability of \
         at least {goal} with these schemes."
    ))?;
    context.screen.line(candidate_table(&candidates).render(context.screen))?;
    Ok(ExitCode::Success)
}

/// A scheme that reaches the required availability.
struct Candidate {
    scheme: Scheme,
    /// The probability that the whole file is readable.
    availability: f64,
    /// The bytes of data that the cluster holds with this scheme. It is unknown without disk sizes.
    capacity: Option<u64>,
    leaves_spare_node: bool,
    is_default: bool,
}

impl Candidate {
    fn to_json(&self) -> serde_json::Value {
        json!({
            "scheme": self.scheme.to_string(),
            "nodes": self.scheme.n(),
            "losses_survived": self.scheme.m(),
            "overhead": overhead(self.scheme),
            "file_readability": self.availability,
            "room_bytes": self.capacity,
            "leaves_spare_node": self.leaves_spare_node,
            "default": self.is_default,
        })
    }
}

fn candidate_table(candidates: &[Candidate]) -> Table {
    let numeric_columns = [1, 2, 3];
    let mut table = Table::new(0, &numeric_columns);
    table.header(&["scheme", "failures", "overhead", "availability", "spare node", "", ""]);
    for &Candidate { scheme, availability, capacity, leaves_spare_node, is_default } in candidates {
        table.row([
            Cell::styled(scheme.to_string(), Style::new().bold()),
            format!("any {}", scheme.m()).into(),
            format!("{:.2} x", overhead(scheme)).into(),
            human::percent(availability).into(),
            if leaves_spare_node { "yes" } else { "no" }.into(),
            capacity.map(|bytes| format!("holds {}", human::size(bytes))).unwrap_or_default().into(),
            if is_default { "the default" } else { "" }.into(),
        ]);
    }
    table
}

/// Bytes stored per byte of data.
pub(crate) fn overhead(scheme: Scheme) -> f64 {
    scheme.n() as f64 / scheme.k() as f64
}

#[cfg(test)]
mod tests {
    use super::{DiskSizes, parse_disks, parse_probability};

    #[test]
    fn disk_sizes() {
        assert_eq!(parse_disks("1.5TB, 500 GB"), Ok(DiskSizes(vec![1_500_000_000_000, 500_000_000_000])));
        for wrong in ["", "1,5TB", "0,5TB", "2TB,", "2TB,0GB", "2TB 2TB", &["1TB"; 201].join(",")] {
            assert!(parse_disks(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn percentages() {
        assert_eq!(parse_probability("99.5%"), Ok(0.995));
        assert_eq!(parse_probability(" 80 % "), Ok(0.8));
        assert_eq!(parse_probability("80"), Ok(0.8));
        for wrong in ["", "%", "0", "0.8", "1", "100%", "-3", "NaN", "many"] {
            assert!(parse_probability(wrong).is_err(), "{wrong}");
        }
    }
}
