//! Admits a request for embeddings or reranking.
//!
//! All inputs of a request are one turn, so it waits, counts and is recorded once. Their tokens
//! follow each other in the prompt.

use izar_common::chat::{self, JobTask, TokenId};
use izar_text::{EmbeddingPrompts, RerankQuery};

use super::AdmittedRequest;
use super::tokenize::{MAX_INLINE_TOKENIZE_BYTES, prompt_bytes};
use crate::audit_content::AuditedRequestBody;
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::gate::GatedTextPurpose;
use crate::input::Prompt;
use crate::models::{self, ModelTask, ResolvedModel};
use crate::omissions::OmittedRequestFields;
use crate::request_context::RequestContext;
use crate::{InferenceService, memory};

/// The most tokens of all inputs together, the limit of OpenAI's API. A CPU needs about a minute for them.
pub const MAX_EMBEDDING_REQUEST_TOKENS: usize = 300_000;

/// The texts that a client wants embedded or reranked.
pub struct EmbedOrRerankRequest {
    /// The model's name as the client wrote it.
    pub model_name: String,
    pub task: ModelTask,
    /// How many of the first texts are the queries of a ranking: one for all documents, or one for each.
    pub query_count: usize,
    /// Texts or tokens, at most [`chat::MAX_EMBEDDING_INPUTS`]. None is empty.
    pub texts: Vec<Prompt>,
    /// Returns the field that holds an input, for errors.
    pub field_of: Box<dyn Fn(usize) -> String + Send + Sync>,
    /// If set, longer inputs are truncated instead of refused. Those of rankings always are.
    pub truncation: Option<EmbeddingInputTruncation>,
    pub pools: RerankTokenLimits,
    pub prefix: EmbeddingPrefix,
    /// How many numbers of each vector the client wants; `None`: all.
    pub dimensions: Option<u32>,
}

/// The prompt that a model reads before each text. Models without prompts ignore this, and so do inputs of tokens.
#[derive(Debug, Clone, Default)]
pub enum EmbeddingPrefix {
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
pub struct RerankTokenLimits {
    pub query: Option<usize>,
    pub document: Option<usize>,
}

/// How many tokens of a long input are used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EmbeddingInputTruncation {
    /// As many as the model can read.
    MaxContext,
    /// The same, but each truncation is reported as an omission, because the client may not expect it.
    MaxContextReported,
    Tokens(u32),
}

impl EmbeddingInputTruncation {
    /// Reads `truncate_prompt_tokens` as vLLM does: -1 stands for the model's context length.
    pub fn parse(max_tokens: i128) -> Result<Self, Error> {
        match u32::try_from(max_tokens) {
            Ok(max_tokens) if max_tokens > 0 => Ok(EmbeddingInputTruncation::Tokens(max_tokens)),
            _ if max_tokens == -1 => Ok(EmbeddingInputTruncation::MaxContext),
            _ => {
                let field = "truncate_prompt_tokens";
                let message =
                    format!("`{field}` is {max_tokens}; it must be -1 or a number of tokens");
                Err(Error::invalid(field, message))
            }
        }
    }
}

impl InferenceService {
    /// Admits a client's request for embeddings or reranking.
    pub async fn admit_embeddings(
        &self,
        ctx: RequestContext,
        caller: ApiCaller,
        inputs: EmbedOrRerankRequest,
        audited_body: AuditedRequestBody,
    ) -> Result<Box<AdmittedRequest>, Error> {
        self.admit_embeddings_for(GatedTextPurpose::Vectors, ctx, caller, inputs, audited_body)
            .await
    }

