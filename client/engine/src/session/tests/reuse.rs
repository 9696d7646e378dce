//! What it costs to check that a duplicate chunk is still readable.

use super::losses::noise;
use super::*;
use crate::session::write::writer;

const STRIPES: u8 = 12;
const FILE_SIZE: usize = 30_000;

#[tokio::test]
async fn storing_files_again_asks_for_many_stripes_at_once() {
    let setup = Setup::new().await;
    let progress = Progress::default();
    let listings = || setup.world.nodes[&setup.nodes[0]].1.state().listings;
    for number in 0..STRIPES {
        let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
        writer.load_chunk_index(false).await.unwrap();
        let source = Cursor::new(noise(number, FILE_SIZE));
        writer.put_file(format!("first {number}").into(), Meta::default(), source, &progress).await.unwrap();
        writer.commit().await.unwrap();
    }
    let last = format!("first {}", STRIPES - 1);
    let reader = setup.device.reader(&setup.device.state().await.unwrap());
    let lost = reader.open(reader.get(last.as_bytes()).await.unwrap().unwrap()).stripes().await.unwrap();
    setup.lose_stripes(&lost);

    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    writer.load_chunk_index(false).await.unwrap();
    let before = listings();
    let progress = Progress::default();
    for number in 0..STRIPES {
        let source = Cursor::new(noise(number, FILE_SIZE));
        writer.put_file(format!("second {number}").into(), Meta::default(), source, &progress).await.unwrap();
    }
    assert_eq!(progress.bytes_new.load(Ordering::Relaxed), FILE_SIZE as u64, "only the lost file is stored again");
    // Two requests suffice, unless a busy machine lets the answers expire.
    assert!(listings() - before < usize::from(STRIPES / 2), "{} requests", listings() - before);
}
