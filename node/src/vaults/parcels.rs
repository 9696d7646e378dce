//! The sealed keys that vaults' owners have left for new devices. This node cannot open them.
//!
//! A parcel stays after it is fetched, because several machines may share a token that only reads. Layout: FORMAT.md,
//! "Parcels".

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::VaultId;
use potluck_proto::key::PublicKey;
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self, Code};
use potluck_sys::durable;

const VERSION: u16 = 1;

/// Longest parcel, in bytes: twice what a device's keys need.
const SEALED_LIMIT: usize = 4096;

/// Most parcels of one vault. A further one replaces its oldest.
const VAULT_LIMIT: usize = 16;

/// Most parcels in all.
const LIMIT: usize = 2048;

#[derive(Clone)]
struct Parcel {
    vault: VaultId,
    name: PublicKey,
    sealed: Bytes,
}

/// All parcels on this node, oldest first.
pub struct Parcels {
    path: PathBuf,
    parcels: Mutex<Vec<Parcel>>,
}

impl Parcels {
    /// Reads the parcels of a data folder. Damaged ones are dropped: their owners can leave them again.
    pub fn open(folder: &Path) -> io::Result<Self> {
        let path = folder.join("parcels");
        let parcels = durable::read(&path)?.map_or(Ok(Vec::new()), |bytes| decode(&bytes)).unwrap_or_else(|error| {
            tracing::warn!(%error, "the parcels are damaged: short device tokens must be made again");
            Vec::new()
        });
        Ok(Self { path, parcels: Mutex::new(parcels) })
    }

    /// Keeps a parcel; durable on return.
    pub fn leave(&self, vault: VaultId, name: PublicKey, sealed: &[u8]) -> Result<(), wire::Error> {
        let mut parcels = self.parcels.lock();
        if sealed.len() > SEALED_LIMIT || parcels.iter().any(|old| old.name == name && old.vault != vault) {
            return Err(wire::Error::new(Code::BadRequest, "the parcel is too long, or has the name of another"));
        }
        let mut changed: Vec<Parcel> = parcels.iter().filter(|old| old.name != name).cloned().collect();
        let own: Vec<usize> = (0..changed.len()).filter(|at| changed[*at].vault == vault).collect();
        if own.len() >= VAULT_LIMIT {
            changed.remove(own[0]);
        }
        if changed.len() >= LIMIT {
            return Err(wire::Error::new(Code::Full, "this node keeps too many parcels"));
        }
        changed.push(Parcel { vault, name, sealed: Bytes::copy_from_slice(sealed) });
        durable::replace(&self.path, &encode(&changed)).map_err(|error| {
            tracing::error!(%error, "the parcels cannot be written to disk");
            wire::Error::new(Code::Internal, "this node cannot write to its disk")
        })?;
        *parcels = changed;
        Ok(())
    }

    /// The sealed bytes of the parcel with this name.
    pub fn get(&self, name: PublicKey) -> Option<Bytes> {
        self.parcels.lock().iter().find(|parcel| parcel.name == name).map(|parcel| parcel.sealed.clone())
    }
}

fn encode(parcels: &[Parcel]) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.u16(VERSION).varint(parcels.len() as u64);
    for Parcel { vault, name, sealed } in parcels {
        encoder.raw(vault.as_bytes()).raw(&name.0).bytes(sealed);
    }
    encoder.into_bytes()
}

fn decode(bytes: &[u8]) -> Result<Vec<Parcel>, DecodeError> {
    let mut decoder = Decoder::new(bytes);
    decoder.version("parcels", VERSION)?;
    let mut parcels = Vec::new();
    for _ in 0..decoder.count("parcels", LIMIT)? {
        let vault = decoder.id("vault")?;
        let name = decoder.id("name")?;
        parcels.push(Parcel { vault, name, sealed: Bytes::copy_from_slice(decoder.bytes("sealed", SEALED_LIMIT)?) });
    }
    decoder.finish().map(|()| parcels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vault_displaces_only_its_own_parcels() {
        let folder = tempfile::tempdir().unwrap();
        let parcels = Parcels::open(folder.path()).unwrap();
        let name = |number| PublicKey([number; 32]);
        parcels.leave(VaultId([1; 32]), name(100), b"ann's").unwrap();
        let documented = [&[1, 0, 1][..], &[1; 32], &[100; 32], b"\x05ann's"].concat();
        assert_eq!(std::fs::read(&parcels.path).unwrap(), documented);
        assert!(parcels.leave(VaultId([2; 32]), name(100), b"bob's").is_err());
        assert!(parcels.leave(VaultId([2; 32]), name(0), &[0; SEALED_LIMIT + 1]).is_err());
        (0..=VAULT_LIMIT as u8).for_each(|number| parcels.leave(VaultId([2; 32]), name(number), b"bob's").unwrap());
        let parcels = Parcels::open(folder.path()).unwrap();
        assert_eq!(
            [100, 0, 1].map(|number| parcels.get(name(number))),
            [Some("ann's".into()), None, Some("bob's".into())]
        );
    }
}