    /// Admits a request for embeddings or reranking, step by step. `purpose` decides what the gate applies to it.
    pub(crate) async fn admit_embeddings_for(
        &self,
        purpose: GatedTextPurpose,
        ctx: RequestContext,
        caller: ApiCaller,
        mut inputs: EmbedOrRerankRequest,
        audited_body: AuditedRequestBody,
    ) -> Result<Box<AdmittedRequest>, Error> {
        let key_id = &caller.key.id;
        let config = self.models.config();
        let model = self.models.resolve(&caller, &inputs.model_name)?;
        let is_suited = inputs.task == ModelTask::Rankings || !model.tokenizer.is_cross_encoder();
        let Some(dimensions) = model.tokenizer.embedding_dimensions().filter(|_| is_suited) else {
            return Err(models::unsuitable_model_error(
                &config,
                &caller,
                &inputs.model_name,
                inputs.task,
            ));
        };
        check_dimensions(inputs.dimensions, dimensions)?;
        check_truncation(inputs.truncation, model.context_len)?;
        if model.truncates_inputs {
            inputs
                .truncation
                .get_or_insert(EmbeddingInputTruncation::MaxContextReported);
        }

        let gate = self
            .content_gate(&caller, ctx.turn_id, Some(&inputs.model_name), purpose)
            .await?;
        let gate_result = gate.check_inputs(&mut inputs, &model.tokenizer).await?;

        let mut memory = self.budget.new_reservation(&caller.tenant, key_id);
        let bytes = bytes_to_encode(&model, &inputs)?;
        let TokenizedInputs {
            tokens: prompt,
            lengths,
            omissions,
        } = if bytes <= MAX_INLINE_TOKENIZE_BYTES {
            tokenize_inputs(&model, inputs)?
        } else {
            let encoding_memory = (
                memory.new_for_same_key(),
                memory::TOKENIZER_BYTES_PER_INPUT_BYTE * bytes,
            );
            let model = model.clone();
            let encoded = self
                .budget
                .run_blocking(key_id, Some(encoding_memory), move || {
                    tokenize_inputs(&model, inputs)
                })
                .await?;
            encoded.unwrap_or_else(|| {
                Err(Error::Failed {
                    reason: "the inputs could not be tokenized".into(),
                })
            })?
        };
        memory.grow(
            memory::TURN_OVERHEAD_BYTES + memory::MEMORY_BYTES_PER_PROMPT_TOKEN * prompt.len(),
        )?;

        let task = JobTask::Embed(chat::EmbeddingInputs {
            lengths,
            delivered: 0,
        });
        let mut admitted = AdmittedRequest::with_defaults(
            ctx,
            caller,
            model,
            task,
            audited_body,
            memory,
            gate_result.gate_proof,
        );
        admitted.delivery.guard_check = gate_result.guard_check;
        admitted.job_spec.prompt = prompt;
        admitted.delivery.omissions = omissions;
        Ok(admitted)
    }
}

fn check_dimensions(requested: Option<u32>, model_dimensions: u32) -> Result<(), Error> {
    match requested {
        Some(requested) if !(1..=model_dimensions).contains(&requested) => {
            let message = format!(
                "`dimensions` is {requested}; this model's vectors have {model_dimensions} numbers"
            );
            Err(Error::invalid("dimensions", message))
        }
        _ => Ok(()),
    }
}

fn check_truncation(
    truncation: Option<EmbeddingInputTruncation>,
    max_context: u32,
) -> Result<(), Error> {
    match truncation {
        Some(EmbeddingInputTruncation::Tokens(max_tokens)) if max_tokens > max_context => {
            let message = format!(
                "`truncate_prompt_tokens` is {max_tokens}, but the model reads at most {max_context} tokens; \
                 use -1 to cut inputs there"
            );
            Err(Error::invalid("truncate_prompt_tokens", message))
        }
        _ => Ok(()),
    }
}

impl EmbedOrRerankRequest {
    /// What precedes the text at this index.
    fn prefix_for<'a>(
        &self,
        prompts: &'a EmbeddingPrompts,
        index: usize,
    ) -> Result<&'a str, Error> {
        let (field, name) = match &self.prefix {
            EmbeddingPrefix::None => return Ok(""),
            EmbeddingPrefix::Named { field, name } if !prompts.named.is_empty() => (*field, name),
            _ if self.task != ModelTask::Rankings => return Ok(&prompts.default),
            _ if index < self.query_count => return Ok(prompts.query()),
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
        match &self.prefix {
            EmbeddingPrefix::Instruction(text) => Some(text),
            _ => None,
        }
    }
}

/// Prompts are encoded again with each text, and so is the query in a template.
fn bytes_to_encode(model: &ResolvedModel, inputs: &EmbedOrRerankRequest) -> Result<usize, Error> {
    let prompts = model.tokenizer.embedding_prompts();
    let instruction = inputs.instruction().map_or(0, str::len);
    let mut bytes_per_input = inputs.prefix_for(prompts, inputs.query_count)?.len();
    if let Some(template) = &prompts.pair_template {
        bytes_per_input +=
            template.len() + instruction + inputs.texts.first().map_or(0, prompt_bytes);
    }
    // Encoding stops at the limit of a request.
    let repeated = (bytes_per_input * inputs.texts.len()).min(MAX_EMBEDDING_REQUEST_TOKENS);
    Ok(inputs.texts.iter().map(prompt_bytes).sum::<usize>() + instruction + repeated)
}

