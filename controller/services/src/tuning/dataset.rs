//! Turns a training file into tokens. `izar_documents::training` reads it.
//!
//! Each answer of the assistant becomes an example whose prompt is exactly that of a request, and only
//! the answer is learned.

use izar_common::chat::{ChatMessage, Conversation, MessageRole, TokenId};
use izar_common::tune::TrainingExample;
use izar_documents::training::{self, TrainingFileText, TrainingRecord};
use izar_inference::error::Error;
use izar_inference::gate::TrainingFileWordFilter;
use izar_inference::memory::{MemoryReservation, TOKENIZER_BYTES_PER_INPUT_BYTE};
use izar_inference::models::ResolvedModel;
use izar_text::answer_parser::{AnswerPartKind, THINK_CLOSE_TAG};

/// The most tokens of all examples: 256 MiB. Each answer repeats the conversation before it.
const MAX_TRAINING_FILE_TOKENS: usize = 64 << 20;

/// Memory for an example besides its tokens: its vector, and its index in a shuffled epoch.
const TRAINING_EXAMPLE_OVERHEAD_BYTES: usize = 96;

/// Like [`validate`], for an upload. Only a job decides whether it is a training or a validation file, so errors call it
/// neither.
pub fn validate_upload(
    file: &[u8],
    file_filter: Option<TrainingFileWordFilter>,
    memory: MemoryReservation,
) -> Result<usize, Error> {
    validate(file, file_filter, memory).map_err(|error| match error {
        Error::Invalid { field, message } => Error::Invalid {
            field,
            message: message.replacen("the training file", "the file", 1),
        },
        other => other,
    })
}

/// Checks every record, and returns the number of examples.
pub fn validate(
    file: &[u8],
    mut file_filter: Option<TrainingFileWordFilter>,
    mut memory: MemoryReservation,
) -> Result<usize, Error> {
    let mut count = 0;
    decode(file, &mut memory)?.for_each_record(&mut |mut record| {
        if let Some(file_filter) = &mut file_filter {
            file_filter.mask_record(&mut record)?;
        }
        count += match record {
            TrainingRecord::Text(_) => 1,
            TrainingRecord::Conversation(messages) => {
                messages.iter().filter(|message| message.is_target).count()
            }
        };
        Ok(())
    })?;
    match count {
        0 => Err(Error::invalid(
            "training_file",
            "the training file is empty",
        )),
        count => Ok(count),
    }
}

/// Tokenizes a file into examples for a model, and reserves `memory` for them.
pub fn tokenize(
    file: &[u8],
    model: &ResolvedModel,
    mut file_filter: Option<&mut TrainingFileWordFilter>,
    memory: &mut MemoryReservation,
) -> Result<Vec<TrainingExample>, Error> {
    let mut decoding_memory = memory.new_for_same_key();
    let file = decode(file, &mut decoding_memory)?;
    let encoding_bytes = TOKENIZER_BYTES_PER_INPUT_BYTE * file.longest_record_bytes()?;
    memory.grow_for_file(encoding_bytes)?;

    let end_token = end_of_answer_token(model);
    let mut examples = Vec::new();
    let mut total_tokens = 0;
    let mut reserved = Ok(());
    let read = file.for_each_record(&mut |mut record| {
        if let Some(file_filter) = &mut file_filter {
            file_filter.mask_record(&mut record)?;
        }
        let encoded = tokenize_record(record, model, end_token, |example| {
            total_tokens += example.tokens.len();
            reserved = memory.grow_for_file(TRAINING_EXAMPLE_OVERHEAD_BYTES + size_of_val(&example.tokens[..]));
            let fits = example.tokens.len() <= model.context_len as usize
                && total_tokens <= MAX_TRAINING_FILE_TOKENS
                && reserved.is_ok();
            examples.push(example);
            fits.then_some(())
                .ok_or(izar_text::Error::TooLong { max_tokens: 0 })
        });
        encoded.map_err(|error| match error {
            _ if total_tokens > MAX_TRAINING_FILE_TOKENS => format!(
                "the examples up to here have more than {MAX_TRAINING_FILE_TOKENS} tokens; split the file"
            ),
            izar_text::Error::TooLong { .. } => format!(
                "it has more than the {} tokens that the model reads; shorten it",
                model.context_len
            ),
            other => other.to_string(),
        })
    });
    reserved?;
    memory.shrink(encoding_bytes);
    read?;
    Ok(examples)
}

fn decode<'a>(
    file: &'a [u8],
    memory: &mut MemoryReservation,
) -> Result<TrainingFileText<'a>, Error> {
    TrainingFileText::new(file, |bytes| {
        memory.grow_for_file(bytes).map_err(Error::from)
    })
}

/// Of a model's end tokens, the one that its chat template puts after an answer.
fn end_of_answer_token(model: &ResolvedModel) -> TokenId {
    let chat = [MessageRole::User, MessageRole::Assistant, MessageRole::User]
        .map(|role| ChatMessage::new(role, "a"));
    let tokens = model
        .tokenizer
        .encode_chat(&chat.to_vec().into())
        .unwrap_or_default();
    let ends = model.tokenizer.eos();
    tokens
        .into_iter()
        .skip(1)
        .find(|token| ends.contains(token))
        .unwrap_or(ends[0])
}

/// Tokenizes a record, and passes each example to `add` before it tokenizes the next one.
fn tokenize_record(
    record: TrainingRecord,
    model: &ResolvedModel,
    end_token: TokenId,
    mut add: impl FnMut(TrainingExample) -> Result<(), izar_text::Error>,
) -> Result<(), izar_text::Error> {
    let context = model.context_len as usize;
    let messages = match record {
        TrainingRecord::Conversation(messages) => messages,
        TrainingRecord::Text(text) => {
            let tokens = [
                model.tokenizer.encode_with_limit(&text, context)?,
                vec![end_token],
            ]
            .concat();
            return add(TrainingExample { tokens, prompt: 1 });
        }
    };
    let mut history = Conversation::default();
    for message in messages {
        let content = message.content;
        if message.is_target {
            let prompt = model.tokenizer.encode_chat_with_limit(&history, context)?;
            // Some prompts begin the model's thinking, which the answer has to end.
            let is_thinking = model
                .tokenizer
                .answer_parser(&prompt, &[])
                .is_some_and(|parser| parser.current_kind() == AnswerPartKind::Reasoning);
            let answer = if is_thinking {
                format!("{}\n{THINK_CLOSE_TAG}\n\n{content}", message.reasoning)
            } else {
                content.clone()
            };
            let tokens = [
                &prompt[..],
                &model.tokenizer.encode_content(&answer)?,
                &[end_token],
            ]
            .concat();
            add(TrainingExample {
                tokens,
                prompt: prompt.len() as u32,
            })?;
        }
        let role = match message.role {
            training::TrainingRole::System => MessageRole::System,
            training::TrainingRole::Developer => MessageRole::Developer,
            training::TrainingRole::User => MessageRole::User,
            training::TrainingRole::Assistant => MessageRole::Assistant,
        };
        history.messages.push(ChatMessage::new(role, content));
    }
    Ok(())
}
