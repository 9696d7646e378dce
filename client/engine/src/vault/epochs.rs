//! Key rotation. Revoking a device starts a new *epoch*, whose keys that device never gets.
//!
//! The epochs' seeds form a hash chain that runs backwards from the vault's secret. So the secret gives every seed, and
//! a seed gives only the earlier ones. Epoch 0 uses the vault's original keys. Derivation: FORMAT.md, "Epochs".
//!
//! Each chunk is encrypted with the keys of one epoch. The *pointer* that locates the chunk says which one, in the last
//! bytes of its hash field.

use std::sync::PoisonError;

use potluck_proto::id::{Digest, ID_LEN};
use zeroize::Zeroizing;

use super::keys::{EpochKeys, Key, VaultKeys, VaultSecret};

/// The last epoch. It far exceeds the number of devices that a vault will ever revoke.
pub(crate) const LAST_EPOCH: u16 = 4095;

/// After epoch 0, this marker and the epoch's number replace the end of the hash in each pointer.
const EPOCH_MARKER: &[u8; 8] = b"potepoch";
const MARKER_OFFSET: usize = ID_LEN - EPOCH_MARKER.len() - 2;

/// Derives a key from a seed.
pub(super) fn derive(context: &str, seed: &Key) -> Key {
    Zeroizing::new(blake3::derive_key(context, &**seed))
}

fn previous_seed(seed: &Key) -> Key {
    derive("potluck 2026 vault 1 earlier epoch", seed)
}

impl VaultSecret {
    /// Derives the keys that read all epochs up to this one. It needs no vault policy.
    #[must_use]
    pub fn keys_until(&self, epoch: u16) -> VaultKeys {
        let keys = self.keys();
        keys.add_epoch(epoch, &self.epoch_seed(epoch));
        keys
    }

    /// Derives an epoch's seed by walking the hash chain down from the last epoch.
    pub(crate) fn epoch_seed(&self, epoch: u16) -> Key {
        (epoch..LAST_EPOCH).fold(self.derive("potluck 2026 vault 1 last epoch"), |seed, _| previous_seed(&seed))
    }
}

impl VaultKeys {
    /// Adds the keys of an epoch and of all before it. New data is encrypted in the newest known epoch.
    pub(crate) fn add_epoch(&self, epoch: u16, seed: &Key) {
        let seeds = std::iter::successors(Some(seed.clone()), |seed| Some(previous_seed(seed)));
        let mut later = self.later_epochs.write().unwrap_or_else(PoisonError::into_inner);
        // Derive the missing epochs from the newest down, as the chain runs, and append them in ascending order. With
        // epochs 1 and 2 known, adding epoch 5 derives 5, 4 and 3, and appends 3, 4 and 5.
        let new = (1..=epoch).skip(later.len()).rev().zip(seeds).map(|(epoch, seed)| EpochKeys {
            epoch,
            content: derive("potluck 2026 vault 1 epoch content key", &seed),
            root_pointer: derive("potluck 2026 vault 1 epoch root pointer key", &seed),
        });
        later.extend(Vec::from_iter(new).into_iter().rev());
    }

    /// Returns the keys of the newest known epoch.
    pub(crate) fn newest_epoch(&self) -> EpochKeys {
        let last = self.later_epochs.read().unwrap_or_else(PoisonError::into_inner).last().cloned();
        last.unwrap_or_else(|| self.original())
    }

    /// Returns an epoch's keys, or `None` if this device does not have them.
    pub(crate) fn of_epoch(&self, epoch: u16) -> Option<EpochKeys> {
        let Some(index) = usize::from(epoch).checked_sub(1) else { return Some(self.original()) };
        self.later_epochs.read().unwrap_or_else(PoisonError::into_inner).get(index).cloned()
    }

    fn original(&self) -> EpochKeys {
        EpochKeys { epoch: 0, content: self.content.clone(), root_pointer: self.root_pointer.clone() }
    }
}

/// Writes an epoch's number into a pointer's hash.
pub(super) fn with_epoch(mut hash: Digest, epoch: u16) -> Digest {
    if epoch > 0 {
        let (marker, number) = hash.0[MARKER_OFFSET..].split_at_mut(EPOCH_MARKER.len());
        marker.copy_from_slice(EPOCH_MARKER);
        number.copy_from_slice(&epoch.to_le_bytes());
    }
    hash
}

/// Returns the epoch that a pointer's hash names.
pub(super) fn epoch_of(hash: &Digest) -> u16 {
    let [.., low, high] = hash.0;
    if hash.0[MARKER_OFFSET..].starts_with(EPOCH_MARKER) { u16::from_le_bytes([low, high]) } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::seal::{Opener, Sealer};

    #[test]
    fn a_seed_opens_its_own_epoch_and_the_earlier_ones_but_no_later() {
        let secret = VaultSecret::from_bytes([3; 32]);
        let writer = secret.keys();
        let mut sealer = Sealer::new(&writer).unwrap();
        for written in 0..4 {
            writer.add_epoch(written, &secret.epoch_seed(written));
            for plain in [&b"short"[..], &[0; 1000]] {
                let chunk = sealer.seal(plain).unwrap();
                assert_eq!(epoch_of(&chunk.hash), written);
                for (known, claimed) in (0..4).flat_map(|known| (known..4).map(move |claimed| (known, claimed))) {
                    // A thief may try its seed as that of a later epoch.
                    let reader = secret.keys();
                    reader.add_epoch(claimed, &secret.epoch_seed(known));
                    let opened =
                        Opener::new(&reader).unwrap().open_chunk(&chunk.id, &chunk.hash, &chunk.stored().unwrap());
                    assert_eq!(opened.is_ok(), written == 0 || (written <= known && claimed == known));
                }
            }
        }
    }
}
