//! Maps the *keys* in a former computer's backups (paths as a snapshot's tree stores them) to those of its successor,
//! whose home folder may have another path.
//!
//! `history` uses this to show the versions of a file from both computers together.

use bytes::Bytes;

use crate::vault::path;

/// The old and the new path of a folder or file. Both are absolute, as a snapshot stores them.
#[derive(Debug, Clone)]
pub(crate) struct PathMove {
    pub(crate) from: Bytes,
    pub(crate) to: Bytes,
}

/// A set of moves. The innermost move that contains a key applies to it, and other keys are unchanged.
#[derive(Debug, Clone, Default)]
pub(crate) struct PathMap(pub(crate) Vec<PathMove>);

/// Replaces the prefix `from` of a key with `to`. Returns `None` if the key is not at or below `from`.
fn replace_prefix(key: &[u8], from: &[u8], to: &[u8]) -> Option<Bytes> {
    let rest = path::strip_ancestor(key, from)?;
    let folder = path::dir(to).ok()?;
    // The key is `from` itself. It is that of a file, because a folder's key ends in a slash.
    if rest.is_empty() && !key.is_empty() {
        return path::file(to).ok();
    }
    Some([&folder, rest.strip_prefix(b"/").unwrap_or(rest)].concat().into())
}

impl PathMap {
    /// Creates the map from one home folder to another. It changes nothing unless both are valid paths.
    pub(crate) fn of_homes(old: &str, new: &str) -> Self {
        if path::file(old).is_err() || path::file(new).is_err() || old == new {
            return Self::default();
        }
        Self(vec![PathMove { from: old.to_owned().into(), to: new.to_owned().into() }])
    }

    /// Returns the key that a file has after the moves.
    pub(crate) fn apply(&self, key: &Bytes) -> Bytes {
        let innermost = self.0.iter().filter(|it| path::is_within(key, &it.from)).max_by_key(|it| it.from.len());
        innermost.and_then(|it| replace_prefix(key, &it.from, &it.to)).unwrap_or_else(|| key.clone())
    }

    /// Returns a key that [`PathMap::apply`] maps to this one, if there is one.
    pub(crate) fn invert(&self, key: &Bytes) -> Option<Bytes> {
        let mut moves = Vec::from_iter(&self.0);
        moves.sort_by_key(|it| std::cmp::Reverse(it.to.len()));
        let candidates = moves.into_iter().filter_map(|it| replace_prefix(key, &it.to, &it.from));
        candidates.chain([key.clone()]).find(|old| self.apply(old) == *key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_move_with_their_innermost_folder_and_back() {
        let moves = [("/", "/u/anna/From pc"), ("/u/ann", "/u/anna"), ("/srv/a.db", "/srv/a.db")];
        let map = PathMap(moves.map(|(from, to)| PathMove { from: from.into(), to: to.into() }).into());
        for (old, new) in [
            ("u/ann/", "u/anna/"),
            ("u/ann/Photos/a.jpg", "u/anna/Photos/a.jpg"),
            ("u/anne", "u/anna/From pc/u/anne"),
            ("", "u/anna/From pc/"),
            ("srv/a.db", "srv/a.db"),
        ] {
            assert_eq!(map.apply(&old.into()), new);
            assert_eq!(map.invert(&new.into()).unwrap(), old);
        }
        assert_eq!(map.invert(&"etc/".into()), None);
    }

    #[test]
    fn an_unknown_or_forged_home_moves_nothing() {
        for (old, new) in [("", "/u/b"), ("/u/a", ""), ("/", "/u/b"), ("/u/a", "/u/../etc")] {
            assert_eq!(PathMap::of_homes(old, new).apply(&"u/a/x".into()), "u/a/x");
        }
    }
}
