//! Gives the values in a JSON answer the form that the client's schema asks for, while the answer arrives. Pure.
//!
//! `admit::substitutes` lets a typed field take a string: a placeholder, or a number in quotes. Such a value may come
//! back as it was written, plain, or as a JSON number. Which is right can depend on any other field, so the text is
//! held back from the first such value until the document ends, and is then validated. Other bytes stay as they are.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use izar_hosted::schema::{ChosenForms, JsonSchemaValidator, OpenValue};
use izar_state::filter::{PseudonymTable, TextSyntax, contains_label};
use izar_text::answer_parser::AnswerPartKind;
use serde_json::{Number, Value};

use crate::offload::offload;

/// The most documents of one text that are validated. Prose around the answer may have brackets too.
const MAX_VALIDATED_DOCUMENTS: usize = 8;
/// The parser reads no deeper document.
const MAX_JSON_DEPTH: usize = 128;

/// The client's own schemas, as far as the model got wider ones. They are kept as text, which is much smaller.
pub struct AnswerSchemas {
    pub text: Option<String>,
    /// By the tool's name.
    pub tools: HashMap<String, String>,
    /// Empty if the request has only labels.
    pub pseudonyms: Arc<PseudonymTable>,
}

/// Retypes the text and the tool calls of one answer.
pub struct AnswerRetyper {
    schemas: Arc<AnswerSchemas>,
    text: Option<JsonRetyper>,
    /// For the arguments of the latest call.
    arguments: Option<JsonRetyper>,
    has_misfit: bool,
}

/// Retypes one JSON text.
struct JsonRetyper {
    schema: String,
    pseudonyms: Arc<PseudonymTable>,
    /// The document so far, and how much of it has been passed on.
    document: String,
    passed_bytes: usize,
    /// Where the next value stands.
    path: Vec<JsonPathStep>,
    expects_key: bool,
    token: OpenJsonToken,
    token_start: usize,
    is_after_backslash: bool,
    open_values: Vec<OpenValue>,
    /// For each open value.
    literals: Vec<OpenLiteral>,
    /// Whether anything but white space has come before the document.
    follows_text: bool,
    validated_documents: usize,
    has_misfit: bool,
}

