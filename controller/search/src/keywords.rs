//! The keyword search: BM25 through tantivy, with English stems and Chinese words from jieba.
//!
//! Each segment has a tantivy index of its own, whose document numbers are the segment's rows. Scores
//! use the statistics of all segments without their hidden rows, so they depend neither on how passages are
//! spread over segments, nor on whether those were rewritten since a removal.

mod directory;
pub mod fold;
pub mod write;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use jieba_rs::Jieba;
use tantivy::query::{Bm25StatisticsProvider, BooleanQuery, EnableScoring, Query};
use tantivy::schema::{Field, IndexRecordOption};
use tantivy::tokenizer::TokenizerManager;
use tantivy::{DocSet, Index, InvertedIndexReader, ReloadPolicy, Searcher, Term};

use crate::file::SegmentFile;
pub use directory::TantivyFileLayout;
use directory::{SealedTantivyDirectory, is_read_often};

/// The version of tantivy's files.
pub const TANTIVY_FORMAT_VERSION: u32 = tantivy::INDEX_FORMAT_VERSION;

/// tantivy's name for its analyzer that splits at punctuation, and stems English words.
const TANTIVY_ANALYZER_NAME: &str = "en_stem";

/// The only field.
const TANTIVY_TEXT_FIELD: Field = Field::from_field_id(0);

/// The most words of a query that count. The rarest ones are kept.
const MAX_QUERY_TERMS: usize = 32;

/// The memory of an open index besides its files.
const SEARCHER_OVERHEAD_BYTES: usize = 16 << 10;

/// Its dictionary takes 50 MB, so it is loaded only when Chinese occurs.
static JIEBA_SEGMENTER: LazyLock<Jieba> = LazyLock::new(Jieba::new);

/// The keyword index of a segment.
pub struct KeywordIndex(SealedTantivyDirectory);

/// The terms of a query, with the BM25 statistics of all segments.
#[derive(Default)]
pub struct QueryTerms {
    /// Rarest first.
    terms: Vec<QueryTerm>,
    total_passages: u64,
    total_tokens: u64,
}

struct QueryTerm {
    term: Term,
    /// The number of passages that have the term.
    doc_freq: u64,
}

impl KeywordIndex {
    pub fn new(file: Arc<SegmentFile>, layout: Arc<TantivyFileLayout>) -> Self {
        Self(SealedTantivyDirectory { file, layout })
    }

    /// Visits the rows that score above `min_score`. `visit` returns the next value of that threshold.
    pub fn search(
        &self,
        terms: &QueryTerms,
        min_score: f32,
        visit: &mut dyn FnMut(u32, f32) -> f32,
    ) -> io::Result<()> {
        let searcher = self.searcher()?;
        let words = terms.terms.iter().map(|entry| entry.term.clone());
        BooleanQuery::new_multiterms_query(words.collect())
            .weight(EnableScoring::enabled_from_statistics_provider(
                terms, &searcher,
            ))
            .and_then(|weight| {
                weight.for_each_pruning(min_score, searcher.segment_reader(0), visit)
            })
            .map_err(io::Error::other)
    }

    fn searcher(&self) -> io::Result<Arc<Searcher>> {
        self.0.file.get_or_load(&(0..0), || {
            let index = Index::open(self.0.clone()).map_err(io::Error::other)?;
            let builder = index.reader_builder().reload_policy(ReloadPolicy::Manual);
            let searcher = builder.try_into().map_err(io::Error::other)?.searcher();
            let resident_files = self
                .0
                .layout
                .iter()
                .filter(|(path, _)| !is_read_often(path));
            let bytes: usize = resident_files.map(|(_, range)| range.len()).sum();
            Ok((searcher, bytes + SEARCHER_OVERHEAD_BYTES))
        })
    }
}

