//! Changes that programs make in the background in the household simulation. Only bit rot may cause a notification.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::life::desk::write_dated;
use crate::vaults::noise;

pub(super) const MODULES: &str = "home/Site/node_modules";

/// Depending on the day, installs or removes packages, or rewrites the tags of all pictures on the external disk.
pub(super) fn leave_traces(top: &Path, day: u32) -> io::Result<()> {
    let write = |path: &Path, bytes: &[u8]| write_dated(path, bytes, day.into());
    let modules = top.join(MODULES);
    match day % 20 {
        0 if top.join("disk").exists() => (0..12).try_for_each(|number| {
            let picture =
                [b"\xff\xd8\xff\xe1\0\x06", &day.to_be_bytes()[..], b"\xff\xda", &noise(number, 2000)].concat();
            write(&top.join(format!("disk/Archive/{number}.jpg")), &picture)
        }),
        5 => {
            fs::create_dir_all(&modules)?;
            (0..40).try_for_each(|number| write(&modules.join(format!("{number}.js")), &noise(number, 50)))
        }
        8 => fs::remove_dir_all(modules),
        _ => Ok(()),
    }
}

/// Flips one bit in a file, and preserves its size and modification time.
pub(super) fn flip_a_bit(path: &Path) -> io::Result<()> {
    let modified = path.metadata()?.modified()?;
    let mut bytes = fs::read(path)?;
    bytes[1500] ^= 1;
    fs::write(path, bytes)?;
    File::open(path)?.set_modified(modified)
}
