//! The offline state of a computer that has mounted, under the commits of a session without a mount.

use super::*;
use crate::vault::entry::EntryKind;

async fn save(session: &Session, name: &'static str) {
    let mut writer = session.writer().await.unwrap();
    writer.put_entry(name.into(), Entry::inline(EntryKind::File, name)).await.unwrap();
    writer.commit().await.unwrap();
}

fn pretend_earlier_mount(session: &Session) {
    let cache = session.folder().path().join("cache");
    std::fs::create_dir(&cache).unwrap();
    std::fs::write(cache.join("index"), "").unwrap();
}

#[tokio::test]
async fn a_session_that_stays_open_completes_the_offline_state() {
    let setup = Setup::new().await;
    pretend_earlier_mount(&setup.device);
    save(&setup.device, "own").await;
    let heads = setup.device.state().await.unwrap().encoded_heads();
    let durable = setup.device.folder().path().join("cache/durable-heads");
    let completed = async {
        while !std::fs::read(&durable).is_ok_and(|kept| kept == heads) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), completed).await.unwrap();
}

#[tokio::test]
async fn a_staging_without_a_recorded_base_keeps_the_offline_state_that_it_was_left_on() {
    let setup = Setup::new().await;
    pretend_earlier_mount(&setup.device);
    save(&setup.device, "shown").await;
    let shown = setup.device.state().await.unwrap();
    let staging = setup.device.folder().path().join("staging/0123456789abcdef");
    std::fs::create_dir_all(&staging).unwrap();

    save(&setup.device, "later").await;
    save(&setup.device, "latest").await;
    assert_eq!(setup.device.offline().load_offline_state().await.unwrap().file_count, 3);
    assert_eq!(setup.device.offline().unrecorded_base(&staging), Some(shown.encoded_heads()));
}
