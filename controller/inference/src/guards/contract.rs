//! LiteLLM's generic guardrail API: what a guard is sent, and how its reply changes that. Pure.
//!
//! Source: `generic_guardrail_api.py` in LiteLLM 1.115.1. That lets a reply without a known `action` pass;
//! here it is no verdict. Errors never quote a reply, because that may quote the prompt.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use anyhow::{Context, bail, ensure};
use izar_common::chat::{Role, Tool, ToolCall};
use izar_common::id::TurnId;
use izar_common::key_text::redact;
use izar_state::filter::Side;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::body_size::json_bytes;

/// How many characters of a guard's reason a client gets.
const REASON_CHARS: usize = 500;

/// About what a text or a call takes as a JSON value, besides its letters.
const ITEM_BYTES: usize = 128;

/// What a guard sees and may change, borrowed from a request or an answer.
#[derive(Default)]
pub struct Content<'a> {
    /// None is empty.
    pub texts: Vec<&'a mut String>,
    calls: Vec<&'a mut ToolCall>,
    pub tools: Option<&'a mut Vec<Tool>>,
    messages: Vec<Row<'a>>,
}

/// A message, by the places of its texts and calls.
struct Row<'a> {
    role: Role,
    call_id: Option<&'a str>,
    texts: Range<usize>,
    calls: Range<usize>,
}

/// A reply with a known `action`.
pub struct Reply(Value);

/// What a guard has made of some texts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    /// It intervened, but returned everything as it was sent.
    Flagged,
    Changed,
    /// The reason may quote the texts, so it is never recorded or logged.
    Blocked {
        reason: String,
    },
    /// It gave no verdict, and the project fails open.
    Skipped,
}

/// The fields of a check that do not depend on its content.
pub fn envelope(side: Side, turn: TurnId) -> Value {
    let kind = if side == Side::Input {
        "request"
    } else {
        "response"
    };
    json!({
        "input_type": kind, "litellm_call_id": turn.to_string(), "litellm_trace_id": turn.to_string(),
        "request_data": {}, "model": null, "images": null, "request_headers": null, "litellm_version": null,
    })
}

impl<'a> Content<'a> {
    pub fn of(texts: Vec<&'a mut String>) -> Self {
        let mut content = Self::default();
        content.add(texts, &mut []);
        content
    }

    /// Adds texts and calls that belong to no message.
    pub fn add(
        &mut self,
        texts: impl IntoIterator<Item = &'a mut String>,
        calls: &'a mut [ToolCall],
    ) {
        self.texts
            .extend(texts.into_iter().filter(|text| !text.is_empty()));
        self.calls.extend(calls);
    }

    pub fn add_message(
        &mut self,
        role: Role,
        call_id: Option<&'a str>,
        texts: impl IntoIterator<Item = &'a mut String>,
        calls: &'a mut [ToolCall],
    ) {
        let (first_text, first_call) = (self.texts.len(), self.calls.len());
        self.add(texts, calls);
        self.messages.push(Row {
            role,
            call_id,
            texts: first_text..self.texts.len(),
            calls: first_call..self.calls.len(),
        });
    }

    /// Its texts, and the names and arguments of its calls.
    pub(super) fn strings(&mut self) -> Vec<&mut String> {
        let texts = self.texts.iter_mut().map(|text| &mut **text);
        let calls = self.calls.iter_mut();
        texts
            .chain(calls.flat_map(|call| [&mut call.name, &mut call.arguments]))
            .collect()
    }

    /// About how much memory a copy takes; 0 if there is nothing to check.
    pub(super) fn bytes(&self) -> usize {
        let texts = self.texts.iter().map(|text| text.len());
        let calls = self.calls.iter().map(|call| call.arguments.len());
        let items = texts.chain(calls).chain(self.definitions().map(json_bytes));
        items.map(|bytes| bytes + ITEM_BYTES).sum::<usize>() + self.messages.len() * ITEM_BYTES
    }

    /// The body of a check. Keys that a user has pasted are taken out.
    pub(super) fn write(&self, mut envelope: Value) -> Vec<u8> {
        let listed = |items: Vec<Value>| Value::from(Some(items).filter(|items| !items.is_empty()));
        envelope["texts"] = json!(self.texts);
        envelope["tool_calls"] = listed(write_calls(&self.calls));
        envelope["tools"] = listed(self.definitions().cloned().collect());
        envelope["structured_messages"] = listed(
            self.messages
                .iter()
                .map(|row| self.write_message(row))
                .collect(),
        );
        for text in strings(&mut envelope) {
            if let Cow::Owned(redacted) = redact(text) {
                *text = redacted;
            }
        }
        envelope.to_string().into_bytes()
    }

