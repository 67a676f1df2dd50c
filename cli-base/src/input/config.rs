//! Values in TOML files, which have the same syntax as flags.

use std::{fmt::Display, time::Duration};

use serde::{Deserialize, Deserializer, de::Error};

use super::values;

/// Reads a string or a number with the parser of its flag.
pub fn as_flag<'de, D: Deserializer<'de>, T, E: Display>(
    from: D,
    parse: fn(&str) -> Result<T, E>,
) -> Result<Option<T>, D::Error> {
    let text = match toml::Value::deserialize(from)? {
        toml::Value::String(text) => text,
        other => other.to_string(),
    };
    parse(&text).map(Some).map_err(D::Error::custom)
}

/// Reads a duration such as `"30s"`.
pub fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    as_flag(from, values::parse_duration)
}
