//! Counts what a reader leaves out or cannot read, and turns the counts into warnings. A warning never quotes the
//! document.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The most pages that the message of a warning names.
const MAX_PAGES_IN_WARNING: usize = 10;

/// Something that a document has and its stored text lacks, or may have wrong.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentWarning {
    pub code: String,
    pub count: u64,
    pub message: String,
    /// All the pages that it is about, in order. Empty if it is about the whole document.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pages: Vec<u32>,
}

/// The kinds of warnings, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WarningKind {
    DamagedPages,
    DamagedScans,
    DamagedParts,
    UnreadEmails,
    UnreadPages,
    ScannedPages,
    UnmappedCharacters,
    UndecodableBytes,
    RightToLeft,
    UnclearLayout,
    RaisedNumbers,
    UnclearTableHeaders,
    RepeatedNames,
    RaggedRows,
    FormulasWithoutValues,
    CellFormats,
    NumberFormats,
    EmbeddedObjects,
    Pictures,
    Comments,
    StruckText,
    HiddenText,
    WhiteText,
    BlankPages,
}

#[derive(Default)]
pub(super) struct WarningCollector {
    /// The page that is being read.
    pub page: Option<u32>,
    /// How deeply the file that is being read is nested in other files.
    pub nesting_depth: usize,
    counts: BTreeMap<WarningKind, (usize, BTreeSet<u32>)>,
}

impl WarningCollector {
    pub fn add(&mut self, kind: WarningKind, count: usize) {
        if count > 0 {
            let (total, pages) = self.counts.entry(kind).or_default();
            *total += count;
            pages.extend(self.page);
        }
    }

    /// Counts the current page, once.
    pub fn add_page(&mut self, kind: WarningKind) {
        let last = self.counts.get(&kind).and_then(|(_, pages)| pages.last());
        self.add(kind, usize::from(last != self.page.as_ref()));
    }

    /// Counts an email of a mailbox that is left out. `number` counts from 1.
    pub fn skip_email(&mut self, number: u32) {
        let (total, numbers) = self.counts.entry(WarningKind::UnreadEmails).or_default();
        *total += 1;
        numbers.insert(number);
    }

    /// Counts the characters of a text that is left out, or in doubt.
    pub fn add_characters(&mut self, kind: WarningKind, text: &str) {
        self.add(kind, text.chars().filter(|c| !c.is_whitespace()).count());
    }

    /// Adds the counts of a nested file, but not its page numbers, which are not this file's.
    pub fn merge_nested(&mut self, inner: Self) {
        for (kind, (count, _)) in inner.counts {
            self.add(kind, count);
        }
    }

    pub fn count(&self, kind: WarningKind) -> usize {
        self.counts.get(&kind).map_or(0, |(count, _)| *count)
    }

    pub fn into_warnings(self) -> Vec<DocumentWarning> {
        let mut warnings = Vec::new();
        for (kind, (count, pages)) in self.counts {
            let (code, counted, advice) = kind.wording();
            let listed: Vec<_> = pages
                .iter()
                .take(MAX_PAGES_IN_WARNING)
                .map(u32::to_string)
                .collect();
            let has_pages = kind != WarningKind::UnreadEmails;
            let noun = if has_pages { "page" } else { "email" };
            let location = match pages.len() {
                0 => String::new(),
                1 => format!(" ({noun} {})", listed[0]),
                2..=MAX_PAGES_IN_WARNING => format!(" ({noun}s {})", listed.join(", ")),
                _ => format!(" ({noun}s {} and more)", listed.join(", ")),
            };
            warnings.push(DocumentWarning {
                code: code.to_owned(),
                count: count as u64,
                message: format!("{counted}: {count}{location}; {advice}"),
                pages: pages.into_iter().filter(|_| has_pages).collect(),
            });
        }
        warnings
    }
}

