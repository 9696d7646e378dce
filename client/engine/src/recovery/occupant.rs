//! Finds out what has a file's place on this computer. Only this and `leftovers` delete files.
//!
//! It deletes what a power cut has left of a file, so that the right one can come. An untouched version from a
//! superseded backup stays until a wave replaces it. Only a database with logs is deleted first, as its files cannot be
//! replaced in one step. None of these has a byte that the vault lacks.

use bytes::Bytes;

use super::likeness::LocalFile;
use super::source::{Destination, PartSource};
use crate::archive::{Event, Reporter};
use crate::file_group::FileGroup;
use crate::session::SessionError;
use crate::vault::entry::Entry;

/// A file, or one of a database's logs. They come together or not at all: a log ruins another version of its database.
pub(super) struct Piece {
    pub(super) key: Bytes,
    /// `None` for a log that the snapshot lacks.
    pub(super) entry: Option<Entry>,
}

/// What has a file's place.
#[derive(PartialEq)]
pub(super) enum Occupant {
    /// Nothing, or a file that a wave may replace.
    Nothing,
    TheFile,
    Other,
}

impl PartSource<'_> {
    /// Tells what has a file's place, after it has deleted any remnant there.
    pub(super) async fn occupant(
        &self,
        pieces: &[Piece],
        destination: &Destination,
        trusts_times: bool,
        reporter: &dyn Reporter,
    ) -> Result<Occupant, SessionError> {
        let reader = &self.reader;
        let paths = Vec::from_iter(pieces.iter().map(|piece| destination.of(&piece.key)));
        let group = FileGroup::Database(pieces[0].key.clone());
        let mut present = Vec::new();
        let mut is_whole = true;
        let mut is_obsolete = false;
        let mut has_own_log = false;
        for (piece, path) in pieces.iter().zip(&paths) {
            let is_needed = piece.entry.as_ref().is_some_and(|entry| !group.is_reader_trace(&piece.key, entry.size));
            let Some(local) = LocalFile::at(path) else {
                is_whole &= !is_needed;
                continue;
            };
            match &piece.entry {
                _ if local.metadata.is_file() && group.is_reader_trace(&piece.key, local.metadata.len()) => {
                    is_whole &= !is_needed;
                    // A power cut can leave an empty journal too.
                    is_obsolete |= is_needed && self.is_obsolete(&piece.key, piece.entry.as_ref(), &local).await?;
                }
                Some(entry) if trusts_times && local.looks_like(entry) => {}
                Some(entry) if local.equals(reader, entry).await? => reporter.report(Event::Advanced(entry.size)),
                _ if self.is_obsolete(&piece.key, piece.entry.as_ref(), &local).await? => is_obsolete = true,
                Some(_) => return Ok(Occupant::Other),
                None => has_own_log = true,
            }
            present.push((path, local));
        }
        if !is_obsolete {
            return Ok(match present.is_empty() {
                true => Occupant::Nothing,
                false if is_whole => Occupant::TheFile,
                false => Occupant::Other,
            });
        }
        let is_ours = !has_own_log && destination.leads_straight_to(&paths[0]);
        // A remnant has the entry's time, so a later comparison might take it for the right file.
        if let ([(path, local)], Some(entry)) = (&present[..], &pieces[0].entry)
            && is_ours
            && **path == paths[0]
            && !local.has_time_of(entry)
        {
            self.outdated.add(path, &local.metadata);
            return Ok(Occupant::Nothing);
        }
        if let Some(entry) = pieces[0].entry.as_ref().filter(|_| !self.superseded.is_empty()) {
            // An older version is better than none while the newer one is out of reach.
            reader.open(entry.clone()).read_at(0, 1).await?;
        }
        let may_go = is_ours && present.iter().all(|(_, local)| local.is_unchanged());
        // If it cannot be deleted, the right file goes aside.
        let is_gone = may_go && present.iter().rev().all(|(path, _)| std::fs::remove_file(path).is_ok());
        Ok(if is_gone { Occupant::Nothing } else { Occupant::Other })
    }

    /// Whether a local file is an untouched version from a superseded backup, or a remnant of the `entry`.
    pub(super) async fn is_obsolete(
        &self,
        key: &[u8],
        entry: Option<&Entry>,
        local: &LocalFile<'_>,
    ) -> Result<bool, SessionError> {
        for reader in &self.superseded {
            if let Some(older) = reader.get(key).await?
                && local.is_untouched(reader, &older).await?
            {
                return Ok(true);
            }
        }
        match entry {
            Some(entry) => local.is_remnant_of(&self.reader, entry).await,
            None => Ok(false),
        }
    }
}