    fn write_message(&self, row: &Row<'_>) -> Value {
        let content = match &self.texts[row.texts.clone()] {
            [] => json!(""),
            [text] => json!(text),
            parts => parts
                .iter()
                .map(|text| json!({"type": "text", "text": text}))
                .collect(),
        };
        let mut message = json!({"role": row.role, "content": content});
        if row.role == Role::Tool {
            message["tool_call_id"] = row.call_id.unwrap_or_default().into();
        }
        if !row.calls.is_empty() {
            message["tool_calls"] = write_calls(&self.calls[row.calls.clone()]).into();
        }
        message
    }

    fn definitions(&self) -> impl Iterator<Item = &Value> {
        let tools = self.tools.as_deref().into_iter().flatten();
        tools.map(|tool| &tool.definition)
    }
}

impl Reply {
    pub fn read(json: &[u8]) -> anyhow::Result<Self> {
        let reply: Value = serde_json::from_slice(json)
            .ok()
            .context("its reply is not JSON")?;
        match reply["action"].as_str() {
            Some("NONE" | "BLOCKED" | "GUARDRAIL_INTERVENED") => Ok(Self(reply)),
            _ => bail!("its reply has no `action` of NONE, BLOCKED or GUARDRAIL_INTERVENED"),
        }
    }

    /// Makes the reply's changes, also if its action is `NONE`. After an error, the content must not be used.
    pub fn apply(&self, content: &mut Content<'_>) -> anyhow::Result<Verdict> {
        let reply = &self.0;
        if reply["action"] == "BLOCKED" {
            let reason = reply["blocked_reason"].as_str().unwrap_or_default();
            let reason = format!("{reason:.REASON_CHARS$}").replace(char::is_control, " ");
            return Ok(Verdict::Blocked { reason });
        }
        let (texts, calls) = (list(reply, "texts")?, list(reply, "tool_calls")?);
        let (tools, messages) = (list(reply, "tools")?, list(reply, "structured_messages")?);
        let is_bare = [texts, calls, tools, messages]
            .iter()
            .all(|list| list.is_empty());
        ensure!(
            reply["action"] == "NONE" || !is_bare,
            "it intervened, but returned no `texts`"
        );

        let mut changes = Changes::default();
        if !texts.is_empty() {
            changes.note_texts(content, 0..content.texts.len(), texts.iter().collect())?;
        }
        if !calls.is_empty() {
            changes.note_calls(content, 0..content.calls.len(), calls)?;
        }
        if !messages.is_empty() {
            changes.note_messages(content, messages)?;
        }
        let has_new_tools = !tools.is_empty() && !content.definitions().eq(tools);
        if has_new_tools {
            replace_tools(content, tools).context("it returned `tools` that it was not sent")?;
        }
        Ok(match changes.make(content) || has_new_tools {
            true => Verdict::Changed,
            false if reply["action"] == "NONE" => Verdict::Passed,
            false => Verdict::Flagged,
        })
    }
}

/// Where a reply differs from what was sent: texts, and the names and arguments of calls, by their places.
#[derive(Default)]
struct Changes<'r> {
    texts: BTreeMap<usize, &'r str>,
    calls: BTreeMap<usize, (&'r str, &'r str)>,
}

impl<'r> Changes<'r> {
    fn note_texts(
        &mut self,
        content: &Content<'_>,
        places: Range<usize>,
        returned: Vec<&'r Value>,
    ) -> anyhow::Result<()> {
        check_count("texts", returned.len(), places.len())?;
        for (at, text) in places.zip(returned) {
            let text = text
                .as_str()
                .context("it returned a text that is no string")?;
            if text != redact(content.texts[at].as_str()) {
                note_once(&mut self.texts, at, text, "texts")?;
            }
        }
        Ok(())
    }

    fn note_calls(
        &mut self,
        content: &Content<'_>,
        places: Range<usize>,
        returned: &'r [Value],
    ) -> anyhow::Result<()> {
        check_count("tool calls", returned.len(), places.len())?;
        let is_json = |text: &str| serde_json::from_str::<IgnoredAny>(text).is_ok();
        for (at, call) in places.zip(returned) {
            let (sent, function) = (&content.calls[at], &call["function"]);
            let name = function["name"].as_str().filter(|name| !name.is_empty());
            let (name, arguments) = name
                .zip(function["arguments"].as_str())
                .context("it returned a tool call without `name` or `arguments`")?;
            ensure!(
                is_json(arguments) || !is_json(&sent.arguments),
                "it returned `arguments` that are not JSON"
            );
            check_id(&call["id"], &sent.id)?;
            if name != sent.name || arguments != redact(&sent.arguments) {
                note_once(&mut self.calls, at, (name, arguments), "tool_calls")?;
            }
        }
        Ok(())
    }

