//! Reads the paragraphs of a document, with the headings above them and their pages.
//!
//! The result says what a person sees in the document. Each format's module turns its file into blocks (`outline`), and
//! counts what it has to leave out (`warnings`). Scanned pages and image files need a vision model (`scan`); pictures
//! beside text are not read.
//!
//! To add a format, give it a variant, a file extension and a content check in `format`, write a module like `pptx`,
//! and call it from here. Then name it wherever PPTX or PowerPoint is listed: in this file, `cli/src/knowledge.rs`, the
//! console and `docs/documents.md`.
//!
//! Libraries parse the files, but the text is put together here, because ready-made converters discard
//! the formatting that decides what a dose is. On a set of hard files, judged by their text alone:
//!
//! | reader | right | what its output cannot tell |
//! | --- | --- | --- |
//! | poppler 22.12, in six modes | 21 or 22 of 28 | a struck-out 2 before a 5; Chinese that it garbled |
//! | pandoc 2.17, to HTML | 19 of 26 | hidden text, text boxes, check boxes |
//! | LibreOffice 7.4, to text; to HTML | 11; 19 of 26 | equations |
//! | calamine | 2 of 2, but no formatted cell | 10⁹ from 109, 50 µg from 50 mg, hidden rows |
//!
//! The text of PDFium and pdf_oxide also loses superscripts and columns.

mod batches;
mod caption;
mod colour;
mod docx;
mod drawing;
mod equation;
mod flat_office;
mod flow;
mod format;
mod headings;
mod html;
mod json;
mod mail;
mod markdown;
mod nested;
mod number_format;
mod numerals;
mod ofd;
mod outline;
mod package;
mod pdf;
mod plain;
mod pptx;
mod record;
pub mod scan;
mod script;
mod sheet;
mod symbols;
mod table;
#[cfg(test)]
mod tests;
mod warnings;
mod wrapped_pii;
mod xls;
mod xlsx;
mod xml;

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::image;
pub use format::DocumentFormat;
pub(crate) use headings::has_number;
use outline::{ParagraphOutlineBuilder, ParsedBlock};
pub use plain::delimited;
pub use record::RecordPartAnnotation;
pub use warnings::DocumentWarning;
use warnings::WarningCollector;

/// The limit on the text extracted from one document. Compressed formats can hold far more than their size.
pub(crate) const MAX_DOCUMENT_TEXT_BYTES: usize = 64 << 20;

/// What was read from a document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentContent {
    /// At least one, unless there are `scans`.
    pub paragraphs: Vec<Paragraph>,
    pub warnings: Vec<DocumentWarning>,
    /// The pages that a vision model has yet to read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub scans: Vec<u32>,
}

/// What happens to scanned pages and image files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScannedPagePolicy {
    /// They are left out with a warning. A file that has nothing else is refused.
    Omit,
    /// They are listed in [`DocumentContent::scans`].
    List,
    /// Every page of a PDF is listed, and its own text is left out: forced OCR.
    ListAll,
}

/// A paragraph, an item of a list, or a row of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Paragraph {
    /// The headings above it, outermost first, as in `Dosage > Children`. May be empty.
    pub heading: String,
    /// Counts from 1. Only PDFs, OFD files, presentations and images have pages.
    pub page: Option<u32>,
    pub text: String,
    /// The vision model that has read it from a scan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_by: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record: Option<RecordPartAnnotation>,
    /// Only for a passage: its document's title and identifying lines, as far as it lacks them. It may be
    /// empty. Passages of earlier editions have `None`, and their file's name does not count either.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Only for a passage: the bytes of its text that its vector leaves out, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unembedded: Vec<Range<usize>>,
}

/// Why a document cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the file is damaged, or is no {format}: {reason:.200}")]
    Damaged {
        format: &'static str,
        reason: String,
    },
    #[error("the {0} is protected by a password; upload a copy without one")]
    Password(&'static str),
    #[error(
        "the PDF has no text, so it is probably a scan; add it to a knowledge base that has a `vision_model`, or run it through OCR first"
    )]
    Scanned,
    #[error(
        "the PDF's fonts do not say which characters they show; add it to a knowledge base that has a `vision_model`, or run it through OCR first"
    )]
    UnmappedFonts,
    #[error("a vision model cannot read an OFD file; convert it to PDF first")]
    OcrOfOfd,
    #[error(
        "the file is a picture; add it to a knowledge base that has a `vision_model`, or run it through OCR first"
    )]
    Picture,
    #[error(transparent)]
    Image(#[from] image::Error),
    #[error(transparent)]
    Scaling(#[from] izar_vision::Error),
    #[error(
        "the file is {0}; a knowledge base takes PDF, OFD, Word, Excel, PowerPoint, email, CSV, JSON, XML, HTML, Markdown and text"
    )]
    Unsupported(&'static str),
    #[error(
        "the email is encrypted or wrapped in a signature; open it in a mail program, and print it to a PDF"
    )]
    EncryptedMail,
    #[error("the file is an OpenDocument saved as plain XML; save it as DOCX, XLSX or PPTX")]
    FlatOpenDocument,
    #[error("the XML declares entities, which are not expanded; export it without its DOCTYPE")]
    XmlEntities,
    #[error(
        "reading .doc, .ppt, .rtf, WPS and OpenDocument files needs LibreOffice; install it on every controller, or save the file as DOCX, PPTX or PDF"
    )]
    NeedsLibreOffice,
    #[error("the file has more than {0}; split it")]
    TooLarge(&'static str),
    #[error("the file has no text")]
    Empty,
    #[error("the file has no text that can be read: {0}")]
    OnlyUnreadableText(String),
}

