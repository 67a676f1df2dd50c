//! Reads a request's JSON, and says what is wrong with it.

use std::{collections::HashSet, fmt};

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{self, Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_path_to_error::{Path, Segment, Track};

pub(super) fn parse(descriptor: &MessageDescriptor, json: &[u8]) -> Result<DynamicMessage, String> {
    // ASCII text in UTF-16 is also valid UTF-8, but JSON has no zero bytes.
    let text = str::from_utf8(json)
        .ok()
        .filter(|text| !text.contains('\0'));
    let text = text.ok_or("the request is not text in UTF-8; save it in that encoding")?;
    // Some Windows editors start a file with a byte order mark.
    let text = text.trim_start_matches('\u{feff}');

    let mut outline = serde_json::Deserializer::from_str(text);
    let checked = outline.deserialize_map(EachFieldOnce(descriptor));
    checked
        .and_then(|()| outline.end())
        .map_err(|error| format!("the request is not one valid JSON object: {error}"))?;

    let (mut values, mut track) = (serde_json::Deserializer::from_str(text), Track::new());
    let tracked = serde_path_to_error::Deserializer::new(&mut values, &mut track);
    let parsed = DynamicMessage::deserialize(descriptor.clone(), tracked);
    parsed.map_err(|error| {
        let path = track.path();
        let expected = expected_at(descriptor, &path);
        match path.iter().next() {
            Some(_) => format!("{path}: {error}; {expected}"),
            None => format!("{error}; {expected}"),
        }
    })
}

fn field(message: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    message
        .get_field_by_json_name(name)
        .or_else(|| message.get_field_by_name(name))
}

/// Describes the values that the last known field of `path` takes.
fn expected_at(request: &MessageDescriptor, path: &Path) -> String {
    let mut kind = Kind::Message(request.clone());
    for segment in path {
        if let Segment::Map { key } = segment
            && let Some(field) = kind.as_message().and_then(|message| field(message, key))
        {
            kind = field.kind();
        }
    }
    match kind {
        Kind::Message(message) => {
            let names: Vec<_> = message
                .fields()
                .map(|field| field.name().to_owned())
                .collect();
            format!("{} has the fields [{}]", message.name(), names.join(", "))
        }
        Kind::Enum(values) => {
            let names: Vec<_> = values
                .values()
                .map(|value| value.name().to_owned())
                .collect();
            format!("expected one of {}", names.join(", "))
        }
        Kind::Bytes => "expected Base64".to_owned(),
        scalar => format!("the type is {scalar:?}"),
    }
}

/// Refuses a request that sets one of its fields twice. `prost-reflect` would keep the last value.
struct EachFieldOnce<'a>(&'a MessageDescriptor);

impl<'de> Visitor<'de> for EachFieldOnce<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut seen = HashSet::new();
        while let Some((name, IgnoredAny)) = map.next_entry::<String, _>()? {
            if field(self.0, &name).is_some_and(|field| !seen.insert(field.number())) {
                return Err(de::Error::custom(format!(
                    "the field '{name}' is set twice"
                )));
            }
        }
        Ok(())
    }
}
