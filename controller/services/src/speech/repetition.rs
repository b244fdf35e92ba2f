//! Notices a transcript that repeats itself, and cuts the repetition. Pure.

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::ZlibEncoder;
use izar_common::chat::TokenId;

/// Speech compresses less than this. It is the threshold of OpenAI's implementation.
const MAX_TRANSCRIPT_COMPRESSION_RATIO: f64 = 2.4;

/// People say a word twice, too. A phrase is only cut if it comes this often in a row.
const MIN_PHRASE_REPEATS_TO_CUT: usize = 3;

pub fn is_looping(text: &str) -> bool {
    compression_ratio(text) > MAX_TRANSCRIPT_COMPRESSION_RATIO
}

/// How many times smaller zlib makes a text.
pub fn compression_ratio(text: &str) -> f64 {
    let text = text.trim();
    let mut encoder = ZlibEncoder::new(io::sink(), Compression::default());
    let written = encoder
        .write_all(text.as_bytes())
        .and_then(|()| encoder.try_finish());
    written.expect("a sink takes everything");
    text.len() as f64 / encoder.total_out() as f64
}

/// Keeps a repeated phrase once, also across segments. If the repetitions differ too much for that, the end is
/// cut until the rest does not loop.
pub fn remove_repeats(segments: &mut [Vec<TokenId>], detokenize: impl Fn(&[TokenId]) -> String) {
    let mut segment_indexes = Vec::new();
    let mut tokens = Vec::new();
    for (segment_index, segment) in segments.iter_mut().enumerate() {
        segment_indexes.extend(std::iter::repeat_n(segment_index, segment.len()));
        tokens.append(segment);
    }

    let mut at = 0;
    while at < tokens.len() {
        let rest = &tokens[at..];
        let repeats = |length: usize| {
            rest.chunks(length)
                .take_while(|phrase| *phrase == &rest[..length])
                .count()
        };
        let length = (1..=rest.len() / MIN_PHRASE_REPEATS_TO_CUT)
            .find(|length| repeats(*length) >= MIN_PHRASE_REPEATS_TO_CUT);
        if let Some(length) = length {
            let repeated = at + length..at + length * repeats(length);
            tokens.drain(repeated.clone());
            segment_indexes.drain(repeated);
        }
        at += 1;
    }
    while is_looping(&detokenize(&tokens)) {
        tokens.pop();
    }

    for (token, segment_index) in tokens.into_iter().zip(segment_indexes) {
        segments[segment_index].push(token);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(tokens: &[TokenId]) -> String {
        tokens.iter().map(|token| format!(" word{token}")).collect()
    }

    #[test]
    fn a_loop_is_kept_once_and_what_follows_it_stays() {
        let mut segments = [vec![1, 1, 2, 3, 2], [3, 2].repeat(20), vec![3, 4]];
        assert!(is_looping(&text(&segments.concat())));
        remove_repeats(&mut segments, text);
        assert_eq!(segments, [vec![1, 1, 2, 3], vec![], vec![4]]);
    }

    #[test]
    fn a_loop_with_variations_loses_its_end() {
        let varied: Vec<_> = (0..40)
            .flat_map(|number| [1, 2, 3, 4, 5, 10 + number])
            .collect();
        let mut segments = [varied.clone()];
        remove_repeats(&mut segments, text);
        assert!(!segments[0].is_empty() && varied.starts_with(&segments[0]));
        assert!(!is_looping(&text(&segments[0])));
    }
}
