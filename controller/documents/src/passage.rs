//! Chunking: groups the paragraphs of a document into passages.
//!
//! A passage never spans two sections or two pages, so that it can be cited, and never mixes typed text
//! with what a model has read. A paragraph that is too long is cut between sentences, and a sentence
//! that is too long between lines or words, but not inside a personal number. A record is cut only if
//! it is longer than a passage, and then has its passages to itself (`record`).
//!
//! A passage also knows its document (`subject`, `file_name`). That counts for keyword search and for rerankers, but is
//! not embedded: vectors hardly tell two case numbers apart, and it would make all passages of a document look alike.

mod cuts;
mod file_name;
mod keywords;
mod record;
mod subject;

use crate::document::{Paragraph, RecordPartAnnotation};
use crate::excerpt::pii_span_at;
pub use file_name::words as name_words;
pub use keywords::with_keywords;

/// One or more paragraphs, or a part of one.
pub type Passage = Paragraph;

/// The most characters of headings that are repeated with each passage.
pub(crate) const MAX_PASSAGE_HEADING_CHARS: usize = 120;

/// No token is assumed to have more bytes. This spares counting the tokens of very long texts.
const MAX_BYTES_PER_TOKEN: usize = 16;

/// How long passages are, in tokens.
#[derive(Debug, Clone, Copy)]
pub struct PassageSize {
    /// Includes the heading.
    pub tokens: usize,
    /// How much of a passage's end the next one of the same section may repeat.
    pub overlap: usize,
}

/// A part of a paragraph that is not cut any further.
struct UnsplittableParagraphPiece<'a> {
    /// Includes the space that follows it.
    text: &'a str,
    tokens: usize,
    ends_paragraph: bool,
}

/// The pieces of the passage that is being filled.
struct PassageInProgress<'a> {
    pieces: Vec<UnsplittableParagraphPiece<'a>>,
    tokens: usize,
    max_tokens: usize,
    overlap: usize,
}

impl Passage {
    /// The text together with its heading.
    pub fn text_with_heading(&self) -> String {
        match &*self.heading {
            "" => self.text.clone(),
            heading => format!("{heading}\n{}", self.text),
        }
    }

    /// The text that the embedding model gets.
    pub fn embedding_text(&self) -> String {
        let mut titled = self.text_with_heading();
        let start = titled.len() - self.text.len();
        for span in self.unembedded.iter().rev() {
            let span = start + span.start..start + span.end;
            if titled.get(span.clone()).is_some() {
                titled.replace_range(span, "");
            }
        }
        titled
    }

    /// The text that keyword search indexes. `name` has the [`name_words`] of its file.
    pub fn keyword_search_text(&self, name: &str) -> String {
        match &self.subject {
            Some(subject) => {
                self.text_with_document(name) + &keywords::of_passage(name, subject, &self.text)
            }
            None => self.text_with_heading(),
        }
    }

    fn text_with_document(&self, name: &str) -> String {
        let Some(subject) = &self.subject else {
            return self.text_with_heading();
        };
        let mut lines = vec![name, subject, &self.heading, &self.text];
        lines.retain(|line| !line.is_empty());
        lines.join("\n")
    }

    /// The text that a reranker reads. The file's name stays as it is written, so that a word list finds its terms.
    pub fn reranker_text(&self, filename: &str) -> String {
        let is_meaningless = name_words(filename).is_empty();
        self.text_with_document(if is_meaningless { "" } else { filename })
    }

    /// Splits the text into the lead, which is repeated from elsewhere in its record, and the passage's own text.
    pub fn lead_and_text(&self) -> (&str, &str) {
        let lead = self.record.map_or(0, |record| record.lead as usize);
        self.text.split_at_checked(lead).unwrap_or(("", &self.text))
    }
}

/// Splits a document into passages.
///
/// `emit` gets each passage as soon as it is complete, and its first error ends the work. Nothing else is kept, so
/// `emit` decides how much memory a document can use.
pub fn split<E>(
    paragraphs: &[Paragraph],
    size: PassageSize,
    count_tokens: &dyn Fn(&str) -> usize,
    mut emit: impl FnMut(Passage) -> Result<(), E>,
) -> Result<(), E> {
    let same_section = |a: &Paragraph, b: &Paragraph| {
        (&a.heading, a.page, &a.read_by) == (&b.heading, b.page, &b.read_by)
    };
    let subject = subject::find(paragraphs);
    let document_bytes: usize = paragraphs
        .iter()
        .map(|paragraph| paragraph.text.len())
        .sum();
    for section in paragraphs.chunk_by(same_section) {
        let first = &section[0];
        let heading = truncate_heading(&first.heading);
        // A long heading loses its start, which is the title.
        let title = first.heading.split(" > ").next();
        let window = PassageInProgress {
            pieces: Vec::new(),
            tokens: 0,
            max_tokens: size
                .tokens
                .saturating_sub(count_tokens(heading))
                .max(size.tokens / 2),
            overlap: size.overlap,
        };
        split_section(section, window, count_tokens, &mut |lead, own_text| {
            if own_text.trim().is_empty() {
                return Ok(());
            }
            let text = [lead, own_text.trim()].concat();
            let mut missing_lines: Vec<_> = title.iter().chain(&subject).copied().collect();
            missing_lines.retain(|line| !heading.contains(line) && !text.contains(line));
            let is_only_passage = text.len() >= document_bytes;
            emit(Passage {
                unembedded: if is_only_passage {
                    Vec::new()
                } else {
                    subject::identifier_spans(&subject, &text)
                },
                heading: heading.to_owned(),
                page: first.page,
                read_by: first.read_by.clone(),
                text,
                record: (!lead.is_empty()).then_some(RecordPartAnnotation {
                    lead: lead.len() as u32,
                    starts_passage: false,
                }),
                subject: Some(missing_lines.join("; ")),
            })
        })?;
    }
    Ok(())
}

