//! Answers that continue the last message of a conversation, so that a client can write their
//! beginning. The answer holds only the new text.

use izar_common::chat::{ChatMessage, MessageRole};
use izar_inference::error::Error;

use super::MessageIn;
use crate::openai::parameters::Parameters;

/// Whether a request wants its last message continued. vLLM has a field of the request for that,
/// DeepSeek one of the message.
pub fn is_requested<M, P>(
    messages: &[MessageIn],
    parameters: &Parameters<M, P>,
) -> Result<bool, Error> {
    let is_marked = |message: &MessageIn| [message.prefix, message.partial].contains(&Some(true));
    let last_index = messages.len().saturating_sub(1);
    if let Some(at) = messages
        .iter()
        .position(is_marked)
        .filter(|at| *at < last_index)
    {
        let field = format!("messages[{at}].prefix");
        let message = format!("`{field}`: only the last message can be continued");
        return Err(Error::invalid(field, message));
    }
    let continues_final_message = parameters.continue_final_message == Some(true);
    match parameters.add_generation_prompt {
        Some(true) if continues_final_message => Err(Error::invalid(
            "continue_final_message",
            "`continue_final_message` requires `add_generation_prompt`: false",
        )),
        Some(false) if !continues_final_message => Err(Error::Unsupported {
            field: "add_generation_prompt".into(),
            detail: "false is only accepted with `continue_final_message`: true".to_owned(),
        }),
        _ => Ok(continues_final_message || messages.last().is_some_and(is_marked)),
    }
}

/// Checks that the last message can be continued.
pub fn check_last_message(messages: &[ChatMessage]) -> Result<(), Error> {
    let is_continuable = |message: &ChatMessage| {
        message.role == MessageRole::Assistant
            && !message.content.is_empty()
            && message.calls.is_empty()
    };
    match messages.last() {
        Some(last) if is_continuable(last) => Ok(()),
        _ => Err(Error::invalid(
            "messages",
            "`messages`: to be continued, the last message must be the assistant's and have a text",
        )),
    }
}

#[cfg(test)]
mod tests {
    use izar_gateway::dialect::ApiDialect;
    use izar_inference::error::Error;
    use izar_inference::input::Prompt;

    use super::super::OpenAiChatDialect;

    fn continues(last: &str, more: &str) -> Result<bool, Error> {
        let body = format!(
            r#"{{"model": "m", "messages": [{{"role": "user", "content": "a"}}, {last}]{more}}}"#
        );
        let request = OpenAiChatDialect.parse_request(body.as_bytes())?;
        match &request.prompts[..] {
            [Prompt::Chat(chat)] => Ok(chat.continues_last_message),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_last_message_is_continued_on_request() {
        let open = r#"{"role": "assistant", "content": "b"}"#;
        let vllm = r#", "continue_final_message": true, "add_generation_prompt": false"#;
        assert_eq!(continues(open, ""), Ok(false));
        assert_eq!(continues(open, vllm), Ok(true));
        for name in ["prefix", "partial"] {
            let marked = format!(r#"{{"role": "assistant", "content": "b", "{name}": true}}"#);
            assert_eq!(continues(&marked, ""), Ok(true));
        }
    }

    #[test]
    fn what_cannot_be_continued_is_refused() {
        let field = |last: &str, more: &str| {
            let error = continues(last, more).unwrap_err();
            assert_eq!(error.http_spec().status, 400);
            error.field().unwrap().to_owned()
        };
        let wanted = r#", "continue_final_message": true"#;
        let open = r#"{"role": "assistant", "content": "b"}"#;
        for last in [
            r#"{"role": "user", "content": "b"}"#,
            r#"{"role": "assistant", "content": ""}"#,
        ] {
            assert_eq!(field(last, wanted), "messages");
        }
        let marked = r#"{"role": "assistant", "content": "b", "prefix": true}"#;
        assert_eq!(
            field(&format!("{marked}, {open}"), ""),
            "messages[1].prefix"
        );
        let both = r#", "continue_final_message": true, "add_generation_prompt": true"#;
        assert_eq!(field(open, both), "continue_final_message");
        let neither = r#", "add_generation_prompt": false"#;
        assert_eq!(field(open, neither), "add_generation_prompt");
    }
}
