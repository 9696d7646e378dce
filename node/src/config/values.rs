//! Values of settings. One in the environment or the file is read by the parser of its flag, and by no other.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use clap::ValueEnum;
use clap::builder::{PathBufValueParser, TypedValueParser};
use potluck_proto::human::{Address, ByteSize, HumanError, NODE_PORT};
use potluck_proto::text::{bare, in_home};
use serde::de::{Deserialize, Deserializer, Error};
use toml::Value;

use crate::log::LogFormat;

/// The name of a flag's environment variable, unless that is empty: `${ZONE:-}` means that no zone is set.
pub(crate) fn variable(name: &'static str) -> Option<&'static str> {
    (!std::env::var(name).is_ok_and(|value| bare(&value).is_empty())).then_some(name)
}

/// Reads a path whose `~` no shell has replaced. A folder that an earlier version made under that very name stays.
pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new()
        .map(|path| if path.exists() { path } else { in_home(&path, std::env::home_dir().as_deref()) })
}

pub(super) fn own_address(text: &str) -> Result<SocketAddr, HumanError> {
    Address::numeric(text, NODE_PORT)
}

/// One address of a list. Without a port it gets 0, which stands for the port that the node listens on.
pub(super) fn advertised(text: &str) -> Result<Address, HumanError> {
    // Quotes around the whole list stick to its first and last entry.
    let text = bare(text).trim_matches(['"', '\'']);
    // The example in an error has the usual port.
    Address::read(text, NODE_PORT)?;
    Address::numeric(text, 0).map(Address::Numeric).or_else(|_| Address::read(text, 0))
}

/// Gives a value to a flag's parser as the text that it would be on a command line.
fn like_flag<'de, D: Deserializer<'de>, T, E: Display>(
    source: D,
    parser: impl FnOnce(&str) -> Result<T, E>,
) -> Result<Option<T>, D::Error> {
    match Value::deserialize(source)? {
        Value::Table(_) => Err(Error::custom("this is a setting, not a section")),
        value => parser(&text(value)).map(Some).map_err(Error::custom),
    }
}

fn text(value: Value) -> String {
    match value {
        Value::String(text) => text,
        Value::Array(values) => values.into_iter().map(text).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

pub(super) fn space<'de, D: Deserializer<'de>>(source: D) -> Result<Option<ByteSize>, D::Error> {
    like_flag(source, ByteSize::space)
}

pub(super) fn speed<'de, D: Deserializer<'de>>(source: D) -> Result<Option<ByteSize>, D::Error> {
    like_flag(source, ByteSize::speed)
}

pub(super) fn parsed<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(source: D) -> Result<Option<T>, D::Error> {
    like_flag(source, str::parse)
}

pub(super) fn listen<'de, D: Deserializer<'de>>(source: D) -> Result<Option<SocketAddr>, D::Error> {
    like_flag(source, own_address)
}

pub(super) fn advertise<'de, D: Deserializer<'de>>(source: D) -> Result<Option<Vec<Address>>, D::Error> {
    like_flag(source, |text| Address::list(text).map(advertised).collect::<Result<_, _>>())
}

pub(super) fn log_format<'de, D: Deserializer<'de>>(source: D) -> Result<Option<LogFormat>, D::Error> {
    like_flag(source, |text| LogFormat::from_str(bare(text), true).map_err(|_| "write \"text\" or \"json\""))
}
