//! A cache of verified signatures. The same certificates, heads and records arrive again and again, and a lookup by
//! hash costs a hundredth of a verification.

use std::collections::HashSet;
use std::sync::LazyLock;

use super::{PublicKey, SignatureContext};
use crate::sync::Mutex;

/// The most signatures in one generation of the cache, at 32 bytes each.
const GENERATION_SIZE: usize = 4096;

static VERIFIED: LazyLock<Mutex<SignatureCache>> = LazyLock::new(Mutex::default);

/// Two generations of verified signatures. The old generation is dropped when the young one is full.
#[derive(Default)]
struct SignatureCache {
    young: HashSet<[u8; 32]>,
    old: HashSet<[u8; 32]>,
}

/// The cache key: a hash of everything that the verification depends on.
pub(super) struct CacheKey([u8; 32]);

impl CacheKey {
    pub(super) fn of(key: &PublicKey, context: SignatureContext, bytes: &[u8], signature: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new();
        // The concatenation is unambiguous: a context ends at its only zero, and the signature has a length prefix.
        hasher.update(context.prefix()).update(&key.0);
        hasher.update(&(signature.len() as u64).to_le_bytes()).update(signature).update(bytes);
        Self(*hasher.finalize().as_bytes())
    }

    pub(super) fn is_verified(&self) -> bool {
        let verified = VERIFIED.lock();
        verified.young.contains(&self.0) || verified.old.contains(&self.0)
    }

    pub(super) fn remember(self) {
        let mut verified = VERIFIED.lock();
        if verified.young.len() >= GENERATION_SIZE {
            verified.old = std::mem::take(&mut verified.young);
        }
        verified.young.insert(self.0);
    }
}
