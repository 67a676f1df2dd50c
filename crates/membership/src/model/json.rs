//! Decodes the JSON of the state and of log entries.
//!
//! A derived decoder is compiled again for each deserializer type, in each crate that uses it. These are large,
//! so this crate uses only [`decode`], and other crates call the `from_json` functions.

use serde::de::DeserializeOwned;

use super::{Entry, Outcome, Request, State};

/// A decoded value, which may lack part of its input.
#[derive(Debug)]
pub struct Decoded<T> {
    /// The fields that this version knows.
    pub value: T,
    unknown_field: Option<String>,
}

impl<T> Decoded<T> {
    /// The value, if it holds all of the input.
    ///
    /// # Errors
    /// A data error that names the first unknown field.
    pub fn complete(self) -> serde_json::Result<T> {
        match self.unknown_field {
            None => Ok(self.value),
            Some(path) => Err(serde::de::Error::custom(format!("unknown field `{path}`"))),
        }
    }
}

/// Decodes `json` and notes whether it has unknown fields.
///
/// # Errors
/// The input is not JSON or not a `T`.
pub fn decode<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<Decoded<T>> {
    let mut unknown_field = None;
    // A trait object, so that callers share the compiled decoders of common types.
    let note: &mut dyn FnMut(serde_ignored::Path<'_>) = &mut |path| {
        unknown_field.get_or_insert_with(|| path.to_string());
    };
    let mut reader = serde_json::Deserializer::from_slice(json);
    let value = serde_ignored::deserialize(&mut reader, note)?;
    reader.end()?;
    Ok(Decoded {
        value,
        unknown_field,
    })
}

macro_rules! from_json {
    ($($type:ty),+) => {$(
        impl $type {
            /// Decodes all of `json`.
            ///
            /// # Errors
            /// The input is invalid or has a field that this version does not know.
            pub fn from_json(json: &[u8]) -> serde_json::Result<Self> {
                decode(json)?.complete()
            }
        }
    )+};
}

from_json!(Entry, Outcome, Request, State);
