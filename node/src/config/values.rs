//! Values in the configuration file. Each is read by the parser of its flag, and by no other.

use std::fmt::Display;

use potluck_proto::human::ByteSize;
use serde::de::{Deserialize, Deserializer, Error};
use toml::Value;

/// Gives a value to a flag's parser as the text that it would be on a command line.
fn like_flag<'de, D: Deserializer<'de>, T, E: Display>(
    source: D,
    parser: impl FnOnce(&str) -> Result<T, E>,
) -> Result<Option<T>, D::Error> {
    parser(&text(Value::deserialize(source)?)).map(Some).map_err(Error::custom)
}

fn text(value: Value) -> String {
    match value {
        Value::String(text) => text,
        other => other.to_string(),
    }
}

pub(super) fn space<'de, D: Deserializer<'de>>(source: D) -> Result<Option<ByteSize>, D::Error> {
    like_flag(source, ByteSize::space)
}

pub(super) fn speed<'de, D: Deserializer<'de>>(source: D) -> Result<Option<ByteSize>, D::Error> {
    like_flag(source, ByteSize::speed)
}
