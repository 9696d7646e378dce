//! Parses setting values. The environment and the file use the same parser as the flag.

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

/// Returns `name` unless that environment variable is empty, so that `${ZONE:-}` sets no zone.
pub fn variable(name: &'static str) -> Option<&'static str> {
    (!std::env::var(name).is_ok_and(|value| bare(&value).is_empty())).then_some(name)
}

/// Parses a path and expands `~`, unless the literal path exists: an earlier version may have created it.
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new()
        .map(|path| if path.exists() { path } else { in_home(&path, std::env::home_dir().as_deref()) })
}

pub fn own_address(text: &str) -> Result<SocketAddr, HumanError> {
    Address::numeric(text, NODE_PORT)
}

/// Parses one advertised address. A missing port becomes 0, which stands for the listening port.
pub fn advertised(text: &str) -> Result<Address, HumanError> {
    // Quotes around the whole list stick to its first and last entry.
    let text = bare(text).trim_matches(['"', '\'']);
    // Validate with the default port, so that the example in an error shows it.
    Address::read(text, NODE_PORT)?;
    Address::numeric(text, 0).map(Address::Numeric).or_else(|_| Address::read(text, 0))
}

/// Passes a TOML value to a flag's parser as command-line text.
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

pub fn space<'de, D: Deserializer<'de>>(source: D) -> Result<Option<ByteSize>, D::Error> {
    like_flag(source, ByteSize::space)
}

pub fn speed<'de, D: Deserializer<'de>>(source: D) -> Result<Option<ByteSize>, D::Error> {
    like_flag(source, ByteSize::speed)
}

pub fn parsed<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(source: D) -> Result<Option<T>, D::Error> {
    like_flag(source, str::parse)
}

pub fn listen<'de, D: Deserializer<'de>>(source: D) -> Result<Option<SocketAddr>, D::Error> {
    like_flag(source, own_address)
}

pub fn advertise<'de, D: Deserializer<'de>>(source: D) -> Result<Option<Vec<Address>>, D::Error> {
    like_flag(source, |text| Address::list(text).map(advertised).collect::<Result<_, _>>())
}

pub fn log_format<'de, D: Deserializer<'de>>(source: D) -> Result<Option<LogFormat>, D::Error> {
    like_flag(source, |text| LogFormat::from_str(bare(text), true).map_err(|_| "write \"text\" or \"json\""))
}
