//! Refuses fields of a request that would change its answer and that Izar does not support.
//!
//! If such a field were silently ignored, the answer would be wrong but look right.
//! `fields/table.rs` has a rule for each field that other servers document. Many clients send all
//! of their defaults, so whether a field is refused can depend on its value.
//!
//! Most requests have no such field and are parsed only once: parsing reports fields that it does
//! not know. Only if one of them may have to be refused, [`refuse_unsupported`] scans the body again for values.

mod table;

use std::fmt;

use izar_gateway::body;
use izar_inference::error::Error;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_ignored::Path;

use super::CompletionKind;

/// A field and its rule.
#[derive(Debug)]
struct FieldRuleEntry {
    name: &'static str,
    rule: FieldRule,
}

#[derive(Debug)]
enum FieldRule {
    /// `parameters` reads it.
    Supported,
    /// It does not affect the answer.
    Ignored,
    /// Refused unless it is null or one of the `neutral` values. `detail` completes the error.
    Refused {
        neutral: &'static [NeutralValue],
        detail: &'static str,
    },
    /// An object, or an array of objects, whose fields have rules of their own.
    Nested(&'static [FieldRuleEntry]),
}

/// A value that does not change what Izar does anyway, usually the default.
#[derive(Debug, Clone, Copy)]
enum NeutralValue {
    False,
    Number(f64),
    Text(&'static str),
    /// An empty string, array or object.
    Empty,
    /// `["text"]`.
    TextOnlyArray,
    /// A value that is neutral only in chats, because completions have another default.
    InChats(bool),
    /// A value that is neutral only in completions.
    InCompletions(bool),
}

const fn supported(name: &'static str) -> FieldRuleEntry {
    FieldRuleEntry {
        name,
        rule: FieldRule::Supported,
    }
}
const fn ignored(name: &'static str) -> FieldRuleEntry {
    FieldRuleEntry {
        name,
        rule: FieldRule::Ignored,
    }
}
const fn refused(
    name: &'static str,
    neutral: &'static [NeutralValue],
    detail: &'static str,
) -> FieldRuleEntry {
    FieldRuleEntry {
        name,
        rule: FieldRule::Refused { neutral, detail },
    }
}
const fn nested(name: &'static str, entries: &'static [FieldRuleEntry]) -> FieldRuleEntry {
    FieldRuleEntry {
        name,
        rule: FieldRule::Nested(entries),
    }
}

impl NeutralValue {
    fn matches(self, summary: NeutralityCheckValue<'_>, kind: CompletionKind) -> bool {
        match self {
            NeutralValue::False => summary == NeutralityCheckValue::Bool(false),
            NeutralValue::Number(number) => summary == NeutralityCheckValue::Number(number),
            NeutralValue::Text(text) => summary == NeutralityCheckValue::Text(text),
            NeutralValue::Empty => matches!(
                summary,
                NeutralityCheckValue::Empty | NeutralityCheckValue::Text("")
            ),
            NeutralValue::TextOnlyArray => summary == NeutralityCheckValue::TextOnlyArray,
            NeutralValue::InChats(default) => {
                kind == CompletionKind::Chat && summary == NeutralityCheckValue::Bool(default)
            }
            NeutralValue::InCompletions(default) => {
                kind == CompletionKind::Completion && summary == NeutralityCheckValue::Bool(default)
            }
        }
    }
}

/// The part of a value that decides whether it is neutral. The rest is skipped, because a parsed
/// value could need far more memory than the request has reserved.
#[derive(Debug, Clone, Copy, PartialEq)]
enum NeutralityCheckValue<'a> {
    Bool(bool),
    Number(f64),
    Text(&'a str),
    /// An empty array or object.
    Empty,
    /// An array that only contains "text".
    TextOnlyArray,
    Other,
}

/// Reads a value and returns whether it is null or neutral.
struct NeutralValueVisitor {
    neutral_values: &'static [NeutralValue],
    kind: CompletionKind,
}

impl NeutralValueVisitor {
    fn is_neutral(&self, summary: NeutralityCheckValue<'_>) -> bool {
        self.neutral_values
            .iter()
            .any(|neutral| neutral.matches(summary, self.kind))
    }
}

impl<'de> DeserializeSeed<'de> for NeutralValueVisitor {
    type Value = bool;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for NeutralValueVisitor {
    type Value = bool;
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }
    fn visit_unit<E: serde::de::Error>(self) -> Result<bool, E> {
        Ok(true)
    }
    fn visit_bool<E: serde::de::Error>(self, value: bool) -> Result<bool, E> {
        Ok(self.is_neutral(NeutralityCheckValue::Bool(value)))
    }
    fn visit_i64<E: serde::de::Error>(self, value: i64) -> Result<bool, E> {
        Ok(self.is_neutral(NeutralityCheckValue::Number(value as f64)))
    }
    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<bool, E> {
        Ok(self.is_neutral(NeutralityCheckValue::Number(value as f64)))
    }
    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<bool, E> {
        Ok(self.is_neutral(NeutralityCheckValue::Number(value)))
    }
    fn visit_str<E: serde::de::Error>(self, value: &str) -> Result<bool, E> {
        Ok(self.is_neutral(NeutralityCheckValue::Text(value)))
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<bool, A::Error> {
        let mut summary = NeutralityCheckValue::Empty;
        let text = || NeutralValueVisitor {
            neutral_values: &[NeutralValue::Text("text")],
            kind: self.kind,
        };
        while summary != NeutralityCheckValue::Other {
            match seq.next_element_seed(text())? {
                Some(true) => summary = NeutralityCheckValue::TextOnlyArray,
                Some(false) => summary = NeutralityCheckValue::Other,
                None => return Ok(self.is_neutral(summary)),
            }
        }
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok(self.is_neutral(summary))
    }
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<bool, A::Error> {
        let mut summary = NeutralityCheckValue::Empty;
        while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {
            summary = NeutralityCheckValue::Other;
        }
        Ok(self.is_neutral(summary))
    }
}

/// Whether an unknown field may have to be refused, depending on its value.
pub fn may_be_refused(path: &Path<'_>) -> bool {
    matches!(rule_for_path(path), Some(FieldRule::Refused { .. }))
}

/// Finds the rule of a field by its path.
fn rule_for_path(path: &Path<'_>) -> Option<&'static FieldRule> {
    match path {
        Path::Map { parent, key } => {
            let entries = match parent {
                Path::Root => table::REQUEST_FIELD_RULES,
                parent => match rule_for_path(parent)? {
                    FieldRule::Nested(entries) => entries,
                    _ => return None,
                },
            };
            find_entry(entries, key).map(|entry| &entry.rule)
        }
        // The elements of an array have the rule of the array.
        Path::Seq { parent, .. }
        | Path::Some { parent }
        | Path::NewtypeStruct { parent }
        | Path::NewtypeVariant { parent } => rule_for_path(parent),
        Path::Root => None,
    }
}

fn find_entry(entries: &'static [FieldRuleEntry], name: &str) -> Option<&'static FieldRuleEntry> {
    let at = entries
        .binary_search_by(|entry| entry.name.cmp(name))
        .ok()?;
    Some(&entries[at])
}

/// Refuses a body with a field that would change the answer and that Izar does not support.
pub fn refuse_unsupported(kind: CompletionKind, json: &[u8]) -> Result<(), Error> {
    let found = match kind {
        CompletionKind::Chat => body::parse_json::<UnsupportedFieldScan<true>>(json)?.0,
        CompletionKind::Completion => body::parse_json::<UnsupportedFieldScan<false>>(json)?.0,
    };
    match found {
        Some(UnsupportedField { path, detail }) => Err(Error::Unsupported {
            field: path,
            detail: detail.to_owned(),
        }),
        None => Ok(()),
    }
}

/// The first field that must be refused.
#[derive(Debug)]
struct UnsupportedField {
    path: String,
    detail: &'static str,
}

impl UnsupportedField {
    /// Prepends the field or the array index that contains the object.
    fn under_parent(self, parent: impl fmt::Display) -> Self {
        let dot = if self.path.starts_with('[') { "" } else { "." };
        Self {
            path: format!("{parent}{dot}{}", self.path),
            ..self
        }
    }
}

/// The result of scanning a whole body, as a chat or as a completion.
struct UnsupportedFieldScan<const CHAT: bool>(Option<UnsupportedField>);

impl<'de, const CHAT: bool> Deserialize<'de> for UnsupportedFieldScan<CHAT> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let kind = if CHAT {
            CompletionKind::Chat
        } else {
            CompletionKind::Completion
        };
        UnsupportedFieldVisitor {
            kind,
            entries: table::REQUEST_FIELD_RULES,
        }
        .deserialize(deserializer)
        .map(Self)
    }
}

/// Scans a value for fields that must be refused. `entries` are the rules for its objects.
#[derive(Clone, Copy)]
struct UnsupportedFieldVisitor {
    kind: CompletionKind,
    entries: &'static [FieldRuleEntry],
}

impl<'de> DeserializeSeed<'de> for UnsupportedFieldVisitor {
    type Value = Option<UnsupportedField>;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for UnsupportedFieldVisitor {
    type Value = Option<UnsupportedField>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(entry) = map.next_key_seed(FieldNameVisitor(self.entries))? {
            let unsupported = match entry {
                Some(FieldRuleEntry {
                    name,
                    rule:
                        FieldRule::Refused {
                            neutral: neutral_values,
                            detail,
                        },
                }) => {
                    let is_neutral = map.next_value_seed(NeutralValueVisitor {
                        neutral_values,
                        kind: self.kind,
                    })?;
                    (!is_neutral).then(|| UnsupportedField {
                        path: (*name).to_owned(),
                        detail,
                    })
                }
                Some(FieldRuleEntry {
                    name,
                    rule: FieldRule::Nested(entries),
                }) => {
                    let inner = map.next_value_seed(Self { entries, ..self })?;
                    inner.map(|inner| inner.under_parent(name))
                }
                Some(FieldRuleEntry {
                    rule: FieldRule::Supported | FieldRule::Ignored,
                    ..
                })
                | None => {
                    map.next_value::<IgnoredAny>()?;
                    None
                }
            };
            found = found.or(unsupported);
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        let mut index = 0;
        while let Some(inner) = seq.next_element_seed(self)? {
            found =
                found.or_else(|| inner.map(|inner| inner.under_parent(format_args!("[{index}]"))));
            index += 1;
        }
        Ok(found)
    }

    // `parameters` reports values of the wrong type.
    fn visit_unit<E: serde::de::Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_bool<E: serde::de::Error>(self, _: bool) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_i64<E: serde::de::Error>(self, _: i64) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_u64<E: serde::de::Error>(self, _: u64) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_f64<E: serde::de::Error>(self, _: f64) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_str<E: serde::de::Error>(self, _: &str) -> Result<Self::Value, E> {
        Ok(None)
    }
}

/// Reads the name of a field and finds its entry, without copying the name.
struct FieldNameVisitor(&'static [FieldRuleEntry]);

impl<'de> DeserializeSeed<'de> for FieldNameVisitor {
    type Value = Option<&'static FieldRuleEntry>;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldNameVisitor {
    type Value = Option<&'static FieldRuleEntry>;
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }
    fn visit_str<E: serde::de::Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(find_entry(self.0, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openai::{OpenAiChatDialect, OpenAiCompletionsDialect};
    use crate::openapi::OpenApiFieldTypes;

    fn refuses(kind: CompletionKind, body: &str) -> Option<String> {
        refuse_unsupported(kind, body.as_bytes())
            .err()
            .map(|error| {
                assert_eq!(
                    error.http_spec().code,
                    "unsupported_parameter",
                    "{body}: {error}"
                );
                let field = error.field().expect("it names the field").to_owned();
                assert!(error.to_string().contains(&field), "{body}: {error}");
                field
            })
    }

    fn each_row(entries: &'static [FieldRuleEntry], see: &mut impl FnMut(&'static FieldRuleEntry)) {
        for entry in entries {
            see(entry);
            if let FieldRule::Nested(entries) = entry.rule {
                each_row(entries, see);
            }
        }
    }

    #[test]
    fn every_table_is_sorted_by_name() {
        let sorted =
            |entries: &[FieldRuleEntry]| entries.windows(2).all(|pair| pair[0].name < pair[1].name);
        assert!(sorted(table::REQUEST_FIELD_RULES));
        each_row(table::REQUEST_FIELD_RULES, &mut |entry| {
            assert!(
                !matches!(entry.rule, FieldRule::Nested(entries) if !sorted(entries)),
                "{entry:?}"
            )
        });
    }

    #[test]
    fn the_documentation_lists_every_refused_and_ignored_field() {
        let document = include_str!("../../../../docs/requests.md");
        let (_, lists) = document.split_once("## Ignored").expect("a section");
        let (ignored, refused) = lists.split_once("## Refused").expect("a section");
        each_row(table::REQUEST_FIELD_RULES, &mut |entry| {
            let section = match entry.rule {
                FieldRule::Ignored => ignored,
                FieldRule::Refused { .. } => refused,
                _ => return,
            };
            assert!(
                section.contains(&format!("`{}`", entry.name)),
                "docs/requests.md lacks `{}`",
                entry.name
            );
        });
    }

    /// Compares the fields that a type reads with the rules for them.
    fn check_read(entries: &'static [FieldRuleEntry], shape: &OpenApiFieldTypes, path: &str) {
        let Some(fields) = &shape.object else {
            return;
        };
        for entry in entries {
            let is_read = matches!(entry.rule, FieldRule::Supported | FieldRule::Nested(_));
            let name = entry.name;
            let field = fields.get(entry.name);
            assert_eq!(field.is_some(), is_read, "{path}{name}: {:?}", entry.rule);
            if let (FieldRule::Nested(entries), Some(field)) = (&entry.rule, field) {
                let element = field.array.as_deref().unwrap_or(field);
                check_read(entries, element, &format!("{path}{name}."));
            }
        }
        for name in fields.keys() {
            assert!(
                find_entry(entries, name).is_some(),
                "{path}{name} has no rule"
            );
        }
    }

    #[test]
    fn every_field_that_is_read_is_supported_and_the_other_way_round() {
        for shape in [
            OpenAiChatDialect::body_shape(),
            OpenAiCompletionsDialect::body_shape(),
        ] {
            let mut shape = shape;
            // Each of the two ignores the other's prompt, but knows its name.
            let messages = OpenAiChatDialect::body_shape()
                .object
                .unwrap()
                .remove("messages");
            let fields = shape.object.as_mut().unwrap();
            fields.insert("messages".to_owned(), messages.unwrap());
            check_read(table::REQUEST_FIELD_RULES, &shape, "");
        }
    }

    #[test]
    fn a_field_that_would_change_the_answer_is_refused_with_its_path() {
        for (body, field) in [
            (r#"{"documents": [{}]}"#, "documents"),
            (r#"{"logits_processors": ["a"]}"#, "logits_processors"),
            (r#"{"functions": [{"name": "f"}]}"#, "functions"),
            (
                r#"{"structured_outputs": {"structural_tag": "a"}}"#,
                "structured_outputs.structural_tag",
            ),
            (r#"{"stop_regex": "a"}"#, "stop_regex"),
            (r#"{"mirostat": 2}"#, "mirostat"),
            (r#"{"web_search_options": {}}"#, "web_search_options"),
            (
                r#"{"response_format": {"type": "json_object", "triggers": ["a"]}}"#,
                "response_format.triggers",
            ),
            (
                r#"{"messages": [{"role": "user"}, {"role": "assistant", "audio": {}}]}"#,
                "messages[1].audio",
            ),
            (
                r#"{"messages": [{"function_call": {"name": "f"}}], "lora": "a"}"#,
                "messages[0].function_call",
            ),
            (r#"{"add_special_tokens": true}"#, "add_special_tokens"),
        ] {
            assert_eq!(
                refuses(CompletionKind::Chat, body).as_deref(),
                Some(field),
                "{body}"
            );
        }
        assert_eq!(
            refuses(
                CompletionKind::Completion,
                r#"{"add_special_tokens": false}"#
            )
            .as_deref(),
            Some("add_special_tokens")
        );
    }

    #[test]
    fn the_contents_of_refused_fields_are_not_parsed() {
        // Parsing this number would fail.
        for functions in [
            r#"[{"": 1e999}]"#,
            r#"{"a": [1e999]}"#,
            r#"["text", {}, 1e999]"#,
        ] {
            assert_eq!(
                refuses(
                    CompletionKind::Chat,
                    &format!(r#"{{"functions": {functions}}}"#)
                )
                .as_deref(),
                Some("functions"),
                "{functions}"
            );
        }
        assert_eq!(
            refuses(CompletionKind::Chat, r#"{"modalities": ["text", "audio"]}"#).as_deref(),
            Some("modalities")
        );
    }

    #[test]
    fn defaults_that_clients_send_are_accepted() {
        let vllm = r#"{"min_tokens": 0, "skip_special_tokens": true, "best_of": 1, "continue_final_message": false,
            "add_generation_prompt": true, "use_beam_search": false, "length_penalty": 1.0, "stop_token_ids": [],
            "bad_words": [], "truncate_prompt_tokens": -1, "include_stop_str_in_output": false, "echo": false,
            "spaces_between_special_tokens": true, "add_special_tokens": false, "guided_json": null}"#;
        let openai = r#"{"reasoning_effort": null, "tools": [], "tool_choice": "auto", "modalities": ["text"], "user": "u",
            "store": true, "metadata": {"a": 1}, "verbosity": "medium", "parallel_tool_calls": true, "unheard_of": 1,
            "messages": [{"role": "user", "content": "a", "name": "n", "prefix": false, "tool_calls": []}],
            "response_format": {"type": "text"}, "stream_options": null}"#;
        let llama = r#"{"repeat_penalty": 1, "typical_p": 1.0, "mirostat": 0, "mirostat_tau": 5.0, "n_predict": -1,
            "cache_prompt": true, "grammar": "", "dry_multiplier": 0.0, "dry_base": 1.75, "xtc_probability": 0,
            "samplers": null, "json_schema": {}, "n_probs": 0}"#;
        // Sent by load generators and editors.
        let others = r#"{"stream_options": {"include_usage": true, "continuous_usage_stats": true},
            "prediction": {"type": "content", "content": "fn main() {}"}}"#;
        for body in [vllm, openai, llama, others] {
            assert_eq!(refuses(CompletionKind::Chat, body), None, "{body}");
        }
        assert_eq!(
            refuses(
                CompletionKind::Completion,
                r#"{"add_special_tokens": true}"#
            ),
            None
        );
    }

    #[test]
    fn values_of_the_wrong_type_are_not_reported_here() {
        for body in [
            r#"{"messages": "hi"}"#,
            r#"{"messages": [1, null, "a", 1.5, true, -1, [[]]]}"#,
            r#"{"stream_options": 5}"#,
        ] {
            assert_eq!(refuses(CompletionKind::Chat, body), None, "{body}");
        }
    }
}
