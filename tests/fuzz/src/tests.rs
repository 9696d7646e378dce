//! Replays each target's seeds.
//!
//! `cargo test -p potluck-fuzz make_seeds -- --ignored` regenerates seeds, partly from the vectors in proto/FORMAT.md.
//! It leaves other files alone, such as inputs that once failed.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::vault::keyfile;
use potluck_engine::vault::keyfile::{DeviceSecrets, KeyAccess, Protection};
use potluck_engine::vault::keys::VaultSecret;
use potluck_engine::vault::roster::Roster;
use potluck_engine::vault::sheet::{RecoverySheet, SheetNode};
use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::id::{ClusterId, NodeId};
use potluck_proto::key::SecretKey;
use potluck_proto::wire::{
    Count, HolderSet, Members, MembersReply, Reply, Request, StatusReply, Table, VaultCount, reply, request,
};
use prost::Message;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::TARGETS;

/// Most bytes of all seeds together. Every test run reads them.
const SEEDS_LIMIT: u64 = 100_000;

fn folder(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds").join(target)
}

#[test]
fn each_target_takes_its_seeds() {
    let mut total = 0;
    for (name, target) in TARGETS {
        let seeds: Vec<PathBuf> = fs::read_dir(folder(name)).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert!(!seeds.is_empty(), "{name} has no seeds");
        for seed in seeds {
            // Shown if the target panics.
            println!("{}", seed.display());
            let bytes = fs::read(&seed).unwrap();
            target(&bytes);
            total += bytes.len() as u64;
        }
    }
    assert!(total <= SEEDS_LIMIT, "{total} bytes of seeds");
}

#[test]
#[ignore = "slow"]
fn typed_text_is_taken_with_a_slip_at_any_place() {
    let slips = ["", "ü", "\u{a0}", "\n", "@", ":", ".", "-", "\"", "99999999999999999999"];
    for seed in fs::read_dir(folder("typed")).unwrap() {
        let text = fs::read_to_string(seed.unwrap().path()).unwrap();
        for ((at, letter), slip) in text.char_indices().zip(slips.iter().cycle()) {
            super::typed::run([&text[..at], slip, &text[at + letter.len_utf8()..]].concat().as_bytes());
        }
    }
}

#[test]
fn router_answers_parse_and_no_cut_or_changed_byte_causes_a_panic() {
    let seeds = fs::read_dir(folder("router")).unwrap().map(|seed| seed.unwrap());
    for seed in seeds.filter(|seed| seed.file_name().to_string_lossy().starts_with("valid-")) {
        let bytes = fs::read(seed.path()).unwrap();
        assert!(super::router::parse(&bytes), "{seed:?}");
        for at in 0..bytes.len() {
            super::router::run(&bytes[..at]);
            for byte in [0, b' ', b'\n', 0xff] {
                super::router::run(&[&bytes[..at], &[byte], &bytes[at + 1..]].concat());
            }
        }
    }
}

#[test]
fn holdings_are_counted_and_no_cut_or_changed_byte_causes_a_panic() {
    for (name, bytes) in holdings() {
        assert!(super::inventory::parse(&bytes), "{name}");
        for at in 0..bytes.len() {
            super::inventory::run(&bytes[..at]);
            for byte in [0, 1, 0x7f, 0xff] {
                super::inventory::run(&[&bytes[..at], &[byte], &bytes[at + 1..]].concat());
            }
        }
    }
}

/// The vectors of proto/FORMAT.md by their names.
fn vectors() -> Vec<(String, Vec<u8>)> {
    let text = include_str!("../../../proto/FORMAT.md");
    let blocks = text.split("```vector ").skip(1).filter_map(|rest| rest.split_once("```")?.0.split_once('\n'));
    let bytes = |digits: &str| {
        let digits: Vec<u8> = digits.chars().filter_map(|digit| digit.to_digit(16)).map(|digit| digit as u8).collect();
        digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
    };
    blocks.map(|(name, digits)| (name.replace(' ', "-"), bytes(digits))).collect()
}

/// Messages that hold the vectors.
fn messages() -> Vec<(String, Vec<u8>)> {
    let vector = |name: &str| vec![Bytes::from(vectors().into_iter().find(|(known, _)| known == name).unwrap().1)];
    let table = Table {
        records: vector("member-record"),
        statements: vector("statement"),
        vaults: vector("vault-certificate"),
        revocations: vector("revocation"),
        votes: vector("vote"),
        ..Default::default()
    };
    let call = Members { digest: Bytes::from_static(&[1; 32]), table: Some(table.clone()), ..Default::default() };
    let answer = MembersReply { table: Some(table.clone()), entry_hashes: vec![1, 2], ..Default::default() };
    vec![
        ("table".into(), table.encode_to_vec()),
        ("request".into(), Request { kind: Some(request::Kind::Members(call)) }.encode_to_vec()),
        ("reply".into(), Reply { kind: Some(reply::Kind::Members(answer)) }.encode_to_vec()),
    ]
}

