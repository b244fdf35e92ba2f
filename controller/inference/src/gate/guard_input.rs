//! Converts the texts of a request into the form that a guard reads, and gets the guard's verdict on them.

use izar_common::chat::MessageRole;
use izar_state::filter::FilterDirection;

use super::walk::{RequestTextPart, RequestTextsToCheck};
use crate::error::Error;
use crate::guards::{
    GuardInputContent, GuardWordListRedactor, RequestGuardChecker, json_strings_mut,
};
use crate::parts::{self, MessagePart};

/// Runs the guard on a prompt, and applies its changes. A block is stored in `guard_check` and is not an error, so that
/// the turn can be recorded.
pub async fn run_guard(
    guard_check: &mut RequestGuardChecker,
    redactor: Option<GuardWordListRedactor>,
    texts: &mut RequestTextsToCheck<'_>,
) -> Result<(), Error> {
    // Messages are split into parts, so that images keep their positions between texts whose lengths change.
    let mut message_parts = Vec::new();
    for item in &mut texts.items {
        message_parts.push(match item {
            RequestTextPart::Message(_, message) => parts::take(message),
            _ => Vec::new(),
        });
    }
    let mut content = collect_content(&mut texts.items, &mut message_parts);
    guard_check.prompt_verdict = guard_check
        .evaluate(FilterDirection::Input, redactor, &mut content)
        .await?;
    for (item, message_parts) in texts.items.iter_mut().zip(message_parts) {
        if let RequestTextPart::Message(_, message) = item {
            parts::append_joined(message, message_parts, "");
        }
    }
    Ok(())
}

/// Borrows everything that the guard reads. `message_parts` has the parts of each item that is a message.
fn collect_content<'a>(
    items: &'a mut [RequestTextPart<'_>],
    message_parts: &'a mut [Vec<MessagePart>],
) -> GuardInputContent<'a> {
    let mut content = GuardInputContent::default();
    for (item, parts) in items.iter_mut().zip(message_parts) {
        match item {
            RequestTextPart::Instructions(text) => {
                content.add_message(MessageRole::System, None, [&mut **text], &mut [])
            }
            RequestTextPart::ResponseSchema(text)
            | RequestTextPart::StopString(text)
            | RequestTextPart::Text(text) => content.add([&mut **text], &mut []),
            RequestTextPart::Tokens { text, .. } => content.add([text], &mut []),
            RequestTextPart::TemplateVariable(value) => {
                content.add(json_strings_mut(value), &mut [])
            }
            // The guard reads that name among the tools.
            RequestTextPart::ToolChoiceName(_) => {}
            RequestTextPart::Tools(tools) => content.tools = Some(&mut **tools),
            RequestTextPart::Message(_, message) => {
                let texts = parts.iter_mut().filter_map(|part| match part {
                    MessagePart::Text(text) => Some(text),
                    MessagePart::Attachment(_) => None,
                });
                let call_id = message.call_id.as_deref();
                content.add(&mut message.reasoning, &mut []);
                content.add_message(message.role, call_id, texts, &mut message.calls);
            }
        }
    }
    content
}
