//! Reads a text that exceeds a model's context in overlapping windows, and merges their vectors into one. Pure.
//!
//! Windows are cut from the text, not from its tokens, so each gets the prompt, markers or template of its model.

use izar_common::chat::TokenId;

use crate::error::Error;

/// A window repeats the last part of the one before it, so that a sentence at their border is whole in one of them.
const OVERLAP_DIVISOR: usize = 8;

/// The first guess of a window's length. Few texts have longer tokens.
const GUESSED_BYTES_PER_TOKEN: usize = 6;

/// Cuts texts into windows for one model.
pub(super) struct WindowCutter<'a> {
    /// Gives a text the tokens that the model reads for it.
    pub encode: &'a dyn Fn(&str) -> Result<Vec<TokenId>, Error>,
    /// How many of these do not belong to the text, such as those of the query.
    pub overhead_tokens: usize,
}

/// The beginning of a text, as the model reads it.
pub(super) struct Window {
    pub bytes: usize,
    pub tokens: Vec<TokenId>,
}

/// How the vectors that a worker returns belong to the inputs of a request.
#[derive(Debug)]
pub struct InputWindows {
    /// How many windows each input has.
    pub(super) counts: Vec<usize>,
    pub(super) merge: WindowMerge,
}

/// How the windows of one input become its vector.
#[derive(Debug, Clone, Copy)]
pub(super) enum WindowMerge {
    /// The highest logit of a cross-encoder.
    BestLogit,
    /// The vector that is nearest to the input's query. The first inputs are the queries: one, or one for each other.
    NearestToQuery {
        query_count: usize,
    },
    Mean,
}

impl WindowCutter<'_> {
    /// Passes each window to `add`, with its tokens. A window exceeds `max_tokens` only if a single character does.
    pub fn cut<'t>(
        &self,
        mut text: &'t str,
        max_tokens: usize,
        mut add: impl FnMut(&'t str, Vec<TokenId>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        loop {
            let Window { bytes, tokens } = self.first_window(text, max_tokens)?;
            // A tokenizer may drop all of a window that has only white space.
            if !tokens.is_empty() {
                add(&text[..bytes], tokens)?;
            }
            if bytes == text.len() {
                return Ok(());
            }
            text = &text[text.ceil_char_boundary(bytes - bytes / OVERLAP_DIVISOR)..];
        }
    }

    /// Finds a beginning of `text` that nearly fills `max_tokens`. It has at least one character.
    pub fn first_window(&self, text: &str, max_tokens: usize) -> Result<Window, Error> {
        let room = max_tokens.saturating_sub(self.overhead_tokens);
        let shortest = text.ceil_char_boundary(1);
        let mut bytes = room.saturating_mul(GUESSED_BYTES_PER_TOKEN);
        loop {
            bytes = text.floor_char_boundary(bytes).max(shortest);
            let tokens = (self.encode)(&text[..bytes])?;
            if tokens.len() <= max_tokens || bytes == shortest {
                return Ok(Window { bytes, tokens });
            }
            let used = tokens.len().saturating_sub(self.overhead_tokens);
            bytes = bytes * room / used.max(room + 1);
        }
    }
}

impl InputWindows {
    /// Takes a vector for each window, and returns one for each input.
    pub fn merge(&self, vectors: Vec<Vec<f32>>) -> Vec<Vec<f32>> {
        if vectors.len() == self.counts.len() {
            return vectors;
        }
        let mut vectors = vectors.into_iter();
        let mut merged: Vec<Vec<f32>> = Vec::new();
        for (index, count) in self.counts.iter().enumerate() {
            let windows = vectors.by_ref().take(*count);
            let vector = match self.merge {
                WindowMerge::BestLogit => best(windows, |logits| logits.iter().sum::<f32>().into()),
                WindowMerge::NearestToQuery { query_count } => {
                    // A query itself has only one window.
                    let query = merged
                        .get(index % query_count)
                        .map_or(&[][..], Vec::as_slice);
                    best(windows, |window| cosine_similarity(query, window))
                }
                WindowMerge::Mean => mean(windows, *count),
            };
            merged.push(vector);
        }
        merged
    }
}

