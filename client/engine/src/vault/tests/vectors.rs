//! Checks that the code produces every block marked `vector` in FORMAT.md.

use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::head::VersionVector;
use potluck_proto::id::{ChunkId, Digest, StripeId};

use crate::vault::commit::{Commit, RootPointer};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::keys::VaultSecret;
use crate::vault::memory::{MemoryStore, now};
use crate::vault::pointer::{PlaceholderTarget, Pointer};
use crate::vault::roster::Roster;
use crate::vault::seal::Sealer;
use crate::vault::tree::{Subtree, apply};
use crate::vault::{NodeStore, StoredObject};

const FORMAT: &str = include_str!("../../../../FORMAT.md");

fn block(name: &str, bytes: &[u8]) -> String {
    let line = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))) + "\n";
    format!("```vector {name}\n{}```\n", String::from_iter(bytes.chunks(48).map(line)))
}

#[test]
fn vectors_are_as_documented() {
    let secret = VaultSecret::from_bytes(std::array::from_fn(|at| at as u8));
    let keys = secret.keys();
    let mut blocks = vec![block("vault keys", &*keys.to_bytes()), block("seed of epoch 1", &*secret.epoch_seed(1))];
    let pointer = Pointer { stripe: StripeId([7; 32]), offset: 1, len: 2, hash: Digest([3; 32]) };
    for epoch in [0, 1] {
        let keys = secret.keys_until(epoch);
        let chunk = Sealer::new(&keys).unwrap().seal(b"potluck").unwrap();
        let parts = [&chunk.id.0[..], &chunk.hash.0, &chunk.stored().unwrap()].concat();
        blocks.push(block(&format!("chunk in epoch {epoch}"), &parts));
        let root = RootPointer { id: ChunkId([9; 32]), pointer }.encrypt(&keys).unwrap();
        blocks.push(block(&format!("root pointer in epoch {epoch}"), &root));
    }

    let mut store = MemoryStore::new(&keys);
    let file = Entry { mode: 0o644, ..Entry::inline(EntryKind::File, "hi") };
    let leaf = now(apply(&mut store, &keys, &None, vec![("a".into(), Some(file))])).unwrap().unwrap();
    blocks.push(block("leaf", &[&leaf.id.0[..], &now(store.load(&leaf.pointer)).unwrap()].concat()));
    let files = Some(Subtree { pointer: pointer.into(), ..leaf });
    let mut vector = VersionVector::default();
    vector.set(3, 4);
    let commit = Commit { files, snapshots: None, parents: Vec::new(), vector, time_ms: 5, host: "h".into() };
    blocks.push(block("commit", &[&commit.id(&keys).0[..], &commit.encode(&PlaceholderTarget).unwrap()].concat()));

    let device = secret.device("laptop");
    let mut roster = Roster::default();
    let cert = DeviceCert::issue(&secret.signing(), device.public().into(), Rights::ALL, 6, 0);
    roster.admit(&secret, "laptop", &device, cert);
    blocks.push(block("roster", &roster.seal(&secret, 1)));

    assert_eq!(FORMAT.matches("```vector ").count(), blocks.len());
    blocks.retain(|block| !FORMAT.contains(block));
    assert!(blocks.is_empty(), "the code makes:\n{}", blocks.concat());
}
