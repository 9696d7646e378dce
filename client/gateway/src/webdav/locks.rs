//! WebDAV's locks. They are few, run out, and end with the process. dav-server's own do neither of the first two.

use std::future::ready;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, SystemTime};

use dav_server::davpath::DavPath;
use dav_server::ls::{DavLock, DavLockSystem, LsFuture};
use potluck_proto::sync::Mutex;
use tokio::time::Instant;
use xmltree::Element;

use crate::fault::{Fault, Outcome};
use crate::keys::{Key, random};

/// Most locks of one key, and their longest life without a refresh.
const LIMIT: usize = 512;
const LIFE: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct Held {
    /// The path in the vault, with a slash at both ends.
    place: Vec<u8>,
    until: Instant,
    lock: DavLock,
}

impl Held {
    /// Whether it bears on a path or, if `deep`, on anything below that.
    fn meets(&self, place: &[u8], deep: bool) -> bool {
        self.place == place
            || (self.lock.deep && place.starts_with(&self.place))
            || (deep && self.place.starts_with(place))
    }

    fn renew(&mut self, life: Option<Duration>) -> DavLock {
        let life = life.unwrap_or(LIFE).min(LIFE);
        (self.until, self.lock.timeout) = (Instant::now() + life, Some(life));
        self.lock.timeout_at = Some(SystemTime::now() + life);
        self.lock.clone()
    }
}

pub(super) type Table = Mutex<Vec<Held>>;

/// The locks as one request sees them. Unless it is confirmed, its new lock goes, and those of removed files stay.
#[derive(Debug, Clone)]
pub(super) struct Locks(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    table: Arc<Table>,
    folder: String,
    token: String,
    /// The removed places; `None` once confirmed.
    removed: Mutex<Option<Vec<Vec<u8>>>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.removed.lock().is_some() {
            self.table.lock().retain(|held| held.lock.token != self.token);
        }
    }
}

impl Locks {
    pub(super) fn new(table: &Arc<Table>, key: &Key) -> Outcome<Self> {
        let mut token = random(16).map_err(Fault::later)?;
        [20, 16, 12, 8].into_iter().for_each(|at| token.insert(at, '-'));
        let token = format!("opaquelocktoken:{token}");
        let removed = Mutex::new(Some(Vec::new()));
        Ok(Self(Arc::new(Inner { table: table.clone(), folder: key.folder.clone(), token, removed })))
    }

    pub(super) fn confirm(&self) {
        let removed = self.0.removed.lock().take().unwrap_or_default();
        self.0.table.lock().retain(|held| !removed.iter().any(|place| held.place.starts_with(place)));
    }

    fn at(&self, path: &DavPath) -> (MutexGuard<'_, Vec<Held>>, Vec<u8>) {
        let mut place = [b"/", self.0.folder.as_bytes(), path.as_bytes().get(1..).unwrap_or_default()].concat();
        place.extend((!place.ends_with(b"/")).then_some(b'/'));
        let mut table = self.0.table.lock();
        let now = Instant::now();
        table.retain(|held| held.until > now);
        (table, place)
    }
}

impl DavLockSystem for Locks {
    fn lock(
        &self,
        path: &DavPath,
        principal: Option<&str>,
        owner: Option<&Element>,
        timeout: Option<Duration>,
        shared: bool,
        deep: bool,
    ) -> LsFuture<'_, Result<DavLock, DavLock>> {
        let (mut table, place) = self.at(path);
        let rival = table.iter().find(|held| held.meets(&place, deep) && !(shared && held.lock.shared));
        let last = || table.iter().filter(|held| held.lock.principal.as_deref() == principal).nth(LIMIT - 1);
        if let Some(held) = rival.or_else(last) {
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
        let mut held = Held { place, until: Instant::now(), lock };
        let lock = held.renew(timeout);
        table.push(held);
        Box::pin(ready(Ok(lock)))
    }

    fn unlock(&self, path: &DavPath, token: &str) -> LsFuture<'_, Result<(), ()>> {
        let (mut table, place) = self.at(path);
        let gone = table.extract_if(.., |held| held.lock.token == token && held.meets(&place, false)).next();
        Box::pin(ready(gone.map(drop).ok_or(())))
    }

    fn refresh(&self, path: &DavPath, token: &str, timeout: Option<Duration>) -> LsFuture<'_, Result<DavLock, ()>> {
        let (mut table, place) = self.at(path);
        let held = table.iter_mut().find(|held| held.lock.token == token && held.meets(&place, false));
        Box::pin(ready(held.map(|held| held.renew(timeout)).ok_or(())))
    }

    fn check(
        &self,
        path: &DavPath,
        principal: Option<&str>,
        ignore_principal: bool,
        deep: bool,
        tokens: &[String],
    ) -> LsFuture<'_, Result<(), DavLock>> {
        let (table, place) = self.at(path);
        let is_own = |held: &&Held| {
            tokens.contains(&held.lock.token) && (ignore_principal || held.lock.principal.as_deref() == principal)
        };
        let (own, others): (Vec<_>, Vec<_>) = table.iter().filter(|held| held.meets(&place, deep)).partition(is_own);
        let rival = others.iter().find(|held| !held.lock.shared || !own.iter().any(|own| own.meets(&held.place, true)));
        Box::pin(ready(rival.map(|held| held.lock.clone()).map_or(Ok(()), Err)))
    }

    fn discover(&self, path: &DavPath) -> LsFuture<'_, Vec<DavLock>> {
        let (table, place) = self.at(path);
        Box::pin(ready(table.iter().filter(|held| held.meets(&place, false)).map(|held| held.lock.clone()).collect()))
    }

    fn delete(&self, path: &DavPath) -> LsFuture<'_, Result<(), ()>> {
        let place = self.at(path).1;
        self.0.removed.lock().get_or_insert_default().push(place);
        Box::pin(ready(Ok(())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Rights;

    #[tokio::test(start_paused = true)]
    async fn a_lock_holds_across_folders_until_it_runs_out() {
        let table = Arc::default();
        let takes = async |folder: &str, path, succeeds| {
            let (name, id, secret) = Default::default();
            let locks = Locks::new(
                &table,
                &Key { name, id, secret, rights: Rights::ReadWrite, folder: folder.into(), snapshots: false },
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
        tokio::time::advance(LIFE).await;
        assert!(takes("", "/", true).await);
    }
}
