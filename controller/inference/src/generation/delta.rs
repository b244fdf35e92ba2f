//! The text that one event from a worker adds to an answer, in pieces: one for each event of the client's stream.

use izar_text::answer_parser::AnswerPartKind;

/// A token of the answer and its log-probability, for the client.
#[derive(Debug, Clone, PartialEq)]
pub struct TokenWithLogprobs {
    /// Its bytes, or a special token's name.
    pub token: Vec<u8>,
    /// `None` for the first token of a prompt: there is no context to predict it from.
    pub logprob: Option<f32>,
    /// The most probable tokens at this position, best first.
    pub top_logprobs: Vec<TopLogprob>,
    /// How many characters of the answer come before it.
    pub char_offset: usize,
}

/// One of the most probable tokens at a position.
#[derive(Debug, Clone, PartialEq)]
pub struct TopLogprob {
    /// Its bytes, or a special token's name.
    pub token: Vec<u8>,
    pub logprob: f32,
}

/// New text that the client may see. Empty while a character or a possible stop string is
/// incomplete.
///
/// The text is divided into pieces, one for each token, because streams have one event per token.
/// All pieces share one string, so the usual case of a single token needs no extra allocation.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct AnswerDelta {
    text: String,
    /// Whether there is at least one piece.
    has_pieces: bool,
    /// Where each piece after the first begins in `text`.
    piece_starts: Vec<usize>,
    /// The part of the answer that each piece belongs to. Pieces beyond the end of this list are plain text.
    piece_kinds: Vec<AnswerPartKind>,
    /// The tokens of all pieces, if the client wants log-probabilities.
    scored_tokens: Vec<TokenWithLogprobs>,
    /// Where the tokens of each piece end in `scored_tokens`.
    scored_ends: Vec<usize>,
}

/// The content of one stream event.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct StreamEventContent<'a> {
    pub kind: AnswerPartKind,
    pub text: &'a str,
    /// Its tokens, if the client wants log-probabilities.
    pub scored_tokens: &'a [TokenWithLogprobs],
}

impl AnswerDelta {
    /// The text of all pieces.
    #[cfg(test)]
    pub fn text(&self) -> &str {
        &self.text
    }
    #[cfg(test)]
    pub fn scored_tokens(&self) -> &[TokenWithLogprobs] {
        &self.scored_tokens
    }
    pub fn is_empty(&self) -> bool {
        !self.has_pieces
    }
    /// The number of pieces.
    pub fn len(&self) -> usize {
        if self.has_pieces {
            self.piece_starts.len() + 1
        } else {
            0
        }
    }
    /// The pieces in order. Each one has text, tokens, or both.
    pub fn pieces(&self) -> impl Iterator<Item = StreamEventContent<'_>> {
        // The range of piece `i` in a list of length `len`. `ends` may be shorter than the number of pieces; the last
        // range then extends to the end of the list.
        let piece_range = |ends: &[usize], i: usize, len: usize| {
            let begin = if i == 0 {
                0
            } else {
                ends.get(i - 1).copied().unwrap_or(len)
            };
            begin..ends.get(i).copied().unwrap_or(len)
        };
        (0..self.len()).map(move |i| StreamEventContent {
            kind: self.piece_kinds.get(i).copied().unwrap_or_default(),
            text: &self.text[piece_range(&self.piece_starts, i, self.text.len())],
            scored_tokens: &self.scored_tokens
                [piece_range(&self.scored_ends, i, self.scored_tokens.len())],
        })
    }

    /// Appends a piece of text and its tokens.
    pub(super) fn push_text(
        &mut self,
        piece: String,
        scored: impl IntoIterator<Item = TokenWithLogprobs>,
    ) {
        self.push_part(AnswerPartKind::Text, piece, scored);
    }

    /// Appends a piece and its tokens.
    pub(crate) fn push_part(
        &mut self,
        kind: AnswerPartKind,
        piece: String,
        scored: impl IntoIterator<Item = TokenWithLogprobs>,
    ) {
        let tokens_before = self.scored_tokens.len();
        self.scored_tokens.extend(scored);
        if piece.is_empty() && self.scored_tokens.len() == tokens_before {
            return;
        }
        if self.has_pieces {
            self.piece_starts.push(self.text.len());
            self.text.push_str(&piece);
        } else {
            self.text = piece;
        }
        self.has_pieces = true;
        if kind != AnswerPartKind::Text {
            self.piece_kinds
                .resize(self.piece_starts.len(), AnswerPartKind::Text);
            self.piece_kinds.push(kind);
        }
        if !self.scored_tokens.is_empty() {
            // Earlier pieces without tokens end where this one begins.
            self.scored_ends
                .resize(self.piece_starts.len(), tokens_before);
            self.scored_ends.push(self.scored_tokens.len());
        }
    }
}

impl From<String> for AnswerDelta {
    fn from(text: String) -> Self {
        Self {
            has_pieces: !text.is_empty(),
            text,
            ..Self::default()
        }
    }
}
