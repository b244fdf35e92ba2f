//! Checks a request for vectors: embeddings or rankings.
//!
//! All inputs of a request are one turn, so it waits, counts and is recorded once. Their tokens
//! follow each other in the prompt.

use izar_common::chat::{self, Task, Token};
use izar_text::{Prompts, Query};

use super::Admitted;
use super::tokenize::{INLINE_BYTES, prompt_bytes};
use crate::auth::Caller;
use crate::error::Error;
use crate::evidence::Asked;
use crate::gate::Purpose;
use crate::input::Prompt;
use crate::models::{self, Served, Wanted};
use crate::omitted::Omitted;
use crate::request_context::RequestContext;
use crate::{Inference, memory};

/// The most tokens of all inputs together, the limit of OpenAI's API. A processor needs about a
/// minute for them.
pub const INPUT_TOKENS: usize = 300_000;

/// Texts whose vectors a client wants.
pub struct Inputs {
    /// The model's name as the client wrote it.
    pub model: String,
    pub wanted: Wanted,
    /// How many of the first texts are the queries of a ranking: one for all documents, or one for each.
    pub queries: usize,
    /// Texts or tokens, at most [`chat::INPUTS`]. None is empty.
    pub texts: Vec<Prompt>,
    /// Returns the field that holds an input, for errors.
    pub field: Box<dyn Fn(usize) -> String + Send + Sync>,
    /// Longer inputs are cut instead of refused. Those of rankings always are.
    pub cut: Option<Cut>,
    pub shares: Shares,
    pub prompting: Prompting,
    /// How many numbers of each vector the client wants; `None`: all.
    pub dimensions: Option<u32>,
}

/// What a model reads before each text. Models without prompts ignore this, and so do inputs of tokens.
#[derive(Debug, Clone, Default)]
pub enum Prompting {
    /// Its default prompt; in a ranking, those for queries and documents.
    #[default]
    Default,
    None,
    Named {
        field: &'static str,
        name: String,
    },
    /// Replaces a cross-encoder's own instruction.
    Instruction(String),
}

/// The most tokens of a ranking's query and of each document, without the model's markers.
#[derive(Debug, Clone, Copy, Default)]
pub struct Shares {
    pub query: Option<usize>,
    pub document: Option<usize>,
}

/// How many tokens of a long input are used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// As many as the model can read.
    Context,
    /// The same, and each cut is named as an omission, because the client may not expect it.
    Noted,
    Tokens(u32),
}

impl Cut {
    /// Reads `truncate_prompt_tokens` as vLLM does: -1 stands for the model's context length.
    pub fn read(most: i128) -> Result<Self, Error> {
        match u32::try_from(most) {
            Ok(most) if most > 0 => Ok(Cut::Tokens(most)),
            _ if most == -1 => Ok(Cut::Context),
            _ => {
                let field = "truncate_prompt_tokens";
                let message = format!("`{field}` is {most}; it must be -1 or a number of tokens");
                Err(Error::invalid(field, message))
            }
        }
    }
}

impl Inference {
    /// Checks a client's request for vectors.
    pub async fn admit_inputs(
        &self,
        ctx: RequestContext,
        caller: Caller,
        inputs: Inputs,
        asked: Asked,
    ) -> Result<Box<Admitted>, Error> {
        self.admit_vectors(Purpose::Vectors, ctx, caller, inputs, asked)
            .await
    }

