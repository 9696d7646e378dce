//! Backups of folders in which a vault or a disk is mounted.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use potluck_tests::mount::{Mounted, skipped};
use potluck_tests::process::ProcessCluster;
use potluck_tests::vaults::noise;

use super::{MIB, PATIENCE, cluster, cluster_of, objects};

#[test]
#[ignore = "needs FUSE"]
fn a_mounted_vault_shows_its_files_and_is_not_backed_up() {
    let (cluster, client) = cluster();
    let source = cluster.path("source");
    let many = source.join("many");
    let shown = source.join("shown");
    fs::create_dir_all(&many).unwrap();
    fs::create_dir(&shown).unwrap();
    let source = source.canonicalize().unwrap();
    let photo = noise(3, 3 * MIB);
    fs::write(source.join("photo"), &photo).unwrap();
    (0..300).for_each(|number| fs::write(many.join(number.to_string()), "small").unwrap());
    let backup =
        || objects(&client.run(["backup", "--json", source.to_str().unwrap()]).unwrap().ok().unwrap()).remove(0);
    backup();

    let is_mounted = || fs::metadata(&shown).unwrap().dev() != fs::metadata(&source).unwrap().dev();
    let mount = || {
        let mut mount = client.start(["mount", "--snapshot", "latest", shown.to_str().unwrap()]).unwrap();
        cluster.until("the vault is mounted", PATIENCE, |_| Ok(is_mounted() || !mount.is_alive())).unwrap();
        mount
    };
    let mut first = mount();
    assert!(is_mounted(), "{}", first.wait(PATIENCE).unwrap());
    let root = shown.join(source.strip_prefix("/").unwrap());
    assert!(fs::read(root.join("photo")).unwrap() == photo);
    assert_eq!(fs::read_dir(root.join("many")).unwrap().count(), 300);
    assert!(fs::write(root.join("new"), "").is_err() && !root.join("missing").exists());
    let again = backup();
    assert_eq!((&again["new"], &again["gone"]), (&0.into(), &0.into()), "{again}");

    // A mount in use ends only at a second Ctrl-C.
    let held = File::open(root.join("photo")).unwrap();
    let end = |_: &ProcessCluster| Ok(!first.is_alive() || first.interrupt().is_err());
    cluster.until("Ctrl-C has ended the mount", PATIENCE, end).unwrap();
    let done = first.wait(PATIENCE).unwrap().ok().unwrap();
    assert!(done.err.contains("another Ctrl-C") && !is_mounted(), "{done}");
    drop(held);

    let second = mount();
    assert!(Command::new("fusermount3").arg("-u").arg(&shown).status().unwrap().success());
    second.wait(PATIENCE).unwrap().ok().unwrap();
}

#[test]
#[ignore = "needs root"]
fn files_on_an_unmounted_disk_do_not_count_as_deleted() {
    let (cluster, client) = cluster_of(4);
    fs::create_dir(cluster.path("source")).unwrap();
    let source = cluster.path("source").canonicalize().unwrap();
    fs::write(source.join("photo"), "stays").unwrap();
    let words = ["backup", "--json", source.to_str().unwrap()];
    client.run(words).unwrap().ok().unwrap();

    let disk = match Mounted::tmpfs(source.join("disk"), 1) {
        Ok(disk) => disk,
        Err(error) => return skipped("a disk that is not mounted", &error),
    };
    fs::write(disk.path().join("film"), "seen").unwrap();
    client.run(words).unwrap().ok().unwrap();
    let place = disk.path().to_owned();
    drop(disk);
    for _ in 0..2 {
        let done = client.run(words).unwrap();
        assert!(done.code == Some(3) && done.err.contains("is its disk not mounted"), "{done}");
        assert_eq!(objects(&done)[0]["gone"], 0, "{done}");
        fs::write(place.join("other"), "").unwrap();
    }
    let done = client.run(words.into_iter().chain(["--disk-gone", place.to_str().unwrap()])).unwrap().ok().unwrap();
    assert_eq!(objects(&done)[0]["gone"], 1);
}
