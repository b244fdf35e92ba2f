//! What an administrator's act has changed, field by field.

use std::fmt;

use izar_state::audit::acts::AdminCallAuditRecord;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The limits for the differences of one act, and for the characters of a name or value. The act's record has
/// everything.
const MAX_FIELD_CHANGES_PER_ADMIN_ACT: usize = 24;
const MAX_EXCERPT_CHARS: usize = 100;

/// A field that has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditedFieldChange {
    /// Such as `engine.max_batch`; empty for the whole thing.
    pub field: String,
    /// In JSON, cut after 100 characters; `None` if it was not set. What is created or removed has only its name.
    pub before: Option<String>,
    pub after: Option<String>,
}

/// Compares an act's subject before and after.
pub fn of_act(act: &AdminCallAuditRecord) -> Vec<AuditedFieldChange> {
    between(&act.before, &act.after)
}

/// Such as `engine.max_batch 16 -> 1, replicas 1 -> 2`.
pub fn describe_differences(differences: &[AuditedFieldChange]) -> String {
    let texts: Vec<String> = differences.iter().map(ToString::to_string).collect();
    texts.join(", ")
}

impl fmt::Display for AuditedFieldChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [before, after] =
            [&self.before, &self.after].map(|value| value.as_deref().unwrap_or("null"));
        match self.field.as_str() {
            "" if self.before.is_none() => write!(f, "created {after}"),
            "" if self.after.is_none() => write!(f, "removed"),
            "" => write!(f, "{before} -> {after}"),
            field => write!(f, "{field} {before} -> {after}"),
        }
    }
}

fn between(before: &Value, after: &Value) -> Vec<AuditedFieldChange> {
    let before = &make_readable(before);
    let after = &make_readable(after);
    let mut differences = Vec::new();
    match (before, after) {
        (Value::Null, _) | (_, Value::Null) => compare(
            "",
            &subject_name(before),
            &subject_name(after),
            &mut differences,
        ),
        _ => compare("", before, after, &mut differences),
    }
    differences.truncate(MAX_FIELD_CHANGES_PER_ADMIN_ACT);
    differences
}

/// Rewrites the stored fields that would mislead a reader.
fn make_readable(subject: &Value) -> Value {
    let mut subject = subject.clone();
    if let Some(fields) = subject.as_object_mut() {
        // It only repeats some of a route's models.
        fields.retain(|name, _| name != "also_hosted");
        // A new permission for a provider would read like a denial: `access.documents null -> false`.
        if let Some(access) = fields.get_mut("access") {
            let words = match access["documents"].as_bool() {
                _ if access.is_null() => "not allowed",
                Some(true) => "allowed, with documents",
                _ => "allowed, without documents",
            };
            *access = match access["real_numbers"].as_bool() {
                Some(true) => format!("{words}, with real numbers").into(),
                _ => words.into(),
            };
        }
    }
    subject
}

/// A subject's name, or else its fields that are set.
fn subject_name(value: &Value) -> Value {
    let mut name = value
        .get("id")
        .or(value.get("name"))
        .unwrap_or(value)
        .clone();
    if let Some(fields) = name.as_object_mut() {
        fields.retain(|_, field| !field.is_null() && !field.as_array().is_some_and(Vec::is_empty));
    }
    name
}

fn compare(field: &str, before: &Value, after: &Value, differences: &mut Vec<AuditedFieldChange>) {
    let path_of = |name: &str| match field {
        "" => name.to_owned(),
        _ => format!("{field}.{name}"),
    };
    let is_created_or_removed = field.is_empty() && (before.is_null() || after.is_null());
    match (before, after) {
        _ if before == after => {}
        (Value::Object(_) | Value::Null, Value::Object(_) | Value::Null)
            if !is_created_or_removed =>
        {
            let dropped = keys(before).filter(|key| after.get(key).is_none());
            for key in keys(after).chain(dropped) {
                compare(&path_of(key), &before[key], &after[key], differences);
            }
        }
        // The targets of a route.
        (Value::Array(old), Value::Array(new))
            if let (Some(old), Some(new)) = (target_weights(old), target_weights(new))
                && old != new =>
        {
            compare(field, &old, &new, differences)
        }
        _ => {
            let [before, after] =
                [before, after].map(|value| (!value.is_null()).then(|| value.to_string()));
            let skipped = match (&before, &after) {
                (Some(before), Some(after)) => skipped_prefix_chars(before, after),
                _ => 0,
            };
            differences.push(AuditedFieldChange {
                field: excerpt(field, 0),
                before: before.map(|text| excerpt(&text, skipped)),
                after: after.map(|text| excerpt(&text, skipped)),
            });
        }
    }
}

fn keys(value: &Value) -> impl Iterator<Item = &str> {
    let fields = value.as_object().into_iter().flatten();
    fields.map(|(key, _)| key.as_str())
}

/// Turns targets into an object of their weights.
fn target_weights(targets: &[Value]) -> Option<Value> {
    let each = targets.iter();
    each.map(|target| {
        Some((
            target["deployment"].as_str()?,
            target.get("weight")?.clone(),
        ))
    })
    .collect()
}

/// How many characters to leave out, so that the excerpts of two long texts show where they differ.
fn skipped_prefix_chars(before: &str, after: &str) -> usize {
    let same = before
        .chars()
        .zip(after.chars())
        .take_while(|(a, b)| a == b);
    if before.len().max(after.len()) > MAX_EXCERPT_CHARS {
        same.count().saturating_sub(MAX_EXCERPT_CHARS / 2)
    } else {
        0
    }
}

fn excerpt(text: &str, skipped: usize) -> String {
    let mut rest = text.chars().skip(skipped);
    let shown: String = rest.by_ref().take(MAX_EXCERPT_CHARS).collect();
    let [start, end] =
        [skipped > 0, rest.next().is_some()].map(|is_cut| if is_cut { "…" } else { "" });
    format!("{start}{shown}{end}").replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_that_are_changed_added_or_dropped_are_named() {
        let route = |weight: u32| json!({"targets": [{"deployment": "new", "weight": weight}]});
        for (before, after, words) in [
            (
                json!({"a": {"b": 16}}),
                json!({"a": {"b": 1}}),
                "a.b 16 -> 1",
            ),
            (json!({"a": 1}), json!({"b": 2}), "b null -> 2, a 1 -> null"),
            (json!({"a": {"b": 1}}), json!({"a": null}), "a.b 1 -> null"),
            (json!(null), json!({"id": "x", "a": 1}), "created \"x\""),
            (
                json!(null),
                json!({"a": 1, "b": null, "c": []}),
                "created {\"a\":1}",
            ),
            (route(1), json!(null), "removed"),
            (route(5), route(50), "targets.new 5 -> 50"),
            (route(5), route(5), ""),
            (
                json!(null),
                json!({"a": 1, "also_hosted": ["far/m"]}),
                r#"created {"a":1}"#,
            ),
            (
                json!({"access": null}),
                json!({"access": {"documents": false}}),
                r#"access "not allowed" -> "allowed, without documents""#,
            ),
        ] {
            assert_eq!(describe_differences(&between(&before, &after)), words);
        }
    }

    #[test]
    fn long_values_are_cut_around_their_difference() {
        let with = |word: &str| json!(format!("{0}{word}{0}", "字".repeat(500)));
        let words = describe_differences(&between(&with("old"), &with("new")));
        assert!(words.contains("old") && words.contains("new"), "{words}");
        assert!(words.chars().count() < 3 * MAX_EXCERPT_CHARS);
    }
}
