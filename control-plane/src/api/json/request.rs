//! Encodes a request's JSON as protobuf, one value at a time, because a dynamic message takes about 30 times the memory
//! of its JSON.
//!
//! `prost-reflect` converts each single value. This module refuses what that library would silently lose: a repeated
//! key, an integer's last digits, or the difference between a missing field and its default.

use std::fmt::{self, Display};

use prost::{Message as _, encoding};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::{Value, json};
use serde_path_to_error::Track;

use super::required::{self, Stated, Statement};
use crate::api::long_lists;

/// Below this, parsing a float cannot turn one integer into another.
const EXACT_FLOAT_LIMIT: f64 = 1e15;
/// No number or enum value is longer. A refusal would quote and escape the whole string.
const MAX_QUOTED_BYTES: usize = 256;

/// Appends the message to `out`, or says what is wrong with the JSON.
pub(super) fn encode(
    descriptor: &MessageDescriptor,
    json: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), String> {
    // ASCII text in UTF-16 is also valid UTF-8, but JSON has no zero bytes.
    let text = str::from_utf8(json)
        .ok()
        .filter(|text| !text.contains('\0'));
    let text = text.ok_or("the request is not text in UTF-8; save it in that encoding")?;
    // Some Windows editors start a file with a byte order mark.
    let text = text.trim_start_matches('\u{feff}');

    let (mut values, mut track) = (serde_json::Deserializer::from_str(text), Track::new());
    let tracked = serde_path_to_error::Deserializer::new(&mut values, &mut track);
    let stated = tracked.deserialize_map(Object { descriptor, out });
    let stated = stated.and_then(|stated| values.end().map(|()| stated));
    let stated: Stated = stated.map_err(|error| {
        let path = track.path();
        match path.iter().next() {
            _ if !error.is_data() => format!("the request is not one valid JSON object: {error}"),
            Some(_) => format!("{path}: {error}"),
            None => error.to_string(),
        }
    })?;
    required::check_flags(descriptor, &stated)
}

/// Encodes the fields of one object.
struct Object<'a> {
    descriptor: &'a MessageDescriptor,
    out: &'a mut Vec<u8>,
}

impl<'de> Visitor<'de> for Object<'_> {
    type Value = Stated;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Stated, A::Error> {
        let Self { descriptor, out } = self;
        let mut stated = Stated::new();
        while let Some(name) = map.next_key::<String>()? {
            let field = descriptor.get_field_by_json_name(&name);
            let Some(field) = field.or_else(|| descriptor.get_field_by_name(&name)) else {
                let known = expected(&Kind::Message(descriptor.clone()));
                return Err(Error::custom(format!("unknown field '{name}'; {known}")));
            };
            let statement = map.next_value_seed(FieldValue {
                field: &field,
                is_list: field.is_list(),
                out,
            })?;
            if stated.insert(field.name().to_owned(), statement).is_some() {
                return Err(Error::custom(format!("the field '{name}' is set twice")));
            }
        }
        for choice in descriptor.oneofs() {
            let is_set =
                |field: &FieldDescriptor| stated.get(field.name()) == Some(&Statement::Set);
            if let [first, second, ..] = &choice.fields().filter(is_set).collect::<Vec<_>>()[..] {
                let (first, second) = (first.name(), second.name());
                return Err(Error::custom(format!(
                    "'{first}' and '{second}' exclude each other; set only one"
                )));
            }
        }
        required::check_keys(descriptor, &stated).map_err(Error::custom)?;
        Ok(stated)
    }
}

/// Encodes a field's value, or one element of its list.
struct FieldValue<'a> {
    field: &'a FieldDescriptor,
    /// Whether the value is the whole list.
    is_list: bool,
    out: &'a mut Vec<u8>,
}

impl FieldValue<'_> {
    fn scalar<E: Error>(self, value: Value) -> Result<Statement, E> {
        let field = self.field;
        let is_element = field.is_list() && !self.is_list;
        let value = if is_element { json!([value]) } else { value };
        let object = json!({ field.name(): value });
        let message = DynamicMessage::deserialize(field.parent_message().clone(), object);
        let message = message.map_err(|error| self.refuse::<E>(error))?;
        let before = self.out.len();
        message.encode(self.out).map_err(E::custom)?;
        Ok(if self.out.len() > before {
            Statement::Set
        } else {
            Statement::Default
        })
    }

    fn refuse<E: Error>(&self, problem: impl Display) -> E {
        E::custom(format!("{problem}; {}", expected(&self.field.kind())))
    }

    fn wrong_type<E: Error>(&self, found: Unexpected<'_>) -> E {
        if self.is_list {
            E::custom(format!("found a {found}, expected a list"))
        } else {
            self.refuse(format_args!("found a {found}"))
        }
    }
}

