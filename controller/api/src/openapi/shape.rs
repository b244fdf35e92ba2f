//! The JSON types that a request or a response has at each path.
//!
//! A request's shape comes from the derived schema of the type that parses it, and a response's from examples.
//! Descriptions, and what is checked after parsing, such as ranges and required fields, come from field docs
//! (`schema`).

use std::collections::BTreeMap;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::Value;

/// The JSON types that are accepted at one path of a request or a response.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct OpenApiFieldTypes {
    /// Any value is accepted, so the other fields do not matter.
    pub any: bool,
    pub null: bool,
    pub boolean: bool,
    pub integer: bool,
    /// Numbers with a fraction, too.
    pub number: bool,
    pub string: bool,
    /// The only strings that are accepted; empty if all are.
    pub enum_values: Vec<Value>,
    /// The elements of an array.
    pub array: Option<Box<OpenApiFieldTypes>>,
    /// The fields of an object.
    pub object: Option<BTreeMap<String, OpenApiFieldTypes>>,
    /// The values of an object with arbitrary keys.
    pub map: Option<Box<OpenApiFieldTypes>>,
    /// Whether the field that holds it can be missing.
    pub optional: bool,
}

impl OpenApiFieldTypes {
    /// The shape of the JSON that `T` is deserialized from.
    pub fn of_type<T: JsonSchema>() -> Self {
        let settings =
            SchemaSettings::draft2020_12().with(|options| options.inline_subschemas = true);
        Self::from_schema(settings.into_generator().subschema_for::<T>().as_value())
    }

    /// The shape of a value that the server writes.
    pub fn of_value(value: &Value) -> Self {
        let mut shape = Self::default();
        match value {
            Value::Null => shape.null = true,
            Value::Bool(_) => shape.boolean = true,
            Value::Number(number) if number.is_f64() => shape.number = true,
            Value::Number(_) => shape.integer = true,
            Value::String(_) => shape.string = true,
            Value::Array(values) => {
                let shapes = values.iter().map(Self::of_value);
                shape.array = Some(Box::new(shapes.fold(Self::default(), Self::union)));
            }
            Value::Object(fields) => {
                let fields = fields
                    .iter()
                    .map(|(name, value)| (name.clone(), Self::of_value(value)));
                shape.object = Some(fields.collect());
            }
        }
        shape
    }

    /// Whether no kind of value has been seen here.
    pub fn is_unknown(&self) -> bool {
        let is_scalar = self.null || self.boolean || self.integer || self.number || self.string;
        let is_compound = self.array.is_some() || self.object.is_some() || self.map.is_some();
        !(self.any || is_scalar || is_compound)
    }

    /// Leaves out fields that belong to another route.
    pub fn without_fields(mut self, names: &[&str]) -> Self {
        if let Some(fields) = &mut self.object {
            fields.retain(|name, _| !names.contains(&name.as_str()));
        }
        self
    }

    /// Leaves out null, at every depth.
    pub fn without_null(self) -> Self {
        let field = |(name, shape): (String, Self)| (name, shape.without_null());
        Self {
            null: false,
            array: self.array.map(|shape| Box::new(shape.without_null())),
            object: self
                .object
                .map(|fields| fields.into_iter().map(field).collect()),
            map: self.map.map(|shape| Box::new(shape.without_null())),
            ..self
        }
    }

    /// The shape that accepts whatever either shape accepts.
    pub fn union(self, other: Self) -> Self {
        let union_of = |one: Option<Box<Self>>, other: Option<Box<Self>>| match (one, other) {
            (Some(one), Some(other)) => Some(Box::new(one.union(*other))),
            (one, other) => one.or(other),
        };
        let object = match (self.object, other.object) {
            (Some(mut fields), Some(others)) => {
                for (name, shape) in &mut fields {
                    shape.optional |= !others.contains_key(name);
                }
                for (name, shape) in others {
                    let missing = Self {
                        optional: true,
                        ..Self::default()
                    };
                    let known = fields.remove(&name).unwrap_or(missing);
                    fields.insert(name, known.union(shape));
                }
                Some(fields)
            }
            (one, other) => one.or(other),
        };
        Self {
            any: self.any || other.any,
            null: self.null || other.null,
            boolean: self.boolean || other.boolean,
            integer: self.integer || other.integer,
            number: self.number || other.number,
            string: self.string || other.string,
            enum_values: [self.enum_values, other.enum_values].concat(),
            array: union_of(self.array, other.array),
            object,
            map: union_of(self.map, other.map),
            optional: self.optional || other.optional,
        }
    }

