//! Finds the tokens behind the words that a client sends: `bad_words` and stop strings.
//!
//! As in vLLM (`SamplingParams.update_from_tokenizer`), each bad word is encoded at the beginning of a
//! text and after a space. vLLM drops the second form if it has more or fewer tokens, and so allows
//! many words in the middle of a sentence; here, both forms always count. A word that the model
//! spells with other tokens is not noticed.

use izar_common::chat::Token;
use izar_text::{Special, Text};

use crate::error::Error;
use crate::input::Options;

/// Returns the sequences of tokens that an answer must not contain.
pub fn sequences(text: &Text, words: &[String]) -> Result<Vec<Vec<Token>>, Error> {
    let encode = |word: &str| {
        text.encode_part(word)
            .map_err(|error| Error::invalid("bad_words", format!("`bad_words`: {error}")))
    };
    let mut all = Vec::with_capacity(2 * words.len());
    for word in words {
        let word = word.trim_start();
        let (plain, spaced) = (encode(word)?, encode(&format!(" {word}"))?);
        // If the space is a token of its own, the rest is the first form again.
        if !spaced.ends_with(&plain) {
            all.push(spaced);
        }
        all.push(plain);
    }
    all.retain(|sequence: &Vec<Token>| !sequence.is_empty());
    Ok(all)
}

/// The special tokens that an answer shows. A stop string can only match those that it names if they are shown.
pub fn special(text: &Text, options: &Options) -> Special {
    if options.shows_special {
        return Special::All;
    }
    let named = options
        .stops
        .iter()
        .filter_map(|stop| text.encode_part(stop).ok());
    let is_hidden = |token: &Token| text.token_bytes(*token).is_empty();
    Special::Only(named.flatten().filter(is_hidden).collect())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use izar_text::Bundle;

    use super::*;

    #[test]
    fn a_word_counts_at_the_beginning_and_after_a_space() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
        let text = Text::new(&Bundle::from_folder(&folder).unwrap()).unwrap();
        let written = |sequence: &Vec<Token>| -> Vec<u8> {
            sequence
                .iter()
                .flat_map(|token| text.token_bytes(*token).to_vec())
                .collect()
        };
        let sequences = sequences(&text, &["  the".to_owned()]).unwrap();
        let written: Vec<_> = sequences.iter().map(written).collect();
        assert_eq!(written, [b" the".to_vec(), b"the".to_vec()]);
    }
}
