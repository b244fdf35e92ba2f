//! Admits a request for embeddings or reranking.
//!
//! All inputs of a request are one turn, so it waits, counts and is recorded once. Their tokens
//! follow each other in the prompt.

mod tokens;

use izar_common::chat::{self, JobTask};
use izar_text::EmbeddingPrompts;

use super::AdmittedRequest;
use super::tokenize::{MAX_INLINE_TOKENIZE_BYTES, prompt_bytes};
use super::windows::InputWindows;
use crate::audit_content::AuditedRequestBody;
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::gate::GatedTextPurpose;
use crate::input::Prompt;
use crate::models::{self, ModelTask, ResolvedModel};
use crate::request_context::RequestContext;
use crate::routes::ChosenRouteTarget;
use crate::{InferenceService, memory};
use tokens::{TokenizedInputs, tokenize_inputs};

/// The most tokens of all inputs together, the limit of OpenAI's API. A CPU needs about a minute for them.
pub const MAX_EMBEDDING_REQUEST_TOKENS: usize = 300_000;

/// What to do about token ids that may be another tokenizer's.
const SEND_TEXT_ADVICE: &str =
    "send text instead (in LangChain, set `check_embedding_ctx_length=False`)";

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
    /// The client has said that its token ids are those of this model's tokenizer.
    pub trusts_token_ids: bool,
    /// `None`: the operator decides. Unless it cuts them, the documents of a ranking are read in windows.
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
    /// The same, but each truncation is reported as an omission, and documents are still read in windows.
    MaxContextReported,
    Tokens(u32),
    /// All, or the request fails.
    Never,
    /// All: its vector is the mean of those of its windows. A cross-encoder reads even the query in windows.
    Windows,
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
        route_choice: Option<&ChosenRouteTarget>,
        audited_body: AuditedRequestBody,
    ) -> Result<(Box<AdmittedRequest>, InputWindows), Error> {
        let purpose = GatedTextPurpose::Vectors;
        self.admit_embeddings_for(purpose, ctx, caller, inputs, route_choice, audited_body)
            .await
    }

    /// Admits a request for embeddings or reranking, step by step. `purpose` decides what the gate applies to it.
    pub(crate) async fn admit_embeddings_for(
        &self,
        purpose: GatedTextPurpose,
        ctx: RequestContext,
        caller: ApiCaller,
        mut inputs: EmbedOrRerankRequest,
        route_choice: Option<&ChosenRouteTarget>,
        audited_body: AuditedRequestBody,
    ) -> Result<(Box<AdmittedRequest>, InputWindows), Error> {
        let key_id = &caller.key.id;
        let config = self.models.config();
        let model = self
            .models
            .resolve_routed(&caller, &inputs.model_name, route_choice)?;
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
        check_token_ids(&inputs, &model)?;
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
            windows,
            omissions,
        } = if bytes <= MAX_INLINE_TOKENIZE_BYTES {
            tokenize_inputs(&model, &inputs)?
        } else {
            let encoding_memory = memory::TOKENIZER_BYTES_PER_INPUT_BYTE * bytes;
            let model = model.clone();
            let encoded = self
                .budget
                .run_blocking(key_id, Some(encoding_memory), move || {
                    tokenize_inputs(&model, &inputs)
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
        Ok((admitted, windows))
    }
}

/// Refuses token ids that nobody has vouched for. Those of another tokenizer would give the vector of another text.
fn check_token_ids(inputs: &EmbedOrRerankRequest, model: &ResolvedModel) -> Result<(), Error> {
    let has_ids = |input: &Prompt| matches!(input, Prompt::Tokens(_));
    match inputs.texts.iter().position(has_ids) {
        Some(index) if !inputs.trusts_token_ids && !model.trusts_token_ids => {
            let field = (inputs.field_of)(index);
            let message = format!(
                "`{field}` has token ids, which stand for other words if another tokenizer made them; \
                 {SEND_TEXT_ADVICE}, or, if they are this model's, send `trust_token_ids`: true or ask an operator to \
                 set --trust-token-ids"
            );
            Err(Error::invalid(field, message))
        }
        _ => Ok(()),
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
}