impl QueryTerms {
    /// Each segment comes with its hidden rows, in ascending order.
    pub fn new(text: &str, segments: &[(&KeywordIndex, Vec<Range<u32>>)]) -> io::Result<Self> {
        let mut analyzer = TokenizerManager::default()
            .get(TANTIVY_ANALYZER_NAME)
            .expect("tantivy has it");
        let mut counts = BTreeMap::new();
        analyzer
            .token_stream(&segment_chinese(text))
            .process(&mut |token| {
                counts.insert(Term::from_field_text(TANTIVY_TEXT_FIELD, &token.text), 0);
            });

        let mut query_terms = Self::default();
        for (keyword_index, hidden) in segments {
            let searcher = keyword_index.searcher()?;
            let index = searcher
                .segment_reader(0)
                .inverted_index(TANTIVY_TEXT_FIELD);
            let index = index.map_err(io::Error::other)?;
            let hidden_rows: usize = hidden.iter().map(Range::len).sum();
            query_terms.total_passages += searcher.num_docs() - hidden_rows as u64;
            query_terms.total_tokens += match hidden_rows {
                0 => index.total_num_tokens(),
                _ => visible_tokens(&searcher, hidden)?,
            };
            for (term, count) in &mut counts {
                *count += visible_passages(&index, term, hidden)?;
            }
        }
        query_terms.terms = counts
            .into_iter()
            .filter(|(_, count)| *count > 0)
            .map(|(term, doc_freq)| QueryTerm { term, doc_freq })
            .collect();
        query_terms.terms.sort_by_key(|entry| entry.doc_freq);
        query_terms.terms.truncate(MAX_QUERY_TERMS);
        Ok(query_terms)
    }

    /// Turns a BM25 score into one from 0 to 1: about the share of the query's words that the passage has,
    /// each weighted by its rarity.
    pub fn normalize_score(&self, score: f32) -> f32 {
        let total = self.total_passages as f32;
        let idf = |passages: f32| ((total - passages + 0.5) / (passages + 0.5)).ln_1p();
        let idf_sum: f32 = self
            .terms
            .iter()
            .map(|entry| idf(entry.doc_freq as f32))
            .sum();
        // At least that of one rare word, so that matching only `the` counts for little.
        (score / idf_sum.max(idf(1.0))).tanh()
    }
}

impl Bm25StatisticsProvider for QueryTerms {
    fn total_num_tokens(&self, _: Field) -> tantivy::Result<u64> {
        Ok(self.total_tokens)
    }

    fn total_num_docs(&self) -> tantivy::Result<u64> {
        Ok(self.total_passages)
    }

    fn doc_freq(&self, term: &Term) -> tantivy::Result<u64> {
        let found = self.terms.iter().find(|entry| entry.term == *term);
        Ok(found.map_or(0, |entry| entry.doc_freq))
    }
}

/// Adds up the rounded lengths of passages, as tantivy does when it merges a segment with removed rows.
fn visible_tokens(searcher: &Searcher, hidden: &[Range<u32>]) -> io::Result<u64> {
    let lengths = searcher
        .segment_reader(0)
        .get_fieldnorms_reader(TANTIVY_TEXT_FIELD);
    let lengths = lengths.map_err(io::Error::other)?;
    let length = |row| u64::from(lengths.fieldnorm(row));
    let total: u64 = (0..lengths.num_docs()).map(length).sum();
    Ok(total - hidden.iter().cloned().flatten().map(length).sum::<u64>())
}

/// How many passages have a word and are not hidden.
fn visible_passages(
    index: &InvertedIndexReader,
    term: &Term,
    hidden: &[Range<u32>],
) -> io::Result<u64> {
    let mut count = u64::from(index.doc_freq(term)?);
    if !hidden.is_empty()
        && let Some(mut rows) = index.read_postings(term, IndexRecordOption::Basic)?
    {
        for run in hidden {
            rows.seek(run.start.max(rows.doc()));
            while rows.doc() < run.end {
                count -= 1;
                rows.advance();
            }
        }
    }
    Ok(count)
}

/// Puts spaces between Chinese words. A long word is repeated after the shorter ones in it.
fn segment_chinese(text: &str) -> String {
    if !text.chars().any(|c| ('\u{3400}'..='\u{9fff}').contains(&c)) {
        return text.to_owned();
    }
    let words = JIEBA_SEGMENTER.cut_for_search(text, true);
    words.iter().flat_map(|token| [token.word, " "]).collect()
}

#[cfg(test)]
impl KeywordIndex {
    /// All words in the file, whether or not a passage has them.
    pub fn dictionary(&self) -> String {
        let searcher = self.searcher().unwrap();
        let index = searcher
            .segment_reader(0)
            .inverted_index(TANTIVY_TEXT_FIELD)
            .unwrap();
        let mut stream = index.terms().stream().unwrap();
        let mut all = String::new();
        while stream.advance() {
            all.push_str(&String::from_utf8_lossy(stream.key()));
        }
        all
    }
}
