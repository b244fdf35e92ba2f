//! Puts an email together, whatever its format: the subject is the heading of everything, and the name of
//! each attachment is the heading of its text.

use crate::document::outline::{ParsedBlock, shorten_title};
use crate::document::warnings::{WarningCollector, WarningKind};
use crate::document::{
    DocumentFormat, Error, MAX_DOCUMENT_TEXT_BYTES, Paragraph, build_paragraphs, nested,
};
use crate::encoding;

/// A smaller inline picture is taken for a logo.
const MIN_NON_LOGO_EMAIL_PICTURE_BYTES: usize = 8 << 10;

/// The most attachments of one email that are read.
const MAX_EMAIL_ATTACHMENTS: usize = 200;

#[derive(Default)]
pub(super) struct EmailBuilder {
    pub subject: String,
    headers: Vec<String>,
    body: Vec<Paragraph>,
    attachments: Vec<EmailAttachment>,
    text_bytes: usize,
}

struct EmailAttachment {
    name: String,
    paragraphs: Vec<Paragraph>,
}

impl EmailBuilder {
    /// The size of its text so far.
    pub fn text_bytes(&self) -> usize {
        self.text_bytes
    }

    /// Adds the sender, the recipients or the date.
    pub fn add_header(&mut self, name: &str, value: &str) {
        if !value.is_empty() {
            self.headers.push(format!("{name}: {value}"));
        }
    }

    pub fn add_body(&mut self, blocks: Vec<ParsedBlock>) -> Result<(), Error> {
        let paragraphs = self.count_and_build(blocks)?;
        self.body.extend(paragraphs);
        Ok(())
    }

    pub fn attach_file(
        &mut self,
        name: &str,
        format_hint: DocumentFormat,
        file: &[u8],
        warnings: &mut WarningCollector,
    ) -> Result<(), Error> {
        if self.attachments.len() >= MAX_EMAIL_ATTACHMENTS {
            warnings.add(WarningKind::EmbeddedObjects, 1);
            return Ok(());
        }
        self.attach(name, nested::read(format_hint, file, warnings))
    }

    pub fn attach(&mut self, name: &str, blocks: Vec<ParsedBlock>) -> Result<(), Error> {
        let paragraphs = self.count_and_build(blocks)?;
        self.attachments.push(EmailAttachment {
            name: name.to_owned(),
            paragraphs,
        });
        Ok(())
    }

    pub fn write(self, blocks: &mut Vec<ParsedBlock>) -> Result<(), Error> {
        // Without a subject, an email would stay below the headings of the one before it.
        let has_heading = !blocks.is_empty() || !self.headers.is_empty();
        let subject = match self.subject.trim() {
            "" if has_heading => "(no subject)",
            subject => subject,
        };
        let short = shorten_title(subject);
        let title = short.as_deref().unwrap_or(subject);
        let mut opening = Vec::new();
        if short.is_some() {
            opening.push(ParsedBlock::Text(subject.to_owned()));
        }
        opening.push(ParsedBlock::Text(self.headers.join("; ")));
        let mut text = build_paragraphs(opening)?;
        text.extend(self.body);
        nested::push_below_headings(&[title], text, blocks);

        for EmailAttachment { name, paragraphs } in self.attachments {
            let name = if name.is_empty() { "attachment" } else { &name };
            let short = shorten_title(name);
            nested::push_below_headings(
                &[title, short.as_deref().unwrap_or(name)],
                paragraphs,
                blocks,
            );
        }
        Ok(())
    }

    fn count_and_build(&mut self, blocks: Vec<ParsedBlock>) -> Result<Vec<Paragraph>, Error> {
        let paragraphs = build_paragraphs(blocks)?;
        let sizes = paragraphs
            .iter()
            .map(|paragraph| paragraph.heading.len() + paragraph.text.len());
        self.text_bytes = add_bytes(self.text_bytes, sizes.sum())?;
        Ok(paragraphs)
    }
}

pub(super) fn add_bytes(bytes: usize, more: usize) -> Result<usize, Error> {
    let sum = Some(bytes + more).filter(|sum| *sum <= MAX_DOCUMENT_TEXT_BYTES);
    sum.ok_or(Error::TooLarge("64 MiB of text"))
}

pub(super) fn count_picture(file: &[u8], warnings: &mut WarningCollector) {
    warnings.add(
        WarningKind::Pictures,
        (file.len() >= MIN_NON_LOGO_EMAIL_PICTURE_BYTES).into(),
    );
}

/// Decodes a text part. If it does not decode, the part counts as damaged.
pub(super) fn decode_text(
    bytes: &[u8],
    charset: Option<&str>,
    warnings: &mut WarningCollector,
) -> String {
    let decoded = encoding::decode_declared(bytes, charset);
    warnings.add(WarningKind::DamagedParts, decoded.is_err().into());
    decoded.unwrap_or_default()
}
