//! LiteLLM's generic guardrail API: what a guard is sent, and how its response changes that. Pure.
//!
//! Source: `generic_guardrail_api.py` in LiteLLM 1.115.1. LiteLLM accepts a response without a known `action`; here
//! that counts as no verdict. Errors never quote a response, because it may quote the prompt.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use anyhow::{Context, bail, ensure};
use izar_common::chat::{ChatTool, MessageRole, ToolCall};
use izar_common::id::TurnId;
use izar_common::secret_scan::redact;
use izar_state::filter::FilterDirection;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::body_size::json_bytes;

/// How many characters of a guard's reason a client gets.
const MAX_BLOCK_REASON_CHARS: usize = 500;

/// About how much memory a text or a tool call takes as a JSON value, besides its characters.
const GUARD_JSON_VALUE_OVERHEAD_BYTES: usize = 128;

/// What a guard sees and may change, borrowed from a request or an answer.
#[derive(Default)]
pub struct GuardInputContent<'a> {
    /// Contains no empty text.
    pub texts: Vec<&'a mut String>,
    tool_calls: Vec<&'a mut ToolCall>,
    pub tools: Option<&'a mut Vec<ChatTool>>,
    messages: Vec<GuardMessageSpan<'a>>,
}

/// A message, as index ranges into the texts and tool calls of a [`GuardInputContent`].
struct GuardMessageSpan<'a> {
    role: MessageRole,
    call_id: Option<&'a str>,
    texts: Range<usize>,
    calls: Range<usize>,
}

/// A guard's response that has a known `action`.
pub struct GuardResponse(Value);

/// What a guard has decided about some texts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuardVerdict {
    Passed,
    /// The guard intervened, but returned everything as it was sent.
    Flagged,
    Changed,
    /// The reason may quote the texts, so it is never recorded or logged.
    Blocked {
        reason: String,
    },
    /// The guard gave no verdict, and the project fails open.
    Skipped,
}

/// The fields of a check that do not depend on its content.
pub fn request_envelope(direction: FilterDirection, turn: TurnId) -> Value {
    let kind = if direction == FilterDirection::Input {
        "request"
    } else {
        "response"
    };
    json!({
        "input_type": kind, "litellm_call_id": turn.to_string(), "litellm_trace_id": turn.to_string(),
        "request_data": {}, "model": null, "images": null, "request_headers": null, "litellm_version": null,
    })
}

impl<'a> GuardInputContent<'a> {
    pub fn from_texts(texts: Vec<&'a mut String>) -> Self {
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
        self.tool_calls.extend(calls);
    }

    pub fn add_message(
        &mut self,
        role: MessageRole,
        call_id: Option<&'a str>,
        texts: impl IntoIterator<Item = &'a mut String>,
        calls: &'a mut [ToolCall],
    ) {
        let first_text = self.texts.len();
        let first_call = self.tool_calls.len();
        self.add(texts, calls);
        self.messages.push(GuardMessageSpan {
            role,
            call_id,
            texts: first_text..self.texts.len(),
            calls: first_call..self.tool_calls.len(),
        });
    }

    /// Its texts, and the names and arguments of its calls.
    pub(super) fn strings_mut(&mut self) -> Vec<&mut String> {
        let texts = self.texts.iter_mut().map(|text| &mut **text);
        let calls = self.tool_calls.iter_mut();
        texts
            .chain(calls.flat_map(|call| [&mut call.name, &mut call.arguments]))
            .collect()
    }

    /// About how much memory a copy takes; 0 if there is nothing to check.
    pub(super) fn estimated_bytes(&self) -> usize {
        let texts = self.texts.iter().map(|text| text.len());
        let calls = self.tool_calls.iter().map(|call| call.arguments.len());
        let items = texts
            .chain(calls)
            .chain(self.tool_definitions().map(json_bytes));
        items
            .map(|bytes| bytes + GUARD_JSON_VALUE_OVERHEAD_BYTES)
            .sum::<usize>()
            + self.messages.len() * GUARD_JSON_VALUE_OVERHEAD_BYTES
    }

    /// The request body of a check. API keys that a user has pasted are redacted.
    pub(super) fn to_request_body(&self, mut envelope: Value) -> Vec<u8> {
        let array_or_null =
            |items: Vec<Value>| Value::from(Some(items).filter(|items| !items.is_empty()));
        envelope["texts"] = json!(self.texts);
        envelope["tool_calls"] = array_or_null(calls_to_json(&self.tool_calls));
        envelope["tools"] = array_or_null(self.tool_definitions().cloned().collect());
        envelope["structured_messages"] = array_or_null(
            self.messages
                .iter()
                .map(|span| self.message_to_json(span))
                .collect(),
        );
        for text in json_strings_mut(&mut envelope) {
            if let Cow::Owned(redacted) = redact(text) {
                *text = redacted;
            }
        }
        envelope.to_string().into_bytes()
    }

