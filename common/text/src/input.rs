//! Encodes and decodes texts that are not part of an answer: the inputs of embedding models, and
//! what `/tokenize` and `/detokenize` are asked for.

use std::sync::Arc;

use izar_common::chat::Token;

use crate::{Error, Text};

impl Text {
    /// Encodes a text like [`Text::encode`], and keeps at most `most` tokens: its first ones, and
    /// those that the model expects at the end of every input, such as `[SEP]`.
    pub fn encode_beginning(&self, text: &str, most: usize) -> Result<Vec<Token>, Error> {
        let tokens = self.encode(text)?;
        if tokens.len() <= most {
            return Ok(tokens);
        }
        let last = self.last_tokens()?;
        Ok(cut(tokens, last, most))
    }

    /// The text of any tokens, with the names of special ones.
    pub fn decode(self: &Arc<Self>, tokens: &[Token]) -> String {
        let (mut decoder, mut out) = (self.decoder(), String::new());
        for token in tokens {
            if self.token_bytes(*token).is_empty() {
                out.push_str(&decoder.finish());
                out.push_str(&String::from_utf8_lossy(&self.token_name(*token)));
            } else {
                decoder.push_to(*token, &mut out);
            }
        }
        out.push_str(&decoder.finish());
        out
    }

    /// How many tokens the model expects after every text.
    fn last_tokens(&self) -> Result<usize, Error> {
        let (without, with) = (self.encode_part("a")?, self.encode("a")?);
        let text = with
            .windows(without.len().max(1))
            .rposition(|part| part == without);
        Ok(text.map_or(0, |at| with.len() - at - without.len()))
    }
}

/// Removes tokens before the `last` ones until `most` are left.
fn cut(mut tokens: Vec<Token>, last: usize, most: usize) -> Vec<Token> {
    let last = last.min(most);
    let end = tokens.len() - last;
    tokens.drain(most - last..end);
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Bundle, echo};

    #[test]
    fn a_text_is_cut_before_the_tokens_that_end_it() {
        assert_eq!(cut(vec![1, 7, 8, 9, 2], 1, 3), [1, 7, 2]);
        assert_eq!(cut(vec![7, 8, 9], 0, 2), [7, 8]);
        assert_eq!(cut(vec![1, 7, 2, 3], 2, 1), [3]);
    }

    #[test]
    fn a_short_text_is_not_cut() {
        let text = Text::new(&Bundle::echo()).unwrap();
        assert_eq!(
            text.encode_beginning("abc", 3).unwrap(),
            echo::encode("abc")
        );
        assert_eq!(text.encode_beginning("abc", 2).unwrap(), echo::encode("ab"));
    }

    #[test]
    fn decoding_returns_the_text_that_was_encoded() {
        let text = Arc::new(Text::new(&Bundle::echo()).unwrap());
        assert_eq!(text.decode(&echo::encode("naïve €")), "naïve €");
        assert_eq!(text.decode(&echo::encode("€")[..2]), "\u{fffd}");
    }
}
