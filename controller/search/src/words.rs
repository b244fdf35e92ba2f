//! The search by words: BM25 through tantivy, with English stems and Chinese words from jieba.
//!
//! Each segment has a tantivy index of its own, whose document numbers are the segment's rows. Scores
//! use the statistics of all segments, so they do not depend on how passages are spread over them.

mod directory;
pub mod fold;
pub mod write;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, LazyLock};

use jieba_rs::Jieba;
use tantivy::query::{Bm25StatisticsProvider, BooleanQuery, EnableScoring, Query};
use tantivy::schema::Field;
use tantivy::tokenizer::TokenizerManager;
use tantivy::{Index, ReloadPolicy, Searcher, Term};

use crate::file::File;
pub use directory::Layout;
use directory::{Sealed, is_read_often};

/// The version of tantivy's files.
pub const FORMAT: u32 = tantivy::INDEX_FORMAT_VERSION;

/// tantivy's name for its analyzer that splits at punctuation, and stems English words.
const ANALYZER: &str = "en_stem";

/// The only field.
const TEXT: Field = Field::from_field_id(0);

/// The most words of a query that count. The rarest ones are kept.
const QUERY_WORDS: usize = 32;

/// The memory of an open index besides its files.
const SEARCHER_BYTES: usize = 16 << 10;

/// Its dictionary takes 50 MB, so it is loaded only when Chinese occurs.
static JIEBA: LazyLock<Jieba> = LazyLock::new(Jieba::new);

/// The word index of a segment.
pub struct Words(Sealed);

/// The words of a query, with the statistics of all segments.
#[derive(Default)]
pub struct Terms {
    /// Each with the number of passages that have it, rarest first.
    terms: Vec<(Term, u64)>,
    passages: u64,
    tokens: u64,
}

impl Words {
    pub fn new(file: Arc<File>, layout: Arc<Layout>) -> Self {
        Self(Sealed { file, layout })
    }

    /// Visits the rows that score above `least`. `visit` returns the next value of that.
    pub fn search(
        &self,
        terms: &Terms,
        least: f32,
        visit: &mut dyn FnMut(u32, f32) -> f32,
    ) -> io::Result<()> {
        let searcher = self.searcher()?;
        let words = terms.terms.iter().map(|(term, _)| term.clone());
        BooleanQuery::new_multiterms_query(words.collect())
            .weight(EnableScoring::enabled_from_statistics_provider(
                terms, &searcher,
            ))
            .and_then(|weight| weight.for_each_pruning(least, searcher.segment_reader(0), visit))
            .map_err(io::Error::other)
    }

    fn searcher(&self) -> io::Result<Arc<Searcher>> {
        self.0.file.cached(&(0..0), || {
            let index = Index::open(self.0.clone()).map_err(io::Error::other)?;
            let builder = index.reader_builder().reload_policy(ReloadPolicy::Manual);
            let searcher = builder.try_into().map_err(io::Error::other)?.searcher();
            let kept = self
                .0
                .layout
                .iter()
                .filter(|(path, _)| !is_read_often(path));
            let bytes: usize = kept.map(|(_, range)| range.len()).sum();
            Ok((searcher, bytes + SEARCHER_BYTES))
        })
    }
}

impl Terms {
    pub fn new<'a>(text: &str, segments: impl Iterator<Item = &'a Words>) -> io::Result<Self> {
        let mut analyzer = TokenizerManager::default()
            .get(ANALYZER)
            .expect("tantivy has it");
        let mut counts = BTreeMap::new();
        analyzer.token_stream(&spaced(text)).process(&mut |token| {
            counts.insert(Term::from_field_text(TEXT, &token.text), 0);
        });

        let mut all = Self::default();
        for words in segments {
            let searcher = words.searcher()?;
            let index = searcher.segment_reader(0).inverted_index(TEXT);
            let index = index.map_err(io::Error::other)?;
            all.passages += searcher.num_docs();
            all.tokens += index.total_num_tokens();
            for (term, count) in &mut counts {
                *count += u64::from(index.doc_freq(term)?);
            }
        }
        all.terms = counts.into_iter().filter(|(_, count)| *count > 0).collect();
        all.terms.sort_by_key(|(_, count)| *count);
        all.terms.truncate(QUERY_WORDS);
        Ok(all)
    }

    /// Turns a BM25 score into one from 0 to 1: about the share of the query's words that the passage has,
    /// each weighted by its rarity.
    pub fn share(&self, score: f32) -> f32 {
        let all = self.passages as f32;
        let rarity = |passages: f32| ((all - passages + 0.5) / (passages + 0.5)).ln_1p();
        let full: f32 = self
            .terms
            .iter()
            .map(|(_, count)| rarity(*count as f32))
            .sum();
        // At least that of one rare word, so that matching only `the` counts for little.
        (score / full.max(rarity(1.0))).tanh()
    }
}

impl Bm25StatisticsProvider for Terms {
    fn total_num_tokens(&self, _: Field) -> tantivy::Result<u64> {
        Ok(self.tokens)
    }

    fn total_num_docs(&self) -> tantivy::Result<u64> {
        Ok(self.passages)
    }

    fn doc_freq(&self, term: &Term) -> tantivy::Result<u64> {
        let found = self.terms.iter().find(|(other, _)| other == term);
        Ok(found.map_or(0, |(_, count)| *count))
    }
}

/// Puts spaces between Chinese words. A long word is repeated after the shorter ones in it.
fn spaced(text: &str) -> String {
    if !text.chars().any(|c| ('\u{3400}'..='\u{9fff}').contains(&c)) {
        return text.to_owned();
    }
    let words = JIEBA.cut_for_search(text, true);
    words.iter().flat_map(|token| [token.word, " "]).collect()
}

#[cfg(test)]
impl Words {
    /// All words in the file, whether or not a passage has them.
    pub fn dictionary(&self) -> String {
        let searcher = self.searcher().unwrap();
        let index = searcher.segment_reader(0).inverted_index(TEXT).unwrap();
        let mut stream = index.terms().stream().unwrap();
        let mut all = String::new();
        while stream.advance() {
            all.push_str(&String::from_utf8_lossy(stream.key()));
        }
        all
    }
}