/// Seeds for the `inventory` target. Layouts: node/FORMAT.md, "Holders" and "Holdings".
fn holdings() -> Vec<(String, Vec<u8>)> {
    let part = |kind: u8, bytes: &[u8]| [&[kind, bytes.len() as u8], bytes].concat();
    let line = |node: u8, index: u8| part(node, &[0, 5, 5, 5, 5, 5, 5, 5, 5, 1, index, 2, 2, 232, 3, 0, 0, 0]);
    let rows = [&[7; 8][..], &[5; 8], &[2, 2, 232, 3, 0, 0, 0, 0, 3, 1, 0, 4, 1, 4, 3]].concat();
    let set = HolderSet { holders: vec![0, 1, 2], needed: 2, bytes: 1000, ..HolderSet::default() };
    let vault = VaultCount { vault: u64::from_le_bytes([7; 8]), sets: vec![set], ..VaultCount::default() };
    let report = StatusReply { count: Some(Count { vaults: vec![vault], ..Count::default() }), ..Default::default() };
    let heard = [line(1, 0), line(2, 1), line(4, 3)].concat();
    vec![
        ("saved".into(), [part(6, &rows), line(4, 2)].concat()),
        ("report".into(), [&heard[..], &part(7, &report.encode_to_vec())].concat()),
        ("heard".into(), heard),
    ]
}

/// Seeds for the `vault` target.
fn kept() -> Vec<(String, Vec<u8>)> {
    let secret = VaultSecret::from_bytes([5; 32]);
    let node = SheetNode::at(NodeId([2; 32]), vec![([127, 0, 0, 1], 4701).into()]);
    let sheet = RecoverySheet { secret: secret.clone(), cluster: ClusterId([1; 32]), nodes: vec![node] };
    let secrets = DeviceSecrets { device: SecretKey::from_seed(&[6; 32]), vault: KeyAccess::Owner(secret.clone()) };
    let keys = keyfile::write(&secrets, &Protection::Bare, &mut StdRng::seed_from_u64(7)).unwrap();
    let mut roster = Roster::default();
    let nas = secret.device("nas");
    roster.admit(&secret, "nas", &nas, DeviceCert::issue(&secret.signing(), nas.public().into(), Rights::ALL, 6, 0));
    vec![
        ("roster".into(), roster.seal(&secret, 4095).into()),
        ("file".into(), Entry::inline(EntryKind::File, "contents").identity()),
        ("folder".into(), Entry::dir().identity()),
        ("keys".into(), keys),
        ("path".into(), b"photos/2026/sea.jpg".to_vec()),
        ("sheet".into(), sheet.to_string().into_bytes()),
        ("words".into(), secret.words().join(" ").into_bytes()),
    ]
}

/// Seeds for targets that build their input from fields: each first byte in turn, then pseudorandom bytes.
fn fields(name: &str, len: usize) -> Vec<(String, Vec<u8>)> {
    let any = |first: u8| {
        let mut bytes = vec![first; len];
        blake3::Hasher::new().update(name.as_bytes()).update(&[first]).finalize_xof().fill(&mut bytes[1..]);
        (format!("fields-{first}"), bytes)
    };
    (0..8).map(any).collect()
}

/// A segment with one record that has a future version and a valid checksum.
fn newer_record() -> (String, Vec<u8>) {
    let segment = [3, 0, 0, 0, 0, 0, 0, 0, 0, 1];
    let record = [0, 7, 10, 0, 0, 0, 1, 0];
    let damage = [1, 0, 0, 0, 0, 0, 0, 0, 0, 3, 11];
    ("record-of-a-newer-version".into(), [&segment[..], &record, &damage].concat())
}

#[test]
#[ignore = "writes files"]
fn make_seeds() {
    let store = fields("store", 300).into_iter().chain([newer_record()]).collect();
    let all = [
        ("signed", vectors()),
        ("wire", messages()),
        ("vault", kept()),
        ("store", store),
        ("inventory", holdings()),
        ("codec", fields("codec", 64)),
    ];
    for (target, seeds) in all {
        fs::create_dir_all(folder(target)).unwrap();
        seeds.iter().for_each(|(name, bytes)| fs::write(folder(target).join(name), bytes).unwrap());
    }
}
