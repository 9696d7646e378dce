//! `potluck node store stats`: read-only statistics of a stopped node's store.
//!
//! The *store* is a log of *records* in files called *segments*. A *sealed* segment is complete. A record is *live*
//! while it is needed, and *dead* once it is superseded or deleted. A *fact* is the current record of a vault's heads,
//! of a member or of a live set (in the output, a "sweep").

use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use potluck_node::store::segments::check;
use potluck_node::store::segments::check::{CheckDepth, SegmentState, StoreCheckReport, reserve};
use potluck_node::store::segments::disk::{Disk, FolderDisk, INDEX_FOLDER, STORE_FOLDER, StoreSpace};
use potluck_node::store::segments::format::RecordKind;
use potluck_node::store::segments::log::segment_number;
use potluck_node::store::segments::recovery::STORE_NAME;
use potluck_proto::human::{format_size, pluralize};

use super::EXIT_OK;

/// How many of the segments with the most dead bytes are shown.
const MAX_SHOWN_SEGMENTS: usize = 5;

/// The subcommands of `store`.
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Show statistics of segments, live data, the trash and the index
    Stats(StatsArgs),
}

/// Options of `store stats`.
#[derive(Debug, Args)]
pub(crate) struct StatsArgs {
    /// The node's data folder, or the store folder inside it
    path: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Finds the store folder. `path` is that folder or the node's data folder.
pub(super) fn find_store_folder(path: &Path) -> anyhow::Result<PathBuf> {
    // Test for a folder, because the store folder itself contains a plain file of the same name.
    let inside = path.join(STORE_FOLDER);
    if inside.is_dir() {
        return Ok(inside);
    }
    let names = std::fs::read_dir(path).with_context(|| format!("cannot look into {}", path.display()))?;
    let is_store_file = |name: &str| name == STORE_NAME || segment_number(name).is_some();
    if names.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).any(|name| is_store_file(&name)) {
        return Ok(path.into());
    }
    bail!("there is no store in {}: name the folder of a node", path.display())
}

/// Explains why a store folder could not be opened.
pub(super) fn open_error(error: io::Error, path: &Path) -> anyhow::Error {
    if error.kind() == io::ErrorKind::WouldBlock {
        let data = potluck_proto::human::shell_word(path);
        return anyhow::anyhow!("{error} (for a running node, use 'potluck node status --data {data}')");
    }
    anyhow::Error::new(error).context(format!("cannot open the store in {}", path.display()))
}

pub(super) fn stats(args: &StatsArgs) -> anyhow::Result<u8> {
    let folder = find_store_folder(&args.path)?;
    let disk = FolderDisk::open_to_read(&folder).map_err(|error| open_error(error, &args.path))?;
    let report = check::check_store(&disk, CheckDepth::FootersOnly, &mut |_, _| {})
        .with_context(|| format!("the store in {} cannot be read", folder.display()))?;
    let stats = Stats {
        index: bytes_below(&folder.join(INDEX_FOLDER)).context("cannot read the index folder")?,
        space: disk.space().context("cannot query the free disk space")?,
        written: disk.describe(),
        report,
    };
    if args.json {
        say!("{:#}", stats.json());
    } else {
        super::print(&stats.text())?;
    }
    Ok(EXIT_OK)
}

/// Returns the total size of the files below a folder, or `None` if the folder does not exist.
fn bytes_below(folder: &Path) -> io::Result<Option<u64>> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    let mut bytes = 0;
    for entry in entries {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() { bytes_below(&entry.path())?.unwrap_or(0) } else { metadata.len() };
    }
    Ok(Some(bytes))
}

/// Everything that `store stats` reports.
struct Stats {
    report: StoreCheckReport,
    /// The size of the index, if there is one.
    index: Option<u64>,
    space: StoreSpace,
    /// Whether writes use direct I/O, in words.
    written: &'static str,
}

impl Stats {
    fn sealed(&self) -> usize {
        self.report.segments.iter().filter(|segment| segment.state == SegmentState::Sealed).count()
    }

    fn unusable(&self) -> usize {
        let usable =
            |state: &SegmentState| matches!(state, SegmentState::Sealed | SegmentState::Open | SegmentState::Empty);
        self.report.segments.iter().filter(|segment| !usable(&segment.state)).count()
    }

    /// Returns the bytes of the segment files, of all records, and of the live records.
    fn bytes(&self) -> (u64, u64, u64) {
        let facts = self.report.table.segments().values();
        let (bytes, live) = facts.fold((0, 0), |(bytes, live), facts| (bytes + facts.bytes, live + facts.live));
        (self.report.segments.iter().map(|segment| segment.bytes).sum(), bytes, live)
    }