/// Prepares a query that a cross-encoder reads with documents, in pairs of at most `max_pair_tokens`.
fn prepare_rerank_query<'a>(
    model: &'a ResolvedModel,
    inputs: &'a EmbedOrRerankRequest,
    (index, text): (usize, &'a str),
    max_pair_tokens: usize,
) -> Result<RerankQuery<'a>, Error> {
    let query = model.tokenizer.rerank_query(
        text,
        inputs.pools.query.unwrap_or(usize::MAX),
        inputs.instruction(),
    );
    let query = query.map_err(|error| tokenizer_error(model, (inputs.field_of)(index), error))?;
    let min_tokens = query.min_pair_tokens();
    if min_tokens > model.context_len as usize {
        let field = inputs
            .instruction()
            .map_or_else(|| (inputs.field_of)(index), |_| "instruction".to_owned());
        return Err(too_long(field, model.context_len));
    }
    if min_tokens > max_pair_tokens {
        let message =
            format!("`truncate_prompt_tokens` must be at least {min_tokens} for this model");
        return Err(Error::invalid("truncate_prompt_tokens", message));
    }
    Ok(query)
}

/// The inputs of a request as tokens.
struct TokenizedInputs {
    /// The tokens of all inputs, one input after another.
    tokens: Vec<TokenId>,
    /// How many tokens each input has.
    lengths: Vec<u32>,
    /// The truncations that the client did not ask for, and an instruction that the model cannot use.
    omissions: OmittedRequestFields,
}

fn tokenize_inputs(
    model: &ResolvedModel,
    inputs: EmbedOrRerankRequest,
) -> Result<TokenizedInputs, Error> {
    let max_context = model.context_len as usize;
    let truncate_at = match inputs.truncation {
        Some(EmbeddingInputTruncation::MaxContext) => Some(max_context),
        Some(EmbeddingInputTruncation::Tokens(max_tokens)) => Some(max_tokens as usize),
        Some(EmbeddingInputTruncation::MaxContextReported) | None => None,
    };
    let mut all_tokens = Vec::new();
    let mut lengths = Vec::with_capacity(inputs.texts.len());
    let mut omissions = OmittedRequestFields::default();
    if inputs.instruction().is_some_and(|text| !text.is_empty())
        && !model.tokenizer.accepts_instruction()
    {
        omissions.add("instruction", "unsupported");
    }
    let max_input_tokens = truncate_at.unwrap_or(max_context);
    let mut queries = Vec::new();
    for (index, input) in inputs.texts[..inputs.query_count].iter().enumerate() {
        if let Prompt::Text(text) = input
            && model.tokenizer.is_cross_encoder()
        {
            queries.push(prepare_rerank_query(
                model,
                &inputs,
                (index, text),
                max_input_tokens,
            )?);
        }
    }

    for (index, input) in inputs.texts.iter().enumerate().skip(queries.len()) {
        let query = queries.get(index - queries.len()).or(queries.first());
        let field = || (inputs.field_of)(index);
        let rerank_limit = if index < inputs.query_count {
            inputs.pools.query
        } else {
            inputs.pools.document
        };
        let prefix = inputs.prefix_for(model.tokenizer.embedding_prompts(), index)?;
        let tokenize_alone =
            |truncate_at| tokenize_input(model, prefix, input, truncate_at, &field);
        let (tokens, is_truncated) = match (query, input) {
            (Some(query), Prompt::Text(document)) => {
                let pair = query.pair_with(
                    document,
                    rerank_limit.unwrap_or(usize::MAX),
                    max_input_tokens,
                );
                let pair = pair.map_err(|error| tokenizer_error(model, field(), error))?;
                (pair.tokens, pair.is_truncated)
            }
            _ if inputs.task != ModelTask::Rankings
                && inputs.truncation != Some(EmbeddingInputTruncation::MaxContextReported) =>
            {
                (tokenize_alone(truncate_at)?, false)
            }
            _ => {
                let prefix_tokens = || {
                    model
                        .tokenizer
                        .encode(prefix)
                        .map_or(0, |tokens| tokens.len())
                };
                match tokenize_alone(Some(rerank_limit.map_or(usize::MAX, |rerank_limit| {
                    rerank_limit.saturating_add(prefix_tokens())
                })))? {
                    tokens if tokens.len() <= max_input_tokens => (tokens, false),
                    _ => (tokenize_alone(Some(max_input_tokens))?, true),
                }
            }
        };
        if is_truncated && truncate_at.is_none() {
            omissions.add(&field(), "truncated");
        }
        if tokens.len() > max_context {
            return Err(too_long(field(), model.context_len));
        }
        if tokens.is_empty() {
            let message = format!("`{}` has no text that the model can read", field());
            return Err(Error::invalid(field(), message));
        }
        lengths.push(tokens.len() as u32);
        all_tokens.extend(tokens);
        if all_tokens.len() > MAX_EMBEDDING_REQUEST_TOKENS {
            let message = format!(
                "the inputs up to `{}` have {} tokens together; at most {MAX_EMBEDDING_REQUEST_TOKENS} are allowed \
                 in a request",
                field(),
                all_tokens.len()
            );
            return Err(Error::invalid(field(), message));
        }
    }
    Ok(TokenizedInputs {
        tokens: all_tokens,
        lengths,
        omissions,
    })
}

