//! Puts an email together, whatever its format: the subject is the heading of everything, and the name of
//! each attachment is the heading of its text.

use crate::document::gaps::{Gap, Gaps};
use crate::document::outline::{Block, shortened};
use crate::document::{Error, Format, Paragraph, TEXT_BYTES, nested, paragraphs};
use crate::encoding;

/// A smaller picture within the text is taken for a logo.
const PICTURE_BYTES: usize = 8 << 10;

/// The most attachments of one email that are read.
const ATTACHMENTS: usize = 200;

#[derive(Default)]
pub(super) struct Letter {
    pub subject: String,
    details: Vec<String>,
    body: Vec<Paragraph>,
    /// With their names.
    attachments: Vec<(String, Vec<Paragraph>)>,
    bytes: usize,
}

impl Letter {
    /// The size of its text so far.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the sender, the recipients or the date.
    pub fn detail(&mut self, name: &str, value: &str) {
        if !value.is_empty() {
            self.details.push(format!("{name}: {value}"));
        }
    }

    pub fn add_body(&mut self, blocks: Vec<Block>) -> Result<(), Error> {
        let paragraphs = self.finish(blocks)?;
        self.body.extend(paragraphs);
        Ok(())
    }

    pub fn attach_file(
        &mut self,
        name: &str,
        named: Format,
        file: &[u8],
        gaps: &mut Gaps,
    ) -> Result<(), Error> {
        if self.attachments.len() >= ATTACHMENTS {
            gaps.add(Gap::Objects, 1);
            return Ok(());
        }
        self.attach(name, nested::read(named, file, gaps))
    }

    pub fn attach(&mut self, name: &str, blocks: Vec<Block>) -> Result<(), Error> {
        let paragraphs = self.finish(blocks)?;
        self.attachments.push((name.to_owned(), paragraphs));
        Ok(())
    }

    pub fn write(self, blocks: &mut Vec<Block>) -> Result<(), Error> {
        // Without a subject, an email would stay below the headings of the one before it.
        let has_heading = !blocks.is_empty() || !self.details.is_empty();
        let subject = match self.subject.trim() {
            "" if has_heading => "(no subject)",
            subject => subject,
        };
        let short = shortened(subject);
        let title = short.as_deref().unwrap_or(subject);
        let mut opening = Vec::new();
        if short.is_some() {
            opening.push(Block::Text(subject.to_owned()));
        }
        opening.push(Block::Text(self.details.join("; ")));
        let mut text = paragraphs(opening)?;
        text.extend(self.body);
        nested::below(&[title], text, blocks);

        for (name, text) in self.attachments {
            let name = if name.is_empty() { "attachment" } else { &name };
            let short = shortened(name);
            nested::below(&[title, short.as_deref().unwrap_or(name)], text, blocks);
        }
        Ok(())
    }

    fn finish(&mut self, blocks: Vec<Block>) -> Result<Vec<Paragraph>, Error> {
        let paragraphs = paragraphs(blocks)?;
        let sizes = paragraphs
            .iter()
            .map(|one| one.heading.len() + one.text.len());
        self.bytes = add_bytes(self.bytes, sizes.sum())?;
        Ok(paragraphs)
    }
}

pub(super) fn add_bytes(bytes: usize, more: usize) -> Result<usize, Error> {
    let sum = Some(bytes + more).filter(|sum| *sum <= TEXT_BYTES);
    sum.ok_or(Error::TooLarge("64 MiB of text"))
}

pub(super) fn count_picture(file: &[u8], gaps: &mut Gaps) {
    gaps.add(Gap::Pictures, (file.len() >= PICTURE_BYTES).into());
}

/// Decodes a text. If it is none, it counts as damaged.
pub(super) fn decode(bytes: &[u8], label: Option<&str>, gaps: &mut Gaps) -> String {
    let Ok(decoded) = encoding::decode_declared(bytes, label) else {
        gaps.add(Gap::DamagedParts, 1);
        return String::new();
    };
    gaps.add(Gap::Undecodable, decoded.undecodable);
    decoded.text
}
