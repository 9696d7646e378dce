//! WebDAV locks, kept in memory. This replaces the lock system of the library `dav-server`, whose locks are unlimited
//! in number and never expire. A `principal` is the id of a client's access key, and a *deep* lock also covers
//! everything below its folder.
//!
//! All requests share one `LockTable`. Each uses it through its own `RequestLocks`, which undoes the request's new lock
//! if the request fails.

use std::future::ready;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, SystemTime};

use dav_server::davpath::DavPath;
use dav_server::ls::{DavLock, DavLockSystem, LsFuture};
use potluck_proto::sync::Mutex;
use tokio::time::Instant;
use xmltree::Element;

use crate::error::{GatewayError, GatewayResult};
use crate::keys::{AccessKey, random_hex};

/// Most locks per access key, and the longest time for which a lock lasts without a refresh.
const MAX_LOCKS_PER_KEY: usize = 512;
const MAX_LOCK_TIME: Duration = Duration::from_secs(600);

/// A lock that a client holds.
#[derive(Debug)]
pub(super) struct HeldLock {
    /// The path in the vault, with a slash at both ends.
    vault_path: Vec<u8>,
    expires_at: Instant,
    lock: DavLock,
}

impl HeldLock {
    /// Returns whether the lock is on `vault_path`, or is a deep lock on a folder above it.
    fn covers(&self, vault_path: &[u8]) -> bool {
        self.vault_path == vault_path || (self.lock.deep && vault_path.starts_with(&self.vault_path))
    }

    /// Returns whether the lock covers `vault_path` or anything below it.
    fn overlaps_subtree(&self, vault_path: &[u8]) -> bool {
        self.covers(vault_path) || self.vault_path.starts_with(vault_path)
    }

    /// Returns whether the lock matters to a request for `vault_path`. A `deep` request concerns the whole subtree.
    fn applies_to(&self, vault_path: &[u8], deep: bool) -> bool {
        if deep { self.overlaps_subtree(vault_path) } else { self.covers(vault_path) }
    }

    /// Restarts the lock's timeout with the requested `timeout`, up to the limit, and returns the lock.
    fn renew(&mut self, timeout: Option<Duration>) -> DavLock {
        let timeout = timeout.unwrap_or(MAX_LOCK_TIME).min(MAX_LOCK_TIME);
        self.expires_at = Instant::now() + timeout;
        self.lock.timeout = Some(timeout);
        self.lock.timeout_at = Some(SystemTime::now() + timeout);
        self.lock.clone()
    }
}

pub(super) type LockTable = Mutex<Vec<HeldLock>>;

/// One request's transaction on the lock table. A successful request calls `confirm`. Dropping the transaction without
/// that rolls it back: its new lock is released, and the files that it meant to remove stay locked.
#[derive(Debug, Clone)]
pub(super) struct RequestLocks(Arc<LockTransaction>);

#[derive(Debug)]
struct LockTransaction {
    table: Arc<LockTable>,
    /// The folder to which the client's access key is confined.
    folder: String,
    /// The token for a lock that this request takes.
    token: String,
    /// The paths that this request has removed; `None` once it is confirmed.
    removed: Mutex<Option<Vec<Vec<u8>>>>,
}

impl Drop for LockTransaction {
    fn drop(&mut self) {
        let is_confirmed = self.removed.lock().is_none();
        if !is_confirmed {
            self.table.lock().retain(|held| held.lock.token != self.token);
        }
    }
}

impl RequestLocks {
    pub(super) fn new(table: &Arc<LockTable>, key: &AccessKey) -> GatewayResult<Self> {
        // The token is formatted like a UUID.
        let mut token = random_hex(16).map_err(GatewayError::unavailable)?;
        for position in [20, 16, 12, 8] {
            token.insert(position, '-');
        }
        let token = format!("opaquelocktoken:{token}");
        let removed = Mutex::new(Some(Vec::new()));
        Ok(Self(Arc::new(LockTransaction { table: table.clone(), folder: key.folder.clone(), token, removed })))
    }

    /// Marks the request as successful: keeps its new lock, and releases the locks of the files that it removed.
    pub(super) fn confirm(&self) {
        let removed = self.0.removed.lock().take().unwrap_or_default();
        self.0.table.lock().retain(|held| !removed.iter().any(|vault_path| held.vault_path.starts_with(vault_path)));
    }

    /// Returns the table without expired locks, and the vault path for `path`.
    fn table_and_path(&self, path: &DavPath) -> (MutexGuard<'_, Vec<HeldLock>>, Vec<u8>) {
        let mut vault_path = [b"/", self.0.folder.as_bytes(), path.as_bytes().get(1..).unwrap_or_default()].concat();
        if !vault_path.ends_with(b"/") {
            vault_path.push(b'/');
        }
        let mut table = self.0.table.lock();
        let now = Instant::now();
        table.retain(|held| held.expires_at > now);
        (table, vault_path)
    }
}

