//! Saves and loads the peers' scores. FORMAT.md has the file's layout.
//!
//! A peer's *score* has decaying counts of its passed and failed audits, its uptime history, and its current absence.
//! Uptime is recorded in *windows* of six hours. The history has the finished windows, and the current one is stored as
//! its number, its count of samples, and how many of those found the peer up.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::sync::Mutex;
use potluck_sys::durable;

use super::{Absence, HistoryEntry, PeerScore, PeerScores, WINDOWS};

/// The most peers in the file.
const PEERS_LIMIT: usize = 1 << 20;

/// The file's name in the data folder, and the newest version of its format.
pub(super) const FILE: &str = "peers";
const VERSION: u16 = 3;

impl PeerScores {
    /// Reads the scores saved in `folder`. They start empty if the file is missing or damaged.
    pub(crate) fn read(folder: &Path) -> io::Result<Self> {
        let Some(bytes) = durable::read(&folder.join(FILE))? else { return Ok(Self::default()) };
        let read = decode(&bytes);
        let warn =
            |error: &DecodeError| tracing::warn!(%error, "the peers' scores are damaged: all peers are trusted again");
        Ok(read.inspect_err(warn).unwrap_or_default())
    }

    /// Saves the scores. They are durable on return.
    pub(crate) fn write(&self, folder: &Path) -> io::Result<()> {
        let mut encoder = Encoder::new();
        {
            let peers = self.peers.lock();
            encoder.u16(VERSION).varint(peers.len() as u64);
            for (node, peer) in &*peers {
                let history: Vec<u8> = peer.history.iter().map(|window| *window as u8).collect();
                encoder.raw(node.as_bytes()).u32(thousandths(peer.passed)).u32(thousandths(peer.failed));
                encoder.u64(peer.window).u32(peer.samples).u32(peer.up_count).bytes(&history);
                encoder.u64(peer.absence.generation).u64(peer.absence.time.as_secs());
            }
        }
        encoder.u64(self.absences_checked_ms().unwrap_or(0));
        durable::replace(&folder.join(FILE), encoder.as_slice())
    }
}

/// Encodes a decaying count of audits. It fits, because such counts stay below 1 / (1 - `AUDIT_DECAY`).
fn thousandths(sum: f64) -> u32 {
    (sum * 1000.0).round() as u32
}

pub(super) fn decode(bytes: &[u8]) -> Result<PeerScores, DecodeError> {
    let mut decoder = Decoder::new(bytes);
    let version = decoder.version("peers", VERSION)?;
    let mut peers = BTreeMap::new();
    for _ in 0..decoder.count("peers", PEERS_LIMIT)? {
        let node = decoder.id("node")?;
        let passed = decoder.u32("passed")?;
        let failed = decoder.u32("failed")?;
        let window = decoder.u64("window")?;
        // The labels in error messages are older than the fields' names.
        let samples = decoder.u32("looks")?;
        let up_count = decoder.u32("there")?;
        let history = decoder.bytes("past windows", WINDOWS)?.iter().map(|window| match window {
            1 => HistoryEntry::Down,
            2 => HistoryEntry::Up,
            3 => HistoryEntry::Lost,
            _ => HistoryEntry::Unknown,
        });
        let history = history.collect();
        let absence =
            Absence { generation: decoder.u64("generation")?, time: Duration::from_secs(decoder.u64("absence")?) };
        let passed = f64::from(passed) / 1000.0;
        let failed = f64::from(failed) / 1000.0;
        peers.insert(
            node,
            PeerScore { passed, failed, window, samples, up_count, history, absence, last_unanswered: None },
        );
    }
    // The file ends with the time of the last check of the absences, or 0. Older versions lack it.
    let checked_ms = if version < 3 { 0 } else { decoder.u64("last check")? };
    decoder.finish()?;
    Ok(PeerScores { peers: Mutex::new(peers), checked_ms: Mutex::new(Some(checked_ms).filter(|ms| *ms > 0)) })
}
