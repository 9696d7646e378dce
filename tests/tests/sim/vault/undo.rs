//! What `undelete --since` and the recovery from a theft bring back, and what they leave alone.

use std::collections::BTreeMap;

use potluck_engine::session::{Session, UndoOptions};
use potluck_engine::tasks::deletions::LargeDeletion;
use potluck_engine::tasks::undelete::{Revert, undelete_since};
use potluck_engine::vault::entry::Entry;
use potluck_tests::cluster::quick;
use potluck_tests::sim::{self, NetConfig};
use potluck_tests::vaults::{self, newest, read, remove, store};
use tokio::time::sleep;

use crate::{seconds, seed};

const NODES: usize = 8;

fn with_vault(story: impl AsyncFnOnce(&Session)) {
    sim::run(seed(), NetConfig::homes(), seconds(3600), async |network| {
        let (_cluster, session) = vaults::founded(network, seed(), quick(), NODES, NODES).await;
        Box::pin(story(&session)).await;
    });
}

/// Stores `path=text` for each word, or removes a `path` without a text. A database is padded to a whole page.
async fn change(session: &Session, words: &str) {
    let mut files = BTreeMap::new();
    for (path, text) in words.split(' ').filter_map(|word| word.split_once('=')) {
        let width = if path.ends_with(".db") { 512 } else { 0 };
        files.insert(path, format!("{text:width$}").into_bytes());
    }
    store(session, &files).await;
    for path in words.split(' ').filter(|word| !word.contains('=')) {
        remove(session, path).await;
    }
}

/// A time between the last commit and the next.
async fn moment(session: &Session) -> u64 {
    sleep(seconds(5)).await;
    let last_ms = session.history().past().await.commits().last().unwrap().time_ms;
    last_ms + 1000
}

async fn listing(session: &Session) -> String {
    let reader = newest(session).await.unwrap();
    let mut scan = reader.scan("".into());
    let mut words = Vec::new();
    while let Some((key, _)) = scan.next().await.unwrap() {
        let path = String::from_utf8_lossy(&key);
        if !path.ends_with('/') {
            let bytes = read(&reader, &path).await.unwrap().unwrap();
            words.push(format!("{}={}", path.replace(' ', ""), String::from_utf8_lossy(&bytes).trim()));
        }
    }
    words.join(" ")
}

#[test]
fn an_undelete_brings_back_what_is_missing_and_reverts_only_when_asked() {
    with_vault(async |session| {
        change(session, ".git/main=1 a.db=1 a.db-wal=1 gone.db=1 gone.db-wal=1 letter=1 photo=1").await;
        let since = moment(session).await;
        change(session, ".git/main=2 .git/object=2 a.db=2 letter=2 a.db-wal gone.db gone.db-wal photo").await;
        let undone = undelete_since(session, since, Revert::AfterMassRewrite).await.unwrap();
        let files = ".git/main=2 .git/object=2 a.db=2 gone.db=1 gone.db-wal=1 letter=2 photo=1";
        assert_eq!(listing(session).await, files);
        assert_eq!((undone.files, undone.reverted, undone.changed), (3, 0, 4));

        let files = ".git(newer)/main=2 .git(newer)/object=2 .git/main=1 a(newer).db=2 a.db=1 a.db-wal=1 gone.db=1 \
                     gone.db-wal=1 letter=1 letter(newer)=2 photo=1";
        for _ in 0..2 {
            undelete_since(session, since, Revert::Always).await.unwrap();
            assert_eq!(listing(session).await, files);
        }
    });
}

#[test]
fn a_group_that_has_lost_members_comes_back_from_one_moment() {
    with_vault(async |session| {
        change(session, "a.db=1 a.db-wal=1 cut/.git/a=1 cut/.git/b=1 used/.git/a=1 used/.git/b=1").await;
        let since = moment(session).await;
        change(session, "a.db-wal cut/.git/b used/.git/b").await;
        change(session, "used/.git/a=2").await;
        let files = "a(older).db=1 a(older).db-wal=1 a.db=1 cut/.git/a=1 cut/.git/b=1 used/.git(older)/a=1 \
                     used/.git(older)/b=1 used/.git/a=2";
        for _ in 0..2 {
            undelete_since(session, since, Revert::AfterMassRewrite).await.unwrap();
            assert_eq!(listing(session).await, files);
        }
    });
}