/// One step from a JSON value to a value inside it.
enum JsonPathStep {
    Key(String),
    Index(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenJsonToken {
    None,
    Key,
    String,
    /// Letters outside a string: `true`, or a placeholder without quotes.
    Word,
}

/// The place of an open value in its document, and the JSON of each of its forms.
struct OpenLiteral {
    span: Range<usize>,
    forms: Vec<String>,
}

impl AnswerRetyper {
    pub fn new(schemas: &Arc<AnswerSchemas>) -> Self {
        Self {
            schemas: schemas.clone(),
            text: JsonRetyper::new(schemas.text.as_ref(), &schemas.pseudonyms),
            arguments: None,
            has_misfit: false,
        }
    }

    /// Takes the next piece, and returns what is decided. The placeholders of keys and of prose stay in it.
    pub fn push(&mut self, kind: AnswerPartKind, piece: &str) -> String {
        if let AnswerPartKind::Call(_) = kind {
            let pseudonyms = &self.schemas.pseudonyms;
            let name = pseudonyms.restore(piece, TextSyntax::Plain);
            self.arguments = JsonRetyper::new(self.schemas.tools.get(&name), pseudonyms);
        }
        self.apply(kind, |retyper| retyper.push(piece))
            .unwrap_or_else(|| piece.to_owned())
    }

    /// Returns what is held back of one part. It may go on afterwards.
    pub fn flush(&mut self, kind: AnswerPartKind) -> String {
        self.apply(kind, JsonRetyper::flush).unwrap_or_default()
    }

    /// Whether the answer has relied on the wider schema, and does not fit the client's own.
    pub fn has_misfit(&self) -> bool {
        self.has_misfit
    }

    fn apply(
        &mut self,
        kind: AnswerPartKind,
        step: impl FnOnce(&mut JsonRetyper) -> String,
    ) -> Option<String> {
        let retyper = match kind {
            AnswerPartKind::Text => self.text.as_mut(),
            AnswerPartKind::Arguments(_) => self.arguments.as_mut(),
            AnswerPartKind::Reasoning | AnswerPartKind::Call(_) => None,
        }?;
        let output = step(retyper);
        self.has_misfit |= retyper.has_misfit;
        Some(output)
    }
}

impl JsonRetyper {
    fn new(schema: Option<&String>, pseudonyms: &Arc<PseudonymTable>) -> Option<Self> {
        Some(Self {
            schema: schema?.clone(),
            pseudonyms: pseudonyms.clone(),
            document: String::new(),
            passed_bytes: 0,
            path: Vec::new(),
            expects_key: false,
            token: OpenJsonToken::None,
            token_start: 0,
            is_after_backslash: false,
            open_values: Vec::new(),
            literals: Vec::new(),
            follows_text: false,
            validated_documents: 0,
            has_misfit: false,
        })
    }

    fn push(&mut self, piece: &str) -> String {
        let mut output = String::with_capacity(piece.len());
        for c in piece.chars() {
            if self.token == OpenJsonToken::Word && !c.is_ascii_alphanumeric() {
                self.end_token();
                if self.path.is_empty() {
                    output += &self.flush();
                }
            }
            self.document.push(c);
            match self.token {
                OpenJsonToken::None => self.read_between_tokens(c),
                OpenJsonToken::Word => {}
                OpenJsonToken::Key | OpenJsonToken::String => {
                    let is_end = c == '"' && !self.is_after_backslash;
                    self.is_after_backslash = c == '\\' && !self.is_after_backslash;
                    if is_end {
                        self.end_token();
                    }
                }
            }
            if self.path.is_empty() && self.token == OpenJsonToken::None {
                output += &self.flush();
            }
        }

        let decided = match self.literals.iter().find(|it| !it.forms.is_empty()) {
            Some(first) => first.span.start,
            None if self.token == OpenJsonToken::None => self.document.len(),
            None => self.token_start,
        };
        output += &self.document[self.passed_bytes..decided];
        self.passed_bytes = decided;
        output
    }

    /// Ends the document, and returns the rest of it.
    fn flush(&mut self) -> String {
        if self.token == OpenJsonToken::Word {
            self.end_token();
        }
        let indices = self.choose_forms();
        let rest = self.render(self.passed_bytes, &indices);
        self.follows_text |= !self.document.trim().is_empty();
        self.document.clear();
        self.passed_bytes = 0;
        self.path.clear();
        self.expects_key = false;
        self.token = OpenJsonToken::None;
        self.is_after_backslash = false;
        self.open_values.clear();
        self.literals.clear();
        rest
    }

    fn read_between_tokens(&mut self, c: char) {
        self.token_start = self.document.len() - c.len_utf8();
        match c {
            '"' if self.expects_key => self.token = OpenJsonToken::Key,
            '"' => self.token = OpenJsonToken::String,
            'a'..='z' | 'A'..='Z' => self.token = OpenJsonToken::Word,
            '{' => {
                self.path.push(JsonPathStep::Key(String::new()));
                self.expects_key = true;
            }
            '[' => self.path.push(JsonPathStep::Index(0)),
            '}' | ']' => {
                self.path.pop();
                self.expects_key = false;
            }
            ',' => match self.path.last_mut() {
                Some(JsonPathStep::Index(index)) => *index += 1,
                last => self.expects_key = last.is_some(),
            },
            ':' => self.expects_key = false,
            _ => {}
        }
    }

    fn end_token(&mut self) {
        let token = std::mem::replace(&mut self.token, OpenJsonToken::None);
        let literal = &self.document[self.token_start..];
        let restore = |syntax| self.pseudonyms.restore(literal, syntax);
        let unquote = |literal: &str| serde_json::from_str::<String>(literal).unwrap_or_default();
        let (text, written) = match token {
            OpenJsonToken::Word => (literal.to_owned(), restore(TextSyntax::Plain)),
            _ => (unquote(literal), unquote(&restore(TextSyntax::Json))),
        };
        if token == OpenJsonToken::Key {
            if let Some(step) = self.path.last_mut() {
                *step = JsonPathStep::Key(written);
            }
            return;
        }
        // Only the first value of a text can be the answer by itself. A later one is prose.
        if self.path.is_empty() && self.follows_text || self.path.len() > MAX_JSON_DEPTH {
            return;
        }

        let forms = if contains_label(&text) {
            Vec::new()
        } else if written != text {
            let plain = self.pseudonyms.restore_plain(&text);
            let mut forms =
                Vec::from([&written, &plain].map(|it| Value::from(it.as_str()).to_string()));
            forms.dedup();
            forms.extend(as_number(&plain));
            forms
        } else if let Some(number) = as_number(&text) {
            vec![literal.to_owned(), number]
        } else {
            return;
        };
        let path = self.path.iter().map(|step| match step {
            JsonPathStep::Key(key) => key.clone(),
            JsonPathStep::Index(index) => index.to_string(),
        });
        let parse = |form: &String| serde_json::from_str::<Value>(form).unwrap_or_default();
        self.open_values.push(OpenValue {
            path: path.collect(),
            forms: forms.iter().map(parse).collect(),
        });
        self.literals.push(OpenLiteral {
            span: self.token_start..self.document.len(),
            forms,
        });
    }

    /// The index of each open value's form. Returns none for a text that is not JSON, which no program can read.
    fn choose_forms(&mut self) -> Vec<usize> {
        if self.literals.iter().all(|it| it.forms.is_empty()) {
            return Vec::new();
        }
        let first_forms = self.render(0, &vec![0; self.literals.len()]);
        let restored = self.pseudonyms.restore(&first_forms, TextSyntax::Json);
        let Ok(answer) = serde_json::from_str::<Value>(&restored) else {
            return Vec::new();
        };
        self.validated_documents += 1;
        let chosen = if self.validated_documents > MAX_VALIDATED_DOCUMENTS {
            None
        } else {
            offload(|| {
                JsonSchemaValidator::lenient(&self.schema)?.choose_forms(answer, &self.open_values)
            })
        };
        let ChosenForms { indices, is_misfit } = chosen.unwrap_or(ChosenForms {
            indices: Vec::new(),
            is_misfit: true,
        });
        // A bare placeholder may begin a remark before a tool call.
        if is_misfit && !self.document.starts_with(['{', '[', '"']) {
            return Vec::new();
        }
        self.has_misfit |= is_misfit;
        indices
    }

    /// The document from `start`, with the forms at `indices`.
    fn render(&self, start: usize, indices: &[usize]) -> String {
        let mut text = String::new();
        let mut next = start;
        for (literal, index) in self.literals.iter().zip(indices) {
            if let Some(form) = literal.forms.get(*index) {
                text.extend([&self.document[next..literal.span.start], form.as_str()]);
                next = literal.span.end;
            }
        }
        text + &self.document[next..]
    }
}

/// The text as a JSON number, if it is one. A whole number has no fraction, so that it is an integer in every language.
fn as_number(text: &str) -> Option<String> {
    serde_json::from_str::<Number>(text).ok()?;
    let number = match text.split_once('.') {
        Some((whole, fraction)) if fraction.bytes().all(|digit| digit == b'0') => whole,
        _ => text,
    };
    Some(number.to_owned())
}

#[cfg(test)]
mod tests {
    use izar_state::filter::{
        FilterDirection, FilterFindings, FoundValues, MaskLabeler, TextFilter, WordList,
    };
    use serde_json::json;

    use super::*;

    /// Retypes an answer in which `#` is the placeholder of a grouped number, and `@` that of an escaped address.
    fn retyped(schema: &Value, answer: &str) -> Option<String> {
        let list = WordList::parse("[p] pseudonymize mobile-number email-address").unwrap();
        let mut table = PseudonymTable::new(7);
        let sent = TextFilter::new(list.into(), FilterDirection::Input, TextSyntax::Plain)
            .check_prompt(
                "138 0013 8000，li%40qq.com",
                &MaskLabeler::new(|_| [0; 16]),
                Some(&mut table),
                &mut FoundValues::default(),
                &mut FilterFindings::default(),
            );
        let (number, address) = sent.split_once('，').unwrap();
        let answer = answer.replace('#', number).replace('@', address);
        let schemas = Arc::new(AnswerSchemas {
            text: Some(schema.to_string()),
            tools: HashMap::new(),
            pseudonyms: table.into(),
        });

        let mut retyper = AnswerRetyper::new(&schemas);
        let pieces = answer.split_inclusive(|_| true);
        let mut output: String = pieces
            .map(|piece| retyper.push(AnswerPartKind::Text, piece))
            .collect();
        output += &retyper.flush(AnswerPartKind::Text);
        (!retyper.has_misfit()).then_some(output)
    }

    #[test]
    fn a_value_comes_back_in_the_first_form_that_its_field_takes() {
        let integer = json!({"type": "integer"});
        let optional = json!({"anyOf": [{"type": "null"}, integer]});
        for (field, answer, expected) in [
            (json!({"type": "string"}), r##""#""##, r#""138 0013 8000""#),
            (json!({"type": "string"}), r#""70""#, r#""70""#),
            (
                json!({"pattern": r"^\d{11}$"}),
                r##""#""##,
                r#""13800138000""#,
            ),
            (
                json!({"pattern": r"^\+\d+$"}),
                r##""+86#""##,
                r#""+8613800138000""#,
            ),
            (json!({"format": "email"}), r#""@""#, r#""li@qq.com""#),
            (json!({"type": "string"}), r#""@""#, r#""li%40qq.com""#),
            (integer.clone(), "#", "13800138000"),
            (optional, r##""#""##, "13800138000"),
            (json!({"type": "number"}), r#""-0.50""#, "-0.50"),
        ] {
            let row = json!({"anyOf": [{"required": ["w"]}, {"properties": {"v": field}}]});
            let fields = json!({"rows": {"items": {"$ref": "#/$defs/row"}}});
            let schema = json!({"properties": fields, "$defs": {"row": row}});
            let text = |value: &str| {
                format!(
                    r#"{{"a": ["\"{{", 1e3, {{}}], "rows": [{{"w": true}}, {{"v": {value}}}]}}"#
                )
            };
            assert_eq!(retyped(&schema, &text(answer)), Some(text(expected)));
        }
    }

    #[test]
    fn a_value_that_its_field_cannot_take_is_noticed() {
        let schema = json!({"prefixItems": [{"type": "string"}, {"type": "integer"}]});
        assert!(retyped(&schema, r##"["@", "#"]"##).is_some());
        assert_eq!(retyped(&schema, r##"["#", "@"]"##), None);
    }

    #[test]
    fn the_other_fields_decide_which_alternative_types_a_value() {
        let branch = |kind: &str, to: &str, note: &str| {
            let fields =
                json!({"kind": {"const": kind}, "to": {"type": to}, "note": {"type": note}});
            json!({"properties": fields})
        };
        let sms = branch("sms", "integer", "string");
        let mail = branch("mail", "string", "integer");
        let is_sms = json!({"properties": {"kind": {"const": "sms"}}});
        for row in [
            json!({"anyOf": [sms, mail]}),
            json!({"oneOf": [mail, {"$ref": "#/$defs/sms"}]}),
            json!({"if": is_sms, "then": sms, "else": mail}),
        ] {
            let schema = json!({"items": row, "$defs": {"sms": sms}});
            let list = |rows: &str| format!("[{}]", [rows; 50].join(","));
            let answer =
                r##"{"to":"#","note":"7","kind":"sms"},{"kind":"mail","to":"#","note":"7"}"##;
            let expected = r#"{"to":13800138000,"note":"7","kind":"sms"},{"kind":"mail","to":"138 0013 8000","note":7}"#;
            assert_eq!(retyped(&schema, &list(answer)), Some(list(expected)));
        }
    }

    #[test]
    fn what_only_the_wider_schema_allows_is_checked_against_the_original() {
        let long = format!("{} @", "x".repeat(5000));
        for (field, value) in [
            (json!({"type": "integer", "minimum": 1}), "0"),
            (json!({"type": "integer", "multipleOf": 100}), "150"),
            (json!({"type": "string", "maxLength": 20}), long.as_str()),
            (json!({"type": "string", "format": "email"}), long.as_str()),
        ] {
            let schema = json!({"properties": {"v": field}});
            let answer = json!({"v": value}).to_string();
            assert_eq!(retyped(&schema, &answer), None, "{field}");
        }
    }

    #[test]
    fn labels_prose_and_what_cannot_be_checked_fail_no_answer() {
        let fields = json!({"n": {"type": "integer"}, "s": {"pattern": "^(?!x)"}});
        let schema = json!({"type": "object", "properties": fields});
        for (answer, expected) in [
            (r#"So: {"n":"7","s":"7"}."#, r#"So: {"n":7,"s":"7"}."#),
            (r#"{"n":true,"s":"7"}"#, r#"{"n":true,"s":"7"}"#),
            (r#"{"n":"7","s":"cu"#, r#"{"n":"7","s":"cu"#),
            (
                r#"{"n":"[mobileBBBBBBBBBBBB]","s":"7"}"#,
                r#"{"n":"[mobileBBBBBBBBBBBB]","s":"7"}"#,
            ),
        ] {
            assert_eq!(retyped(&schema, answer).as_deref(), Some(expected));
        }
    }
}
