//! Says which machines hold a file's pieces, and how many of them may still fail.

use serde::Serialize;

use crate::session::{Reader, Session, SessionError};
use crate::vault::entry::Entry;

/// Where a file's pieces are, by the word of the machines that answer.
#[derive(Debug, Serialize)]
pub struct FilePieces {
    /// By zone and name.
    pub holders: Vec<PieceHolder>,
    /// How many more machines the file can lose. `None` if it cannot be read now.
    pub may_fail: Option<usize>,
    /// The machines that do not answer. They may hold further pieces.
    pub away: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct PieceHolder {
    pub machine: String,
    pub zone: String,
    /// The first digits of the node's id.
    pub id: String,
    pub pieces: u64,
}

/// `None` for a file that lies in the list of files itself, as a tiny one does. No contents are fetched.
pub async fn of_file(session: &Session, reader: &Reader, file: &Entry) -> Result<Option<FilePieces>, SessionError> {
    let stripes = Vec::from_iter(reader.open(file.clone()).stripes().await?);
    if stripes.is_empty() {
        return Ok(None);
    }
    let found = session.cluster().auditor().locate(&stripes).await;
    let table = session.cluster().members().table();
    let holder = |(node, pieces)| PieceHolder {
        machine: table.names().plain_label(&node),
        zone: table.record(&node).map(|record| record.cert.zone().into()).unwrap_or_default(),
        id: node.short(),
        pieces,
    };
    let mut holders = Vec::from_iter(found.shards.into_iter().map(holder));
    holders.sort_by(|left, right| (&left.zone, &left.machine).cmp(&(&right.zone, &right.machine)));
    let mut away = Vec::from_iter(found.silent.iter().map(|node| table.names().plain_label(node)));
    away.sort();
    Ok(Some(FilePieces { holders, may_fail: found.may_fail, away }))
}
