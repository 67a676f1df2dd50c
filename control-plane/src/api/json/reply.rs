//! Writes an encoded message as JSON, one part at a time. A dynamic message takes about 30 times the memory of its JSON,
//! so a large reply is never decoded whole.

use std::collections::HashMap;

use prost::{
    DecodeError,
    encoding::{DecodeContext, decode_key, skip_field},
};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use serde::ser::{Error, Serialize, SerializeMap as _, Serializer};
use serde_json::value::RawValue;

/// A message of at most this size is decoded whole.
const WHOLE_BYTES: usize = 4 << 10;

/// Serializes as the JSON of the message in `bytes`. Fields with default values are written too, so that a script need
/// not treat `0`, `false` and `[]` as special cases.
pub(super) struct Encoded<'a> {
    pub descriptor: MessageDescriptor,
    pub bytes: &'a [u8],
}

/// A message, split by the type of its fields.
#[derive(Default)]
struct Parts<'a> {
    /// The nested messages, by field number.
    nested: HashMap<u32, Vec<Encoded<'a>>>,
    /// The encoding of all other fields, including maps.
    rest: Vec<u8>,
}

impl<'a> Encoded<'a> {
    fn split(&self) -> Result<Parts<'a>, DecodeError> {
        let mut parts = Parts::default();
        let mut unread = self.bytes;
        while !unread.is_empty() {
            let from_key = unread;
            let (number, wire_type) = decode_key(&mut unread)?;
            let from_value = unread;
            skip_field(wire_type, number, &mut unread, DecodeContext::default())?;
            let field = self.descriptor.get_field(number);
            let kind = field
                .filter(|field| !field.is_map())
                .map(|field| field.kind());
            if let Some(Kind::Message(descriptor)) = kind {
                let mut bytes = &from_value[..from_value.len() - unread.len()];
                prost::decode_length_delimiter(&mut bytes)?;
                let message = Encoded { descriptor, bytes };
                parts.nested.entry(number).or_default().push(message);
            } else {
                parts
                    .rest
                    .extend(&from_key[..from_key.len() - unread.len()]);
            }
        }
        Ok(parts)
    }

    fn write_whole<S: Serializer>(&self, bytes: &[u8], json: S) -> Result<S::Ok, S::Error> {
        let message = DynamicMessage::decode(self.descriptor.clone(), bytes);
        let options = SerializeOptions::new().skip_default_fields(false);
        message
            .map_err(S::Error::custom)?
            .serialize_with_options(json, &options)
    }
}

impl Serialize for Encoded<'_> {
    fn serialize<S: Serializer>(&self, json: S) -> Result<S::Ok, S::Error> {
        if self.bytes.len() <= WHOLE_BYTES {
            return self.write_whole(self.bytes, json);
        }
        let parts = self.split().map_err(S::Error::custom)?;
        let mut text = Vec::new();
        self.write_whole(&parts.rest, &mut serde_json::Serializer::new(&mut text))
            .map_err(S::Error::custom)?;
        let rest: HashMap<&str, &RawValue> =
            serde_json::from_slice(&text).map_err(S::Error::custom)?;

        let mut object = json.serialize_map(None)?;
        for field in self.descriptor.fields() {
            let name = field.json_name();
            match (parts.nested.get(&field.number()), rest.get(name)) {
                (Some(messages), _) if field.is_list() => object.serialize_entry(name, messages)?,
                (Some(messages), _) => object.serialize_entry(name, &messages.last())?,
                (None, Some(value)) => object.serialize_entry(name, value)?,
                (None, None) => {}
            }
        }
        object.end()
    }
}

#[cfg(test)]
mod tests {
    use annulus_proto::{grpc, v1};
    use prost::Message as _;
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn a_large_reply_has_the_same_json_as_its_whole_message() {
        let spans = |count| (0..count).map(|first| v1::SlotSpan { first, last: first });
        let moves = [0, 3, 2_000].map(|count| v1::MoveStatus {
            id: u64::MAX,
            error: "é\n\"".to_owned(),
            slots: spans(count).collect(),
            ..Default::default()
        });
        let status = v1::RingStatus {
            ring: "r".to_owned(),
            checksum: vec![7; 32].into(),
            paused: Some(String::new()),
            freshness: Some(v1::Freshness::default()),
            node_load: [("a".to_owned(), v1::Load::default())].into(),
            external: Some(v1::ExternalStatus {
                moves: moves.into(),
                slot_bytes: vec![0, 1 << 60],
                ..Default::default()
            }),
            ..Default::default()
        };
        let pool = DescriptorPool::decode(grpc::DESCRIPTORS).unwrap();
        let reply = Encoded {
            descriptor: pool.get_message_by_name("annulus.v1.RingStatus").unwrap(),
            bytes: &status.encode_to_vec(),
        };
        assert!(reply.bytes.len() > WHOLE_BYTES);
        let mut whole = Vec::new();
        reply
            .write_whole(reply.bytes, &mut serde_json::Serializer::new(&mut whole))
            .unwrap();
        assert_eq!(
            serde_json::to_string(&reply).unwrap(),
            String::from_utf8(whole).unwrap()
        );
    }
}
