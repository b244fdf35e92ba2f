//! Decides how much words and meaning count in a search, and lets a reranker sort the results.
//!
//! A model that cannot read a script still gives high scores, which would bury what the words have
//! found. Its tokenizer tells: it has no tokens for that script, or only for its single letters.

use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::models::{Served, Wanted};
use izar_inference::output::Source;
use izar_inference::request_context::RequestContext;

use super::{Knowledge, failed};

/// The share of words in a score, unless the client decides.
pub const WORD_WEIGHT: f32 = 0.4;

/// The same if the model cannot read the texts. Its vectors then only break ties.
pub const WORDS_FIRST: f32 = 0.999;

/// How many passages a reranker reads, or more if more results are wanted.
pub const RERANKED: usize = 30;

/// The passages that show whether a model can read a store, and how much of each is examined.
pub const SAMPLES: usize = 3;
const SAMPLE_BYTES: usize = 512;

/// A model cannot read texts in which this share of the tokens is unknown.
const UNKNOWN_SHARE: f32 = 0.1;

/// Nor can it read alphabets such as Cyrillic or Arabic if this share of the tokens are their letters.
const SPELLED_SHARE: f32 = 0.7;

/// Whether a model has tokens for a query and for the first passages that were found for it.
pub fn can_read(model: &Served, query: &str, found: &[Source]) -> bool {
    let passages = found
        .iter()
        .take(SAMPLES)
        .map(|source| &*source.passage.text);
    let mut tokens = Vec::new();
    for text in passages.chain([query]) {
        // Check boxes and other symbols say nothing about a language.
        let words = text[..text.floor_char_boundary(SAMPLE_BYTES)]
            .replace(|c: char| !c.is_alphabetic(), " ");
        tokens.extend(model.text.encode_part(&words).unwrap_or_default());
    }
    let name = |token| String::from_utf8_lossy(&model.text.token_name(token)).into_owned();
    let names: Vec<String> = tokens.into_iter().map(name).collect();
    let share = |test: fn(&str) -> bool| {
        names.iter().filter(|name| test(name)).count() as f32 / names.len().max(1) as f32
    };
    share(|name| matches!(name, "[UNK]" | "<unk>")) < UNKNOWN_SHARE
        && share(is_letter) < SPELLED_SHARE
}

/// Whether a token is one letter of an alphabet from Greek to Mongolian.
fn is_letter(name: &str) -> bool {
    let letter = name.trim_start_matches(['#', '▁', ' ']).parse::<char>();
    matches!(letter, Ok('\u{370}'..='\u{18af}'))
}

/// Finds a cross-encoder that the caller may use.
pub fn reranker(knowledge: &Knowledge, caller: &Caller, name: &str) -> Result<Served, Error> {
    let served = knowledge.models.find(caller, name)?;
    if !served.text.is_cross_encoder() {
        let message = format!("`reranker` must name a cross-encoder, which `{name}` is not");
        return Err(Error::invalid("reranker", message));
    }
    Ok(served)
}

/// Gives passages the scores of a reranker, and sorts them. They stay as they are if it cannot read them.
pub async fn rerank(
    knowledge: &Knowledge,
    caller: &Caller,
    ctx: &RequestContext,
    model: Served,
    query: &str,
    found: Vec<Source>,
) -> Result<Vec<Source>, Error> {
    let name = model.deployment.clone();
    let mut texts = vec![query.to_owned()];
    let query = query.to_owned();
    let examine = move || (can_read(&model, &query, &found), found);
    let examined = knowledge
        .budget
        .compute(&caller.key.id, None, examine)
        .await?;
    let (is_readable, mut found) = examined.ok_or_else(|| failed("the search failed"))?;
    for source in &mut found {
        source.reranked = Some(is_readable);
    }
    if !is_readable || found.is_empty() {
        return Ok(found);
    }

    texts.extend(
        found
            .iter()
            .map(|source| source.passage.reranked(&source.filename)),
    );
    let logits = knowledge
        .inference
        .vectors(caller, ctx, name.as_str(), Wanted::Rankings, texts)
        .await?;
    for (source, logit) in found.iter_mut().zip(logits.concat()) {
        source.score = 1.0 / (1.0 + (-logit).exp());
    }
    found.sort_by(|a, b| b.score.total_cmp(&a.score));
    Ok(found)
}
