//! Builds a conversation from single items: texts, thinking, tool calls and their results.
//!
//! Anthropic's messages and OpenAI's responses divide an answer of the model into such items. Chat
//! templates expect one message for each answer, so the items of an answer are joined
//! here. Pure.

use std::collections::HashSet;

use izar_common::chat::{Message, Role, ToolCall};

use crate::parts;

/// A conversation that is being built.
#[derive(Debug, Default)]
pub struct Transcript {
    messages: Vec<Message>,
    /// The ids of all calls so far.
    calls: HashSet<String>,
    /// Stored turns come before it, whose calls are not known yet.
    has_past: bool,
}

/// A result belongs to a call that is not in the conversation.
#[derive(Debug, PartialEq, Eq)]
pub struct UnknownCall;

impl Transcript {
    /// Begins a conversation that continues a stored one.
    pub fn continued() -> Self {
        Self {
            has_past: true,
            ..Self::default()
        }
    }

    /// Adds what somebody says.
    pub fn say(&mut self, role: Role, text: &str) {
        self.add(Message::new(role, text));
    }

    /// Like `say`, for a text with parts. Each message of the user stays one, as in a chat.
    pub fn add(&mut self, said: Message) {
        match said.role {
            Role::User => self.messages.push(said),
            role => parts::extend(self.speaker(role), said),
        }
    }

    /// Adds what the model thought.
    pub fn think(&mut self, text: &str) {
        let reasoning = &mut self.speaker(Role::Assistant).reasoning;
        append(reasoning.get_or_insert_default(), text);
    }

    /// Adds a call of a tool.
    pub fn call(&mut self, call: ToolCall) {
        self.calls.insert(call.id.clone());
        self.speaker(Role::Assistant).calls.push(call);
    }

    /// Makes room for a stored item of the assistant, which may be a call. Returns the index of its message.
    pub fn reserve(&mut self) -> usize {
        self.has_past = true;
        self.speaker(Role::Assistant);
        self.messages.len() - 1
    }

    /// Adds the result of a call.
    pub fn result(&mut self, call_id: String, result: Message) -> Result<(), UnknownCall> {
        if !self.has_past && !self.calls.contains(&call_id) {
            return Err(UnknownCall);
        }
        self.messages.push(Message {
            call_id: Some(call_id),
            ..result
        });
        Ok(())
    }

    pub fn into_messages(self) -> Vec<Message> {
        self.messages
    }

    /// The last message if `role` wrote it, else a new one.
    fn speaker(&mut self, role: Role) -> &mut Message {
        if self.messages.last().is_none_or(|last| last.role != role) {
            self.messages.push(Message::new(role, ""));
        }
        self.messages.last_mut().expect("there is at least one")
    }
}

/// Adds a text on a new line.
pub fn append(all: &mut String, text: &str) {
    if !all.is_empty() && !text.is_empty() {
        all.push('\n');
    }
    all.push_str(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(text: &str) -> Message {
        Message::new(Role::Tool, text)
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
        let mut transcript = Transcript::default();
        transcript.say(Role::User, "a");
        transcript.say(Role::User, "b");
        transcript.think("hm");
        transcript.say(Role::Assistant, "c");
        transcript.call(call("1"));
        transcript.call(call("2"));
        assert_eq!(transcript.result("1".into(), result("x")), Ok(()));
        assert_eq!(transcript.result("2".into(), result("y")), Ok(()));
        transcript.say(Role::Assistant, "d");

        let messages = transcript.into_messages();
        let read: Vec<_> = messages
            .iter()
            .map(|message| (message.role, message.content.as_str()))
            .collect();
        let expected = [
            (Role::User, "a"),
            (Role::User, "b"),
            (Role::Assistant, "c"),
            (Role::Tool, "x"),
            (Role::Tool, "y"),
            (Role::Assistant, "d"),
        ];
        assert_eq!(read, expected);
        assert_eq!(messages[2].reasoning.as_deref(), Some("hm"));
        assert_eq!(messages[2].calls, [call("1"), call("2")]);
        assert_eq!(messages[4].call_id.as_deref(), Some("2"));
    }

    #[test]
    fn a_result_without_a_call_is_refused() {
        let mut transcript = Transcript::default();
        transcript.call(call("1"));
        let refused = transcript.result("2".into(), result("x"));
        assert_eq!(refused, Err(UnknownCall));
    }
}
