//! Groups the paragraphs of a document into passages.
//!
//! A passage never spans two sections or two pages, so that it can be cited, and never mixes typed text
//! with what a model has read. A paragraph that is too long is cut between sentences, and a sentence
//! that is too long between lines or words, but not inside a personal number. A record is cut only if
//! it is longer than a passage, and then has its passages to itself (`record`).
//!
//! A passage also knows its document (`subject`, `name`). That counts for the search by words and for
//! rerankers, but is not embedded: vectors hardly tell two case numbers apart, and it would make all passages
//! of a document look alike.

mod cuts;
mod keywords;
mod name;
mod record;
mod subject;

use crate::document::{Paragraph, Record};
use crate::excerpt::number_around;
pub use keywords::with_keywords;
pub use name::words as name_words;

/// One or more paragraphs, or a part of one.
pub type Passage = Paragraph;

/// The most characters of headings that are repeated with each passage.
pub(crate) const HEADING_CHARS: usize = 120;

/// No token is assumed to have more bytes. This spares counting those of very long texts.
const TOKEN_BYTES: usize = 16;

/// How long passages are, in tokens.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Includes the heading.
    pub tokens: usize,
    /// How much of a passage's end the next one of the same section may repeat.
    pub overlap: usize,
}

/// A part of a paragraph that is not cut any further.
struct Piece<'a> {
    /// Includes the space that follows it.
    text: &'a str,
    tokens: usize,
    ends_paragraph: bool,
}

/// The pieces of the passage that is being filled.
struct Window<'a> {
    pieces: Vec<Piece<'a>>,
    tokens: usize,
    room: usize,
    overlap: usize,
}

impl Passage {
    /// The text together with its heading.
    pub fn titled(&self) -> String {
        match &*self.heading {
            "" => self.text.clone(),
            heading => format!("{heading}\n{}", self.text),
        }
    }

    /// What its vector is made of.
    pub fn embedded(&self) -> String {
        let mut titled = self.titled();
        let start = titled.len() - self.text.len();
        for span in self.unembedded.iter().rev() {
            let span = start + span.start..start + span.end;
            if titled.get(span.clone()).is_some() {
                titled.replace_range(span, "");
            }
        }
        titled
    }

    /// What the search by words finds it by. `name` has the [`name_words`] of its file.
    pub fn searched(&self, name: &str) -> String {
        match &self.subject {
            Some(subject) => self.with_document(name) + &keywords::of(name, subject, &self.text),
            None => self.titled(),
        }
    }

    fn with_document(&self, name: &str) -> String {
        let Some(subject) = &self.subject else {
            return self.titled();
        };
        let mut lines = vec![name, subject, &self.heading, &self.text];
        lines.retain(|line| !line.is_empty());
        lines.join("\n")
    }

    /// What a reranker reads. The file's name stays as it is written, so that a word list finds its terms.
    pub fn reranked(&self, filename: &str) -> String {
        let is_meaningless = name_words(filename).is_empty();
        self.with_document(if is_meaningless { "" } else { filename })
    }

    /// Parts its text into what is repeated from elsewhere in its record, and its own.
    pub fn lead_and_text(&self) -> (&str, &str) {
        let lead = self.record.map_or(0, |record| record.lead as usize);
        self.text.split_at_checked(lead).unwrap_or(("", &self.text))
    }
}

/// Splits a document. `count` returns the number of tokens in a text.
///
/// `take` gets each passage as soon as it is complete, and its first error ends the work. Nothing else
/// is kept, so `take` decides how much memory a document can use.
pub fn split<E>(
    paragraphs: &[Paragraph],
    size: Size,
    count: &dyn Fn(&str) -> usize,
    mut take: impl FnMut(Passage) -> Result<(), E>,
) -> Result<(), E> {
    let same_section = |a: &Paragraph, b: &Paragraph| {
        (&a.heading, a.page, &a.read_by) == (&b.heading, b.page, &b.read_by)
    };
    let subject = subject::find(paragraphs);
    let bytes: usize = paragraphs.iter().map(|one| one.text.len()).sum();
    for section in paragraphs.chunk_by(same_section) {
        let first = &section[0];
        let heading = kept_heading(&first.heading);
        // A long heading loses its start, which is the title.
        let title = first.heading.split(" > ").next();
        let window = Window {
            pieces: Vec::new(),
            tokens: 0,
            room: size
                .tokens
                .saturating_sub(count(heading))
                .max(size.tokens / 2),
            overlap: size.overlap,
        };
        split_section(section, window, count, &mut |lead, own| {
            if own.trim().is_empty() {
                return Ok(());
            }
            let text = [lead, own.trim()].concat();
            let mut lacking: Vec<_> = title.iter().chain(&subject).copied().collect();
            lacking.retain(|line| !heading.contains(line) && !text.contains(line));
            let is_only_passage = text.len() >= bytes;
            take(Passage {
                unembedded: match is_only_passage {
                    true => Vec::new(),
                    false => subject::identifiers(&subject, &text),
                },
                heading: heading.to_owned(),
                page: first.page,
                read_by: first.read_by.clone(),
                text,
                record: (!lead.is_empty()).then_some(Record {
                    lead: lead.len() as u32,
                    starts_passage: false,
                }),
                subject: Some(lacking.join("; ")),
            })
        })?;
    }
    Ok(())
}

