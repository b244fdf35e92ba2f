//! Keeps the JSON fields that the first release called differently.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Serialize, Serializer};
use serde_json::Value;

/// Today's name of each field, and its old one.
const RENAMED_JSON_FIELDS: [(&str, &str); 3] = [
    ("repair", "remedy"),
    ("repairs", "remedies"),
    ("fix", "mend"),
];

/// Serializes a view with both names. The keys of its objects must all be field names, not data.
pub struct WithOldFieldNames<T>(pub T);

/// Only today's names are described.
impl<T: JsonSchema> JsonSchema for WithOldFieldNames<T> {
    fn schema_name() -> Cow<'static, str> {
        T::schema_name()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<T>()
    }
}

impl<T: Serialize> Serialize for WithOldFieldNames<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Through text, because `to_value` would widen an f32 and give it more digits.
        let mut value = serde_json::to_vec(&self.0)
            .and_then(|text| serde_json::from_slice(&text))
            .map_err(serde::ser::Error::custom)?;
        add_old_names(&mut value);
        value.serialize(serializer)
    }
}

fn add_old_names(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(add_old_names),
        Value::Object(fields) => {
            fields.values_mut().for_each(add_old_names);
            for (name, old) in RENAMED_JSON_FIELDS {
                if let Some(copy) = fields.get(name).cloned() {
                    fields.insert(old.to_owned(), copy);
                }
            }
        }
        _ => {}
    }
}