impl WarningKind {
    /// The warning's code, what it counts, and the advice for the user.
    fn wording(self) -> (&'static str, &'static str, &'static str) {
        const LEFT_OUT_ADVICE: &str = "they are left out";
        match self {
            Self::DamagedPages => (
                "damaged_pages",
                "pages with damaged content or fonts",
                "text may be missing, so export the file again",
            ),
            Self::DamagedScans => (
                "damaged_scans",
                "scanned pages that cannot be decoded",
                "they are left out, so scan them again",
            ),
            Self::DamagedParts => (
                "damaged_parts",
                "parts of an email that are damaged or cut off",
                "text may be missing, so save the email again",
            ),
            Self::UnreadEmails => (
                "unread_emails",
                "emails that are encrypted or cannot be read",
                "they are left out, so open them in a mail program, and print them to PDFs",
            ),
            Self::UnreadPages => (
                "unread_pages",
                "scanned pages for which the model's answer was empty, cut off or in a loop",
                "they are left out, so scan them again, or use a `vision_model` that is larger or has a longer context",
            ),
            Self::BlankPages => ("blank_pages", "pages that look blank", LEFT_OUT_ADVICE),
            Self::ScannedPages => (
                "pages_without_text",
                "pages with little or no text",
                "if they are scans, use a knowledge base that has a `vision_model`, or run the file through OCR",
            ),
            Self::UnmappedCharacters => (
                "unmapped_characters",
                "characters that their font does not identify",
                "export the file with other fonts, or run it through OCR",
            ),
            Self::UndecodableBytes => (
                "undecodable_bytes",
                "bytes that are invalid in the file's encoding",
                "export it again as UTF-8",
            ),
            Self::RightToLeft => (
                "right_to_left",
                "characters of right-to-left scripts",
                "their order may be reversed, so upload the PDF's source instead",
            ),
            Self::UnclearLayout => (
                "unclear_layout",
                "pages whose columns or tables are unclear",
                "their lines may be mixed, so upload the PDF's source instead",
            ),
            Self::RaisedNumbers => (
                "raised_numbers",
                "raised numbers that may be exponents or the marks of notes",
                "they are stored like exponents, after ^",
            ),
            Self::UnclearTableHeaders => (
                "table_heads",
                "tables whose first row, or a later one, may or may not name the columns",
                "check them with `izar knowledge read`, and make each head bold, with a name for every column",
            ),
            Self::RepeatedNames => (
                "repeated_names",
                "records in which several values have the same name",
                "check them with `izar knowledge read`, and give each column or field a name of its own",
            ),
            Self::WhiteText => (
                "white_text",
                "white characters on an unknown background",
                "they are kept, so delete them if they are meant to be hidden",
            ),
            Self::RaggedRows => (
                "ragged_rows",
                "rows with more or fewer fields than the others",
                "check their separators and quotes",
            ),
            Self::FormulasWithoutValues => (
                "formulas_without_values",
                "formulas without a saved result",
                "open the file in a spreadsheet program and save it",
            ),
            Self::CellFormats => (
                "cell_formats",
                "sheets read without their formats",
                "percentages appear as fractions, and hidden and struck-out cells are included, so save the file as XLSX",
            ),
            Self::NumberFormats => (
                "number_formats",
                "cells whose number format is not understood",
                "they are stored as plain values, without the format's unit or scale, so use a simpler format",
            ),
            Self::EmbeddedObjects => (
                "embedded_objects",
                "embedded files or objects that were not read",
                "upload them separately",
            ),
            Self::Pictures => (
                "pictures",
                "pictures that may hold text",
                "any text in them needs OCR; a `vision_model` reads only pages with little typed text",
            ),
            Self::Comments => ("comments", "comments", LEFT_OUT_ADVICE),
            Self::StruckText => ("struck_text", "struck-out characters", LEFT_OUT_ADVICE),
            Self::HiddenText => ("hidden_text", "hidden characters", LEFT_OUT_ADVICE),
        }
    }
}
