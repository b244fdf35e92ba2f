//! Counts what a reader leaves out or cannot read, and words it as warnings. They never quote the
//! document.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The most pages that the message of a warning names.
const PAGES: usize = 10;

/// Something that a document has and its stored text lacks, or may have wrong.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    pub code: String,
    pub count: u64,
    pub message: String,
    /// All the pages that it is about, in order. Empty if it is about the whole document.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pages: Vec<u32>,
}

/// The kinds of warnings, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gap {
    DamagedPages,
    DamagedScans,
    DamagedParts,
    UnreadEmails,
    UnreadPages,
    ScannedPages,
    Unmapped,
    Undecodable,
    RightToLeft,
    Layout,
    RaisedNumbers,
    TableHeads,
    RepeatedNames,
    RaggedRows,
    Formulas,
    CellFormats,
    NumberFormats,
    Objects,
    Pictures,
    Comments,
    Struck,
    Hidden,
    White,
    BlankPages,
}

#[derive(Default)]
pub(super) struct Gaps {
    /// The page that is being read.
    pub page: Option<u32>,
    /// How many files are around the one that is being read.
    pub depth: usize,
    found: BTreeMap<Gap, (usize, BTreeSet<u32>)>,
}

impl Gaps {
    pub fn add(&mut self, gap: Gap, count: usize) {
        if count > 0 {
            let (total, pages) = self.found.entry(gap).or_default();
            *total += count;
            pages.extend(self.page);
        }
    }

    /// Counts the current page, once.
    pub fn add_page(&mut self, gap: Gap) {
        let last = self.found.get(&gap).and_then(|(_, pages)| pages.last());
        self.add(gap, usize::from(last != self.page.as_ref()));
    }

    /// Counts an email of a mailbox that is left out. `number` counts from 1.
    pub fn skip_email(&mut self, number: u32) {
        let (total, numbers) = self.found.entry(Gap::UnreadEmails).or_default();
        *total += 1;
        numbers.insert(number);
    }

    /// Counts the characters of a text that is left out, or in doubt.
    pub fn omit(&mut self, gap: Gap, text: &str) {
        self.add(gap, text.chars().filter(|c| !c.is_whitespace()).count());
    }

    /// Adds the gaps of a file within this one, whose pages are not this one's.
    pub fn absorb(&mut self, inner: Self) {
        for (gap, (count, _)) in inner.found {
            self.add(gap, count);
        }
    }

    pub fn count(&self, gap: Gap) -> usize {
        self.found.get(&gap).map_or(0, |(count, _)| *count)
    }

    pub fn into_warnings(self) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for (gap, (count, pages)) in self.found {
            let (code, what, advice) = gap.wording();
            let named: Vec<_> = pages.iter().take(PAGES).map(u32::to_string).collect();
            let has_pages = gap != Gap::UnreadEmails;
            let noun = if has_pages { "page" } else { "email" };
            let place = match pages.len() {
                0 => String::new(),
                1 => format!(" ({noun} {})", named[0]),
                2..=PAGES => format!(" ({noun}s {})", named.join(", ")),
                _ => format!(" ({noun}s {} and more)", named.join(", ")),
            };
            warnings.push(Warning {
                code: code.to_owned(),
                count: count as u64,
                message: format!("{what}: {count}{place}; {advice}"),
                pages: pages.into_iter().filter(|_| has_pages).collect(),
            });
        }
        warnings
    }
}

impl Gap {
    /// Its code, what is counted, and what follows from it.
    fn wording(self) -> (&'static str, &'static str, &'static str) {
        const LEFT_OUT: &str = "they are left out";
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
            Self::BlankPages => ("blank_pages", "pages that look blank", LEFT_OUT),
            Self::ScannedPages => (
                "pages_without_text",
                "pages with little or no text",
                "if they are scans, use a knowledge base that has a `vision_model`, or run the file through OCR",
            ),
            Self::Unmapped => (
                "unmapped_characters",
                "characters that their font does not identify",
                "export the file with other fonts, or run it through OCR",
            ),
            Self::Undecodable => (
                "undecodable_bytes",
                "bytes that are invalid in the file's encoding",
                "export it again as UTF-8",
            ),
            Self::RightToLeft => (
                "right_to_left",
                "characters of right-to-left scripts",
                "their order may be reversed, so upload the PDF's source instead",
            ),
            Self::Layout => (
                "unclear_layout",
                "pages whose columns or tables are unclear",
                "their lines may be mixed, so upload the PDF's source instead",
            ),
            Self::RaisedNumbers => (
                "raised_numbers",
                "raised numbers that may be exponents or the marks of notes",
                "they are stored like exponents, after ^",
            ),
            Self::TableHeads => (
                "table_heads",
                "tables whose first row, or a later one, may or may not name the columns",
                "check them with `izar knowledge read`, and make each head bold, with a name for every column",
            ),
            Self::RepeatedNames => (
                "repeated_names",
                "records in which several values have the same name",
                "check them with `izar knowledge read`, and give each column or field a name of its own",
            ),
            Self::White => (
                "white_text",
                "white characters on an unknown background",
                "they are kept, so delete them if they are meant to be hidden",
            ),
            Self::RaggedRows => (
                "ragged_rows",
                "rows with more or fewer fields than the others",
                "check their separators and quotes",
            ),
            Self::Formulas => (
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
            Self::Objects => (
                "embedded_objects",
                "embedded files or objects that were not read",
                "upload them separately",
            ),
            Self::Pictures => (
                "pictures",
                "pictures that may hold text",
                "any text in them needs OCR; a `vision_model` reads only pages with little typed text",
            ),
            Self::Comments => ("comments", "comments", LEFT_OUT),
            Self::Struck => ("struck_text", "struck-out characters", LEFT_OUT),
            Self::Hidden => ("hidden_text", "hidden characters", LEFT_OUT),
        }
    }
}
