//! Widens a schema, so that its typed fields also take a substitute: the placeholder or label of a hidden value. Pure.
//!
//! A model's grammar would otherwise forbid the only right answer, and force it to invent digits. What a field allows
//! depends on the field alone, so the schema tells nothing about the values.

use serde_json::{Map, Value, json};

use super::{allows_type, ascii_classes};

/// The most fields of a request that are widened. Each adds some hundred bytes.
pub const MAX_WIDENED_FIELDS: usize = 2048;

/// The shortest personal number has this many digits, and the shortest substitute this many characters.
const SHORTEST_VALUE_CHARS: u64 = 11;
const SMALLEST_PERSONAL_NUMBER: f64 = 1e10;
/// A string that may be this long has room for a substitute as it is.
const ROOMY_STRING_CHARS: u64 = 64;
/// No personal number or mail address has one of these formats, and no term without a digit.
const IMPERSONAL_FORMATS: [&str; 7] = [
    "date",
    "time",
    "date-time",
    "duration",
    "uuid",
    "ipv4",
    "ipv6",
];
const NUMBER_BOUNDS: [&str; 5] = [
    "minimum",
    "maximum",
    "exclusiveMinimum",
    "exclusiveMaximum",
    "multipleOf",
];
/// These describe a field, or are the targets of references. They stay outside its alternatives.
const OUTER_KEYWORDS: [&str; 9] = [
    "title",
    "description",
    "default",
    "examples",
    "$schema",
    "$id",
    "$defs",
    "definitions",
    "components",
];

/// Some servers copy a pattern into their grammar for JSON, so it must not match what a string has to escape.
const ANY_TEXT_PATTERN: &str = r#"[^"\\\n]*"#;
const INTEGER_PATTERN: &str = "-?(0|[1-9][0-9]{0,18})";
const FRACTION_PATTERN: &str = "([.][0-9]{1,18})?";

/// What the fields of a schema must allow.
pub struct Substitutes {
    /// Alternatives of a regular expression that match every substitute.
    pub pattern: String,
    /// Whether one of them may stand for a number below every personal number.
    pub has_small_number: bool,
    /// Whether one of them stands for a term with a digit, such as a date or an IP address.
    pub has_term_with_digit: bool,
    /// Whether a number may also stand in quotes, which the caller then removes. A model that opens a quote for an
    /// amount could otherwise go on only with a substitute.
    pub allows_quoted_numbers: bool,
    /// Whether only a grammar keeps the answer to its schema. A number in quotes would escape its bounds then.
    pub relies_on_grammar: bool,
}

impl Substitutes {
    /// Widens a schema or a list of them, and returns the number of fields that have changed. Stops after
    /// [`MAX_WIDENED_FIELDS`] has been exceeded.
    pub fn widen(&self, schema: &mut Value) -> usize {
        let mut count = 0;
        self.widen_counting(schema, &mut count);
        count
    }

    fn widen_counting(&self, schema: &mut Value, count: &mut usize) {
        if *count > MAX_WIDENED_FIELDS {
            return;
        }
        let pattern = self.field_pattern(schema);
        let keywords = match schema {
            Value::Object(keywords) => keywords,
            Value::Array(subschemas) => {
                for subschema in subschemas {
                    self.widen_counting(subschema, count);
                }
                return;
            }
            _ => return,
        };
        let before = *count;
        self.widen_subschemas(keywords, count);
        // A substitute may now fit several alternatives.
        if *count > before
            && !keywords.contains_key("anyOf")
            && let Some(alternatives) = keywords.shift_remove("oneOf")
        {
            keywords.insert("anyOf".to_owned(), alternatives);
        }
        if let Some(pattern) = pattern {
            let (mut outer, inner): (Map<_, _>, Map<_, _>) = std::mem::take(keywords)
                .into_iter()
                .partition(|(keyword, _)| OUTER_KEYWORDS.contains(&keyword.as_str()));
            let substitute = json!({"type": "string", "pattern": pattern});
            outer.insert(
                "anyOf".to_owned(),
                vec![Value::Object(inner), substitute].into(),
            );
            *keywords = outer;
            *count += 1;
        }
    }

