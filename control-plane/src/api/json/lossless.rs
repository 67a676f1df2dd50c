//! Refuses JSON from which `prost-reflect` would silently lose something: a repeated key, an integer's last digits, or
//! the difference between a missing field and its default.

use std::fmt;

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::required::{self, Stated};

/// Below this, parsing a float cannot turn one integer into another.
const EXACT_FLOAT_LIMIT: f64 = 1e15;

/// Finds a field by either of its spellings.
pub(super) fn field(message: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    message
        .get_field_by_json_name(name)
        .or_else(|| message.get_field_by_name(name))
}

/// Checks an object, and the objects in it.
pub(super) struct LosslessMessage<'a>(pub &'a MessageDescriptor);

impl<'de> Visitor<'de> for LosslessMessage<'_> {
    type Value = Stated;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Stated, A::Error> {
        let mut stated: Stated = Stated::new();
        let mut has_unknown_key: bool = false;
        while let Some(name) = map.next_key::<String>()? {
            let Some(field) = field(self.0, &name) else {
                map.next_value::<IgnoredAny>()?;
                has_unknown_key = true;
                continue;
            };
            let has_value: bool = map.next_value_seed(Nullable(LosslessValue(&field)))?;
            if stated.insert(field.name().to_owned(), has_value).is_some() {
                return Err(Error::custom(format!("the field '{name}' is set twice")));
            }
        }
        // An unknown key may be the missing field misspelled, and gets a better message later.
        if !has_unknown_key {
            required::check_keys(self.0, &stated).map_err(Error::custom)?;
        }
        Ok(stated)
    }
}

/// Checks a value, and returns whether it is other than `null`.
struct Nullable<'a>(LosslessValue<'a>);

impl<'de> DeserializeSeed<'de> for Nullable<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<bool, D::Error> {
        value.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Nullable<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_none<E>(self) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_some<D: Deserializer<'de>>(self, value: D) -> Result<bool, D::Error> {
        self.0.deserialize(value).map(|()| true)
    }
}

/// Checks a field's value. A value of the wrong type passes, because `prost-reflect` refuses it with a better message.
#[derive(Clone, Copy)]
struct LosslessValue<'a>(&'a FieldDescriptor);

impl<'de> DeserializeSeed<'de> for LosslessValue<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        match self.0.kind() {
            Kind::Message(_)
            | Kind::Uint64
            | Kind::Int64
            | Kind::Sint64
            | Kind::Fixed64
            | Kind::Sfixed64 => value.deserialize_any(self),
            _ => value.deserialize_ignored_any(IgnoredAny).map(drop),
        }
    }
}

impl<'de> Visitor<'de> for LosslessValue<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value for '{}'", self.0.name())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        match self.0.kind() {
            Kind::Message(message) => LosslessMessage(&message).visit_map(map).map(drop),
            _ => IgnoredAny.visit_map(map).map(drop),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<(), A::Error> {
        while values.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        if number.abs() < EXACT_FLOAT_LIMIT || self.0.kind().as_message().is_some() {
            return Ok(());
        }
        Err(E::custom(format!(
            "the field '{}' would lose digits; write a 64-bit integer with no point or exponent",
            self.0.name()
        )))
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}
