//! The kinds of JSON that a request or an answer has at each place.
//!
//! A request's shape comes from the derived schema of the type that reads it, and an answer's from
//! examples. Meanings, and what is checked after reading, such as ranges and required fields, come
//! from notes (`schema`).

use std::collections::BTreeMap;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::Value;

/// The kinds of JSON values that a place accepts.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Shape {
    /// Everything, so nothing else is noted.
    pub any: bool,
    pub null: bool,
    pub boolean: bool,
    pub integer: bool,
    /// Numbers with a fraction, too.
    pub number: bool,
    pub string: bool,
    /// The only texts that are accepted; empty if all are.
    pub texts: Vec<Value>,
    /// The elements of an array.
    pub array: Option<Box<Shape>>,
    /// The fields of an object.
    pub object: Option<BTreeMap<String, Shape>>,
    /// The values of an object with arbitrary keys.
    pub map: Option<Box<Shape>>,
    /// Whether the field that holds it can be missing.
    pub optional: bool,
}

impl Shape {
    /// What `T` reads.
    pub fn read_by<T: JsonSchema>() -> Self {
        let settings = SchemaSettings::draft2020_12().with(|all| all.inline_subschemas = true);
        Self::from_schema(settings.into_generator().subschema_for::<T>().as_value())
    }

    /// The shape of a value that the server writes.
    pub fn of(value: &Value) -> Self {
        let mut shape = Self::default();
        match value {
            Value::Null => shape.null = true,
            Value::Bool(_) => shape.boolean = true,
            Value::Number(number) if number.is_f64() => shape.number = true,
            Value::Number(_) => shape.integer = true,
            Value::String(_) => shape.string = true,
            Value::Array(values) => {
                let shapes = values.iter().map(Self::of);
                shape.array = Some(Box::new(shapes.fold(Self::default(), Self::or)));
            }
            Value::Object(fields) => {
                let fields = fields
                    .iter()
                    .map(|(name, value)| (name.clone(), Self::of(value)));
                shape.object = Some(fields.collect());
            }
        }
        shape
    }

    /// Whether no kind of value has been seen here.
    pub fn is_unknown(&self) -> bool {
        let simple = self.null || self.boolean || self.integer || self.number || self.string;
        let parts = self.array.is_some() || self.object.is_some() || self.map.is_some();
        !(self.any || simple || parts)
    }

    /// Leaves out fields that belong to another route.
    pub fn without(mut self, others: &[&str]) -> Self {
        if let Some(fields) = &mut self.object {
            fields.retain(|name, _| !others.contains(&name.as_str()));
        }
        self
    }

    /// Leaves out null, here and within.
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

    /// Accepts what either accepts.
    pub fn or(self, other: Self) -> Self {
        let both = |one: Option<Box<Self>>, other: Option<Box<Self>>| match (one, other) {
            (Some(one), Some(other)) => Some(Box::new(one.or(*other))),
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
                    fields.insert(name, known.or(shape));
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
            texts: [self.texts, other.texts].concat(),
            array: both(self.array, other.array),
            object,
            map: both(self.map, other.map),
            optional: self.optional || other.optional,
        }
    }

    /// Where a type contains itself, the inner one accepts everything.
    fn from_schema(schema: &Value) -> Self {
        if let Some(alternatives) = schema["anyOf"].as_array().or(schema["oneOf"].as_array()) {
            return alternatives
                .iter()
                .map(Self::from_schema)
                .fold(Self::default(), Self::or);
        }

        let types = &schema["type"];
        let has = |kind: &str| match types {
            Value::Array(several) => several.iter().any(|one| one == kind),
            one => one == kind,
        };
        let within = |keyword: &str| Box::new(Self::from_schema(&schema[keyword]));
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
            null: has("null"),
            boolean: has("boolean"),
            integer: has("integer"),
            number: has("number"),
            string: has("string"),
            texts: values.filter(|value| value.is_string()).cloned().collect(),
            array: has("array").then(|| within("items")),
            object: fields.map(|fields| fields.iter().map(field).collect()),
            map: (has("object") && fields.is_none()).then(|| within("additionalProperties")),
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

    use crate::content::Content;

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
        rows: Content<Option<u32>>,
        r#type: Option<Colour>,
        anything: Option<Value>,
        raw: Box<RawValue>,
    }

    #[test]
    fn a_type_shows_every_field_and_every_kind_that_it_reads() {
        let sheet = Shape::read_by::<Sheet>().object.unwrap();
        let names: Vec<_> = sheet.keys().map(String::as_str).collect();
        assert_eq!(names, ["anything", "raw", "rows", "type"]);
        assert!(sheet["anything"].any && sheet["raw"].any);
        assert_eq!(sheet["type"].texts, ["red", "green"]);
        assert!(sheet["type"].null && !sheet["rows"].null);

        assert!(sheet["rows"].string);
        let row = sheet["rows"].array.as_ref().unwrap();
        assert!(row.integer && row.null && !row.number, "{row:?}");
    }

    #[test]
    fn examples_together_show_what_the_server_writes() {
        let one = json!({"text": "a", "calls": []});
        let other = json!({"text": null, "calls": [{"name": "f"}], "seconds": 0.5});
        let shape = Shape::of(&one).or(Shape::of(&other));
        let fields = shape.object.unwrap();
        assert!(fields["text"].string && fields["text"].null);
        assert!(fields["seconds"].number && fields["seconds"].optional);
        assert!(!fields["text"].optional);
        let call = fields["calls"].array.as_ref().unwrap();
        assert!(call.object.as_ref().unwrap()["name"].string);
    }
}
