//! Finds the program under test, and has cargo build it first if cargo runs the test.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context, Result, anyhow, ensure};

/// The program under test: `POTLUCK_BIN`, or the `potluck` from the same build as this executable.
///
/// # Errors
/// The program is missing, or does not compile.
pub fn program() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("POTLUCK_BIN").map(PathBuf::from) {
        ensure!(path.is_file(), "POTLUCK_BIN names {}, which is not a file", path.display());
        return Ok(path);
    }
    let path = build_folder()?.join("potluck");
    ensure!(path.is_file(), "there is no {}: build it with cargo, or set POTLUCK_BIN", path.display());
    Ok(path)
}

/// The folder of this executable's build, such as `target/debug`, with the program and the examples.
///
/// # Errors
/// They do not compile.
pub fn build_folder() -> Result<PathBuf> {
    static BUILT: OnceLock<Result<()>> = OnceLock::new();

    let mut own_folder = std::env::current_exe().context("this executable cannot be found")?;
    own_folder.pop();
    // Benchmarks are in the program's folder, and tests somewhere below it. Cargo always creates `examples` there.
    let folder = own_folder.ancestors().find(|folder| folder.join("examples").is_dir()).unwrap_or(&own_folder);
    // `cargo test -p potluck-tests` builds no program of another crate, so that could be missing or out of date.
    if folder != own_folder
        && let Some(cargo) = std::env::var_os("CARGO")
    {
        BUILT.get_or_init(|| build(&cargo, folder)).as_ref().map_err(|error| anyhow!("{error:#}"))?;
    }
    Ok(folder.into())
}

fn build(cargo: &OsStr, folder: &Path) -> Result<()> {
    let (target, name) = folder.parent().zip(folder.file_name()).context("this test is in no folder of cargo's")?;
    let profile = if name == "debug" { OsStr::new("test") } else { name };
    let mut command = Command::new(cargo);
    command.args(["build", "--locked", "--workspace", "--bin", "potluck", "--examples"]);
    command.arg("--profile").arg(profile).arg("--target-dir").arg(target);
    // Cargo has set these for the test. Some build scripts watch them, and would compile their crates again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    // The same applies to the variables in .cargo/config.toml, so run cargo where it finds that file.
    command.current_dir(env!("CARGO_MANIFEST_DIR"));
    let status = command.arg("--quiet").stdin(Stdio::null()).status().context("cargo cannot be started")?;
    ensure!(status.success(), "cargo could not build the program: see its messages above");
    Ok(())
}