/// The end of long headings. Only its length shows that it was cut.
fn kept_heading(heading: &str) -> &str {
    match heading.char_indices().nth_back(HEADING_CHARS - 1) {
        Some((start, _)) => &heading[number_around(heading, start).start..],
        None => heading,
    }
}

/// `take` gets what each passage repeats of its record, and its own text, which may be empty.
fn split_section<'a, E>(
    section: &'a [Paragraph],
    mut window: Window<'a>,
    count: &dyn Fn(&str) -> usize,
    take: &mut dyn FnMut(&str, &str) -> Result<(), E>,
) -> Result<(), E> {
    let room = window.room;
    for paragraph in section {
        let text = &*paragraph.text;
        if paragraph.record.is_some_and(|record| record.starts_passage) {
            take("", &window.finish())?;
        }
        let mut push = |piece| window.push(piece).map_or(Ok(()), |full| take("", &full));
        if paragraph.record.is_none() {
            cut(text, room, count, &mut push)?;
        } else if text.len() <= TOKEN_BYTES * room
            && let tokens = count(text).max(1)
            && tokens <= room
        {
            push(Piece {
                text,
                tokens,
                ends_paragraph: true,
            })?;
        } else {
            take("", &window.finish())?;
            record::split(paragraph.lead_and_text(), room, count, take)?;
        }
        if let Some(last) = window.pieces.last_mut() {
            last.ends_paragraph = true;
        }
    }
    take("", &window.text())
}

fn cut<'a, E>(
    text: &'a str,
    room: usize,
    count: &dyn Fn(&str) -> usize,
    take: &mut dyn FnMut(Piece<'a>) -> Result<(), E>,
) -> Result<(), E> {
    let tokens = (text.len() <= TOKEN_BYTES * room).then(|| count(text));
    let middle = text
        .floor_char_boundary(text.len() / 2)
        .max(text.ceil_char_boundary(1));
    if let Some(tokens) = tokens.filter(|tokens| *tokens <= room || middle == text.len()) {
        return take(Piece {
            text,
            tokens: tokens.max(1),
            ends_paragraph: false,
        });
    }
    let mut ends = sentence_ends(text);
    let first = ends.next().unwrap_or_else(|| word_end(text, middle));
    let mut start = 0;
    for end in [first].into_iter().chain(ends).chain([text.len()]) {
        cut(&text[start..end], room, count, take)?;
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
    let number = number_around(text, end.unwrap_or(middle));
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

impl<'a> Window<'a> {
    /// Adds a piece. If that begins a new passage, returns the text of the previous one.
    fn push(&mut self, piece: Piece<'a>) -> Option<String> {
        let full = (self.tokens + piece.tokens > self.room).then(|| self.text());
        if full.is_some() {
            // The next passage must still have room for its first new piece.
            let spare = self.overlap.min(self.room.saturating_sub(piece.tokens));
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
        let count = |text: &str| text.chars().filter(|c| !c.is_whitespace()).count();
        let mut texts = Vec::new();
        let done = split(&paragraphs, Size { tokens, overlap }, &count, |passage| {
            texts.push(passage.titled());
            Ok::<_, ()>(())
        });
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
        let count = |text: &str| {
            counted.set(counted.get() + text.len());
            text.len()
        };
        let size = Size {
            tokens: 6,
            overlap: 0,
        };
        let refused = split(&[paragraph], size, &count, Err).unwrap_err();
        assert_eq!((&*refused.text, counted.get()), ("a. a.", 9));
    }

    #[test]
    fn random_texts_are_split_within_the_size_and_without_loss() {
        use rand::{Rng, SeedableRng};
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
