//! The field in which a dialect names an end user.

use std::fmt;

use izar_inference::end_user::{EndUserNameHash, parse};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{self, Deserialize, Deserializer, Visitor};

/// A name, or a whole number, which stands for its digits.
#[derive(Debug, Clone, Copy, JsonSchema)]
#[schemars(schema_with = "string_or_integer_schema")]
pub struct EndUserFieldValue(Option<EndUserNameHash>);

impl EndUserFieldValue {
    pub fn name_hash(self) -> Option<EndUserNameHash> {
        self.0
    }
}

impl<'de> Deserialize<'de> for EndUserFieldValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct EndUserFieldVisitor;
        impl Visitor<'_> for EndUserFieldVisitor {
            type Value = EndUserFieldValue;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }
            fn visit_str<E: de::Error>(self, name: &str) -> Result<EndUserFieldValue, E> {
                parse(name).map(EndUserFieldValue).map_err(E::custom)
            }
            fn visit_u64<E: de::Error>(self, number: u64) -> Result<EndUserFieldValue, E> {
                self.visit_str(&number.to_string())
            }
            fn visit_i64<E: de::Error>(self, number: i64) -> Result<EndUserFieldValue, E> {
                self.visit_str(&number.to_string())
            }
        }
        deserializer.deserialize_any(EndUserFieldVisitor)
    }
}

fn string_or_integer_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"type": ["string", "integer"]})
}