/// Keeps the end of a long heading. Only its length shows that it was cut.
fn truncate_heading(heading: &str) -> &str {
    match heading
        .char_indices()
        .nth_back(MAX_PASSAGE_HEADING_CHARS - 1)
    {
        Some((start, _)) => &heading[pii_span_at(heading, start).start..],
        None => heading,
    }
}

/// `emit` gets what each passage repeats of its record, and its own text, which may be empty.
fn split_section<'a, E>(
    section: &'a [Paragraph],
    mut window: PassageInProgress<'a>,
    count_tokens: &dyn Fn(&str) -> usize,
    emit: &mut dyn FnMut(&str, &str) -> Result<(), E>,
) -> Result<(), E> {
    let max_tokens = window.max_tokens;
    for paragraph in section {
        let text = &*paragraph.text;
        if paragraph.record.is_some_and(|record| record.starts_passage) {
            emit("", &window.finish())?;
        }
        let mut push = |piece| window.push(piece).map_or(Ok(()), |full| emit("", &full));
        if paragraph.record.is_none() {
            cut_into_pieces(text, max_tokens, count_tokens, &mut push)?;
        } else if text.len() <= MAX_BYTES_PER_TOKEN * max_tokens
            && let tokens = count_tokens(text).max(1)
            && tokens <= max_tokens
        {
            push(UnsplittableParagraphPiece {
                text,
                tokens,
                ends_paragraph: true,
            })?;
        } else {
            emit("", &window.finish())?;
            record::split(paragraph.lead_and_text(), max_tokens, count_tokens, emit)?;
        }
        if let Some(last) = window.pieces.last_mut() {
            last.ends_paragraph = true;
        }
    }
    emit("", &window.text())
}

fn cut_into_pieces<'a, E>(
    text: &'a str,
    max_tokens: usize,
    count_tokens: &dyn Fn(&str) -> usize,
    emit: &mut dyn FnMut(UnsplittableParagraphPiece<'a>) -> Result<(), E>,
) -> Result<(), E> {
    let tokens = (text.len() <= MAX_BYTES_PER_TOKEN * max_tokens).then(|| count_tokens(text));
    let middle = text
        .floor_char_boundary(text.len() / 2)
        .max(text.ceil_char_boundary(1));
    if let Some(tokens) = tokens.filter(|tokens| *tokens <= max_tokens || middle == text.len()) {
        return emit(UnsplittableParagraphPiece {
            text,
            tokens: tokens.max(1),
            ends_paragraph: false,
        });
    }
    let mut ends = sentence_ends(text);
    let first = ends.next().unwrap_or_else(|| word_end(text, middle));
    let mut start = 0;
    for end in [first].into_iter().chain(ends).chain([text.len()]) {
        cut_into_pieces(&text[start..end], max_tokens, count_tokens, emit)?;
        start = end;
    }
    Ok(())
}

/// Where to cut a sentence, shortly before its `middle`.
fn word_end(text: &str, middle: usize) -> usize {
    let end = ['\n', ' ', '、', '，'].into_iter().find_map(|gap| {
        let at = text[..middle].rfind(gap).filter(|at| *at > middle / 2)?;
        Some(at + gap.len_utf8())
    });
    let number = pii_span_at(text, end.unwrap_or(middle));
    let mut sides = [number.start, number.end].into_iter();
    sides
        .find(|at| (1..text.len()).contains(at))
        .unwrap_or(middle)
}

/// Where sentences end, except for the last one. The point in `2.5 mg` ends none.
fn sentence_ends(text: &str) -> impl Iterator<Item = usize> {
    let pairs = text.chars().zip(text.char_indices().skip(1));
    let end = |(last, (at, next)): (char, (usize, char))| match last {
        '.' | '!' | '?' | ';' if next.is_ascii_whitespace() => Some(at + 1),
        '。' | '！' | '？' | '；' => Some(at),
        _ => None,
    };
    pairs.filter_map(end).filter(move |at| *at < text.len())
}