    fn widen_subschemas(&self, keywords: &mut Map<String, Value>, count: &mut usize) {
        for (keyword, inner) in keywords {
            match (keyword.as_str(), inner) {
                (
                    "properties" | "patternProperties" | "dependentSchemas" | "$defs"
                    | "definitions",
                    Value::Object(named),
                ) => {
                    for subschema in named.values_mut() {
                        self.widen_counting(subschema, count);
                    }
                }
                (
                    "items"
                    | "prefixItems"
                    | "additionalItems"
                    | "contains"
                    | "additionalProperties"
                    | "propertyNames"
                    | "allOf"
                    | "anyOf"
                    | "oneOf"
                    | "then"
                    | "else",
                    inner,
                ) => self.widen_counting(inner, count),
                // Tools that come from OpenAPI keep the targets of their references here.
                ("components", sections) => {
                    let named = sections.get_mut("schemas").and_then(Value::as_object_mut);
                    for subschema in named.into_iter().flat_map(Map::values_mut) {
                        self.widen_counting(subschema, count);
                    }
                }
                _ => {}
            }
        }
    }

    /// The strings that a field must also take, if it would refuse a substitute and could hold its value.
    fn field_pattern(&self, field: &Value) -> Option<String> {
        // The word list has replaced the values that these name.
        if !field.is_object() || field.get("enum").or(field.get("const")).is_some() {
            return None;
        }
        let substitute = &self.pattern;
        if allows_type(field, "string") {
            let is_impersonal = field["format"]
                .as_str()
                .is_some_and(|format| IMPERSONAL_FORMATS.contains(&format));
            let is_narrow =
                restricts_strings(field) && (self.has_term_with_digit || !is_impersonal);
            // A longer string may have more than the value, such as a country code or the rest of a file's name.
            let is_short = max_length(field).is_some_and(|max| max <= SHORTEST_VALUE_CHARS);
            let around = if is_short { "" } else { ANY_TEXT_PATTERN };
            return is_narrow.then(|| format!("^{around}({substitute}){around}$"));
        }

        let has_fraction = allows_type(field, "number");
        let is_small = ["maximum", "exclusiveMaximum"]
            .into_iter()
            .filter_map(|keyword| field[keyword].as_f64())
            .any(|max| max < SMALLEST_PERSONAL_NUMBER);
        let is_numeric = has_fraction || allows_type(field, "integer");
        if !is_numeric || is_small && !self.has_small_number {
            return None;
        }
        let is_bounded = NUMBER_BOUNDS.iter().any(|bound| field[*bound].is_number());
        if !self.allows_quoted_numbers || is_bounded && self.relies_on_grammar {
            return Some(format!("^({substitute})$"));
        }
        let fraction = if has_fraction { FRACTION_PATTERN } else { "" };
        Some(format!("^({substitute}|{INTEGER_PATTERN}{fraction})$"))
    }
}

fn restricts_strings(field: &Value) -> bool {
    field["pattern"].is_string()
        || field["format"].is_string()
        || field["minLength"].as_u64() > Some(SHORTEST_VALUE_CHARS)
        || field["maxLength"]
            .as_u64()
            .is_some_and(|max| max < ROOMY_STRING_CHARS)
}