    /// Checks a request for vectors, step by step.
    pub(crate) async fn admit_vectors(
        &self,
        purpose: Purpose,
        ctx: RequestContext,
        caller: Caller,
        mut inputs: Inputs,
        asked: Asked,
    ) -> Result<Box<Admitted>, Error> {
        let key = &caller.key.id;
        let config = self.models.config();
        let served = self.models.find(&caller, &inputs.model)?;
        let is_suited = inputs.wanted == Wanted::Rankings || !served.text.is_cross_encoder();
        let Some(dimensions) = served.text.dimensions().filter(|_| is_suited) else {
            return Err(models::unsuited(
                &config,
                &caller,
                &inputs.model,
                inputs.wanted,
            ));
        };
        check_dimensions(inputs.dimensions, dimensions)?;
        check_cut(inputs.cut, served.context)?;
        if served.truncates_inputs {
            inputs.cut.get_or_insert(Cut::Noted);
        }

        let gate = self
            .gate(&caller, ctx.turn, Some(&inputs.model), purpose)
            .await?;
        let passed = gate.inputs(&mut inputs, &served.text).await?;

        let mut memory = self.budget.open(&caller.tenant, key);
        let bytes = bytes_to_encode(&served, &inputs)?;
        let (prompt, lengths, omitted) = if bytes <= INLINE_BYTES {
            encode(&served, inputs)?
        } else {
            let charge = (memory.another(), memory::ENCODING_BYTES * bytes);
            let served = served.clone();
            let encoded = self
                .budget
                .compute(key, Some(charge), move || encode(&served, inputs))
                .await?;
            encoded.unwrap_or_else(|| {
                Err(Error::Failed {
                    reason: "the inputs could not be tokenized".into(),
                })
            })?
        };
        memory.grow(memory::TURN_BYTES + memory::PROMPT_TOKEN_BYTES * prompt.len())?;

        let task = Task::Embed(chat::Inputs {
            lengths,
            delivered: 0,
        });
        let mut admitted =
            Admitted::plain(ctx, caller, served, task, asked, memory, passed.checked);
        admitted.delivery.guarding = passed.guarding;
        admitted.work.prompt = prompt;
        admitted.delivery.omitted = omitted;
        Ok(admitted)
    }
}

fn check_dimensions(wanted: Option<u32>, model: u32) -> Result<(), Error> {
    match wanted {
        Some(wanted) if !(1..=model).contains(&wanted) => {
            let message =
                format!("`dimensions` is {wanted}; this model's vectors have {model} numbers");
            Err(Error::invalid("dimensions", message))
        }
        _ => Ok(()),
    }
}

fn check_cut(cut: Option<Cut>, context: u32) -> Result<(), Error> {
    match cut {
        Some(Cut::Tokens(most)) if most > context => {
            let message = format!(
                "`truncate_prompt_tokens` is {most}, but the model reads at most {context} tokens; \
                 use -1 to cut inputs there"
            );
            Err(Error::invalid("truncate_prompt_tokens", message))
        }
        _ => Ok(()),
    }
}

impl Inputs {
    /// What precedes the text at this index.
    fn prefix<'a>(&self, prompts: &'a Prompts, at: usize) -> Result<&'a str, Error> {
        let (field, name) = match &self.prompting {
            Prompting::None => return Ok(""),
            Prompting::Named { field, name } if !prompts.named.is_empty() => (*field, name),
            _ if self.wanted != Wanted::Rankings => return Ok(&prompts.default),
            _ if at < self.queries => return Ok(prompts.query()),
            _ => return Ok(prompts.document()),
        };
        // The other names are those of Cohere's and NVIDIA's clients.
        match (name.as_str(), prompts.named.get(name)) {
            (_, Some(prompt)) => Ok(prompt),
            ("query" | "search_query", None) => Ok(prompts.query()),
            ("document" | "passage" | "search_document", None) => Ok(prompts.document()),
            _ => {
                let known = Vec::from_iter(prompts.named.keys().map(String::as_str)).join(", ");
                Err(Error::invalid(
                    field,
                    format!("`{field}` must name a prompt of this model: {known}"),
                ))
            }
        }
    }

    fn instruction(&self) -> Option<&str> {
        match &self.prompting {
            Prompting::Instruction(text) => Some(text),
            _ => None,
        }
    }
}

