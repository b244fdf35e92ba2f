//! Turns the blocks that every format is read into, into paragraphs with their headings and pages.

use super::{Error, Paragraph, TEXT_BYTES, script};

/// A longer "heading" is a paragraph in a heading's style. Passages would keep only its end.
const HEADING_CHARS: usize = 100;

pub(super) enum Block {
    /// With its level, from 1.
    Heading(usize, String),
    Text(String),
    /// Begins a page or a slide, which has headings of its own.
    Page(u32),
}

#[derive(Default)]
pub(super) struct Outline {
    /// With their levels.
    headings: Vec<(usize, String)>,
    /// Whether anything has followed the last heading.
    has_body: bool,
    page: Option<u32>,
    paragraphs: Vec<Paragraph>,
    bytes: usize,
}

/// Puts blocks on one line, for a cell or a note.
pub(super) fn flatten(blocks: &[Block]) -> String {
    let texts = blocks.iter().filter_map(|block| match block {
        Block::Heading(_, text) | Block::Text(text) => Some(text),
        Block::Page(_) => None,
    });
    let words: Vec<_> = texts.flat_map(|text| text.split_whitespace()).collect();
    words.join(" ")
}

impl Outline {
    pub fn push(&mut self, block: Block) -> Result<(), Error> {
        match block {
            Block::Heading(level, text) if text.chars().count() <= HEADING_CHARS => {
                self.heading(level, clean(&text))
            }
            Block::Heading(_, text) | Block::Text(text) => self.paragraph(clean(&text)),
            Block::Page(page) => {
                self.close_heading()?;
                self.headings.clear();
                self.page = Some(page);
                Ok(())
            }
        }
    }

    pub fn finish(mut self) -> Result<Vec<Paragraph>, Error> {
        self.close_heading()?;
        Ok(self.paragraphs)
    }

    fn heading(&mut self, level: usize, text: String) -> Result<(), Error> {
        if text.is_empty() {
            return Ok(());
        }
        if self.headings.last().is_some_and(|(last, _)| *last >= level) {
            self.close_heading()?;
        }
        self.headings.retain(|(outer, _)| *outer < level);
        self.headings.push((level, text.replace('\n', " ")));
        self.has_body = false;
        Ok(())
    }

    /// A heading without anything below it becomes a paragraph, so that it can be found.
    fn close_heading(&mut self) -> Result<(), Error> {
        match self.headings.pop_if(|_| !self.has_body) {
            Some((_, text)) => self.paragraph(text),
            None => Ok(()),
        }
    }

    fn paragraph(&mut self, text: String) -> Result<(), Error> {
        if text.is_empty() {
            return Ok(());
        }
        let headings: Vec<&str> = self.headings.iter().map(|(_, text)| &**text).collect();
        let heading = headings.join(" > ");
        self.bytes += heading.len() + text.len();
        if self.bytes > TEXT_BYTES {
            return Err(Error::TooLarge("64 MiB of text"));
        }
        self.has_body = true;
        self.paragraphs.push(Paragraph {
            heading,
            page: self.page,
            text,
            read_by: None,
        });
        Ok(())
    }
}

/// Removes what only steers line breaks or terminals, and marks of scripts that have no partner.
fn clean(text: &str) -> String {
    let shown = |c: char| match c {
        '\u{ad}' | '\u{200b}' | '\u{2060}' | '\u{feff}' => None,
        _ if script::is_mark(c) => None,
        '\n' | '\t' => Some(c),
        _ if c.is_control() || matches!(c, '\u{a0}' | '\u{2061}'..='\u{2064}') => Some(' '),
        _ => Some(c),
    };
    let text: String = script::spell(text).chars().filter_map(shown).collect();
    // TeX draws the stroke of a negation before its sign.
    [("\u{338}=", "≠"), ("\u{338}∈", "∉")]
        .iter()
        .fold(text.trim().to_owned(), |text, (drawn, meant)| {
            text.replace(drawn, meant)
        })
}
