//! Builds a conversation from single items: texts, thinking, tool calls and their results.
//!
//! Anthropic's messages and OpenAI's responses divide an answer of the model into such items. Chat
//! templates expect one message for each answer, so the items of an answer are joined
//! here. Pure.

use std::collections::HashSet;

use izar_common::chat::{ChatMessage, MessageRole, ToolCall};

use crate::parts;

/// A conversation that is being built.
#[derive(Debug, Default)]
pub struct ConversationBuilder {
    messages: Vec<ChatMessage>,
    /// The ids of all calls so far.
    call_ids: HashSet<String>,
    /// Stored turns come before it, whose tool calls are not known yet.
    has_stored_history: bool,
}

/// A tool result belongs to a call that is not in the conversation.
#[derive(Debug, PartialEq, Eq)]
pub struct OrphanToolResultError;

impl ConversationBuilder {
    /// Begins a conversation that continues a stored one.
    pub fn with_stored_history() -> Self {
        Self {
            has_stored_history: true,
            ..Self::default()
        }
    }

    /// Adds a plain text of one role.
    pub fn add_text(&mut self, role: MessageRole, text: &str) {
        self.add_message(ChatMessage::new(role, text));
    }

    /// Like `add_text`, for a message with parts. Each message of the user stays separate, as in a chat.
    pub fn add_message(&mut self, message: ChatMessage) {
        match message.role {
            MessageRole::User => self.messages.push(message),
            role => parts::extend(self.last_message_of(role), message),
        }
    }

    /// Adds what the model thought.
    pub fn add_reasoning(&mut self, text: &str) {
        let reasoning = &mut self.last_message_of(MessageRole::Assistant).reasoning;
        append_line(reasoning.get_or_insert_default(), text);
    }

    /// Adds a call of a tool.
    pub fn add_tool_call(&mut self, call: ToolCall) {
        self.call_ids.insert(call.id.clone());
        self.last_message_of(MessageRole::Assistant)
            .calls
            .push(call);
    }

    /// Reserves a message for a stored item of the assistant, which may be a tool call. Returns the message's index.
    pub fn reserve_stored_item(&mut self) -> usize {
        self.has_stored_history = true;
        self.last_message_of(MessageRole::Assistant);
        self.messages.len() - 1
    }

    /// Adds the result of a call.
    pub fn add_tool_result(
        &mut self,
        call_id: String,
        result: ChatMessage,
    ) -> Result<(), OrphanToolResultError> {
        if !self.has_stored_history && !self.call_ids.contains(&call_id) {
            return Err(OrphanToolResultError);
        }
        self.messages.push(ChatMessage {
            call_id: Some(call_id),
            ..result
        });
        Ok(())
    }

    pub fn into_messages(self) -> Vec<ChatMessage> {
        self.messages
    }

    /// The last message if `role` wrote it, else a new one.
    fn last_message_of(&mut self, role: MessageRole) -> &mut ChatMessage {
        if self.messages.last().is_none_or(|last| last.role != role) {
            self.messages.push(ChatMessage::new(role, ""));
        }
        self.messages.last_mut().expect("there is at least one")
    }
}

/// Adds a text on a new line.
pub fn append_line(buffer: &mut String, text: &str) {
    if !buffer.is_empty() && !text.is_empty() {
        buffer.push('\n');
    }
    buffer.push_str(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(text: &str) -> ChatMessage {
        ChatMessage::new(MessageRole::Tool, text)
    }

    fn call(id: &str) -> ToolCall {
        ToolCall {
            id: id.into(),
            name: "f".into(),
            arguments: "{}".into(),
        }
    }

    #[test]
    fn the_items_of_an_answer_become_one_message() {
        let mut builder = ConversationBuilder::default();
        builder.add_text(MessageRole::User, "a");
        builder.add_text(MessageRole::User, "b");
        builder.add_reasoning("hm");
        builder.add_text(MessageRole::Assistant, "c");
        builder.add_tool_call(call("1"));
        builder.add_tool_call(call("2"));
        assert_eq!(builder.add_tool_result("1".into(), result("x")), Ok(()));
        assert_eq!(builder.add_tool_result("2".into(), result("y")), Ok(()));
        builder.add_text(MessageRole::Assistant, "d");

        let messages = builder.into_messages();
        let read: Vec<_> = messages
            .iter()
            .map(|message| (message.role, message.content.as_str()))
            .collect();
        let expected = [
            (MessageRole::User, "a"),
            (MessageRole::User, "b"),
            (MessageRole::Assistant, "c"),
            (MessageRole::Tool, "x"),
            (MessageRole::Tool, "y"),
            (MessageRole::Assistant, "d"),
        ];
        assert_eq!(read, expected);
        assert_eq!(messages[2].reasoning.as_deref(), Some("hm"));
        assert_eq!(messages[2].calls, [call("1"), call("2")]);
        assert_eq!(messages[4].call_id.as_deref(), Some("2"));
    }

    #[test]
    fn a_result_without_a_call_is_refused() {
        let mut builder = ConversationBuilder::default();
        builder.add_tool_call(call("1"));
        let refused = builder.add_tool_result("2".into(), result("x"));
        assert_eq!(refused, Err(OrphanToolResultError));
    }
}
