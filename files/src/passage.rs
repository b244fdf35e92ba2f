//! Groups the paragraphs of a document into passages.
//!
//! A passage never spans two sections or two pages, so that it can be cited. A paragraph that is too
//! long is cut between sentences, and a sentence that is too long between words.

use crate::document::Paragraph;

/// One or more paragraphs, or a part of one.
pub type Passage = Paragraph;

/// The most characters of headings that are repeated with each passage.
const HEADING_CHARS: usize = 120;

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

impl Passage {
    /// The text together with its heading, which is what gets embedded and searched.
    pub fn titled(&self) -> String {
        match &*self.heading {
            "" => self.text.clone(),
            heading => format!("{heading}\n{}", self.text),
        }
    }
}

/// Splits a document. `count` returns the number of tokens in a text.
pub fn split(paragraphs: &[Paragraph], size: Size, count: &dyn Fn(&str) -> usize) -> Vec<Passage> {
    let mut passages = Vec::new();
    for section in paragraphs.chunk_by(|a, b| (&a.heading, a.page) == (&b.heading, b.page)) {
        let Paragraph { heading, page, .. } = &section[0];
        let skipped = heading.chars().count().saturating_sub(HEADING_CHARS);
        let heading: String = heading.chars().skip(skipped).collect();
        let room = size
            .tokens
            .saturating_sub(count(&heading))
            .max(size.tokens / 2);

        let mut pieces = Vec::new();
        for paragraph in section {
            cut(&paragraph.text, room, count, &mut pieces);
            pieces
                .last_mut()
                .expect("a text has a piece")
                .ends_paragraph = true;
        }
        passages.extend(
            group(&pieces, room, size.overlap)
                .into_iter()
                .map(|text| Passage {
                    heading: heading.clone(),
                    page: *page,
                    text,
                }),
        );
    }
    passages
}

fn cut<'a>(text: &'a str, room: usize, count: &dyn Fn(&str) -> usize, pieces: &mut Vec<Piece<'a>>) {
    let tokens = (text.len() <= TOKEN_BYTES * room).then(|| count(text));
    let middle = text.floor_char_boundary(text.len() / 2);
    if let Some(tokens) = tokens.filter(|tokens| *tokens <= room || middle == 0) {
        let ends_paragraph = false;
        return pieces.push(Piece {
            text,
            tokens,
            ends_paragraph,
        });
    }
    let mut ends = sentence_ends(text);
    if ends.is_empty() {
        let space = text[..middle].rfind(' ').filter(|at| *at > middle / 2);
        ends.push(space.map_or(middle, |at| at + 1));
    }
    let mut start = 0;
    for end in ends.into_iter().chain([text.len()]) {
        cut(&text[start..end], room, count, pieces);
        start = end;
    }
}

/// Where sentences end, except for the last one. The point in `2.5 mg` ends none.
fn sentence_ends(text: &str) -> Vec<usize> {
    let pairs = text.chars().zip(text.char_indices().skip(1));
    let end = |(last, (at, next)): (char, (usize, char))| match last {
        '.' | '!' | '?' | ';' if next.is_ascii_whitespace() => Some(at + 1),
        '。' | '！' | '？' | '；' => Some(at),
        _ => None,
    };
    pairs
        .filter_map(end)
        .filter(|at| *at < text.len())
        .collect()
}

fn group(pieces: &[Piece<'_>], room: usize, overlap: usize) -> Vec<String> {
    let tokens = |pieces: &[Piece<'_>]| {
        pieces
            .iter()
            .map(|piece| piece.tokens.max(1))
            .sum::<usize>()
    };
    let (mut texts, mut start) = (Vec::new(), 0);
    for end in 1..=pieces.len() {
        if end < pieces.len() && tokens(&pieces[start..=end]) <= room {
            continue;
        }
        let parts = pieces[start..end]
            .iter()
            .flat_map(|piece| [piece.text, if piece.ends_paragraph { "\n" } else { "" }]);
        texts.push(parts.collect::<String>().trim().to_owned());

        // The next passage must still have room for its first new piece.
        let spare = overlap.min(room.saturating_sub(pieces.get(end).map_or(0, |next| next.tokens)));
        let fits = |from: &usize| tokens(&pieces[*from..end]) <= spare;
        start = (start + 1..end)
            .rev()
            .take_while(fits)
            .last()
            .unwrap_or(end);
    }
    texts.retain(|text| !text.is_empty());
    texts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(paragraphs: &[(&str, &str)], tokens: usize, overlap: usize) -> Vec<String> {
        let paragraph = |(heading, text): &(&str, &str)| Paragraph {
            heading: (*heading).to_owned(),
            page: None,
            text: (*text).to_owned(),
        };
        let paragraphs: Vec<_> = paragraphs.iter().map(paragraph).collect();
        let count = |text: &str| text.chars().filter(|c| !c.is_whitespace()).count();
        let passages = split(&paragraphs, Size { tokens, overlap }, &count);
        passages.iter().map(Passage::titled).collect()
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
}
