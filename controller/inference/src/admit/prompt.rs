//! Turns a checked prompt into the tokens that its model reads: adapts it, trims it, tokenizes it and truncates it.

use std::sync::Arc;

use izar_common::chat::TokenId;
use izar_common::image::PreprocessedImage;

use super::tokenize::{tokenize, truncate};
use super::{PromptAwaitingAdmission, adapt, trim};
use crate::error::Error;
use crate::input::{GenerationOptions, Prompt};
use crate::memory::MemoryReservation;
use crate::models::ResolvedModel;
use crate::{InferenceService, template_variables};

/// A prompt as a worker gets it, beside its source.
pub struct TokenizedPrompt {
    /// The messages or text that `token_ids` were made from.
    pub source: Arc<Prompt>,
    pub token_ids: Vec<TokenId>,
    pub images: Vec<PreprocessedImage>,
    /// The text to repeat before the answer, if the client wants that and it is known.
    pub echo_text: Option<String>,
}

impl TokenizedPrompt {
    /// Whether the answer continues the prompt's text, instead of beginning a new message.
    pub fn is_continued(&self) -> bool {
        match &*self.source {
            Prompt::Chat(chat) => chat.continues_last_message,
            Prompt::Text(_) | Prompt::Tokens(_) => true,
        }
    }
}

/// Takes the prompt out of `request`, and tokenizes it.
pub async fn tokenize_prompt(
    inference: &InferenceService,
    model: &ResolvedModel,
    request: &mut PromptAwaitingAdmission,
    memory: &mut MemoryReservation,
) -> Result<TokenizedPrompt, Error> {
    template_variables::infer_thinking_from_name(&request.model_name, &mut request.options);
    adapt_to_model(model, &mut request.prompt, &mut request.options)?;
    if request.options.overflow.allows_truncation(model) {
        Box::pin(trim::trim_to_fit(inference, model, request, memory)).await?;
    }

    let source = Arc::new(std::mem::replace(
        &mut request.prompt,
        Prompt::Tokens(Vec::new()),
    ));
    let truncation = request.options.truncation;
    let echo_text = match &*source {
        // What is left of a truncated prompt is known only as tokens.
        Prompt::Text(text) if request.options.echo && truncation.is_none() => Some(text.clone()),
        _ => None,
    };
    memory.grow(echo_text.as_ref().map_or(0, String::len))?;
    let images = match &*source {
        Prompt::Chat(chat) => chat.images.clone(),
        Prompt::Text(_) | Prompt::Tokens(_) => Vec::new(),
    };

    let max_prompt_tokens = match truncation {
        Some(_) => usize::MAX,
        None => model.context_len as usize,
    };
    let field = request.prompt_field;
    let key_id = &request.caller.key.id;
    let token_ids = tokenize(inference, model, &source, field, max_prompt_tokens, key_id).await?;
    let untruncated_len = token_ids.len();
    let fitting_tokens = trim::prompt_token_limit(model, &request.options);
    let token_ids = truncate(token_ids, truncation, fitting_tokens);
    if token_ids.len() < untruncated_len && !images.is_empty() {
        let detail = "it would cut a prompt that has images";
        return Err(Error::unsupported("truncate_prompt_tokens", detail));
    }
    Ok(TokenizedPrompt {
        source,
        token_ids,
        images,
        echo_text,
    })
}

/// Gives a prompt the form that its model needs, and sets the variables of the chat template.
pub fn adapt_to_model(
    model: &ResolvedModel,
    prompt: &mut Prompt,
    options: &mut GenerationOptions,
) -> Result<(), Error> {
    let Prompt::Chat(chat) = prompt else {
        return adapt::apply_infill(&model.tokenizer, prompt, options);
    };
    chat.output_grammar = options.grammar.clone();
    if !model.skips_prompt_adaptation {
        adapt::adapt_chat(&model.tokenizer, chat, options);
    }
    adapt::merge_user_messages(&model.tokenizer, chat);
    let reads_variable = |name: &str| model.tokenizer.reads_variable(name);
    let thinks = model.tokenizer.thinks();
    for hint in std::mem::take(&mut options.template_hints) {
        let field = hint.field.clone();
        let is_off = hint.value == false;
        match template_variables::translate(vec![hint], reads_variable, thinks) {
            Ok(variables) => chat.template_variables.extend(variables),
            // The thinking is hidden instead, which is all that the client sees of it.
            Err(_) if is_off => {}
            Err(_) => options.omissions.add(&field, "unsupported"),
        }
    }
    let explicit_variables = std::mem::take(&mut options.template_variables);
    chat.template_variables
        .extend(template_variables::translate(
            explicit_variables,
            reads_variable,
            thinks,
        )?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use izar_common::chat::{ChatMessage, MessageRole};

    use super::*;
    use crate::admit::tokenize::{MAX_INLINE_TOKENIZE_BYTES, prompt_bytes};
    use crate::input::PromptTruncationOptions;

    #[test]
    fn many_empty_messages_are_a_long_prompt() {
        let message = ChatMessage::new(MessageRole::User, "");
        let bytes = |count| prompt_bytes(&Prompt::Chat(vec![message.clone(); count].into()));
        assert!(bytes(1000) > MAX_INLINE_TOKENIZE_BYTES && bytes(10) <= MAX_INLINE_TOKENIZE_BYTES);
    }

    #[test]
    fn a_long_prompt_keeps_its_end_or_its_beginning() {
        let kept = |max_tokens, keeps_beginning| {
            let truncation = PromptTruncationOptions {
                max_tokens,
                keeps_beginning,
            };
            truncate(vec![1, 2, 3, 4, 5], Some(truncation), 3)
        };
        assert_eq!(kept(Some(2), false), [4, 5]);
        assert_eq!(kept(Some(2), true), [1, 2]);
        assert_eq!(kept(Some(9), false), [1, 2, 3, 4, 5]);
        assert_eq!(kept(None, false), [3, 4, 5], "the answer has room");
        assert_eq!(truncate(vec![1, 2], None, 1), [1, 2]);
    }
}