/// Reads a file. `format_hint` is the format that its name suggests, which counts only where the content is ambiguous.
pub fn read(
    format_hint: DocumentFormat,
    scan_policy: ScannedPagePolicy,
    file: &[u8],
) -> Result<DocumentContent, Error> {
    let mut scanned_pages = Vec::new();
    let mut warnings = WarningCollector::default();
    let blocks = read_blocks(
        format_hint,
        scan_policy,
        file,
        &mut scanned_pages,
        &mut warnings,
    )?;
    if scanned_pages.len() > scan::MAX_OCR_PAGES_PER_DOCUMENT {
        return Err(Error::TooLarge("2,000 scanned pages"));
    }

    let content = DocumentContent {
        paragraphs: build_paragraphs(blocks)?,
        warnings: warnings.into_warnings(),
        scans: scanned_pages,
    };
    content.require_text()
}

impl DocumentContent {
    /// Adds what a vision model has read from the pages in `scans`, each page after the text that was typed on it.
    pub fn with_scans(mut self, transcribed: Self) -> Result<Self, Error> {
        self.scans.clear();
        self.paragraphs.extend(transcribed.paragraphs);
        self.paragraphs.sort_by_key(|paragraph| paragraph.page);
        self.warnings.splice(..0, transcribed.warnings);
        self.require_text()
    }

    fn require_text(self) -> Result<Self, Error> {
        if !self.paragraphs.is_empty() || !self.scans.is_empty() {
            return Ok(self);
        }
        Err(match self.warnings.first() {
            None => Error::Empty,
            Some(warning) => Error::OnlyUnreadableText(warning.message.clone()),
        })
    }
}

fn read_blocks(
    format_hint: DocumentFormat,
    scan_policy: ScannedPagePolicy,
    file: &[u8],
    scanned_pages: &mut Vec<u32>,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    match DocumentFormat::detect_binary(file)? {
        Some(DocumentFormat::Pdf) => pdf::read(file, scan_policy, scanned_pages, warnings),
        Some(DocumentFormat::Image) if scan_policy == ScannedPagePolicy::Omit => {
            Err(Error::Picture)
        }
        Some(DocumentFormat::Image) => {
            scanned_pages.extend(1..=image::count_pages(file)?);
            Ok(Vec::new())
        }
        Some(DocumentFormat::Docx) => docx::read(file, warnings),
        Some(DocumentFormat::Xlsx) => xlsx::read(file, warnings),
        Some(DocumentFormat::Pptx) => pptx::read(file, warnings),
        Some(DocumentFormat::Xls) => xls::read(file, warnings),
        Some(DocumentFormat::Ofd) if scan_policy == ScannedPagePolicy::ListAll => {
            Err(Error::OcrOfOfd)
        }
        Some(DocumentFormat::Ofd) => ofd::read(file, warnings),
        Some(DocumentFormat::Mail) => mail::read(file, warnings),
        Some(DocumentFormat::Msg) => mail::outlook::read(file, warnings),
        Some(_) => Err(Error::NeedsLibreOffice),
        None if format_hint == DocumentFormat::Mail && mail::has_sender_or_subject(file) => {
            mail::read(file, warnings)
        }
        None => read_text_blocks(format_hint, &plain::decode(format_hint, file)?, warnings),
    }
}

fn read_text_blocks(
    format_hint: DocumentFormat,
    text: &str,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    match DocumentFormat::detect_text(format_hint, text)? {
        // An email that was saved in UTF-16.
        _ if mail::is_mime(text.as_bytes()) => mail::read(text.as_bytes(), warnings),
        DocumentFormat::Html => html::read(text, warnings),
        DocumentFormat::Markdown => html::read(&markdown::to_html(text), warnings),
        DocumentFormat::Json => json::read(text, warnings),
        DocumentFormat::Text | DocumentFormat::Csv if json::is_clearly_json(text) => {
            json::read(text, warnings)
        }
        DocumentFormat::Xml => match xml::read(text, warnings) {
            Err(Error::Damaged { .. }) if format_hint == DocumentFormat::Text => {
                plain::read(format_hint, text, warnings)
            }
            blocks => blocks,
        },
        DocumentFormat::OfficeXml => flat_office::read(text, warnings),
        format => plain::read(format, text, warnings),
    }
}

fn build_paragraphs(blocks: Vec<ParsedBlock>) -> Result<Vec<Paragraph>, Error> {
    let mut builder = ParagraphOutlineBuilder::default();
    for block in blocks {
        builder.push(block)?;
    }
    builder.finish()
}

fn damaged(format: &'static str, reason: impl ToString) -> Error {
    let reason = reason.to_string();
    Error::Damaged { format, reason }
}
