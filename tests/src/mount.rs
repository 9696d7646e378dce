//! Small file systems that a test mounts for itself, unmounted and detached when dropped.
//!
//! Mounting needs root. So such a test is ignored, and prints a notice ([`skipped`]) if it is run without root.

use std::ffi::OsStr;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// Longest wait for a stopped process's disk to go idle. The kernel writes back old pages every few seconds.
const REST: Duration = Duration::from_secs(60);

/// A mounted file system.
#[derive(Debug)]
pub struct Mounted {
    path: PathBuf,
    /// The loop device, for an image.
    device: Option<String>,
}

impl Mounted {
    /// Creates `path` and mounts a tmpfs there.
    ///
    /// # Errors
    /// It cannot be mounted.
    pub fn tmpfs(path: PathBuf, megabytes: u32) -> Result<Self> {
        std::fs::create_dir(&path)?;
        let options = format!("size={megabytes}m");
        run(
            "mount",
            &["-t".as_ref(), "tmpfs".as_ref(), "-o".as_ref(), options.as_ref(), "tmpfs".as_ref(), path.as_ref()],
        )?;
        Ok(Self { path, device: None })
    }

    /// Mounts an ext4 image at `path`, which is created if missing. This replays the journal.
    ///
    /// # Errors
    /// It cannot be mounted.
    pub fn image(image: &Path, path: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&path)?;
        let device = run("losetup", &["--find".as_ref(), "--show".as_ref(), image.as_ref()])?.trim().to_owned();
        // Only syncs commit the journal, not a timer.
        let options: [&OsStr; 4] = ["-t".as_ref(), "ext4".as_ref(), "-o".as_ref(), "noatime,commit=300".as_ref()];
        let mounted = run("mount", &[&options[..], &[device.as_ref(), path.as_ref()]].concat());
        if mounted.is_err() {
            let _ = run("losetup", &["--detach".as_ref(), device.as_ref()]);
        }
        mounted.map(|_| Self { path, device: Some(device) })
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Copies the image without unflushed pages, as a power cut would leave it. No process may be writing. If the
    /// kernel writes meanwhile, the copy is retried.
    ///
    /// # Errors
    /// This is not an image, the copy fails, or the writes never stop.
    pub fn copy_image(&self, image: &Path, to: &Path) -> Result<()> {
        let device = self.device.as_deref().context("this file system is not in a file")?;
        let deadline = Instant::now() + REST;
        loop {
            let before = Activity::of(device)?;
            run("cp", &["--sparse=always".as_ref(), image.as_ref(), to.as_ref()])?;
            if before.in_flight == 0 && before == Activity::of(device)? {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "{device} is still being written to");
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let path = self.path.as_os_str();
        // Fall back to a lazy unmount: a dying process may still use it.
        if run("umount", &[path]).is_err() {
            let _ = run("umount", &["-l".as_ref(), path]);
        }
        if let Some(device) = &self.device {
            let _ = run("losetup", &["--detach".as_ref(), device.as_ref()]);
        }
    }
}

/// A block device's write counters.
#[derive(Debug, PartialEq, Eq)]
struct Activity {
    writes: u64,
    in_flight: u64,
}

impl Activity {
    fn of(device: &str) -> Result<Self> {
        let name = device.rsplit('/').next().unwrap_or(device);
        let stat = std::fs::read_to_string(format!("/sys/block/{name}/stat"))?;
        let fields: Vec<u64> = stat.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        // The order is the kernel's (Documentation/block/stat.rst).
        Ok(Self {
            writes: *fields.get(4).context("no writes in stat")?,
            in_flight: *fields.get(8).context("a short stat")?,
        })
    }
}

/// Creates an empty ext4 image.
///
/// # Errors
/// There is no space for it, or no `mkfs.ext4`.
pub fn make_ext4(image: &Path, megabytes: u64) -> Result<()> {
    std::fs::File::create_new(image)?.set_len(megabytes << 20)?;
    // Disable lazy initialization, so that the kernel does not write in the background during a test.
    let options = ["-q", "-F", "-E", "lazy_itable_init=0,lazy_journal_init=0"].map(OsStr::new);
    run("mkfs.ext4", &[&options[..], &[image.as_ref()]].concat())?;
    Ok(())
}

/// Prints that a test was skipped, and why, even if the run passes. `tests/run` lists it again at its end.
pub fn skipped(test: &str, why: &anyhow::Error) {
    let line = format!("skipped {test}: {why:#}\n");
    // The test harness would capture `eprintln!`.
    let _ = std::io::stderr().write_all(line.as_bytes());
    if let Some(list) = std::env::var_os("SKIPPED_LIST") {
        let _ =
            std::fs::OpenOptions::new().append(true).open(list).and_then(|mut list| list.write_all(line.as_bytes()));
    }
}

fn run(program: &str, arguments: &[&OsStr]) -> Result<String> {
    let done = Command::new(program).args(arguments).output().with_context(|| format!("{program} cannot be run"))?;
    let said = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{program} {arguments:?} ended with {}: {}", done.status, said.trim());
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}