/// Prompts are encoded again with each text, and so is the query in a template.
fn bytes_to_encode(served: &Served, inputs: &Inputs) -> Result<usize, Error> {
    let prompts = served.text.prompts();
    let instruction = inputs.instruction().map_or(0, str::len);
    let mut each = inputs.prefix(prompts, inputs.queries)?.len();
    if let Some(template) = &prompts.pair_template {
        each += template.len() + instruction + inputs.texts.first().map_or(0, prompt_bytes);
    }
    // Encoding stops at the limit of a request.
    let repeated = (each * inputs.texts.len()).min(INPUT_TOKENS);
    Ok(inputs.texts.iter().map(prompt_bytes).sum::<usize>() + instruction + repeated)
}

/// Prepares a query that a cross-encoder reads with documents, in pairs of `room` tokens.
fn query<'a>(
    served: &'a Served,
    inputs: &'a Inputs,
    (at, text): (usize, &'a str),
    room: usize,
) -> Result<Query<'a>, Error> {
    let query = served.text.query(
        text,
        inputs.shares.query.unwrap_or(usize::MAX),
        inputs.instruction(),
    );
    let query = query.map_err(|error| unreadable(served, (inputs.field)(at), error))?;
    let least = query.least_tokens();
    if least > served.context as usize {
        let field = inputs
            .instruction()
            .map_or_else(|| (inputs.field)(at), |_| "instruction".to_owned());
        return Err(too_long(field, served.context));
    }
    if least > room {
        let message = format!("`truncate_prompt_tokens` must be at least {least} for this model");
        return Err(Error::invalid("truncate_prompt_tokens", message));
    }
    Ok(query)
}

/// Turns the inputs into tokens. Returns all of them, the length of each input, and the cuts that the
/// client did not ask for.
fn encode(served: &Served, inputs: Inputs) -> Result<(Vec<Token>, Vec<u32>, Omitted), Error> {
    let context = served.context as usize;
    let cut = match inputs.cut {
        Some(Cut::Context) => Some(context),
        Some(Cut::Tokens(most)) => Some(most as usize),
        Some(Cut::Noted) | None => None,
    };
    let (mut all, mut lengths) = (Vec::new(), Vec::with_capacity(inputs.texts.len()));
    let mut omitted = Omitted::default();
    if inputs.instruction().is_some_and(|text| !text.is_empty()) && !served.text.reads_instruction()
    {
        omitted.add("instruction", "unsupported");
    }
    let room = cut.unwrap_or(context);
    let mut queries = Vec::new();
    for (at, input) in inputs.texts[..inputs.queries].iter().enumerate() {
        if let Prompt::Text(text) = input
            && served.text.is_cross_encoder()
        {
            queries.push(query(served, &inputs, (at, text), room)?);
        }
    }

    for (at, input) in inputs.texts.iter().enumerate().skip(queries.len()) {
        let query = queries.get(at - queries.len()).or(queries.first());
        let field = || (inputs.field)(at);
        let share = if at < inputs.queries {
            inputs.shares.query
        } else {
            inputs.shares.document
        };
        let prefix = inputs.prefix(served.text.prompts(), at)?;
        let alone = |cut| encode_one(served, prefix, input, cut, &field);
        let (tokens, is_cut) = match (query, input) {
            (Some(query), Prompt::Text(document)) => {
                let pair = query.pair(document, share.unwrap_or(usize::MAX), room);
                let pair = pair.map_err(|error| unreadable(served, field(), error))?;
                (pair.tokens, pair.is_cut)
            }
            _ if inputs.wanted != Wanted::Rankings && inputs.cut != Some(Cut::Noted) => {
                (alone(cut)?, false)
            }
            _ => {
                let around = || served.text.encode(prefix).map_or(0, |tokens| tokens.len());
                match alone(Some(
                    share.map_or(usize::MAX, |share| share.saturating_add(around())),
                ))? {
                    tokens if tokens.len() <= room => (tokens, false),
                    _ => (alone(Some(room))?, true),
                }
            }
        };
        if is_cut && cut.is_none() {
            omitted.add(&field(), "truncated");
        }
        if tokens.len() > context {
            return Err(too_long(field(), served.context));
        }
        if tokens.is_empty() {
            let message = format!("`{}` has no text that the model can read", field());
            return Err(Error::invalid(field(), message));
        }
        lengths.push(tokens.len() as u32);
        all.extend(tokens);
        if all.len() > INPUT_TOKENS {
            let message = format!(
                "the inputs up to `{}` have {} tokens together; at most {INPUT_TOKENS} are allowed \
                 in a request",
                field(),
                all.len()
            );
            return Err(Error::invalid(field(), message));
        }
    }
    Ok((all, lengths, omitted))
}

