//! The input of a cross-encoder: a query and a document, between markers or in a template.
//!
//! A pair that is too long loses the end of its longer text first, as by `longest_first` in transformers. Its
//! markers and its template always stay whole, because the score is read from them.

use izar_common::chat::TokenId;
use tokenizers::PostProcessor;

use crate::{Error, LoadedTokenizer, ModelTokenizer, PoolingMode, TokenizerBackend};

/// The markers of BERT's `[CLS] query [SEP] document [SEP]`. RoBERTa has two separators in the middle.
const BERT_PAIR_SPECIAL_TOKEN_COUNT: usize = 3;

/// In a template, the ends of both texts can merge with their neighbours, which saves about this many tokens.
const RERANK_PAIR_SLACK_TOKENS: usize = 4;

/// A query that is ready to be paired with documents.
pub struct RerankQuery<'a> {
    model: &'a LoadedTokenizer,
    instruction: &'a str,
    text: TokenizedText<'a>,
    /// The tokens of a pair of empty texts.
    empty_pair: Vec<TokenId>,
}

struct TokenizedText<'a> {
    text: &'a str,
    tokens: Vec<PositionedToken>,
}

struct PositionedToken {
    id: TokenId,
    /// The byte offset at which the token begins.
    start: usize,
}

impl ModelTokenizer {
    /// Whether the model has a template for pairs, which is the only place for an instruction.
    pub fn accepts_instruction(&self) -> bool {
        matches!(&self.backend, TokenizerBackend::Model(model) if model.pair_template.is_some())
    }

    /// Prepares the first `max_tokens` of a query for a cross-encoder.
    pub fn rerank_query<'a>(
        &'a self,
        text: &'a str,
        max_tokens: usize,
        instruction: Option<&'a str>,
    ) -> Result<RerankQuery<'a>, Error> {
        let TokenizerBackend::Model(model) = &self.backend else {
            return Err(Error::Unsupported("a pair of texts".into()));
        };
        let mut query = RerankQuery {
            model,
            instruction: instruction.unwrap_or(&self.embedding_prompts.default),
            text: TokenizedText::new(model, text, max_tokens)?,
            empty_pair: Vec::new(),
        };
        let Some(PoolingMode::Score { separator }) =
            model.embedding.map(|embedding| embedding.pooling)
        else {
            query.empty_pair = query.render("", "")?;
            return Ok(query);
        };
        let processor = model.tokenizer.get_post_processor();
        let markers = processor.map_or(0, |processor| processor.added_tokens(true));
        query.empty_pair = self.encode("")?;
        query
            .empty_pair
            .resize(markers.max(BERT_PAIR_SPECIAL_TOKEN_COUNT), separator);
        if markers <= BERT_PAIR_SPECIAL_TOKEN_COUNT {
            // Workers find BERT's document by the first separator.
            query.text.tokens.retain(|token| token.id != separator);
        }
        Ok(query)
    }
}

impl RerankQuery<'_> {
    /// The length of the shortest pair that has a token of each text.
    pub fn min_pair_tokens(&self) -> usize {
        self.empty_pair.len() + 2
    }

    /// Joins the query and the first `max_document_tokens` of a document. The pair has at most `max_tokens`, which must
    /// be at least [`RerankQuery::min_pair_tokens`].
    pub fn pair_with(
        &self,
        document: &str,
        max_document_tokens: usize,
        max_tokens: usize,
    ) -> Result<Vec<TokenId>, Error> {
        let document = TokenizedText::new(self.model, document, max_document_tokens)?;
        let lengths = [self.text.tokens.len(), document.tokens.len()];
        let mut budget =
            (max_tokens + RERANK_PAIR_SLACK_TOKENS).saturating_sub(self.empty_pair.len());
        loop {
            let [query_tokens, document_tokens] = longest_first(lengths, budget);
            let tokens = match (&self.model.pair_template, &self.empty_pair[..]) {
                (None, [first, middle @ .., last]) => [
                    &[*first],
                    &self.text.ids(query_tokens)[..],
                    middle,
                    &document.ids(document_tokens),
                    &[*last],
                ]
                .concat(),
                _ => self.render(
                    self.text.prefix(query_tokens),
                    document.prefix(document_tokens),
                )?,
            };
            if tokens.len() <= max_tokens || budget == 0 {
                return Ok(tokens);
            }
            // Shrink the budget in proportion, because a marker that stays text takes several tokens.
            let [allowed, used] =
                [max_tokens, tokens.len()].map(|count| count.saturating_sub(self.empty_pair.len()));
            budget = (query_tokens + document_tokens) * allowed / used.max(1);
        }
    }

    /// Markers inside the texts stay text, so a document cannot write its own verdict.
    fn render(&self, query: &str, document: &str) -> Result<Vec<TokenId>, Error> {
        let template = self.model.pair_template.as_ref().ok_or(Error::NoTemplate)?;
        let texts = [self.instruction, query, document];
        let escapes = self.model.escaper.escapes_for(texts.into_iter())?;
        let [instruction, query, document] = texts.map(|text| escapes.escape(text));
        let rendered = template.render_pair(&instruction, &query, &document)?;
        escapes
            .encode(&self.model.tokenizer, &rendered)
            .map_err(|error| Error::Encode(error.to_string()))
    }
}

impl<'a> TokenizedText<'a> {
    fn new(model: &LoadedTokenizer, text: &'a str, max_tokens: usize) -> Result<Self, Error> {
        let encoding = model
            .tokenizer
            .encode(text, false)
            .map_err(|error| Error::Encode(error.to_string()))?;
        let starts = encoding.get_offsets().iter().map(|(start, _)| *start);
        let tokens = encoding.get_ids().iter().copied().zip(starts);
        let mut tokenized = Self {
            text,
            tokens: tokens
                .map(|(id, start)| PositionedToken { id, start })
                .collect(),
        };
        tokenized.text = tokenized.prefix(max_tokens);
        tokenized.tokens.truncate(max_tokens);
        Ok(tokenized)
    }

    fn ids(&self, count: usize) -> Vec<TokenId> {
        self.tokens[..count].iter().map(|token| token.id).collect()
    }

    /// The text of the first `count` tokens, in whole characters.
    fn prefix(&self, count: usize) -> &'a str {
        let end = self
            .tokens
            .get(count)
            .map_or(usize::MAX, |token| token.start);
        &self.text[..self.text.floor_char_boundary(end)]
    }
}

/// How many tokens of a query and a document fit into `budget`.
fn longest_first([query, document]: [usize; 2], budget: usize) -> [usize; 2] {
    let shorter = query.min(document).min(budget / 2);
    let query_tokens = if query > document {
        query.min(budget - shorter)
    } else {
        shorter
    };
    [query_tokens, document.min(budget - query_tokens)]
}