#[test]
fn a_copy_of_a_repository_is_a_group_too() {
    with_vault(async |session| {
        change(session, ".git/main=1").await;
        let since = moment(session).await;
        change(session, ".git/main=2").await;
        undelete_since(session, since, Revert::Always).await.unwrap();
        let since = moment(session).await;
        store(session, &BTreeMap::from([(".git (newer)/main", b"3".to_vec())])).await;
        undelete_since(session, since, Revert::Always).await.unwrap();
        assert_eq!(listing(session).await, ".git(newer)(newer)/main=3 .git(newer)/main=2 .git/main=1");
    });
}

#[test]
fn a_theft_recovery_revives_no_old_journal_and_keeps_the_thiefs_state_apart() {
    with_vault(async |session| {
        change(session, "a.db=1 a.db-wal=1 b.db=1").await;
        change(session, "a.db=2 a.db-wal").await;
        let since = moment(session).await;
        change(session, "b.db-wal=thief").await;
        let mut undo = UndoOptions::since(since);
        undo.distrust = true;
        undo.deleted_since_ms = Some(0);
        session.maintenance().undo(&session.history().past().await, &undo).await.unwrap();
        assert_eq!(listing(session).await, "a.db=2 b(newer).db=1 b(newer).db-wal=thief b.db=1");
    });
}

#[test]
fn a_bare_repository_is_a_group_and_no_file_of_a_namesake_is_dropped() {
    with_vault(async |session| {
        change(session, "a.git/HEAD=1 a.git/refs/main=1 b.git/Cargo.lock=1 b.git/index=1").await;
        let since = moment(session).await;
        change(session, "a.git/refs/main a.git/packed-refs=2 a.git/HEAD.lock=2 b.git/Cargo.lock=2 b.git/index=2").await;
        undelete_since(session, since, Revert::Always).await.unwrap();
        let files = "a(newer).git/HEAD=1 a(newer).git/packed-refs=2 a.git/HEAD=1 a.git/refs/main=1 \
                     b(newer).git/Cargo.lock=2 b(newer).git/index=2 b.git/Cargo.lock=1 b.git/index=1";
        assert_eq!(listing(session).await, files);
    });
}

#[test]
fn an_unchanged_repository_gets_its_index_and_its_empty_folders_back() {
    with_vault(async |session| {
        change(session, ".git/HEAD=1 .git/index=1 .git/index.lock=1").await;
        let mut writer = session.writer().await.unwrap();
        writer.put_entry(".git/refs/".into(), Entry::dir()).await.unwrap();
        writer.commit().await.unwrap();
        let since = moment(session).await;
        change(session, ".git/index .git/index.lock .git/refs/").await;
        assert_eq!(undelete_since(session, since, Revert::AfterMassRewrite).await.unwrap().files, 1);
        assert_eq!(listing(session).await, ".git/HEAD=1 .git/index=1");
        assert!(newest(session).await.unwrap().get(b".git/refs/").await.unwrap().is_some());
    });
}

#[test]
fn the_readable_rest_of_a_group_comes_back_under_another_name() {
    sim::run(seed(), NetConfig::homes(), seconds(3600), async |network| {
        let (cluster, session) = vaults::founded(network, seed(), quick(), NODES, NODES).await;
        store(&session, &BTreeMap::from([(".git/pack", vaults::noise(1, 100_000))])).await;
        change(&session, ".git/HEAD=1").await;
        vaults::lose_file(&cluster, &session, ".git/pack").await;
        let since = moment(&session).await;
        change(&session, ".git/HEAD .git/pack").await;
        for _ in 0..2 {
            assert!(undelete_since(&session, since, Revert::AfterMassRewrite).await.unwrap().unreadable > 0);
            assert_eq!(listing(&session).await, ".git(incomplete)/HEAD=1");
        }
    });
}

#[test]
fn rewritten_documents_that_raise_the_alarm_are_reverted() {
    with_vault(async |session| {
        let files = |count, ending, text| {
            Vec::from_iter((0..count).map(|number| format!("{number}.{ending}={text}{ending}{number}"))).join(" ")
        };
        // The documents are less than a quarter of all files.
        change(session, &format!("{} {}", files(100, "pdf", "old"), files(400, "rs", "old"))).await;
        moment(session).await;
        change(session, &files(100, "pdf", "encrypted")).await;
        let now = session.state().await.unwrap();
        let alarms = LargeDeletion::find(session, &session.history().past().await, &now).await.unwrap();
        let undone = undelete_since(session, alarms[0].since_ms, Revert::AfterMassRewrite).await.unwrap();
        assert_eq!((undone.reverted, undone.changed), (100, 0));
    });
}