    /// Converts a JSON schema. Where a type contains itself, the inner one accepts everything.
    fn from_schema(schema: &Value) -> Self {
        if let Some(alternatives) = schema["anyOf"].as_array().or(schema["oneOf"].as_array()) {
            return alternatives
                .iter()
                .map(Self::from_schema)
                .fold(Self::default(), Self::union);
        }

        let types = &schema["type"];
        let has_type = |kind: &str| match types {
            Value::Array(several) => several.iter().any(|one| one == kind),
            one => one == kind,
        };
        let subschema = |keyword: &str| Box::new(Self::from_schema(&schema[keyword]));
        let field = |(name, schema): (&String, &Value)| {
            let mut shape = Self::from_schema(schema);
            shape.optional = true;
            (name.clone(), shape)
        };
        let fields = schema["properties"].as_object();
        let values = schema["enum"].as_array().into_iter().flatten();
        let values = values.chain(schema.get("const"));
        Self {
            any: types.is_null(),
            null: has_type("null"),
            boolean: has_type("boolean"),
            integer: has_type("integer"),
            number: has_type("number"),
            string: has_type("string"),
            enum_values: values.filter(|value| value.is_string()).cloned().collect(),
            array: has_type("array").then(|| subschema("items")),
            object: fields.map(|fields| fields.iter().map(field).collect()),
            map: (has_type("object") && fields.is_none())
                .then(|| subschema("additionalProperties")),
            optional: false,
        }
    }
}

/// The schema for a hand-written `Deserialize` that reads an object, or `T` as its short form.
pub fn object_or<T: JsonSchema>(generator: &mut SchemaGenerator) -> Schema {
    json_schema!({"anyOf": [generator.subschema_for::<T>(), {"type": "object"}]})
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use serde_json::value::RawValue;

    use crate::content::TextOrParts;

    #[derive(JsonSchema)]
    #[schemars(rename_all = "lowercase")]
    #[allow(dead_code)]
    enum Colour {
        Red,
        /// A comment makes this an alternative of its own.
        Green,
    }

    #[derive(JsonSchema)]
    #[allow(dead_code)]
    struct Sheet {
        rows: TextOrParts<Option<u32>>,
        r#type: Option<Colour>,
        anything: Option<Value>,
        raw: Box<RawValue>,
    }

    #[test]
    fn a_type_shows_every_field_and_every_kind_that_it_reads() {
        let sheet = OpenApiFieldTypes::of_type::<Sheet>().object.unwrap();
        let names: Vec<_> = sheet.keys().map(String::as_str).collect();
        assert_eq!(names, ["anything", "raw", "rows", "type"]);
        assert!(sheet["anything"].any && sheet["raw"].any);
        assert_eq!(sheet["type"].enum_values, ["red", "green"]);
        assert!(sheet["type"].null && !sheet["rows"].null);

        assert!(sheet["rows"].string);
        let row = sheet["rows"].array.as_ref().unwrap();
        assert!(row.integer && row.null && !row.number, "{row:?}");
    }

    #[test]
    fn examples_together_show_what_the_server_writes() {
        let one = json!({"text": "a", "calls": []});
        let other = json!({"text": null, "calls": [{"name": "f"}], "seconds": 0.5});
        let shape = OpenApiFieldTypes::of_value(&one).union(OpenApiFieldTypes::of_value(&other));
        let fields = shape.object.unwrap();
        assert!(fields["text"].string && fields["text"].null);
        assert!(fields["seconds"].number && fields["seconds"].optional);
        assert!(!fields["text"].optional);
        let call = fields["calls"].array.as_ref().unwrap();
        assert!(call.object.as_ref().unwrap()["name"].string);
    }
}