fn tokenize_input(
    model: &ResolvedModel,
    prefix: &str,
    input: &Prompt,
    truncate_at: Option<usize>,
    field: &dyn Fn() -> String,
) -> Result<Vec<TokenId>, Error> {
    let tokens = match (input, truncate_at) {
        (Prompt::Text(text), None) => model
            .tokenizer
            .encode_with_limit(&[prefix, text].concat(), model.context_len as usize),
        (Prompt::Text(text), Some(max_tokens)) => model
            .tokenizer
            .encode_truncated(&[prefix, text].concat(), max_tokens),
        (Prompt::Tokens(tokens), truncate_at) => {
            let mut tokens = tokens.clone();
            tokens.truncate(truncate_at.unwrap_or(usize::MAX));
            check_in_vocabulary(&tokens, model.vocab_size, field)?;
            Ok(tokens)
        }
        (Prompt::Chat(chat), _) => model.tokenizer.encode_chat(chat),
    };
    tokens.map_err(|error| tokenizer_error(model, field(), error))
}

fn tokenizer_error(model: &ResolvedModel, field: String, error: izar_text::Error) -> Error {
    match error {
        izar_text::Error::TooLong { .. } => too_long(field, model.context_len),
        error => Error::invalid(field.clone(), format!("`{field}`: {error}")),
    }
}

fn too_long(field: String, max_context: u32) -> Error {
    Error::InputTooLong { field, max_context }
}

/// Refuses tokens of another model's tokenizer, if they can be told apart.
fn check_in_vocabulary(
    tokens: &[TokenId],
    vocab_size: u32,
    field: &dyn Fn() -> String,
) -> Result<(), Error> {
    let Some(token) = tokens.iter().find(|token| **token >= vocab_size) else {
        return Ok(());
    };
    let field = field();
    let message = format!(
        "`{field}` has token {token}, but this model's vocabulary ends at {vocab_size}; send text, \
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
        assert_eq!(
            check_truncation(Some(EmbeddingInputTruncation::MaxContext), 256),
            Ok(())
        );
        assert_eq!(
            check_truncation(Some(EmbeddingInputTruncation::Tokens(256)), 256),
            Ok(())
        );
        let error = check_truncation(Some(EmbeddingInputTruncation::Tokens(257)), 256).unwrap_err();
        assert_eq!(error.field(), Some("truncate_prompt_tokens"));
    }

    #[test]
    fn tokens_of_another_tokenizer_are_refused_with_the_way_out() {
        let field = || "input[3]".to_owned();
        assert_eq!(check_in_vocabulary(&[0, 30521], 30522, &field), Ok(()));
        let error = check_in_vocabulary(&[5, 99_000], 30522, &field).unwrap_err();
        assert_eq!(error.field(), Some("input[3]"));
        assert!(
            error
                .to_string()
                .contains("check_embedding_ctx_length=False")
        );
    }
}
