//! Writes the JSON schema of a request or a response from its shape and the hand-written docs of its fields.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::shape::OpenApiFieldTypes;

/// What a field means, and which of the values that its type can parse are valid.
#[derive(Debug, Clone, Copy)]
pub struct FieldDoc {
    /// The path of the field, such as `stream_options.include_usage`. `messages[]` is an element of
    /// the array `messages`.
    pub path: &'static str,
    pub description: &'static str,
    pub constraints: &'static [OpenApiFieldConstraint],
    pub required: bool,
}

/// Which values of a field are valid.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum OpenApiFieldConstraint {
    /// Numbers from the first to the second.
    Range(f64, f64),
    /// Numbers above the first, up to the second.
    RangeAbove(f64, f64),
    /// Texts with this many characters.
    StringLength(usize, usize),
    /// Arrays with this many elements.
    ItemCount(usize, usize),
    /// One of these texts.
    OneOf(&'static [&'static str]),
    /// Objects whose keys are data, such as tokens.
    ArbitraryKeys,
}

/// No upper limit for a length or a number of elements.
pub const NO_UPPER_LIMIT: usize = usize::MAX;

/// Says what a field means.
pub const fn field_doc(path: &'static str, description: &'static str) -> FieldDoc {
    FieldDoc {
        path,
        description,
        constraints: &[],
        required: false,
    }
}

impl FieldDoc {
    pub const fn constrained(self, constraints: &'static [OpenApiFieldConstraint]) -> Self {
        Self {
            constraints,
            ..self
        }
    }

    pub const fn required(self) -> Self {
        Self {
            required: true,
            ..self
        }
    }
}

/// Writes the schema of a shape.
pub fn to_schema(shape: &OpenApiFieldTypes, field_docs: &[FieldDoc]) -> Value {
    schema_at("", shape, field_docs)
}

fn schema_at(path: &str, shape: &OpenApiFieldTypes, field_docs: &[FieldDoc]) -> Value {
    let field_doc = field_docs.iter().find(|field_doc| field_doc.path == path);
    // The elements of an array that is empty in every example can be anything.
    let mut schema = if shape.any || shape.is_unknown() {
        json!({})
    } else {
        match &alternative_schemas(path, shape, field_doc, field_docs)[..] {
            [only] => only.clone(),
            several => json!({"oneOf": several}),
        }
    };
    if let Some(field_doc) = field_doc.filter(|field_doc| !field_doc.description.is_empty()) {
        schema["description"] = field_doc.description.into();
    }
    schema
}

/// One schema for the scalar types of a shape, and one for each of its array and object types.
fn alternative_schemas(
    path: &str,
    shape: &OpenApiFieldTypes,
    field_doc: Option<&FieldDoc>,
    field_docs: &[FieldDoc],
) -> Vec<Value> {
    let constraints = field_doc.map_or(&[][..], |field_doc| field_doc.constraints);
    // Null is another type of the first alternative, because generated clients handle that best.
    let is_nullable = shape.null && !field_doc.is_some_and(|field_doc| field_doc.required);
    let mut null = is_nullable.then_some("null");
    let mut types = |types: &[&'static str]| {
        let all: Vec<_> = types.iter().copied().chain(null.take()).collect();
        match all[..] {
            [only] => json!(only),
            _ => json!(all),
        }
    };

    let mut alternatives = Vec::new();
    let scalars = scalar_types(shape);
    if !scalars.is_empty()
        || (shape.array.is_none() && shape.object.is_none() && shape.map.is_none())
    {
        alternatives.push(scalar_schema(
            types(&scalars),
            is_nullable,
            shape,
            constraints,
        ));
    }
    if let Some(element) = &shape.array {
        let items = schema_at(&format!("{path}[]"), element, field_docs);
        alternatives.push(array_schema(types(&["array"]), items, constraints));
    }
    let mut map = shape.map.clone();
    if let (Some(fields), true) = (
        &shape.object,
        constraints.contains(&OpenApiFieldConstraint::ArbitraryKeys),
    ) {
        let value = fields.values().cloned().reduce(OpenApiFieldTypes::union);
        map = value.map(Box::new);
    } else if let Some(fields) = &shape.object {
        alternatives.push(object_schema(types(&["object"]), path, fields, field_docs));
    }
    if let Some(values) = &map {
        let values = schema_at(&format!("{path}.*"), values, field_docs);
        alternatives.push(json!({"type": types(&["object"]), "additionalProperties": values}));
    }
    alternatives
}

/// The scalar types of a shape.
fn scalar_types(shape: &OpenApiFieldTypes) -> Vec<&'static str> {
    let types = [
        (shape.boolean, "boolean"),
        // A number can also be whole.
        (shape.integer && !shape.number, "integer"),
        (shape.number, "number"),
        (shape.string, "string"),
    ];
    let accepted = types.into_iter().filter(|(accepted, _)| *accepted);
    accepted.map(|(_, kind)| kind).collect()
}