    fn note_messages(
        &mut self,
        content: &Content<'_>,
        returned: &'r [Value],
    ) -> anyhow::Result<()> {
        check_count("messages", returned.len(), content.messages.len())?;
        for (row, message) in content.messages.iter().zip(returned) {
            ensure!(
                message["role"] == json!(row.role),
                "it changed the role of a message"
            );
            check_id(&message["tool_call_id"], row.call_id.unwrap_or_default())?;
            let texts = match &message["content"] {
                Value::Array(parts) => parts.iter().map(|part| &part["text"]).collect(),
                text if row.texts.is_empty() && (text.is_null() || text == "") => Vec::new(),
                text => vec![text],
            };
            self.note_texts(content, row.texts.clone(), texts)?;
            self.note_calls(content, row.calls.clone(), list(message, "tool_calls")?)?;
        }
        Ok(())
    }

    /// Returns whether there were any.
    fn make(&self, content: &mut Content<'_>) -> bool {
        for (&at, &text) in &self.texts {
            *content.texts[at] = text.to_owned();
        }
        for (&at, &(name, arguments)) in &self.calls {
            content.calls[at].name = name.to_owned();
            content.calls[at].arguments = arguments.to_owned();
        }
        !self.texts.is_empty() || !self.calls.is_empty()
    }
}

/// A text or a call can come back twice. Choosing between two changes could undo the one that masks.
fn note_once<T: Copy + PartialEq>(
    changes: &mut BTreeMap<usize, T>,
    at: usize,
    new: T,
    field: &str,
) -> anyhow::Result<()> {
    ensure!(
        *changes.entry(at).or_insert(new) == new,
        "it made conflicting changes in `{field}` and `structured_messages`"
    );
    Ok(())
}

/// A guard may leave the id of a call out, but a change could not be made.
fn check_id(returned: &Value, sent: &str) -> anyhow::Result<()> {
    ensure!(
        returned.as_str().is_none_or(|id| id == redact(sent)),
        "it changed the id of a tool call"
    );
    Ok(())
}

/// A guard may change or drop tools. It may add none, because the client could not run that.
fn replace_tools(content: &mut Content<'_>, returned: &[Value]) -> Option<()> {
    let tools = content.tools.as_deref_mut()?;
    let mut names: HashSet<_> = tools.iter().map(|tool| tool.name.clone()).collect();
    let tool = |definition: &Value| {
        Some(Tool {
            name: names.take(definition["function"]["name"].as_str()?)?,
            definition: definition.clone(),
        })
    };
    *tools = returned.iter().map(tool).collect::<Option<_>>()?;
    Some(())
}

/// Every string in a value.
pub fn strings(value: &mut Value) -> Vec<&mut String> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(items) => items.iter_mut().flat_map(strings).collect(),
        Value::Object(fields) => fields.values_mut().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}

fn write_calls(calls: &[&mut ToolCall]) -> Vec<Value> {
    let write = |call: &&mut ToolCall| {
        let function = json!({"name": call.name, "arguments": call.arguments});
        json!({"id": call.id, "type": "function", "function": function})
    };
    calls.iter().map(write).collect()
}

fn list<'r>(object: &'r Value, field: &str) -> anyhow::Result<&'r [Value]> {
    match &object[field] {
        Value::Null => Ok(&[]),
        Value::Array(items) => Ok(items),
        _ => bail!("it returned `{field}` that are no list"),
    }
}

fn check_count(what: &str, returned: usize, sent: usize) -> anyhow::Result<()> {
    ensure!(
        returned == sent,
        "it returned {returned} {what} instead of {sent}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;
    use proptest::test_runner::RngSeed;

    use super::*;

    const PLACES: &[&str] = &[
        "/texts",
        "/texts/0",
        "/tool_calls/0",
        "/tool_calls/0/function/arguments",
        "/tools",
        "/structured_messages/0",
        "/structured_messages/0/content",
        "/structured_messages/0/content/1/text",
        "/structured_messages/0/tool_calls",
    ];

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn an_echo_passes_and_no_edit_of_it_is_ignored(
            mut texts in prop::collection::vec(".{0,2}", 0..4),
            place in select(PLACES),
            edit in select(vec![json!(7), json!("[777]"), json!(["[777]"]), json!([{}]), json!({})]),
        ) {
            let mut calls = [ToolCall { id: "1".into(), name: "f".into(), arguments: "{}".into() }];
            let mut content = Content::default();
            content.add_message(Role::Assistant, None, &mut texts, &mut calls);
            let mut reply = Reply::read(&content.write(json!({"action": "NONE"}))).unwrap();
            prop_assert_eq!(reply.apply(&mut content).unwrap(), Verdict::Passed);

            if let Some(value) = reply.0.pointer_mut(place) {
                *value = edit;
                if let Ok(verdict) = reply.apply(&mut content) {
                    prop_assert_eq!(verdict, Verdict::Changed);
                    prop_assert!((texts.concat() + &calls[0].arguments).contains("[777]"));
                }
            }
        }
    }
}
