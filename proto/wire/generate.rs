//! Writes `proto/src/wire/messages.rs` from `potluck.proto`, with a pure Rust compiler: no installed protoc is needed.

use std::path::Path;
use std::{fs, io};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let wire = Path::new(env!("CARGO_MANIFEST_DIR"));
    let schema = wire.join("potluck.proto");
    let files = protox::compile([&schema], [wire])?;
    let mut config = prost_build::Config::new();
    config.bytes(["."]);
    let modules =
        files.file.into_iter().map(|file| (prost_build::Module::from_protobuf_package_name(file.package()), file));
    let written = config.generate(modules.collect())?;
    let messages = written.into_values().next().ok_or_else(|| io::Error::other("the schema has no messages"))?;
    let head = format!(
        "//! The messages of `proto/wire/potluck.proto`. Do not edit them here: change that file, then run\n\
         //! `cargo run --manifest-path proto/wire/Cargo.toml`.\n\
         //!\n\
         //! Schema: {}\n\n",
        blake3::hash(&[fs::read(schema)?, fs::read(wire.join("admin.proto"))?].concat())
    );
    fs::write(wire.join("../src/wire/messages.rs"), head + &messages)?;
    Ok(())
}