impl<'de> DeserializeSeed<'de> for FieldValue<'_> {
    type Value = Statement;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<Statement, D::Error> {
        value.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldValue<'_> {
    type Value = Statement;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value for '{}'", self.field.name())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Statement, A::Error> {
        let kind = self.field.kind();
        let Some(descriptor) = kind.as_message().filter(|_| !self.is_list) else {
            return Err(self.wrong_type(Unexpected::Map));
        };
        let mut message: Vec<u8> = Vec::new();
        let out = &mut message;
        Object { descriptor, out }.visit_map(map)?;
        encoding::bytes::encode(self.field.number(), &message, self.out);
        Ok(Statement::Set)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Statement, A::Error> {
        if !self.is_list {
            return Err(self.wrong_type(Unexpected::Seq));
        }
        let Self { field, out, .. } = self;
        let (limit, mut count) = (long_lists::limit(field), 0);
        while count < limit {
            let is_list = false;
            let element = FieldValue {
                field,
                is_list,
                out,
            };
            if values.next_element_seed(element)?.is_none() {
                return Ok(if count > 0 {
                    Statement::Set
                } else {
                    Statement::Default
                });
            }
            count += 1;
        }
        while values.next_element::<IgnoredAny>()?.is_some() {
            count += 1;
        }
        if count > limit {
            return Err(Error::custom(long_lists::refusal(count, limit)));
        }
        Ok(Statement::Set)
    }

    fn visit_unit<E: Error>(self) -> Result<Statement, E> {
        if self.field.is_list() && !self.is_list {
            return Err(self.refuse("found null in a list"));
        }
        Ok(Statement::Null)
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Statement, E> {
        let is_long = matches!(
            self.field.kind(),
            Kind::Uint64 | Kind::Int64 | Kind::Sint64 | Kind::Fixed64 | Kind::Sfixed64
        );
        if is_long && number.abs() >= EXACT_FLOAT_LIMIT {
            return Err(E::custom(format!(
                "the field '{}' would lose digits; write a 64-bit integer with no point or exponent",
                self.field.name()
            )));
        }
        self.scalar(number.into())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Statement, E> {
        self.scalar(number.into())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Statement, E> {
        self.scalar(number.into())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Statement, E> {
        let is_text = matches!(self.field.kind(), Kind::String | Kind::Bytes) && !self.is_list;
        if !is_text && (self.is_list || text.len() > MAX_QUOTED_BYTES) {
            return Err(self.wrong_type(Unexpected::Other("string")));
        }
        self.scalar(text.into())
    }

    fn visit_bool<E: Error>(self, flag: bool) -> Result<Statement, E> {
        self.scalar(flag.into())
    }
}

/// Describes the values of a type.
fn expected(kind: &Kind) -> String {
    match kind {
        Kind::Message(message) => {
            let names: Vec<String> = message
                .fields()
                .map(|field| field.name().to_owned())
                .collect();
            format!("{} has the fields [{}]", message.name(), names.join(", "))
        }
        Kind::Enum(values) => {
            let names: Vec<String> = values
                .values()
                .map(|value| value.name().to_owned())
                .collect();
            format!("expected one of {}", names.join(", "))
        }
        Kind::Bytes => "expected Base64".to_owned(),
        scalar => format!("the type is {scalar:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::unary;

    fn input(method: &str) -> MessageDescriptor {
        let path = format!("/annulus.v1.{method}");
        unary::find(&path).unwrap().input()
    }

    #[test]
    fn a_request_has_the_same_values_as_when_it_is_read_whole() {
        for (method, json) in [
            (
                "Admin/MakePlan",
                r#"{"ring": "é", "changes": [{"pin": {"node": "a", "slots": [{}, {"first": 1, "last": "2"}]}},
                    {"weight": {"weight": 0}, "join": null}, {}]}"#,
            ),
            (
                "Mover/AuditStores",
                r#"{"token": {}, "notices": [], "sizes": [{"slots": [0, 7.0, 0], "bytes": ["18446744073709551615"],
                    "roomBytes": 0}]}"#,
            ),
            (
                "Lookup/Lookup",
                r#"{"keys": ["", "k"], "binary_keys": ["AP8="]}"#,
            ),
            ("Admin/GetRing", r#"{"mode": "READ_MODE_LINEARIZABLE"}"#),
        ] {
            let mut encoded = Vec::new();
            encode(&input(method), json.as_bytes(), &mut encoded).unwrap();
            let whole = &mut serde_json::Deserializer::from_str(json);
            assert_eq!(
                DynamicMessage::decode(input(method), &encoded[..])
                    .unwrap()
                    .encode_to_vec(),
                DynamicMessage::deserialize(input(method), whole)
                    .unwrap()
                    .encode_to_vec(),
                "{json}"
            );
        }
    }

    #[test]
    fn a_value_of_the_wrong_shape_is_refused_with_its_path() {
        for (changes, named) in [
            (r#"{"join": {}}"#, "changes: found a map, expected a list"),
            ("[null]", "changes[0]: found null in a list"),
            ("[[]]", "changes[0]: found a sequence"),
            ("[7]", "changes[0]: "),
            ("7", "changes: "),
            (r#""join""#, "changes: found a string, expected a list"),
            (
                r#"[{"join": {}, "drain": {}}]"#,
                "changes[0]: 'join' and 'drain' exclude each other",
            ),
        ] {
            let json = format!(r#"{{"changes": {changes}}}"#);
            let refusal = encode(&input("Admin/MakePlan"), json.as_bytes(), &mut Vec::new());
            let refusal = refusal.unwrap_err();
            assert!(refusal.starts_with(named), "{refusal}");
        }
    }

    #[test]
    fn no_request_has_a_type_with_a_json_form_of_its_own() {
        let mut messages: Vec<_> = unary::all().map(|method| method.input()).collect();
        while let Some(message) = messages.pop() {
            assert_eq!(message.package_name(), "annulus.v1");
            assert!(!message.is_map_entry(), "{}", message.full_name());
            let kinds = message.fields().map(|field| field.kind());
            messages.extend(kinds.filter_map(|kind| kind.as_message().cloned()));
        }
    }
}
