//! A file that the WebDAV library `dav-server` has opened, to download it or to upload it.
//!
//! An upload changes nothing in the vault by itself. When it is flushed, it adds a step to the request's plan, which is
//! committed only if the whole request succeeds.

use std::fmt;
use std::future::ready;
use std::io::SeekFrom;

use bytes::{Buf, Bytes};
use dav_server::fs::{DavFile, DavMetaData, FsError, FsFuture};
use futures_util::TryStreamExt;
use potluck_engine::Entry;
use potluck_engine::session::objects::ObjectUpload;

use super::{FileSystemState, RequestFileSystem, RequestPurpose};
use crate::body::ByteStream;
use crate::webdav::checksums::Checksums;
use crate::webdav::plan::PlanStep;

/// What an open file is being used for.
pub(super) enum FileState {
    Reading(Box<Download>),
    Writing(Box<Upload>),
    /// Nothing more can be read or written.
    Done,
}

/// The progress of reading a file.
pub(super) struct Download {
    entry: Entry,
    /// The offset in the file of the next bytes to fetch from `stream`.
    offset: u64,
    /// Opened by the first read, so that `dav-server` can seek before it.
    stream: Option<ByteStream>,
    /// Bytes that were fetched from `stream`, but that `dav-server` has not read yet.
    unread: Bytes,
}

impl Download {
    pub(super) fn new(entry: Entry) -> Self {
        Self { entry, offset: 0, stream: None, unread: Bytes::new() }
    }
}

/// The progress of writing a file.
pub(super) struct Upload {
    /// The file's path in the vault's tree.
    pub(super) vault_path: Bytes,
    pub(super) file: ObjectUpload,
    pub(super) checksums: Checksums,
}

/// An open file of a `RequestFileSystem`.
pub(super) struct OpenFile {
    file_system: RequestFileSystem,
    /// The mutex is never locked. It only makes the file `Sync`, as `dav-server` requires.
    state: tokio::sync::Mutex<FileState>,
}

impl OpenFile {
    pub(super) fn new(file_system: RequestFileSystem, state: FileState) -> Self {
        Self { file_system, state: state.into() }
    }
}

impl fmt::Debug for OpenFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").finish_non_exhaustive()
    }
}

impl DavFile for OpenFile {
    fn metadata(&mut self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        Box::pin(ready(match self.state.get_mut() {
            FileState::Reading(download) => Ok(Box::new(self.file_system.file_info(b"", &download.entry)) as _),
            _ => Err(FsError::NotImplemented),
        }))
    }

    fn write_buf(&mut self, mut bytes: Box<dyn Buf + Send>) -> FsFuture<'_, ()> {
        self.write_bytes(bytes.copy_to_bytes(bytes.remaining()))
    }

    fn write_bytes(&mut self, bytes: Bytes) -> FsFuture<'_, ()> {
        Box::pin(async move {
            let FileState::Writing(upload) = self.state.get_mut() else { return Err(FsError::Forbidden) };
            upload.checksums.update(&bytes);
            self.file_system.record_error(upload.file.write(&bytes).await)
        })
    }

    fn read_bytes(&mut self, max_len: usize) -> FsFuture<'_, Bytes> {
        Box::pin(async move {
            let FileState::Reading(download) = self.state.get_mut() else {
                return Err(FsError::Forbidden);
            };
            let Download { entry, offset, stream, unread } = &mut **download;
            let FileSystemState { caller, files, purpose, .. } = &*self.file_system.0;
            let RequestPurpose::Read { range_end } = *purpose else { return Err(FsError::Forbidden) };

            if unread.is_empty() {
                // A stream fetches only the requested range. But if `If-Range` is outdated, `dav-server` reads on past
                // that range. So drop the stream at the range's end, and open another for the rest of the file.
                if range_end == Some(*offset) {
                    *stream = None;
                }
                let stream_end = range_end.filter(|end| *end > *offset).unwrap_or(entry.size);
                let stream = stream.get_or_insert_with(|| caller.store.read(files, entry.clone(), *offset..stream_end));
                let buffer = self.file_system.record_error(stream.try_next().await)?;
                // A stream that ends early must be an error, because `dav-server` would pad the file with zeros.
                *unread = buffer.ok_or(FsError::GeneralFailure)?;
                *offset += unread.len() as u64;
            }
            Ok(unread.split_to(max_len.min(unread.len())))
        })
    }

    /// Supports only what `dav-server` needs for a range: a seek to an absolute offset, before the first read.
    fn seek(&mut self, position: SeekFrom) -> FsFuture<'_, u64> {
        Box::pin(ready(match (self.state.get_mut(), position) {
            (FileState::Reading(download), SeekFrom::Start(offset)) if download.stream.is_none() => {
                download.offset = offset;
                Ok(offset)
            }
            _ => Err(FsError::NotImplemented),
        }))
    }

    /// Ends an upload: verifies its checksums, and plans to write the file.
    fn flush(&mut self) -> FsFuture<'_, ()> {
        Box::pin(async {
            let FileState::Writing(upload) = std::mem::replace(self.state.get_mut(), FileState::Done) else {
                return Ok(());
            };
            let Upload { vault_path, file, checksums } = *upload;
            let checksums = self.file_system.record_error(checksums.finish())?;
            let file = Box::new(self.file_system.record_error(file.finish().await)?);
            self.file_system.add_step(PlanStep::Write { vault_path, file, checksums })
        })
    }
}
