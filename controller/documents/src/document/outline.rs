//! Turns blocks, which the reader of every format produces, into paragraphs with their headings and pages.

use super::{Error, MAX_DOCUMENT_TEXT_BYTES, Paragraph, RecordPartAnnotation, script};
use crate::{excerpt, passage};

/// A longer "heading" is a paragraph in a heading's style. Passages would keep only its end.
pub(super) const MAX_HEADING_TEXT_CHARS: usize = 100;

/// Added to a caption's level, which puts it below every heading.
const CAPTION_LEVEL_OFFSET: usize = 1 << 16;

pub(super) enum ParsedBlock {
    /// A heading with its level, from 1.
    Heading(usize, String),
    /// Ends the headings of this level and of deeper ones.
    EndHeading(usize),
    /// A temporary heading for the rows of a table, such as its title, its unit or a section's name.
    /// Captions have their own levels, from 1, and stand below the current headings.
    Caption(usize, String),
    /// Ends all captions. The headings above them stay.
    EndCaptions,
    Text(String),
    Record(RecordPartAnnotation, String),
    /// Begins a slide or a scan, which has headings of its own.
    StandalonePage(u32),
    /// Begins a page below the current headings.
    NextPage(u32),
}

#[derive(Default)]
pub(super) struct ParagraphOutlineBuilder {
    /// Outermost first.
    open_headings: Vec<OpenHeading>,
    /// Whether anything has followed the last heading.
    has_body: bool,
    page: Option<u32>,
    paragraphs: Vec<Paragraph>,
    text_bytes: usize,
}

struct OpenHeading {
    level: usize,
    text: String,
}

/// Puts blocks on one line, for a cell or a note.
pub(super) fn flatten(blocks: &[ParsedBlock]) -> String {
    let texts = blocks.iter().filter_map(|block| match block {
        ParsedBlock::Heading(_, text)
        | ParsedBlock::Caption(_, text)
        | ParsedBlock::Text(text)
        | ParsedBlock::Record(_, text) => Some(text),
        ParsedBlock::EndHeading(_)
        | ParsedBlock::EndCaptions
        | ParsedBlock::StandalonePage(_)
        | ParsedBlock::NextPage(_) => None,
    });
    let words: Vec<_> = texts.flat_map(|text| text.split_whitespace()).collect();
    words.join(" ")
}

/// The start of a title that is too long for a heading.
pub(super) fn shorten_title(title: &str) -> Option<String> {
    let (end, _) = title.char_indices().nth(MAX_HEADING_TEXT_CHARS - 1)?;
    let space = title[..end].rfind(' ').filter(|at| *at > end / 2);
    Some(excerpt::cut_after(title, space.unwrap_or(end)))
}