    /// Returns the segments with the most dead bytes, each as its number, dead bytes and total bytes.
    fn most_dead(&self) -> Vec<(u64, u64, u64)> {
        let facts = self.report.table.segments().iter();
        let mut dead: Vec<_> = facts.map(|(segment, facts)| (*segment, facts.dead(), facts.bytes)).collect();
        dead.retain(|(_, dead, bytes)| percent(*dead, *bytes) > 0);
        dead.sort_by_key(|(segment, dead, _)| (std::cmp::Reverse(*dead), *segment));
        dead.truncate(MAX_SHOWN_SEGMENTS);
        dead
    }

    /// Returns the number of records of this kind, including superseded ones.
    fn records(&self, kind: RecordKind) -> u64 {
        self.report.kinds.get(&kind).copied().unwrap_or(0)
    }

    /// Returns the number of current records of this kind.
    fn facts(&self, kind: RecordKind) -> usize {
        self.report.table.fact_keys(kind).len()
    }

    fn text(&self) -> String {
        let mut text = String::new();
        let mut row = |name: &str, value: String| {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{name:<12} {value}");
        };
        let (files, bytes, live) = self.bytes();
        let usage = self.report.table.usage();
        let unusable = match self.unusable() {
            0 => String::new(),
            some => format!(", {some} that cannot be used: see 'potluck node fsck'"),
        };
        row("segments", format!("{}, {} sealed{unusable}", self.report.segments.len(), self.sealed()));
        row("files", format_size(files));
        row("live", format!("{} of {} written, {} %", format_size(live), format_size(bytes), percent(live, bytes)));
        row("shards", format!("{} wanted, {}", usage.shards, format_size(usage.live)));
        row("trash", format!("{}, {}", pluralize(self.report.trashed(), "shard", "shards"), format_size(usage.trash)));
        for (name, kind) in FACTS {
            let records = pluralize(self.records(kind), "record", "records");
            row(name, format!("{}, from {records}", self.facts(kind)));
        }
        let kinds = RECORDS.iter().map(|(name, kind)| format!("{} {name}", self.records(*kind)));
        row("records", kinds.collect::<Vec<_>>().join(", "));
        let gaps = self.report.parts().count();
        if gaps > 0 {
            row("damaged", format!("{gaps} parts, not counting any inside sealed segments: see 'potluck node fsck'"));
        }
        for (at, (segment, dead, bytes)) in self.most_dead().into_iter().enumerate() {
            let name = if at == 0 { "most dead" } else { "" };
            row(
                name,
                format!(
                    "segment {segment:016x}: {} of {}, {} %",
                    format_size(dead),
                    format_size(bytes),
                    percent(dead, bytes)
                ),
            );
        }
        row("index", self.index.map_or_else(|| "none: it is made at the next start".into(), format_size));
        let kept = format_size(reserve(self.space));
        row(
            "disk",
            format!("{} free of {}; {kept} are left free", format_size(self.space.free), format_size(self.space.total)),
        );
        row("written", self.written.into());
        text
    }

    fn json(&self) -> serde_json::Value {
        let (files, bytes, live) = self.bytes();
        let usage = self.report.table.usage();
        let most_dead = self.most_dead().into_iter().map(|(segment, dead, bytes)| {
            serde_json::json!({ "segment": format!("{segment:016x}"), "dead": dead, "bytes": bytes })
        });
        let records =
            RECORDS.iter().chain(&FACTS).map(|(name, kind)| ((*name).to_string(), self.records(*kind).into()));
        let facts = FACTS.iter().map(|(name, kind)| ((*name).to_string(), self.facts(*kind).into()));
        serde_json::json!({
            "segments": self.report.segments.len(),
            "sealed": self.sealed(),
            "unusable": self.unusable(),
            "file_bytes": files,
            "record_bytes": bytes,
            "live_bytes": live,
            "shards": usage.shards,
            "shard_bytes": usage.live,
            "trash_shards": self.report.trashed(),
            "trash_bytes": usage.trash,
            "damaged_parts": self.report.parts().count(),
            "records": serde_json::Map::from_iter(records),
            "kept": serde_json::Map::from_iter(facts),
            "most_dead": most_dead.collect::<Vec<_>>(),
            "index_bytes": self.index,
            "free_bytes": self.space.free,
            "disk_bytes": self.space.total,
            "reserve_bytes": reserve(self.space),
            "written": self.written,
        })
    }
}

/// The kinds of records that are facts.
const FACTS: [(&str, RecordKind); 3] =
    [("heads", RecordKind::Head), ("members", RecordKind::Member), ("sweeps", RecordKind::LiveSet)];

/// The other records.
const RECORDS: [(&str, RecordKind); 6] = [
    ("shard", RecordKind::Shard),
    ("delete", RecordKind::Delete),
    ("trash", RecordKind::Trash),
    ("restore", RecordKind::Restore),
    ("complete", RecordKind::Complete),
    ("padding", RecordKind::Padding),
];

fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100) / whole.max(1)
}