    fn message_to_json(&self, span: &GuardMessageSpan<'_>) -> Value {
        let content = match &self.texts[span.texts.clone()] {
            [] => json!(""),
            [text] => json!(text),
            parts => parts
                .iter()
                .map(|text| json!({"type": "text", "text": text}))
                .collect(),
        };
        let mut message = json!({"role": span.role, "content": content});
        if span.role == MessageRole::Tool {
            message["tool_call_id"] = span.call_id.unwrap_or_default().into();
        }
        if !span.calls.is_empty() {
            message["tool_calls"] = calls_to_json(&self.tool_calls[span.calls.clone()]).into();
        }
        message
    }

    fn tool_definitions(&self) -> impl Iterator<Item = &Value> {
        let tools = self.tools.as_deref().into_iter().flatten();
        tools.map(|tool| &tool.definition)
    }
}

impl GuardResponse {
    pub fn parse(json: &[u8]) -> anyhow::Result<Self> {
        let response: Value = serde_json::from_slice(json)
            .ok()
            .context("its reply is not JSON")?;
        match response["action"].as_str() {
            Some("NONE" | "BLOCKED" | "GUARDRAIL_INTERVENED") => Ok(Self(response)),
            _ => bail!("its reply has no `action` of NONE, BLOCKED or GUARDRAIL_INTERVENED"),
        }
    }

    /// Applies the response's changes, even if its action is `NONE`. After an error, the content must not be used.
    pub fn apply(&self, content: &mut GuardInputContent<'_>) -> anyhow::Result<GuardVerdict> {
        let response = &self.0;
        if response["action"] == "BLOCKED" {
            let reason = response["blocked_reason"].as_str().unwrap_or_default();
            let reason =
                format!("{reason:.MAX_BLOCK_REASON_CHARS$}").replace(char::is_control, " ");
            return Ok(GuardVerdict::Blocked { reason });
        }
        let texts = array_field(response, "texts")?;
        let calls = array_field(response, "tool_calls")?;
        let tools = array_field(response, "tools")?;
        let messages = array_field(response, "structured_messages")?;
        let has_no_content = [texts, calls, tools, messages]
            .iter()
            .all(|list| list.is_empty());
        ensure!(
            response["action"] == "NONE" || !has_no_content,
            "it intervened, but returned no `texts`"
        );

        let mut changes = GuardResponseEdits::default();
        if !texts.is_empty() {
            changes.diff_texts(content, 0..content.texts.len(), texts.iter().collect())?;
        }
        if !calls.is_empty() {
            changes.diff_calls(content, 0..content.tool_calls.len(), calls)?;
        }
        if !messages.is_empty() {
            changes.diff_messages(content, messages)?;
        }
        let has_new_tools = !tools.is_empty() && !content.tool_definitions().eq(tools);
        if has_new_tools {
            replace_tools(content, tools).context("it returned `tools` that it was not sent")?;
        }
        Ok(if changes.apply_to(content) || has_new_tools {
            GuardVerdict::Changed
        } else if response["action"] == "NONE" {
            GuardVerdict::Passed
        } else {
            GuardVerdict::Flagged
        })
    }
}

/// Where a response differs from what was sent: texts and tool calls, by their indexes.
#[derive(Default)]
struct GuardResponseEdits<'r> {
    texts: BTreeMap<usize, &'r str>,
    calls: BTreeMap<usize, GuardRewrittenToolCall<'r>>,
}

#[derive(Clone, Copy, PartialEq)]
struct GuardRewrittenToolCall<'r> {
    name: &'r str,
    arguments: &'r str,
}

impl<'r> GuardResponseEdits<'r> {
    fn diff_texts(
        &mut self,
        content: &GuardInputContent<'_>,
        indexes: Range<usize>,
        returned: Vec<&'r Value>,
    ) -> anyhow::Result<()> {
        check_count("texts", returned.len(), indexes.len())?;
        for (at, text) in indexes.zip(returned) {
            let text = text
                .as_str()
                .context("it returned a text that is no string")?;
            if text != redact(content.texts[at].as_str()) {
                insert_change(&mut self.texts, at, text, "texts")?;
            }
        }
        Ok(())
    }

