//! Refuses fields of a request that would change its answer and that Izar does not support.
//!
//! If such a field were silently ignored, the answer would be wrong but look right.
//! `fields/table.rs` has a rule for each field that other servers document. Many clients send all
//! of their defaults, so whether a field is refused can depend on its value.
//!
//! Most requests have no such field and are parsed only once: parsing reports fields that it does
//! not know. Only if one of them may have to be refused, [`check`] scans the body again for values.

mod table;

use std::fmt;

use izar_gateway::body;
use izar_inference::error::Error;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_ignored::Path;

use super::Kind;

/// A field and its rule.
#[derive(Debug)]
struct Row {
    name: &'static str,
    rule: Rule,
}

#[derive(Debug)]
enum Rule {
    /// `parameters` reads it.
    Supported,
    /// It does not affect the answer.
    Ignored,
    /// Refused unless it is null or one of the `neutral` values. `detail` completes the error.
    Refused {
        neutral: &'static [Neutral],
        detail: &'static str,
    },
    /// An object, or an array of objects, whose fields have rules of their own.
    Within(&'static [Row]),
}

/// A value that does not change what Izar does anyway, usually the default.
#[derive(Debug, Clone, Copy)]
enum Neutral {
    No,
    Number(f64),
    Text(&'static str),
    /// An empty string, array or object.
    Empty,
    /// `["text"]`.
    Texts,
    /// A value that is neutral only in chats, because completions have another default.
    InChats(bool),
    /// A value that is neutral only in completions.
    InCompletions(bool),
}

const fn supported(name: &'static str) -> Row {
    Row {
        name,
        rule: Rule::Supported,
    }
}
const fn ignored(name: &'static str) -> Row {
    Row {
        name,
        rule: Rule::Ignored,
    }
}
const fn refused(name: &'static str, neutral: &'static [Neutral], detail: &'static str) -> Row {
    Row {
        name,
        rule: Rule::Refused { neutral, detail },
    }
}
const fn within(name: &'static str, rows: &'static [Row]) -> Row {
    Row {
        name,
        rule: Rule::Within(rows),
    }
}

impl Neutral {
    fn is(self, given: Given<'_>, kind: Kind) -> bool {
        match self {
            Neutral::No => given == Given::Bool(false),
            Neutral::Number(number) => given == Given::Number(number),
            Neutral::Text(text) => given == Given::Text(text),
            Neutral::Empty => matches!(given, Given::Empty | Given::Text("")),
            Neutral::Texts => given == Given::Texts,
            Neutral::InChats(default) => kind == Kind::Chat && given == Given::Bool(default),
            Neutral::InCompletions(default) => {
                kind == Kind::Completion && given == Given::Bool(default)
            }
        }
    }
}

/// The part of a value that decides whether it is neutral. The rest is skipped, because a parsed
/// value could need far more memory than the request has reserved.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Given<'a> {
    Bool(bool),
    Number(f64),
    Text(&'a str),
    /// An empty array or object.
    Empty,
    /// An array that only contains "text".
    Texts,
    Other,
}

/// Reads a value and returns whether it is null or neutral.
struct IsNeutral {
    neutral: &'static [Neutral],
    kind: Kind,
}

impl IsNeutral {
    fn has(&self, given: Given<'_>) -> bool {
        self.neutral
            .iter()
            .any(|neutral| neutral.is(given, self.kind))
    }
}

impl<'de> DeserializeSeed<'de> for IsNeutral {
    type Value = bool;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for IsNeutral {
    type Value = bool;
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }
    fn visit_unit<E: serde::de::Error>(self) -> Result<bool, E> {
        Ok(true)
    }
    fn visit_bool<E: serde::de::Error>(self, value: bool) -> Result<bool, E> {
        Ok(self.has(Given::Bool(value)))
    }
    fn visit_i64<E: serde::de::Error>(self, value: i64) -> Result<bool, E> {
        Ok(self.has(Given::Number(value as f64)))
    }
    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<bool, E> {
        Ok(self.has(Given::Number(value as f64)))
    }
    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<bool, E> {
        Ok(self.has(Given::Number(value)))
    }
    fn visit_str<E: serde::de::Error>(self, value: &str) -> Result<bool, E> {
        Ok(self.has(Given::Text(value)))
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<bool, A::Error> {
        let mut given = Given::Empty;
        let text = || IsNeutral {
            neutral: &[Neutral::Text("text")],
            kind: self.kind,
        };
        while given != Given::Other {
            match seq.next_element_seed(text())? {
                Some(true) => given = Given::Texts,
                Some(false) => given = Given::Other,
                None => return Ok(self.has(given)),
            }
        }
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok(self.has(given))
    }
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<bool, A::Error> {
        let mut given = Given::Empty;
        while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {
            given = Given::Other;
        }
        Ok(self.has(given))
    }
}

/// Whether an unknown field may have to be refused, depending on its value.
pub fn is_suspect(path: &Path<'_>) -> bool {
    matches!(rule(path), Some(Rule::Refused { .. }))
}

/// Finds the rule of a field by its path.
fn rule(path: &Path<'_>) -> Option<&'static Rule> {
    match path {
        Path::Map { parent, key } => {
            let rows = match parent {
                Path::Root => table::REQUEST,
                parent => match rule(parent)? {
                    Rule::Within(rows) => rows,
                    _ => return None,
                },
            };
            find(rows, key).map(|row| &row.rule)
        }
        // The elements of an array have the rule of the array.
        Path::Seq { parent, .. }
        | Path::Some { parent }
        | Path::NewtypeStruct { parent }
        | Path::NewtypeVariant { parent } => rule(parent),
        Path::Root => None,
    }
}

fn find(rows: &'static [Row], name: &str) -> Option<&'static Row> {
    let at = rows.binary_search_by(|row| row.name.cmp(name)).ok()?;
    Some(&rows[at])
}

/// Refuses a body with a field that would change the answer and that Izar does not support.
pub fn check(kind: Kind, json: &[u8]) -> Result<(), Error> {
    let found = match kind {
        Kind::Chat => body::parse::<Scanned<true>>(json)?.0,
        Kind::Completion => body::parse::<Scanned<false>>(json)?.0,
    };
    match found {
        Some(Found { path, detail }) => Err(Error::Unsupported {
            field: path,
            detail: detail.to_owned(),
        }),
        None => Ok(()),
    }
}

/// The first field that must be refused.
#[derive(Debug)]
struct Found {
    path: String,
    detail: &'static str,
}

impl Found {
    /// Prepends the field or the array index that contains the object.
    fn within(self, parent: impl fmt::Display) -> Self {
        let dot = if self.path.starts_with('[') { "" } else { "." };
        Self {
            path: format!("{parent}{dot}{}", self.path),
            ..self
        }
    }
}

/// The result of scanning a whole body, as a chat or as a completion.
struct Scanned<const CHAT: bool>(Option<Found>);

impl<'de, const CHAT: bool> Deserialize<'de> for Scanned<CHAT> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let kind = if CHAT { Kind::Chat } else { Kind::Completion };
        Scan {
            kind,
            rows: table::REQUEST,
        }
        .deserialize(deserializer)
        .map(Self)
    }
}

/// Scans a value for fields that must be refused. `rows` are the rules for its objects.
#[derive(Clone, Copy)]
struct Scan {
    kind: Kind,
    rows: &'static [Row],
}

impl<'de> DeserializeSeed<'de> for Scan {
    type Value = Option<Found>;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Scan {
    type Value = Option<Found>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(row) = map.next_key_seed(Name(self.rows))? {
            let new = match row {
                Some(Row {
                    name,
                    rule: Rule::Refused { neutral, detail },
                }) => {
                    let harmless = map.next_value_seed(IsNeutral {
                        neutral,
                        kind: self.kind,
                    })?;
                    (!harmless).then(|| Found {
                        path: (*name).to_owned(),
                        detail,
                    })
                }
                Some(Row {
                    name,
                    rule: Rule::Within(rows),
                }) => {
                    let inner = map.next_value_seed(Self { rows, ..self })?;
                    inner.map(|inner| inner.within(name))
                }
                Some(Row {
                    rule: Rule::Supported | Rule::Ignored,
                    ..
                })
                | None => {
                    map.next_value::<IgnoredAny>()?;
                    None
                }
            };
            found = found.or(new);
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        let (mut found, mut index) = (None, 0);
        while let Some(inner) = seq.next_element_seed(self)? {
            found = found.or_else(|| inner.map(|inner| inner.within(format_args!("[{index}]"))));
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

/// Reads the name of a field and finds its row, without copying the name.
struct Name(&'static [Row]);

impl<'de> DeserializeSeed<'de> for Name {
    type Value = Option<&'static Row>;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Name {
    type Value = Option<&'static Row>;
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }
    fn visit_str<E: serde::de::Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(find(self.0, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openai::{Chat, Completions};
    use crate::openapi::Shape;

    fn refuses(kind: Kind, body: &str) -> Option<String> {
        check(kind, body.as_bytes()).err().map(|error| {
            assert_eq!(error.row().code, "unsupported_parameter", "{body}: {error}");
            let field = error.field().expect("it names the field").to_owned();
            assert!(error.to_string().contains(&field), "{body}: {error}");
            field
        })
    }

    fn each_row(rows: &'static [Row], see: &mut impl FnMut(&'static Row)) {
        for row in rows {
            see(row);
            if let Rule::Within(rows) = row.rule {
                each_row(rows, see);
            }
        }
    }

    #[test]
    fn every_table_is_sorted_by_name() {
        let sorted = |rows: &[Row]| rows.windows(2).all(|pair| pair[0].name < pair[1].name);
        assert!(sorted(table::REQUEST));
        each_row(table::REQUEST, &mut |row| {
            assert!(
                !matches!(row.rule, Rule::Within(rows) if !sorted(rows)),
                "{row:?}"
            )
        });
    }

    #[test]
    fn the_documentation_lists_every_refused_and_ignored_field() {
        let document = include_str!("../../../../docs/requests.md");
        let (_, lists) = document.split_once("## Ignored").expect("a section");
        let (ignored, refused) = lists.split_once("## Refused").expect("a section");
        each_row(table::REQUEST, &mut |row| {
            let section = match row.rule {
                Rule::Ignored => ignored,
                Rule::Refused { .. } => refused,
                _ => return,
            };
            assert!(
                section.contains(&format!("`{}`", row.name)),
                "docs/requests.md lacks `{}`",
                row.name
            );
        });
    }

    /// Compares the fields that a type reads with the rules for them.
    fn check_read(rows: &'static [Row], shape: &Shape, path: &str) {
        let Some(fields) = &shape.object else {
            return;
        };
        for row in rows {
            let is_read = matches!(row.rule, Rule::Supported | Rule::Within(_));
            let (name, field) = (row.name, fields.get(row.name));
            assert_eq!(field.is_some(), is_read, "{path}{name}: {:?}", row.rule);
            if let (Rule::Within(rows), Some(field)) = (&row.rule, field) {
                let element = field.array.as_deref().unwrap_or(field);
                check_read(rows, element, &format!("{path}{name}."));
            }
        }
        for name in fields.keys() {
            assert!(find(rows, name).is_some(), "{path}{name} has no rule");
        }
    }

    #[test]
    fn every_field_that_is_read_is_supported_and_the_other_way_round() {
        for shape in [Chat::body(), Completions::body()] {
            let mut shape = shape;
            // Each of the two ignores the other's prompt, but knows its name.
            let messages = Chat::body().object.unwrap().remove("messages");
            let fields = shape.object.as_mut().unwrap();
            fields.insert("messages".to_owned(), messages.unwrap());
            check_read(table::REQUEST, &shape, "");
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
            assert_eq!(refuses(Kind::Chat, body).as_deref(), Some(field), "{body}");
        }
        assert_eq!(
            refuses(Kind::Completion, r#"{"add_special_tokens": false}"#).as_deref(),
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
                refuses(Kind::Chat, &format!(r#"{{"functions": {functions}}}"#)).as_deref(),
                Some("functions"),
                "{functions}"
            );
        }
        assert_eq!(
            refuses(Kind::Chat, r#"{"modalities": ["text", "audio"]}"#).as_deref(),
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
            assert_eq!(refuses(Kind::Chat, body), None, "{body}");
        }
        assert_eq!(
            refuses(Kind::Completion, r#"{"add_special_tokens": true}"#),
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
            assert_eq!(refuses(Kind::Chat, body), None, "{body}");
        }
    }
}