/// An upper bound for the length of a field's strings.
fn max_length(field: &Value) -> Option<u64> {
    let of_pattern = field["pattern"]
        .as_str()
        .filter(|pattern| pattern.starts_with('^') && pattern.ends_with('$'))
        .and_then(|pattern| regex_syntax::parse(&ascii_classes(pattern)).ok())
        .and_then(|parsed| parsed.properties().maximum_len());
    let bounds = [
        of_pattern.map(|max| max as u64),
        field["maxLength"].as_u64(),
    ];
    bounds.into_iter().flatten().min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{JsonSchemaValidator, is_closed};

    fn substitutes() -> Substitutes {
        Substitutes {
            pattern: "MOBILE1xk|TERM2zk".to_owned(),
            has_small_number: false,
            has_term_with_digit: false,
            allows_quoted_numbers: true,
            relies_on_grammar: true,
        }
    }

    fn widened(mut schema: Value) -> Value {
        substitutes().widen(&mut schema);
        schema
    }

    #[test]
    fn a_typed_field_takes_a_substitute_and_stays_closed_to_other_text() {
        for (field, taken) in [
            (json!({"type": "integer"}), r#"["MOBILE1xk", "-70", 70]"#),
            (
                json!({"type": ["number", "null"]}),
                r#"["MOBILE1xk", "0.5", null]"#,
            ),
            (
                json!({"pattern": r"^1\d{10}$"}),
                r#"["MOBILE1xk", "13800138000"]"#,
            ),
            (json!({"pattern": r"^\+86\d{11}$"}), r#"["+86MOBILE1xk"]"#),
            (json!({"type": "string", "maxLength": 3}), r#"["TERM2zk"]"#),
            (json!({"type": "string", "minLength": 18}), r#"["TERM2zk"]"#),
            (
                json!({"type": "string", "format": "email"}),
                r#"["TERM2zk"]"#,
            ),
            (
                json!({"oneOf": [{"type": "integer"}, {"type": "string", "format": "uri"}]}),
                r#"["TERM2zk"]"#,
            ),
        ] {
            let schema = json!({"items": {"$ref": "#/$defs/type"}, "$defs": {"type": field}});
            let validator = JsonSchemaValidator::new(&widened(schema).to_string()).unwrap();
            assert!(validator.accepts(taken), "{field}");
            assert!(!validator.accepts(r#"["MOBILE3 x"]"#), "{field}");
        }
    }

    #[test]
    fn a_field_that_needs_no_substitute_stays_as_it_is() {
        for field in [
            json!({"type": "string", "minLength": 1, "maxLength": 500}),
            json!({"type": "string", "format": "date"}),
            json!({"type": "integer", "maximum": 120}),
            json!({"type": "integer", "enum": [1, 2]}),
            json!({"type": "boolean", "default": {"type": "integer"}}),
            json!({"not": {"type": "integer"}}),
        ] {
            assert_eq!(widened(field.clone()), field);
        }
    }

    #[test]
    fn a_date_or_an_address_takes_a_term_that_has_a_digit() {
        let substitutes = Substitutes {
            has_term_with_digit: true,
            ..substitutes()
        };
        for format in IMPERSONAL_FORMATS {
            let mut field = json!({"type": "string", "format": format});
            assert_eq!(substitutes.widen(&mut field), 1, "{format}");
        }
    }

    #[test]
    fn a_field_among_the_components_of_openapi_takes_a_substitute() {
        let components = json!({"schemas": {"tel": {"type": "integer"}}});
        let schema = json!({"$ref": "#/components/schemas/tel", "components": components});
        let validator = JsonSchemaValidator::new(&widened(schema).to_string()).unwrap();
        assert!(validator.accepts(r#""MOBILE1xk""#));
        assert!(!validator.accepts(r#""MOBILE3 x""#));
    }

    #[test]
    fn quotes_do_not_free_a_number_from_its_bounds() {
        let schema = widened(json!({"type": "integer", "minimum": 100}));
        let validator = JsonSchemaValidator::new(&schema.to_string()).unwrap();
        assert!(validator.accepts(r#""MOBILE1xk""#) && validator.accepts("100"));
        assert!(!validator.accepts(r#""70""#));
    }

    #[test]
    fn a_closed_schema_stays_closed_and_keeps_its_descriptions() {
        let fields = json!({"tel": {"type": "integer", "description": "Whom to call"}});
        let schema = widened(
            json!({"properties": fields, "required": ["tel"], "additionalProperties": false}),
        );
        assert!(is_closed(&schema));
        assert_eq!(schema["properties"]["tel"]["description"], "Whom to call");
    }
}