impl<'a> PassageInProgress<'a> {
    /// Adds a piece. If that begins a new passage, returns the text of the previous one.
    fn push(&mut self, piece: UnsplittableParagraphPiece<'a>) -> Option<String> {
        let full = (self.tokens + piece.tokens > self.max_tokens).then(|| self.text());
        if full.is_some() {
            // The next passage must still have room for its first new piece.
            let spare = self
                .overlap
                .min(self.max_tokens.saturating_sub(piece.tokens));
            let mut dropped = 0;
            while self.tokens > spare {
                self.tokens -= self.pieces[dropped].tokens;
                dropped += 1;
            }
            self.pieces.drain(..dropped);
        }
        self.tokens += piece.tokens;
        self.pieces.push(piece);
        full
    }

    /// Returns the text so far. The next passage repeats none of it.
    fn finish(&mut self) -> String {
        let text = self.text();
        self.pieces.clear();
        self.tokens = 0;
        text
    }

    fn text(&self) -> String {
        let parts = self
            .pieces
            .iter()
            .flat_map(|piece| [piece.text, if piece.ends_paragraph { "\n" } else { "" }]);
        parts.collect::<String>().trim().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(paragraphs: &[(&str, &str)], tokens: usize, overlap: usize) -> Vec<String> {
        let paragraph = |(heading, text): &(&str, &str)| Paragraph {
            heading: (*heading).to_owned(),
            text: (*text).to_owned(),
            ..Paragraph::default()
        };
        let paragraphs: Vec<_> = paragraphs.iter().map(paragraph).collect();
        let count_tokens = |text: &str| text.chars().filter(|c| !c.is_whitespace()).count();
        let mut texts = Vec::new();
        let done = split(
            &paragraphs,
            PassageSize { tokens, overlap },
            &count_tokens,
            |passage| {
                texts.push(passage.text_with_heading());
                Ok::<_, ()>(())
            },
        );
        assert_eq!(done, Ok(()));
        texts
    }

    #[test]
    fn paragraphs_share_a_passage_but_sections_do_not() {
        let passages = texts(&[("A", "one"), ("A", "two"), ("B", "three")], 100, 20);
        assert_eq!(passages, ["A\none\ntwo", "B\nthree"]);
    }

    #[test]
    fn long_paragraphs_are_cut_between_sentences_and_overlap() {
        let passages = texts(&[("", "Take 2.5 mg. Wait. Then eat well.")], 18, 5);
        assert_eq!(passages, ["Take 2.5 mg. Wait.", "Wait. Then eat well."]);
        let passages = texts(&[("", "饭后服用。每日两次。")], 6, 0);
        assert_eq!(passages, ["饭后服用。", "每日两次。"]);
    }

    #[test]
    fn text_without_any_boundary_is_cut_and_nothing_is_lost() {
        let text = "药".repeat(1000);
        let passages = texts(&[("", &text)], 30, 0);
        assert!(passages.iter().all(|text| text.chars().count() <= 30));
        assert_eq!(passages.concat(), text);
    }

    #[test]
    fn no_cut_splits_a_personal_number() {
        for number in [
            "11010519491231002X",
            "6222 0283 1923 9053 974",
            "138 0013 8000",
            "customer01@example.com",
        ] {
            for between in ["、", " ", "\n", ",", "和"] {
                let text = format!("名单：{}", [number; 21].join(between));
                for tokens in [25, 40, 77] {
                    let passages = texts(&[("", &text)], tokens, 0);
                    assert_eq!(
                        passages.join("|").matches(number).count(),
                        21,
                        "{passages:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_refused_passage_ends_the_work_at_once() {
        let paragraph = Paragraph {
            text: "a. ".repeat(100_000),
            ..Paragraph::default()
        };
        let counted = std::cell::Cell::new(0);
        let count_tokens = |text: &str| {
            counted.set(counted.get() + text.len());
            text.len()
        };
        let size = PassageSize {
            tokens: 6,
            overlap: 0,
        };
        let refused = split(&[paragraph], size, &count_tokens, Err).unwrap_err();
        assert_eq!((&*refused.text, counted.get()), ("a. a.", 9));
    }

    #[test]
    fn random_texts_are_split_within_the_size_and_without_loss() {
        use rand::{RngExt, SeedableRng};
        let letters = |text: &str| text.split_whitespace().collect::<String>();
        for seed in 0..300 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let words = ["a", "word ", ". ", "药", "。", "2.5", " "];
            let text: String = (0..200)
                .map(|_| words[random.random_range(0..words.len())])
                .collect();
            let tokens = random.random_range(2..60);
            assert_eq!(
                letters(&texts(&[("", &text)], tokens, 0).concat()),
                letters(&text),
                "seed {seed}"
            );
            for passage in texts(&[("", &text)], tokens, tokens / 2) {
                assert!(letters(&passage).chars().count() <= tokens, "seed {seed}");
            }
        }
    }
}
