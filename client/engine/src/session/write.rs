//! The write path: uploads files to the cluster and commits them to the vault.
//!
//! Start at `writer` (the interface), `upload` (chunks to stripes to nodes) and `commit` (publishing a new head).
//! `snapshots` serves backups, `splice` serves the mount's edits of files, and `objects` serves the gateways (S3,
//! WebDAV and restic).

pub mod chunk_reader;
pub mod chunks;
pub mod commit;
pub mod copying;
pub mod dedup;
pub mod destination;
pub mod history_lookup;
pub mod objects;
pub mod outcome;
pub mod recording;
pub mod resumable;
pub mod reuse;
pub mod rollback_guard;
pub mod scheme_choice;
pub mod scheme_record;
pub mod sealers;
pub mod size_estimate;
pub mod snapshots;
pub mod splice;
pub mod unpublished;
pub mod upload;
pub mod writer;