fn scalar_schema(
    types: Value,
    is_nullable: bool,
    shape: &OpenApiFieldTypes,
    constraints: &[OpenApiFieldConstraint],
) -> Value {
    let mut value = json!({"type": types});
    let mut enum_values = shape.enum_values.clone();
    for constraint in constraints {
        match *constraint {
            OpenApiFieldConstraint::Range(min, max) => {
                set_bound(&mut value, "minimum", min);
                set_bound(&mut value, "maximum", max);
            }
            OpenApiFieldConstraint::RangeAbove(min, max) => {
                set_bound(&mut value, "exclusiveMinimum", min);
                set_bound(&mut value, "maximum", max);
            }
            OpenApiFieldConstraint::StringLength(min, max) => {
                value["minLength"] = min.into();
                if max != NO_UPPER_LIMIT {
                    value["maxLength"] = max.into();
                }
            }
            OpenApiFieldConstraint::OneOf(allowed) => {
                enum_values = allowed.iter().copied().map(Value::from).collect()
            }
            OpenApiFieldConstraint::ItemCount(..) | OpenApiFieldConstraint::ArbitraryKeys => {}
        }
    }
    if !enum_values.is_empty() {
        enum_values.extend(is_nullable.then_some(Value::Null));
        value["enum"] = enum_values.into();
    }
    value
}

fn array_schema(types: Value, items: Value, constraints: &[OpenApiFieldConstraint]) -> Value {
    let mut array = json!({"type": types, "items": items});
    for constraint in constraints {
        if let OpenApiFieldConstraint::ItemCount(min, max) = *constraint {
            array["minItems"] = min.into();
            if max != NO_UPPER_LIMIT {
                array["maxItems"] = max.into();
            }
        }
    }
    array
}

fn object_schema(
    types: Value,
    path: &str,
    fields: &BTreeMap<String, OpenApiFieldTypes>,
    field_docs: &[FieldDoc],
) -> Value {
    let mut object = json!({"type": types});
    let mut required = Vec::new();
    for (name, field) in fields {
        let dot = if path.is_empty() { "" } else { "." };
        let path = format!("{path}{dot}{name}");
        let is_required = |field_doc: &FieldDoc| field_doc.required && field_doc.path == path;
        if !field.optional || field_docs.iter().any(is_required) {
            required.push(name);
        }
        object["properties"][name] = schema_at(&path, field, field_docs);
    }
    if !required.is_empty() {
        object["required"] = json!(required);
    }
    object
}

/// Writes a whole number without a fraction, and leaves out an infinite one.
fn set_bound(schema: &mut Value, keyword: &str, bound: f64) {
    if bound.fract() == 0.0 {
        schema[keyword] = (bound as i64).into();
    } else if bound.is_finite() {
        schema[keyword] = bound.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(shape: OpenApiFieldTypes, field_docs: &[FieldDoc], expected: Value) {
        assert_eq!(to_schema(&shape, field_docs), expected);
    }

    #[test]
    fn a_shape_and_its_notes_become_a_schema() {
        let shape = OpenApiFieldTypes::of_value(
            &json!({"share": 0.5, "stop": "a", "rows": [{"on": true}]}),
        );
        let stop = OpenApiFieldTypes::of_value(&json!({"stop": ["a"]}));
        let field_docs = [
            field_doc("share", "How much.")
                .constrained(&[OpenApiFieldConstraint::RangeAbove(0.0, 1.0)]),
            field_doc("stop", "Where to stop.").constrained(&[
                OpenApiFieldConstraint::ItemCount(1, 4),
                OpenApiFieldConstraint::StringLength(1, NO_UPPER_LIMIT),
            ]),
            field_doc("rows[].on", "").required(),
        ];
        let expected = json!({
            "type": "object",
            "required": ["stop"],
            "properties": {
                "share": {"type": "number", "description": "How much.", "exclusiveMinimum": 0, "maximum": 1},
                "stop": {"description": "Where to stop.", "oneOf": [
                    {"type": "string", "minLength": 1},
                    {"type": "array", "minItems": 1, "maxItems": 4, "items": {"type": "string"}},
                ]},
                "rows": {"type": "array", "items": {"type": "object", "required": ["on"],
                    "properties": {"on": {"type": "boolean"}}}},
            },
        });
        check(shape.union(stop), &field_docs, expected);
    }

    #[test]
    fn null_is_a_type_unless_the_field_is_required() {
        let shape = || OpenApiFieldTypes {
            null: true,
            string: true,
            ..OpenApiFieldTypes::default()
        };
        let texts = field_doc("", "").constrained(&[OpenApiFieldConstraint::OneOf(&["a"])]);
        let expected = json!({"type": ["string", "null"], "enum": ["a", null]});
        check(shape(), &[texts], expected);
        let expected = json!({"type": "string", "enum": ["a"]});
        check(shape(), &[texts.required()], expected);
    }
}
