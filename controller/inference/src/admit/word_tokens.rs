//! Finds the tokens behind the words that a client sends: `bad_words` and stop strings.
//!
//! As in vLLM (`SamplingParams.update_from_tokenizer`), each bad word is encoded at the beginning of a
//! text and after a space. vLLM drops the second form if it has more or fewer tokens, and so allows
//! many words in the middle of a sentence; here, both forms always count. A word that the model
//! spells with other tokens is not noticed.

use izar_common::chat::TokenId;
use izar_text::{ModelTokenizer, ShownSpecialTokens};

use crate::error::Error;
use crate::input::GenerationOptions;

/// Returns the sequences of tokens that an answer must not contain.
pub fn bad_word_sequences(
    tokenizer: &ModelTokenizer,
    words: &[String],
) -> Result<Vec<Vec<TokenId>>, Error> {
    let encode = |word: &str| {
        tokenizer
            .encode_fragment(word)
            .map_err(|error| Error::invalid("bad_words", format!("`bad_words`: {error}")))
    };
    let mut sequences = Vec::with_capacity(2 * words.len());
    for word in words {
        let word = word.trim_start();
        let plain = encode(word)?;
        let spaced = encode(&format!(" {word}"))?;
        // If the space is a token of its own, the rest is the first form again.
        if !spaced.ends_with(&plain) {
            sequences.push(spaced);
        }
        sequences.push(plain);
    }
    sequences.retain(|sequence: &Vec<TokenId>| !sequence.is_empty());
    Ok(sequences)
}

/// The special tokens that an answer shows. A stop string can only match those that it names if they are shown.
pub fn shown_special_tokens(
    tokenizer: &ModelTokenizer,
    options: &GenerationOptions,
) -> ShownSpecialTokens {
    if options.shows_special_tokens {
        return ShownSpecialTokens::All;
    }
    let stop_tokens = options
        .stop_strings
        .iter()
        .filter_map(|stop| tokenizer.encode_fragment(stop).ok());
    let is_hidden = |token: &TokenId| tokenizer.token_bytes(*token).is_empty();
    ShownSpecialTokens::Only(stop_tokens.flatten().filter(is_hidden).collect())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use izar_text::TokenizerBundle;

    use super::*;

    #[test]
    fn a_word_counts_at_the_beginning_and_after_a_space() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
        let tokenizer =
            ModelTokenizer::new(&TokenizerBundle::from_folder(&folder).unwrap()).unwrap();
        let written = |sequence: &Vec<TokenId>| -> Vec<u8> {
            sequence
                .iter()
                .flat_map(|token| tokenizer.token_bytes(*token).to_vec())
                .collect()
        };
        let sequences = bad_word_sequences(&tokenizer, &["  the".to_owned()]).unwrap();
        let written: Vec<_> = sequences.iter().map(written).collect();
        assert_eq!(written, [b" the".to_vec(), b"the".to_vec()]);
    }
}
