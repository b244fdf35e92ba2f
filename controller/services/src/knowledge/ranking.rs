//! Weighs keyword scores against vector scores in a hybrid search, and lets a reranker sort the results.
//!
//! A model that cannot read a script still gives high scores, which would bury the keyword matches. Its tokenizer
//! reveals this: it has no tokens for that script, or only for its single letters.

use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::models::{ModelTask, ResolvedModel};
use izar_inference::output::PassageSearchHit;
use izar_inference::request_context::RequestContext;

use super::{KnowledgeService, internal_error};

/// The share of the keyword score in the combined score, unless the client sets it.
pub const DEFAULT_KEYWORD_WEIGHT: f32 = 0.4;

/// The keyword weight if the model cannot read the texts. Its vectors then only break ties.
pub const UNSUPPORTED_LANGUAGE_KEYWORD_WEIGHT: f32 = 0.999;

/// How many passages a reranker reads, or more if more results are wanted.
pub const MIN_RERANK_CANDIDATES: usize = 30;

/// How many passages show whether a model can read a knowledge base, and how much of each is examined.
pub const LANGUAGE_SUPPORT_SAMPLE_PASSAGES: usize = 3;
const LANGUAGE_SUPPORT_SAMPLE_BYTES: usize = 512;

/// A model cannot read texts in which this share of the tokens is unknown.
const MAX_UNKNOWN_TOKEN_RATIO: f32 = 0.1;

/// Nor can it read alphabets such as Cyrillic or Arabic if this share of the tokens are single letters.
const MAX_SINGLE_LETTER_TOKEN_RATIO: f32 = 0.7;

/// Whether a model has tokens for a query and for the first passages that were found for it.
pub fn can_read_script(model: &ResolvedModel, query: &str, sources: &[PassageSearchHit]) -> bool {
    let passages = sources
        .iter()
        .take(LANGUAGE_SUPPORT_SAMPLE_PASSAGES)
        .map(|source| &*source.passage.text);
    let mut tokens = Vec::new();
    for text in passages.chain([query]) {
        // Check boxes and other symbols say nothing about a language.
        let words = text[..text.floor_char_boundary(LANGUAGE_SUPPORT_SAMPLE_BYTES)]
            .replace(|c: char| !c.is_alphabetic(), " ");
        tokens.extend(model.tokenizer.encode_fragment(&words).unwrap_or_default());
    }
    let name = |token| String::from_utf8_lossy(&model.tokenizer.token_name(token)).into_owned();
    let names: Vec<String> = tokens.into_iter().map(name).collect();
    let share = |test: fn(&str) -> bool| {
        names.iter().filter(|name| test(name)).count() as f32 / names.len().max(1) as f32
    };
    share(|name| matches!(name, "[UNK]" | "<unk>")) < MAX_UNKNOWN_TOKEN_RATIO
        && share(is_letter) < MAX_SINGLE_LETTER_TOKEN_RATIO
}

/// Whether a token is one letter of an alphabet from Greek to Mongolian.
fn is_letter(name: &str) -> bool {
    let letter = name.trim_start_matches(['#', '▁', ' ']).parse::<char>();
    matches!(letter, Ok('\u{370}'..='\u{18af}'))
}

/// Finds a cross-encoder that the caller may use.
pub fn find_reranker(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    name: &str,
) -> Result<ResolvedModel, Error> {
    let model = knowledge_service.models.resolve(caller, name)?;
    if !model.tokenizer.is_cross_encoder() {
        let message = format!("`reranker` must name a cross-encoder, which `{name}` is not");
        return Err(Error::invalid("reranker", message));
    }
    Ok(model)
}

/// Gives passages the scores of a reranker, and sorts them. They stay as they are if it cannot read them.
pub async fn rerank(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    ctx: &RequestContext,
    model: ResolvedModel,
    query: &str,
    sources: Vec<PassageSearchHit>,
) -> Result<Vec<PassageSearchHit>, Error> {
    let name = model.deployment.clone();
    let mut texts = vec![query.to_owned()];
    let query = query.to_owned();
    let check_script = move || (can_read_script(&model, &query, &sources), sources);
    let checked = knowledge_service
        .budget
        .run_blocking(&caller.key.id, None, check_script)
        .await?;
    let (is_readable, mut sources) = checked.ok_or_else(|| internal_error("the search failed"))?;
    for source in &mut sources {
        source.reranked = Some(is_readable);
    }
    if !is_readable || sources.is_empty() {
        return Ok(sources);
    }

    texts.extend(
        sources
            .iter()
            .map(|source| source.passage.reranker_text(&source.filename)),
    );
    let logits = knowledge_service
        .inference
        .compute_vectors(caller, ctx, name.as_str(), ModelTask::Rankings, texts)
        .await?;
    for (source, logit) in sources.iter_mut().zip(logits.concat()) {
        source.score = 1.0 / (1.0 + (-logit).exp());
    }
    sources.sort_by(|a, b| b.score.total_cmp(&a.score));
    Ok(sources)
}
