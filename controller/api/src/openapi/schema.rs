//! Writes the schema of a request or an answer: its shape, and what notes say about its fields.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::shape::Shape;

/// What a field means, and which values are valid of those that its type reads.
#[derive(Debug, Clone, Copy)]
pub struct Note {
    /// The path of the field, such as `stream_options.include_usage`. `messages[]` is an element of
    /// the array `messages`.
    pub field: &'static str,
    pub text: &'static str,
    pub limits: &'static [Limit],
    pub required: bool,
}

/// Which values are valid.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Limit {
    /// Numbers from the first to the second.
    Range(f64, f64),
    /// Numbers above the first, up to the second.
    Above(f64, f64),
    /// Texts with this many characters.
    Length(usize, usize),
    /// Arrays with this many elements.
    Count(usize, usize),
    /// One of these texts.
    Texts(&'static [&'static str]),
    /// Objects whose keys are data, such as tokens.
    Keys,
}

/// No upper limit for a length or a number of elements.
pub const ANY: usize = usize::MAX;

/// Says what a field means.
pub const fn note(field: &'static str, text: &'static str) -> Note {
    Note {
        field,
        text,
        limits: &[],
        required: false,
    }
}

impl Note {
    pub const fn within(self, limits: &'static [Limit]) -> Self {
        Self { limits, ..self }
    }

    pub const fn required(self) -> Self {
        Self {
            required: true,
            ..self
        }
    }
}

/// Writes the schema of a shape.
pub fn schema(shape: &Shape, notes: &[Note]) -> Value {
    at("", shape, notes)
}

fn at(path: &str, shape: &Shape, notes: &[Note]) -> Value {
    let note = notes.iter().find(|note| note.field == path);
    // The elements of an array that is empty in every example can be anything.
    let mut schema = if shape.any || shape.is_unknown() {
        json!({})
    } else {
        match &alternatives(path, shape, note, notes)[..] {
            [only] => only.clone(),
            several => json!({"oneOf": several}),
        }
    };
    if let Some(note) = note.filter(|note| !note.text.is_empty()) {
        schema["description"] = note.text.into();
    }
    schema
}

/// A schema for the simple types of a shape, and one for each of its types that has parts.
fn alternatives(path: &str, shape: &Shape, note: Option<&Note>, notes: &[Note]) -> Vec<Value> {
    let limits = note.map_or(&[][..], |note| note.limits);
    // Null is another type of the first alternative, because generated clients handle that best.
    let is_null = shape.null && !note.is_some_and(|note| note.required);
    let mut null = is_null.then_some("null");
    let mut types = |types: &[&'static str]| {
        let all: Vec<_> = types.iter().copied().chain(null.take()).collect();
        match all[..] {
            [only] => json!(only),
            _ => json!(all),
        }
    };

    let mut alternatives = Vec::new();
    let simple = simple(shape);
    if !simple.is_empty()
        || (shape.array.is_none() && shape.object.is_none() && shape.map.is_none())
    {
        alternatives.push(value(types(&simple), is_null, shape, limits));
    }
    if let Some(element) = &shape.array {
        let items = at(&format!("{path}[]"), element, notes);
        alternatives.push(array(types(&["array"]), items, limits));
    }
    let mut map = shape.map.clone();
    if let (Some(fields), true) = (&shape.object, limits.contains(&Limit::Keys)) {
        let value = fields.values().cloned().reduce(Shape::or);
        map = value.map(Box::new);
    } else if let Some(fields) = &shape.object {
        alternatives.push(object(types(&["object"]), path, fields, notes));
    }
    if let Some(values) = &map {
        let values = at(&format!("{path}.*"), values, notes);
        alternatives.push(json!({"type": types(&["object"]), "additionalProperties": values}));
    }
    alternatives
}

/// The types of a shape that have no parts.
fn simple(shape: &Shape) -> Vec<&'static str> {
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

fn value(types: Value, is_null: bool, shape: &Shape, limits: &[Limit]) -> Value {
    let mut value = json!({"type": types});
    let mut texts = shape.texts.clone();
    for limit in limits {
        match *limit {
            Limit::Range(least, most) => {
                set_bound(&mut value, "minimum", least);
                set_bound(&mut value, "maximum", most);
            }
            Limit::Above(least, most) => {
                set_bound(&mut value, "exclusiveMinimum", least);
                set_bound(&mut value, "maximum", most);
            }
            Limit::Length(least, most) => {
                value["minLength"] = least.into();
                if most != ANY {
                    value["maxLength"] = most.into();
                }
            }
            Limit::Texts(these) => texts = these.iter().copied().map(Value::from).collect(),
            Limit::Count(..) | Limit::Keys => {}
        }
    }
    if !texts.is_empty() {
        texts.extend(is_null.then_some(Value::Null));
        value["enum"] = texts.into();
    }
    value
}

fn array(types: Value, items: Value, limits: &[Limit]) -> Value {
    let mut array = json!({"type": types, "items": items});
    for limit in limits {
        if let Limit::Count(least, most) = *limit {
            array["minItems"] = least.into();
            if most != ANY {
                array["maxItems"] = most.into();
            }
        }
    }
    array
}

fn object(types: Value, path: &str, fields: &BTreeMap<String, Shape>, notes: &[Note]) -> Value {
    let mut object = json!({"type": types});
    let mut required = Vec::new();
    for (name, field) in fields {
        let dot = if path.is_empty() { "" } else { "." };
        let path = format!("{path}{dot}{name}");
        let is_required = |note: &Note| note.required && note.field == path;
        if !field.optional || notes.iter().any(is_required) {
            required.push(name);
        }
        object["properties"][name] = at(&path, field, notes);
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

    fn check(shape: Shape, notes: &[Note], expected: Value) {
        assert_eq!(schema(&shape, notes), expected);
    }

    #[test]
    fn a_shape_and_its_notes_become_a_schema() {
        let shape = Shape::of(&json!({"share": 0.5, "stop": "a", "rows": [{"on": true}]}));
        let stop = Shape::of(&json!({"stop": ["a"]}));
        let notes = [
            note("share", "How much.").within(&[Limit::Above(0.0, 1.0)]),
            note("stop", "Where to stop.").within(&[Limit::Count(1, 4), Limit::Length(1, ANY)]),
            note("rows[].on", "").required(),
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
        check(shape.or(stop), &notes, expected);
    }

    #[test]
    fn null_is_a_type_unless_the_field_is_required() {
        let shape = || Shape {
            null: true,
            string: true,
            ..Shape::default()
        };
        let texts = note("", "").within(&[Limit::Texts(&["a"])]);
        let expected = json!({"type": ["string", "null"], "enum": ["a", null]});
        check(shape(), &[texts], expected);
        let expected = json!({"type": "string", "enum": ["a"]});
        check(shape(), &[texts.required()], expected);
    }
}
