//! Reads a request's JSON, and says what is wrong with it.

use prost_reflect::{DynamicMessage, Kind, MessageDescriptor};
use serde::Deserializer as _;
use serde_path_to_error::{Path, Segment, Track};

use super::{
    lossless::{LosslessMessage, field},
    required,
};

pub(super) fn parse(descriptor: &MessageDescriptor, json: &[u8]) -> Result<DynamicMessage, String> {
    // ASCII text in UTF-16 is also valid UTF-8, but JSON has no zero bytes.
    let text = str::from_utf8(json)
        .ok()
        .filter(|text| !text.contains('\0'));
    let text = text.ok_or("the request is not text in UTF-8; save it in that encoding")?;
    // Some Windows editors start a file with a byte order mark.
    let text = text.trim_start_matches('\u{feff}');

    let mut outline = serde_json::Deserializer::from_str(text);
    let checked = outline.deserialize_map(LosslessMessage(descriptor));
    let checked = checked.and_then(|stated| outline.end().map(|()| stated));
    let stated: required::Stated = checked.map_err(|error| {
        if error.is_data() {
            error.to_string()
        } else {
            format!("the request is not one valid JSON object: {error}")
        }
    })?;

    let (mut values, mut track) = (serde_json::Deserializer::from_str(text), Track::new());
    let tracked = serde_path_to_error::Deserializer::new(&mut values, &mut track);
    let parsed = DynamicMessage::deserialize(descriptor.clone(), tracked);
    let request: DynamicMessage = parsed.map_err(|error| {
        let path = track.path();
        let expected = expected_at(descriptor, &path);
        match path.iter().next() {
            Some(_) => format!("{path}: {error}; {expected}"),
            None => format!("{error}; {expected}"),
        }
    })?;
    required::check_flags(&request, &stated)?;
    Ok(request)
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