    fn diff_calls(
        &mut self,
        content: &GuardInputContent<'_>,
        indexes: Range<usize>,
        returned: &'r [Value],
    ) -> anyhow::Result<()> {
        check_count("tool calls", returned.len(), indexes.len())?;
        let is_json = |text: &str| serde_json::from_str::<IgnoredAny>(text).is_ok();
        for (at, call) in indexes.zip(returned) {
            let sent = &content.tool_calls[at];
            let function = &call["function"];
            let name = function["name"].as_str().filter(|name| !name.is_empty());
            let (name, arguments) = name
                .zip(function["arguments"].as_str())
                .context("it returned a tool call without `name` or `arguments`")?;
            ensure!(
                is_json(arguments) || !is_json(&sent.arguments),
                "it returned `arguments` that are not JSON"
            );
            check_call_id(&call["id"], &sent.id)?;
            if name != sent.name || arguments != redact(&sent.arguments) {
                let changed = GuardRewrittenToolCall { name, arguments };
                insert_change(&mut self.calls, at, changed, "tool_calls")?;
            }
        }
        Ok(())
    }

    fn diff_messages(
        &mut self,
        content: &GuardInputContent<'_>,
        returned: &'r [Value],
    ) -> anyhow::Result<()> {
        check_count("messages", returned.len(), content.messages.len())?;
        for (span, message) in content.messages.iter().zip(returned) {
            ensure!(
                message["role"] == json!(span.role),
                "it changed the role of a message"
            );
            check_call_id(&message["tool_call_id"], span.call_id.unwrap_or_default())?;
            let texts = match &message["content"] {
                Value::Array(parts) => parts.iter().map(|part| &part["text"]).collect(),
                text if span.texts.is_empty() && (text.is_null() || text == "") => Vec::new(),
                text => vec![text],
            };
            self.diff_texts(content, span.texts.clone(), texts)?;
            self.diff_calls(
                content,
                span.calls.clone(),
                array_field(message, "tool_calls")?,
            )?;
        }
        Ok(())
    }

    /// Writes the changes into the content. Returns whether there were any.
    fn apply_to(&self, content: &mut GuardInputContent<'_>) -> bool {
        for (&at, &text) in &self.texts {
            *content.texts[at] = text.to_owned();
        }
        for (&at, call) in &self.calls {
            content.tool_calls[at].name = call.name.to_owned();
            content.tool_calls[at].arguments = call.arguments.to_owned();
        }
        !self.texts.is_empty() || !self.calls.is_empty()
    }
}

/// A text or a tool call can come back twice. Conflicting changes are an error, because choosing one could undo the one
/// that masks.
fn insert_change<T: Copy + PartialEq>(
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

/// A guard may leave out the id of a tool call. It must not change it, because that change could not be applied.
fn check_call_id(returned: &Value, sent: &str) -> anyhow::Result<()> {
    ensure!(
        returned.as_str().is_none_or(|id| id == redact(sent)),
        "it changed the id of a tool call"
    );
    Ok(())
}

/// A guard may change or drop tools. It may add none, because the client could not run that.
fn replace_tools(content: &mut GuardInputContent<'_>, returned: &[Value]) -> Option<()> {
    let tools = content.tools.as_deref_mut()?;
    let mut names: HashSet<_> = tools.iter().map(|tool| tool.name.clone()).collect();
    let tool = |definition: &Value| {
        Some(ChatTool {
            name: names.take(definition["function"]["name"].as_str()?)?,
            definition: definition.clone(),
        })
    };
    *tools = returned.iter().map(tool).collect::<Option<_>>()?;
    Some(())
}

/// Every string in a value.
pub fn json_strings_mut(value: &mut Value) -> Vec<&mut String> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(items) => items.iter_mut().flat_map(json_strings_mut).collect(),
        Value::Object(fields) => fields.values_mut().flat_map(json_strings_mut).collect(),
        _ => Vec::new(),
    }
}

fn calls_to_json(calls: &[&mut ToolCall]) -> Vec<Value> {
    let to_json = |call: &&mut ToolCall| {
        let function = json!({"name": call.name, "arguments": call.arguments});
        json!({"id": call.id, "type": "function", "function": function})
    };
    calls.iter().map(to_json).collect()
}

fn array_field<'r>(object: &'r Value, field: &str) -> anyhow::Result<&'r [Value]> {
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
            let mut content = GuardInputContent::default();
            content.add_message(MessageRole::Assistant, None, &mut texts, &mut calls);
            let mut response = GuardResponse::parse(&content.to_request_body(json!({"action": "NONE"}))).unwrap();
            prop_assert_eq!(response.apply(&mut content).unwrap(), GuardVerdict::Passed);

            if let Some(value) = response.0.pointer_mut(place) {
                *value = edit;
                if let Ok(verdict) = response.apply(&mut content) {
                    prop_assert_eq!(verdict, GuardVerdict::Changed);
                    prop_assert!((texts.concat() + &calls[0].arguments).contains("[777]"));
                }
            }
        }
    }
}