fn encode_one(
    served: &Served,
    prefix: &str,
    input: &Prompt,
    cut: Option<usize>,
    field: &dyn Fn() -> String,
) -> Result<Vec<Token>, Error> {
    let tokens = match (input, cut) {
        (Prompt::Text(text), None) => served
            .text
            .encode_within(&[prefix, text].concat(), served.context as usize),
        (Prompt::Text(text), Some(most)) => {
            served.text.encode_beginning(&[prefix, text].concat(), most)
        }
        (Prompt::Tokens(tokens), cut) => {
            let mut tokens = tokens.clone();
            tokens.truncate(cut.unwrap_or(usize::MAX));
            check_tokens(&tokens, served.vocabulary, field)?;
            Ok(tokens)
        }
        (Prompt::Chat(chat), _) => served.text.encode_chat(chat),
    };
    tokens.map_err(|error| unreadable(served, field(), error))
}

fn unreadable(served: &Served, field: String, error: izar_text::Error) -> Error {
    match error {
        izar_text::Error::TooLong { .. } => too_long(field, served.context),
        error => Error::invalid(field.clone(), format!("`{field}`: {error}")),
    }
}

fn too_long(field: String, context: u32) -> Error {
    Error::InputTooLong { field, context }
}

/// Refuses tokens of another model's tokenizer, if they can be told apart.
fn check_tokens(
    tokens: &[Token],
    vocabulary: u32,
    field: &dyn Fn() -> String,
) -> Result<(), Error> {
    let Some(token) = tokens.iter().find(|token| **token >= vocabulary) else {
        return Ok(());
    };
    let field = field();
    let message = format!(
        "`{field}` has token {token}, but this model's vocabulary ends at {vocabulary}; send text, \
         or tokens of this model (LangChain sends text with `check_embedding_ctx_length=False`)"
    );
    Err(Error::invalid(field, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dimensions_and_cuts_beyond_the_model_are_refused() {
        assert_eq!(check_dimensions(None, 384), Ok(()));
        assert_eq!(check_dimensions(Some(384), 384), Ok(()));
        for wrong in [0, 385] {
            let error = check_dimensions(Some(wrong), 384).unwrap_err();
            assert!(error.to_string().contains("384"), "{error}");
        }
        assert_eq!(check_cut(Some(Cut::Context), 256), Ok(()));
        assert_eq!(check_cut(Some(Cut::Tokens(256)), 256), Ok(()));
        let error = check_cut(Some(Cut::Tokens(257)), 256).unwrap_err();
        assert_eq!(error.field(), Some("truncate_prompt_tokens"));
    }

    #[test]
    fn tokens_of_another_tokenizer_are_refused_with_the_way_out() {
        let field = || "input[3]".to_owned();
        assert_eq!(check_tokens(&[0, 30521], 30522, &field), Ok(()));
        let error = check_tokens(&[5, 99_000], 30522, &field).unwrap_err();
        assert_eq!(error.field(), Some("input[3]"));
        assert!(
            error
                .to_string()
                .contains("check_embedding_ctx_length=False")
        );
    }
}