/// The cosine of the angle between two vectors, -1 to 1; 0 if one of them has no length.
pub fn cosine_similarity(a: &[f32], b: &[f32]) -> f64 {
    let dot = |a: &[f32], b: &[f32]| -> f64 {
        let pairs = a.iter().zip(b);
        pairs.map(|(a, b)| f64::from(*a) * f64::from(*b)).sum()
    };
    let norm_product = (dot(a, a) * dot(b, b)).sqrt();
    if norm_product > 0.0 {
        (dot(a, b) / norm_product).clamp(-1.0, 1.0)
    } else {
        0.0
    }
}

fn best(windows: impl Iterator<Item = Vec<f32>>, score: impl Fn(&[f32]) -> f64) -> Vec<f32> {
    let best = windows.max_by(|a, b| score(a).total_cmp(&score(b)));
    best.unwrap_or_default()
}

fn mean(windows: impl Iterator<Item = Vec<f32>>, count: usize) -> Vec<f32> {
    let add = |sum: Vec<f32>, next: Vec<f32>| sum.iter().zip(next).map(|(a, b)| a + b).collect();
    let sum = windows.reduce(add).unwrap_or_default();
    sum.into_iter().map(|x| x / count as f32).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MARKER: TokenId = 256;

    /// Two markers, and a token for each byte.
    fn encode(text: &str) -> Vec<TokenId> {
        let bytes = text.bytes().map(TokenId::from);
        [MARKER, MARKER].into_iter().chain(bytes).collect()
    }

    proptest! {
        #[test]
        fn windows_fit_and_leave_no_gap(text in "[a-z é图😀]{1,300}", max_tokens in 6_usize..80) {
            let cutter = WindowCutter { encode: &|text| Ok(encode(text)), overhead_tokens: 2 };
            let mut windows = Vec::new();
            cutter.cut(&text, max_tokens, |_, tokens| {
                windows.push(tokens);
                Ok(())
            }).unwrap();

            let whole = &encode(&text)[2..];
            let mut read = 0;
            for window in &windows {
                prop_assert!(window.len() <= max_tokens);
                let start = (0..=read).rev().find(|at| whole[*at..].starts_with(&window[2..]));
                prop_assert!(start.is_some(), "a gap at byte {read}");
                read = read.max(start.unwrap() + window.len() - 2);
            }
            prop_assert_eq!(read, whole.len());
        }
    }

    #[test]
    fn each_input_gets_its_best_window_or_their_mean() {
        let merged = |merge, counts: &[usize], vectors: &[&[f32]]| {
            let windows = InputWindows {
                counts: counts.to_vec(),
                merge,
            };
            windows.merge(vectors.iter().map(|vector| vector.to_vec()).collect())
        };
        let logits = merged(
            WindowMerge::BestLogit,
            &[3, 1],
            &[&[-4.0], &[2.0], &[1.0], &[-7.0]],
        );
        assert_eq!(logits, [[2.0], [-7.0]]);

        let [x, y]: [&[f32]; 2] = [&[1.0, 0.0], &[0.0, 1.0]];
        let nearest = |query_count| WindowMerge::NearestToQuery { query_count };
        assert_eq!(merged(nearest(1), &[1, 2, 2], &[y, x, y, y, x]), [y, y, y]);
        assert_eq!(
            merged(nearest(2), &[1, 1, 2, 2], &[x, y, x, y, x, y]),
            [x, y, x, y]
        );
        assert_eq!(
            merged(WindowMerge::Mean, &[2, 1], &[x, y, x]),
            [[0.5, 0.5], [1.0, 0.0]]
        );
    }

    #[test]
    fn a_vector_without_length_is_like_nothing() {
        assert_eq!(cosine_similarity(&[0.0, 0.0], &[1.0, 0.0]), 0.0);
        assert_eq!(cosine_similarity(&[1.0, 0.0], &[-2.0, 0.0]), -1.0);
    }
}
