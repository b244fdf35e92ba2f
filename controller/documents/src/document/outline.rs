//! Turns the blocks that every format is read into, into paragraphs with their headings and pages.

use super::{Error, Paragraph, Record, TEXT_BYTES, script};
use crate::{excerpt, passage};

/// A longer "heading" is a paragraph in a heading's style. Passages would keep only its end.
pub(super) const HEADING_CHARS: usize = 100;

/// Added to a caption's level, which puts it below every heading.
const CAPTION_LEVEL: usize = 1 << 16;

pub(super) enum Block {
    /// With its level, from 1.
    Heading(usize, String),
    /// Ends the headings of this level and of deeper ones.
    EndHeading(usize),
    /// A temporary heading for the rows of a table, such as its title, its unit or a section's name.
    /// Captions have their own levels, from 1, and stand below the current headings.
    Caption(usize, String),
    /// Ends all captions. The headings above them stay.
    EndCaptions,
    Text(String),
    Record(Record, String),
    /// Begins a slide or a scan, which has headings of its own.
    Page(u32),
    /// Begins a page below the current headings.
    NextPage(u32),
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
        Block::Heading(_, text)
        | Block::Caption(_, text)
        | Block::Text(text)
        | Block::Record(_, text) => Some(text),
        Block::EndHeading(_) | Block::EndCaptions | Block::Page(_) | Block::NextPage(_) => None,
    });
    let words: Vec<_> = texts.flat_map(|text| text.split_whitespace()).collect();
    words.join(" ")
}

/// The start of a title that is too long for a heading.
pub(super) fn shortened(title: &str) -> Option<String> {
    let (end, _) = title.char_indices().nth(HEADING_CHARS - 1)?;
    let space = title[..end].rfind(' ').filter(|at| *at > end / 2);
    Some(excerpt::until(title, space.unwrap_or(end)))
}

impl Outline {
    pub fn push(&mut self, block: Block) -> Result<(), Error> {
        match block {
            Block::Heading(level, text) if text.chars().count() <= HEADING_CHARS => {
                self.heading(level, clean(&text))
            }
            Block::Heading(_, text) | Block::Text(text) => self.paragraph(clean(&text)),
            Block::Record(record, text) => self.record(record, &text),
            Block::Caption(level, text) => {
                // Even an empty or a long one ends the previous caption of its level.
                self.end_headings(CAPTION_LEVEL + level)?;
                self.push(Block::Heading(CAPTION_LEVEL + level, text))
            }
            Block::EndHeading(level) => self.end_headings(level),
            Block::EndCaptions => self.end_headings(CAPTION_LEVEL),
            Block::Page(page) => {
                self.end_headings(0)?;
                self.push(Block::NextPage(page))
            }
            Block::NextPage(page) => {
                // A heading at the foot of a page is also found on that page.
                self.repeat_bare_heading()?;
                self.page = Some(page);
                Ok(())
            }
        }
    }

    pub fn finish(mut self) -> Result<Vec<Paragraph>, Error> {
        self.end_headings(0)?;
        Ok(self.paragraphs)
    }

    fn heading(&mut self, level: usize, text: String) -> Result<(), Error> {
        if text.is_empty() {
            return Ok(());
        }
        self.end_headings(level)?;
        // Passages keep only the end of long headings.
        let outer = self
            .headings
            .iter()
            .map(|(_, text)| text.chars().count() + 3);
        if outer.sum::<usize>() + text.chars().count() > passage::HEADING_CHARS {
            self.repeat_bare_heading()?;
        }
        self.headings.push((level, text.replace('\n', " ")));
        self.has_body = false;
        Ok(())
    }

    /// Ends the headings of this level and of deeper ones.
    fn end_headings(&mut self, level: usize) -> Result<(), Error> {
        // A heading without anything below it becomes a paragraph, so that it can be found.
        let is_bare = |(last, _): &mut (usize, String)| *last >= level && !self.has_body;
        if let Some((_, text)) = self.headings.pop_if(is_bare) {
            self.paragraph(text)?;
        }
        self.headings.retain(|(outer, _)| *outer < level);
        Ok(())
    }

    /// Writes the last heading as a paragraph too, if nothing has followed it.
    fn repeat_bare_heading(&mut self) -> Result<(), Error> {
        if let Some((level, text)) = self.headings.pop_if(|_| !self.has_body) {
            self.paragraph(text.clone())?;
            self.headings.push((level, text));
        }
        Ok(())
    }

    fn record(&mut self, mut record: Record, text: &str) -> Result<(), Error> {
        // Cleaning may change the length of the lead, and trims the space after it.
        if let Some(lead) = text
            .get(..record.lead as usize)
            .filter(|lead| !lead.is_empty())
        {
            record.lead = clean(lead).len() as u32 + 1;
        }
        self.write(clean(text), Some(record))
    }

    fn paragraph(&mut self, text: String) -> Result<(), Error> {
        self.write(text, None)
    }

    fn write(&mut self, text: String, record: Option<Record>) -> Result<(), Error> {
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
            record,
            ..Paragraph::default()
        });
        Ok(())
    }
}

/// Removes what only steers line breaks or terminals, and marks of scripts that have no partner.
fn clean(text: &str) -> String {
    // Most rows of a large table need no change.
    if text
        .chars()
        .all(|c| matches!(c, ' '..='~' | '\u{3000}'..='\u{9fff}'))
    {
        return text.trim().to_owned();
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn titled(blocks: Vec<Block>) -> Vec<String> {
        let mut outline = Outline::default();
        for block in blocks {
            outline.push(block).unwrap();
        }
        let paragraphs = outline.finish().unwrap();
        paragraphs.iter().map(Paragraph::titled).collect()
    }

    #[test]
    fn captions_head_their_rows_and_leave_the_headings_as_they_were() {
        let paragraphs = titled(vec![
            Block::Heading(3, "Doses".into()),
            Block::Caption(1, "in mg".into()),
            Block::Caption(2, "Adults".into()),
            Block::Text("40".into()),
            Block::Caption(2, "Children".into()),
            Block::Text("20".into()),
            Block::Caption(2, String::new()),
            Block::Text("60".into()),
            Block::Caption(2, "Infants".into()),
            Block::EndCaptions,
            Block::Text("Take with food.".into()),
        ]);
        let expected = [
            "Doses > in mg > Adults\n40",
            "Doses > in mg > Children\n20",
            "Doses > in mg\n60",
            "Doses > in mg\nInfants",
            "Doses\nTake with food.",
        ];
        assert_eq!(paragraphs, expected);
    }
}
