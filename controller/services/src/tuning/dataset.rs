//! Turns a training file into tokens. `izar_documents::training` reads it.
//!
//! Each answer of the assistant becomes an example whose prompt is exactly that of a request, and only
//! the answer is learned.

use izar_common::chat::{Conversation, Message, Role, Token};
use izar_common::tune::Example;
use izar_documents::training::{self, File, Record};
use izar_inference::error::Error;
use izar_inference::gate::FileScreen;
use izar_inference::memory::{Charge, ENCODING_BYTES};
use izar_inference::models::Served;
use izar_text::reply::{CLOSE, Kind};

/// The most tokens of all examples: 256 MiB. Each answer repeats the conversation before it.
const TOKEN_LIMIT: usize = 64 << 20;

/// Memory for an example besides its tokens: its vector, and its place in a shuffled epoch.
const EXAMPLE_BYTES: usize = 96;

/// Checks every record, and returns the number of examples.
pub fn check(
    file: &[u8],
    mut screen: Option<FileScreen>,
    mut memory: Charge,
) -> Result<usize, Error> {
    let mut count = 0;
    decode(file, &mut memory)?.read(&mut |mut record| {
        if let Some(screen) = &mut screen {
            screen.record(&mut record)?;
        }
        count += match record {
            Record::Text(_) => 1,
            Record::Conversation(all) => all.iter().filter(|said| said.is_learned).count(),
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

/// Turns a file into examples for a model, and charges `memory` for them.
pub fn encode(
    file: &[u8],
    model: &Served,
    mut screen: Option<&mut FileScreen>,
    memory: &mut Charge,
) -> Result<Vec<Example>, Error> {
    let mut decoding = memory.another();
    let file = decode(file, &mut decoding)?;
    let encoding_bytes = ENCODING_BYTES * file.longest()?;
    memory.reserve(encoding_bytes)?;

    let (end, mut examples, mut total) = (end_of_answer(model), Vec::new(), 0);
    let mut reserved = Ok(());
    let read = file.read(&mut |mut record| {
        if let Some(screen) = &mut screen {
            screen.record(&mut record)?;
        }
        let encoded = encode_record(record, model, end, |example| {
            total += example.tokens.len();
            reserved = memory.reserve(EXAMPLE_BYTES + size_of_val(&example.tokens[..]));
            let fits = example.tokens.len() <= model.context as usize
                && total <= TOKEN_LIMIT
                && reserved.is_ok();
            examples.push(example);
            fits.then_some(())
                .ok_or(izar_text::Error::TooLong { least: 0 })
        });
        encoded.map_err(|error| match error {
            _ if total > TOKEN_LIMIT => format!(
                "the examples up to here have more than {TOKEN_LIMIT} tokens; split the file"
            ),
            izar_text::Error::TooLong { .. } => format!(
                "it has more than the {} tokens that the model reads; shorten it",
                model.context
            ),
            other => other.to_string(),
        })
    });
    reserved?;
    memory.shrink(encoding_bytes);
    read?;
    Ok(examples)
}

fn decode<'a>(file: &'a [u8], memory: &mut Charge) -> Result<File<'a>, Error> {
    File::new(file, |bytes| memory.reserve(bytes).map_err(Error::from))
}

/// Of a model's end tokens, the one that its chat template puts after an answer.
fn end_of_answer(model: &Served) -> Token {
    let chat = [Role::User, Role::Assistant, Role::User].map(|role| Message::new(role, "a"));
    let tokens = model
        .text
        .encode_chat(&chat.to_vec().into())
        .unwrap_or_default();
    let ends = model.text.eos();
    tokens
        .into_iter()
        .skip(1)
        .find(|token| ends.contains(token))
        .unwrap_or(ends[0])
}

/// Passes on each example before it encodes the next one.
fn encode_record(
    record: Record,
    model: &Served,
    end: Token,
    mut add: impl FnMut(Example) -> Result<(), izar_text::Error>,
) -> Result<(), izar_text::Error> {
    let context = model.context as usize;
    let messages = match record {
        Record::Conversation(messages) => messages,
        Record::Text(text) => {
            let tokens = [model.text.encode_within(&text, context)?, vec![end]].concat();
            return add(Example { tokens, prompt: 1 });
        }
    };
    let mut before = Conversation::default();
    for said in messages {
        let content = said.content;
        if said.is_learned {
            let prompt = model.text.encode_chat_within(&before, context)?;
            // Some prompts begin the model's thinking, which the answer has to end.
            let is_thinking = model
                .text
                .reader(&prompt, &[])
                .is_some_and(|reader| reader.kind() == Kind::Reasoning);
            let answer = match is_thinking {
                true => format!("{}\n{CLOSE}\n\n{content}", said.reasoning),
                false => content.clone(),
            };
            let tokens = [&prompt[..], &model.text.encode_content(&answer)?, &[end]].concat();
            add(Example {
                tokens,
                prompt: prompt.len() as u32,
            })?;
        }
        let role = match said.role {
            training::Role::System => Role::System,
            training::Role::Developer => Role::Developer,
            training::Role::User => Role::User,
            training::Role::Assistant => Role::Assistant,
        };
        before.messages.push(Message::new(role, content));
    }
    Ok(())
}