impl DavLockSystem for RequestLocks {
    fn lock(
        &self,
        path: &DavPath,
        principal: Option<&str>,
        owner: Option<&Element>,
        timeout: Option<Duration>,
        shared: bool,
        deep: bool,
    ) -> LsFuture<'_, Result<DavLock, DavLock>> {
        let (mut table, vault_path) = self.table_and_path(path);
        let is_compatible = |held: &HeldLock| shared && held.lock.shared;
        let conflict = table.iter().find(|held| held.applies_to(&vault_path, deep) && !is_compatible(held));
        // `dav-server` can only refuse a lock by naming a conflicting one. So an access key that is at its limit gets
        // one of its own locks as the conflict.
        let own_lock_at_limit =
            || table.iter().filter(|held| held.lock.principal.as_deref() == principal).nth(MAX_LOCKS_PER_KEY - 1);
        if let Some(held) = conflict.or_else(own_lock_at_limit) {
            return Box::pin(ready(Err(held.lock.clone())));
        }
        let token = self.0.token.clone();
        let path = Box::new(path.clone());
        let principal = principal.map(String::from);
        let lock = DavLock {
            token,
            path,
            principal,
            owner: owner.cloned().map(Box::new),
            timeout_at: None,
            timeout,
            shared,
            deep,
        };
        let mut held = HeldLock { vault_path, expires_at: Instant::now(), lock };
        let lock = held.renew(timeout);
        table.push(held);
        Box::pin(ready(Ok(lock)))
    }

    fn unlock(&self, path: &DavPath, token: &str) -> LsFuture<'_, Result<(), ()>> {
        let (mut table, vault_path) = self.table_and_path(path);
        let released = table.extract_if(.., |held| held.lock.token == token && held.covers(&vault_path)).next();
        Box::pin(ready(released.map(drop).ok_or(())))
    }

    fn refresh(&self, path: &DavPath, token: &str, timeout: Option<Duration>) -> LsFuture<'_, Result<DavLock, ()>> {
        let (mut table, vault_path) = self.table_and_path(path);
        let held = table.iter_mut().find(|held| held.lock.token == token && held.covers(&vault_path));
        Box::pin(ready(held.map(|held| held.renew(timeout)).ok_or(())))
    }

    /// Checks that a client that has submitted these lock `tokens` may change `path`. Fails with a conflicting lock.
    fn check(
        &self,
        path: &DavPath,
        principal: Option<&str>,
        ignore_principal: bool,
        deep: bool,
        tokens: &[String],
    ) -> LsFuture<'_, Result<(), DavLock>> {
        let (table, vault_path) = self.table_and_path(path);
        let is_held_by_client = |held: &&HeldLock| {
            tokens.contains(&held.lock.token) && (ignore_principal || held.lock.principal.as_deref() == principal)
        };
        let (client_locks, other_locks): (Vec<_>, Vec<_>) =
            table.iter().filter(|held| held.applies_to(&vault_path, deep)).partition(is_held_by_client);
        // Another lock is a conflict, unless it is shared and the client holds a lock on an overlapping path.
        let is_shared_with_client = |other: &HeldLock| {
            other.lock.shared && client_locks.iter().any(|own| own.overlaps_subtree(&other.vault_path))
        };
        let conflict = other_locks.iter().find(|other| !is_shared_with_client(other));
        Box::pin(ready(conflict.map(|held| held.lock.clone()).map_or(Ok(()), Err)))
    }

    fn discover(&self, path: &DavPath) -> LsFuture<'_, Vec<DavLock>> {
        let (table, vault_path) = self.table_and_path(path);
        Box::pin(ready(table.iter().filter(|held| held.covers(&vault_path)).map(|held| held.lock.clone()).collect()))
    }

    /// Records that the request removes `path`. The locks there are released only by `confirm`.
    fn delete(&self, path: &DavPath) -> LsFuture<'_, Result<(), ()>> {
        let vault_path = self.table_and_path(path).1;
        self.0.removed.lock().get_or_insert_default().push(vault_path);
        Box::pin(ready(Ok(())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::AccessRights;

    #[tokio::test(start_paused = true)]
    async fn a_lock_holds_across_folders_until_it_runs_out() {
        let table = Arc::default();
        let takes = async |folder: &str, path, succeeds| {
            let (name, id, secret) = Default::default();
            let locks = RequestLocks::new(
                &table,
                &AccessKey {
                    name,
                    id,
                    secret,
                    rights: AccessRights::ReadWrite,
                    folder: folder.into(),
                    snapshots: false,
                },
            );
            let locks = locks.unwrap();
            let is_taken = locks.lock(&DavPath::new(path).unwrap(), None, None, None, false, true).await.is_ok();
            if succeeds {
                locks.confirm();
            }
            is_taken
        };
        assert!(takes("a/", "/f", false).await);
        assert!(takes("a/", "/f", true).await, "a failed request has left its lock");
        assert!(takes("b/", "/f", true).await);
        assert!(!takes("", "/a/f", true).await && !takes("", "/", true).await);
        tokio::time::advance(MAX_LOCK_TIME).await;
        assert!(takes("", "/", true).await);
    }
}