impl ParagraphOutlineBuilder {
    pub fn push(&mut self, block: ParsedBlock) -> Result<(), Error> {
        match block {
            ParsedBlock::Heading(level, text) if text.chars().count() <= MAX_HEADING_TEXT_CHARS => {
                self.push_heading(level, clean_text(&text))
            }
            ParsedBlock::Heading(_, text) | ParsedBlock::Text(text) => {
                self.push_text(clean_text(&text))
            }
            ParsedBlock::Record(record, text) => self.push_record(record, &text),
            ParsedBlock::Caption(level, text) => {
                // Even an empty or a long one ends the previous caption of its level.
                self.end_headings(CAPTION_LEVEL_OFFSET + level)?;
                self.push(ParsedBlock::Heading(CAPTION_LEVEL_OFFSET + level, text))
            }
            ParsedBlock::EndHeading(level) => self.end_headings(level),
            ParsedBlock::EndCaptions => self.end_headings(CAPTION_LEVEL_OFFSET),
            ParsedBlock::StandalonePage(page) => {
                self.end_headings(0)?;
                self.push(ParsedBlock::NextPage(page))
            }
            ParsedBlock::NextPage(page) => {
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

    fn push_heading(&mut self, level: usize, text: String) -> Result<(), Error> {
        if text.is_empty() {
            return Ok(());
        }
        self.end_headings(level)?;
        // Passages keep only the end of long headings.
        let outer = self
            .open_headings
            .iter()
            .map(|heading| heading.text.chars().count() + 3);
        if outer.sum::<usize>() + text.chars().count() > passage::MAX_PASSAGE_HEADING_CHARS {
            self.repeat_bare_heading()?;
        }
        self.open_headings.push(OpenHeading {
            level,
            text: text.replace('\n', " "),
        });
        self.has_body = false;
        Ok(())
    }

    /// Ends the headings of this level and of deeper ones.
    fn end_headings(&mut self, level: usize) -> Result<(), Error> {
        // A heading without anything below it becomes a paragraph, so that it can be found.
        let is_bare = |last: &mut OpenHeading| last.level >= level && !self.has_body;
        if let Some(heading) = self.open_headings.pop_if(is_bare) {
            self.push_text(heading.text)?;
        }
        self.open_headings.retain(|outer| outer.level < level);
        Ok(())
    }

    /// Writes the last heading as a paragraph too, if nothing has followed it.
    fn repeat_bare_heading(&mut self) -> Result<(), Error> {
        if let Some(heading) = self.open_headings.pop_if(|_| !self.has_body) {
            self.push_text(heading.text.clone())?;
            self.open_headings.push(heading);
        }
        Ok(())
    }

    fn push_record(&mut self, mut record: RecordPartAnnotation, text: &str) -> Result<(), Error> {
        // Cleaning may change the length of the lead, and trims the space after it.
        if let Some(lead) = text
            .get(..record.lead as usize)
            .filter(|lead| !lead.is_empty())
        {
            record.lead = clean_text(lead).len() as u32 + 1;
        }
        self.push_paragraph(clean_text(text), Some(record))
    }

    fn push_text(&mut self, text: String) -> Result<(), Error> {
        self.push_paragraph(text, None)
    }

    fn push_paragraph(
        &mut self,
        text: String,
        record: Option<RecordPartAnnotation>,
    ) -> Result<(), Error> {
        if text.is_empty() {
            return Ok(());
        }
        let headings: Vec<&str> = self.open_headings.iter().map(|open| &*open.text).collect();
        let heading = headings.join(" > ");
        self.text_bytes += heading.len() + text.len();
        if self.text_bytes > MAX_DOCUMENT_TEXT_BYTES {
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

/// Removes characters that only control line breaks or terminals, and unpaired superscript and subscript marks.
fn clean_text(text: &str) -> String {
    // Most rows of a large table need no change.
    if text
        .chars()
        .all(|c| matches!(c, ' '..='~' | '\u{3000}'..='\u{9fff}'))
    {
        return text.trim().to_owned();
    }
    let visible = |c: char| match c {
        '\u{ad}' | '\u{200b}' | '\u{2060}' | '\u{feff}' => None,
        _ if script::is_mark(c) => None,
        '\n' | '\t' => Some(c),
        _ if c.is_control() || matches!(c, '\u{a0}' | '\u{2061}'..='\u{2064}') => Some(' '),
        _ => Some(c),
    };
    let text: String = script::expand_marks(text)
        .chars()
        .filter_map(visible)
        .collect();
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

    fn titled(blocks: Vec<ParsedBlock>) -> Vec<String> {
        let mut builder = ParagraphOutlineBuilder::default();
        for block in blocks {
            builder.push(block).unwrap();
        }
        let paragraphs = builder.finish().unwrap();
        paragraphs
            .iter()
            .map(Paragraph::text_with_heading)
            .collect()
    }

    #[test]
    fn captions_head_their_rows_and_leave_the_headings_as_they_were() {
        let paragraphs = titled(vec![
            ParsedBlock::Heading(3, "Doses".into()),
            ParsedBlock::Caption(1, "in mg".into()),
            ParsedBlock::Caption(2, "Adults".into()),
            ParsedBlock::Text("40".into()),
            ParsedBlock::Caption(2, "Children".into()),
            ParsedBlock::Text("20".into()),
            ParsedBlock::Caption(2, String::new()),
            ParsedBlock::Text("60".into()),
            ParsedBlock::Caption(2, "Infants".into()),
            ParsedBlock::EndCaptions,
            ParsedBlock::Text("Take with food.".into()),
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
