//! Options about single tokens and words: which ones end an answer, and which ones it may contain.
//! The names come from vLLM.

use izar_common::chat::TokenId;
use izar_inference::error::Error;

use super::JsonInteger;

/// The most tokens in a list. All of them are sent with the job, and examined at every token of the
/// answer.
const MAX_TOKEN_ID_LIST_LEN: usize = 4096;
/// The most bad words. The server looks for all of them at every token of the answer.
const MAX_BAD_WORDS: usize = 256;
/// The longest bad word.
const MAX_BAD_WORD_BYTES: usize = 256;

/// Reads a list of token ids. The result is sorted, each token once. Whether the model has them is
/// checked later.
pub fn parse_token_ids(field: &str, ids: Option<Vec<JsonInteger>>) -> Result<Vec<TokenId>, Error> {
    let ids = ids.unwrap_or_default();
    if ids.len() > MAX_TOKEN_ID_LIST_LEN {
        let message = format!(
            "`{field}` has {} tokens; at most {MAX_TOKEN_ID_LIST_LEN} are allowed",
            ids.len()
        );
        return Err(Error::invalid(field, message));
    }
    let id = |JsonInteger(id)| {
        TokenId::try_from(id)
            .map_err(|_| Error::invalid(field, format!("`{field}` has {id}, which is no token id")))
    };
    let mut tokens: Vec<TokenId> = ids.into_iter().map(id).collect::<Result<_, _>>()?;
    tokens.sort_unstable();
    tokens.dedup();
    Ok(tokens)
}

/// Reads the only tokens that an answer may have. An empty list would allow none.
pub fn parse_allowed_tokens(ids: Option<Vec<JsonInteger>>) -> Result<Vec<TokenId>, Error> {
    let field = "allowed_token_ids";
    if ids.as_ref().is_some_and(Vec::is_empty) {
        let message = "`allowed_token_ids` is empty, so no answer is possible; leave it out to allow all tokens";
        return Err(Error::invalid(field, message));
    }
    parse_token_ids(field, ids)
}

/// Checks the number and the length of the words that an answer must not contain.
pub fn parse_bad_words(bad_words: Option<Vec<String>>) -> Result<Vec<String>, Error> {
    let words = bad_words.unwrap_or_default();
    let invalid = |message| Err(Error::invalid("bad_words", message));
    if words.len() > MAX_BAD_WORDS {
        return invalid(format!(
            "`bad_words` has {} words; at most {MAX_BAD_WORDS} are allowed",
            words.len()
        ));
    }
    // Space before a word is ignored, so a word must have more than that.
    let is_invalid =
        |word: &String| word.len() > MAX_BAD_WORD_BYTES || word.trim_start().is_empty();
    match words.iter().position(is_invalid) {
        None => Ok(words),
        Some(i) => invalid(format!(
            "`bad_words[{i}]` must have 1 to {MAX_BAD_WORD_BYTES} bytes, and not only white space"
        )),
    }
}

/// Parses the minimum length of an answer, in tokens.
pub fn parse_min_tokens(
    min_tokens: Option<JsonInteger>,
    max_tokens: Option<u64>,
) -> Result<u32, Error> {
    let min = min_tokens.map_or(0, |JsonInteger(min)| min);
    let invalid = |message| Err(Error::invalid("min_tokens", message));
    match (u32::try_from(min), max_tokens) {
        (Ok(min), Some(max)) if u64::from(min) > max => invalid(format!(
            "`min_tokens` is {min}, but the answer is limited to {max} tokens"
        )),
        (Ok(min), _) => Ok(min),
        (Err(_), _) => invalid(format!(
            "`min_tokens` is {min}; it must be from 0 to {}",
            u32::MAX
        )),
    }
}
