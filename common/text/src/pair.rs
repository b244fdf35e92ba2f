//! The input of a cross-encoder: a query and a document, between markers or in a template.
//!
//! A pair that is too long loses the end of its longer text first, as by `longest_first` in transformers. Its
//! markers and its template always stay whole, because the score is read from them.

use izar_common::chat::Token;
use tokenizers::PostProcessor;

use crate::{Error, Language, Model, Pooling, Text};

/// The markers of BERT's `[CLS] query [SEP] document [SEP]`. RoBERTa has two separators in the middle.
const BERT_MARKERS: usize = 3;

/// In a template, the ends of both texts can merge with their neighbours, which saves about this many tokens.
const MERGED_TOKENS: usize = 4;

/// A query that is ready to be paired with documents.
pub struct Query<'a> {
    model: &'a Model,
    instruction: &'a str,
    text: Tokenized<'a>,
    /// A pair of empty texts.
    frame: Vec<Token>,
}

/// A query with one document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    pub tokens: Vec<Token>,
    /// Whether a text was cut to make the pair fit.
    pub is_cut: bool,
}

struct Tokenized<'a> {
    text: &'a str,
    /// Each with the byte at which it begins.
    tokens: Vec<(Token, usize)>,
}

impl Text {
    /// Whether the model has a template for pairs, which is the only place for an instruction.
    pub fn reads_instruction(&self) -> bool {
        matches!(&self.language, Language::Model(model) if model.pair_template.is_some())
    }

    /// Prepares the first `most` tokens of a query for a cross-encoder.
    pub fn query<'a>(
        &'a self,
        text: &'a str,
        most: usize,
        instruction: Option<&'a str>,
    ) -> Result<Query<'a>, Error> {
        let Language::Model(model) = &self.language else {
            return Err(Error::Unsupported("a pair of texts".into()));
        };
        let mut query = Query {
            model,
            instruction: instruction.unwrap_or(&self.prompts.default),
            text: Tokenized::new(model, text, most)?,
            frame: Vec::new(),
        };
        let Some(Pooling::Score { separator }) = model.embedding.map(|made| made.pooling) else {
            query.frame = query.render("", "")?;
            return Ok(query);
        };
        let processor = model.tokenizer.get_post_processor();
        let markers = processor.map_or(0, |processor| processor.added_tokens(true));
        query.frame = self.encode("")?;
        query.frame.resize(markers.max(BERT_MARKERS), separator);
        if markers <= BERT_MARKERS {
            // Workers find BERT's document by the first separator.
            query.text.tokens.retain(|(token, _)| *token != separator);
        }
        Ok(query)
    }
}

impl Query<'_> {
    /// The shortest pair that has a token of each text.
    pub fn least_tokens(&self) -> usize {
        self.frame.len() + 2
    }

    /// Joins the query and the first `share` tokens of a document. The pair has at most `most` tokens, which
    /// must be at least [`Query::least_tokens`].
    pub fn pair(&self, document: &str, share: usize, most: usize) -> Result<Pair, Error> {
        let document = Tokenized::new(self.model, document, share)?;
        let lengths = [self.text.tokens.len(), document.tokens.len()];
        let mut room = (most + MERGED_TOKENS).saturating_sub(self.frame.len());
        loop {
            let kept @ [of_query, of_document] = longest_first(lengths, room);
            let tokens = match (&self.model.pair_template, &self.frame[..]) {
                (None, [first, middle @ .., last]) => [
                    &[*first],
                    &self.text.ids(of_query)[..],
                    middle,
                    &document.ids(of_document),
                    &[*last],
                ]
                .concat(),
                _ => self.render(
                    self.text.beginning(of_query),
                    document.beginning(of_document),
                )?,
            };
            if tokens.len() <= most || room == 0 {
                return Ok(Pair {
                    tokens,
                    is_cut: kept != lengths,
                });
            }
            // In proportion, because a marker that stays text takes several tokens.
            let [allowed, used] =
                [most, tokens.len()].map(|count| count.saturating_sub(self.frame.len()));
            room = (of_query + of_document) * allowed / used.max(1);
        }
    }

    /// Markers inside the texts stay text, so a document cannot write its own verdict.
    fn render(&self, query: &str, document: &str) -> Result<Vec<Token>, Error> {
        let template = self.model.pair_template.as_ref().ok_or(Error::NoTemplate)?;
        let texts = [self.instruction, query, document];
        let disguise = self.model.guard.disguise(texts.into_iter())?;
        let [instruction, query, document] = texts.map(|text| disguise.hide(text));
        let rendered = template.render_pair(&instruction, &query, &document)?;
        disguise
            .encode(&self.model.tokenizer, &rendered)
            .map_err(|error| Error::Encode(error.to_string()))
    }
}

impl<'a> Tokenized<'a> {
    fn new(model: &Model, text: &'a str, most: usize) -> Result<Self, Error> {
        let encoding = model
            .tokenizer
            .encode(text, false)
            .map_err(|error| Error::Encode(error.to_string()))?;
        let starts = encoding.get_offsets().iter().map(|(start, _)| *start);
        let mut whole = Self {
            text,
            tokens: encoding.get_ids().iter().copied().zip(starts).collect(),
        };
        whole.text = whole.beginning(most);
        whole.tokens.truncate(most);
        Ok(whole)
    }

    fn ids(&self, count: usize) -> Vec<Token> {
        self.tokens[..count]
            .iter()
            .map(|(token, _)| *token)
            .collect()
    }

    /// The text of the first `count` tokens, in whole characters.
    fn beginning(&self, count: usize) -> &'a str {
        let end = self
            .tokens
            .get(count)
            .map_or(usize::MAX, |(_, start)| *start);
        &self.text[..self.text.floor_char_boundary(end)]
    }
}

/// How many tokens of a query and a document fit into `room`.
fn longest_first([query, document]: [usize; 2], room: usize) -> [usize; 2] {
    let shorter = query.min(document).min(room / 2);
    let of_query = if query > document {
        query.min(room - shorter)
    } else {
        shorter
    };
    [of_query, document.min(room - of_query)]
}
