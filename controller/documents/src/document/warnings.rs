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
    FounderLetters,
    OcrText,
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
    tallies: BTreeMap<WarningKind, WarningTally>,
}

#[derive(Default)]
struct WarningTally {
    count: usize,
    /// For [`WarningKind::UnreadEmails`], the numbers of the emails.
    pages: BTreeSet<u32>,
}

struct WarningWording {
    code: &'static str,
    /// What the warning counts.
    counted: &'static str,
    advice: &'static str,
}

impl WarningCollector {
    pub fn add(&mut self, kind: WarningKind, count: usize) {
        if count > 0 {
            let tally = self.tallies.entry(kind).or_default();
            tally.count += count;
            tally.pages.extend(self.page);
        }
    }

    /// Counts the current page, once.
    pub fn add_page(&mut self, kind: WarningKind) {
        let last = self.tallies.get(&kind).and_then(|tally| tally.pages.last());
        self.add(kind, usize::from(last != self.page.as_ref()));
    }

    /// Counts an email of a mailbox that is left out. `number` counts from 1.
    pub fn skip_email(&mut self, number: u32) {
        let tally = self.tallies.entry(WarningKind::UnreadEmails).or_default();
        tally.count += 1;
        tally.pages.insert(number);
    }

    /// Counts the characters of a text that is left out, or in doubt.
    pub fn add_characters(&mut self, kind: WarningKind, text: &str) {
        self.add(kind, text.chars().filter(|c| !c.is_whitespace()).count());
    }

    /// Adds the counts of a nested file, but not its page numbers, which are not this file's.
    pub fn merge_nested(&mut self, inner: Self) {
        for (kind, tally) in inner.tallies {
            self.add(kind, tally.count);
        }
    }

    pub fn count(&self, kind: WarningKind) -> usize {
        self.tallies.get(&kind).map_or(0, |tally| tally.count)
    }

    pub fn into_warnings(self) -> Vec<DocumentWarning> {
        let mut warnings = Vec::new();
        for (kind, WarningTally { count, pages }) in self.tallies {
            let WarningWording {
                code,
                counted,
                advice,
            } = kind.wording();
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
    fn wording(self) -> WarningWording {
        const SKIPPED_CONTENT_WARNING_TEXT: &str = "they are left out";
        match self {
            Self::DamagedPages => WarningWording {
                code: "damaged_pages",
                counted: "pages with damaged content or fonts",
                advice: "text may be missing, so export the file again",
            },
            Self::DamagedScans => WarningWording {
                code: "damaged_scans",
                counted: "scanned pages that cannot be decoded",
                advice: "they are left out, so scan them again",
            },
            Self::DamagedParts => WarningWording {
                code: "damaged_parts",
                counted: "parts of an email that are damaged or cut off",
                advice: "text may be missing, so save the email again",
            },
            Self::UnreadEmails => WarningWording {
                code: "unread_emails",
                counted: "emails that are encrypted or cannot be read",
                advice: "they are left out, so open them in a mail program, and print them to PDFs",
            },
            Self::UnreadPages => WarningWording {
                code: "unread_pages",
                counted: "scanned pages for which the model's answer was empty, cut off or in a loop",
                advice: "they are left out, so scan them again, or use a `vision_model` \
                         that is larger or has a longer context",
            },
            Self::BlankPages => WarningWording {
                code: "blank_pages",
                counted: "pages that look blank",
                advice: SKIPPED_CONTENT_WARNING_TEXT,
            },
            Self::ScannedPages => WarningWording {
                code: "pages_without_text",
                counted: "pages with little or no text",
                advice: "if they are scans, use a knowledge base that has a `vision_model`, or run the file through OCR",
            },
            Self::UnmappedCharacters => WarningWording {
                code: "unmapped_characters",
                counted: "characters that their font does not identify",
                advice: "export the file with other fonts, or run it through OCR",
            },
            Self::FounderLetters => WarningWording {
                code: "founder_letters",
                counted: "Latin letters that Founder's typesetting declares as Chinese characters",
                advice: "searches miss them, so have a `vision_model` read the file, with --ocr",
            },
            Self::OcrText => WarningWording {
                code: "ocr_text",
                counted: "pages with hidden text from another program's OCR",
                advice: "check it with `izar knowledge read`, and if it is wrong, \
                         have a `vision_model` read the file, with --ocr",
            },
            Self::UndecodableBytes => WarningWording {
                code: "undecodable_bytes",
                counted: "bytes that are invalid in the file's encoding",
                advice: "export it again as UTF-8",
            },
            Self::RightToLeft => WarningWording {
                code: "right_to_left",
                counted: "characters of right-to-left scripts",
                advice: "their order may be reversed, so upload the PDF's source instead",
            },
            Self::UnclearLayout => WarningWording {
                code: "unclear_layout",
                counted: "pages whose columns or tables are unclear",
                advice: "their lines may be mixed, so upload the PDF's source instead",
            },
            Self::RaisedNumbers => WarningWording {
                code: "raised_numbers",
                counted: "raised numbers that may be exponents or the marks of notes",
                advice: "they are stored like exponents, after ^",
            },
            Self::UnclearTableHeaders => WarningWording {
                code: "table_heads",
                counted: "tables whose first row, or a later one, may or may not name the columns",
                advice: "check them with `izar knowledge read`, and make each head bold, with a name for every column",
            },
            Self::RepeatedNames => WarningWording {
                code: "repeated_names",
                counted: "records in which several values have the same name",
                advice: "check them with `izar knowledge read`, and give each column or field a name of its own",
            },
            Self::WhiteText => WarningWording {
                code: "white_text",
                counted: "white characters on an unknown background",
                advice: "they are kept, so delete them if they are meant to be hidden",
            },
            Self::RaggedRows => WarningWording {
                code: "ragged_rows",
                counted: "rows with more or fewer fields than the others",
                advice: "check their separators and quotes",
            },
            Self::FormulasWithoutValues => WarningWording {
                code: "formulas_without_values",
                counted: "formulas without a saved result",
                advice: "open the file in a spreadsheet program and save it",
            },
            Self::CellFormats => WarningWording {
                code: "cell_formats",
                counted: "sheets read without their formats",
                advice: "percentages appear as fractions, and hidden and struck-out cells are included, \
                         so save the file as XLSX",
            },
            Self::NumberFormats => WarningWording {
                code: "number_formats",
                counted: "cells whose number format is not understood",
                advice: "they are stored as plain values, without the format's unit or scale, so use a simpler format",
            },
            Self::EmbeddedObjects => WarningWording {
                code: "embedded_objects",
                counted: "embedded files or objects that were not read",
                advice: "upload them separately",
            },
            Self::Pictures => WarningWording {
                code: "pictures",
                counted: "pictures that may hold text",
                advice: "any text in them needs OCR; a `vision_model` reads pages with much typed text only with --ocr",
            },
            Self::Comments => WarningWording {
                code: "comments",
                counted: "comments",
                advice: SKIPPED_CONTENT_WARNING_TEXT,
            },
            Self::StruckText => WarningWording {
                code: "struck_text",
                counted: "struck-out characters",
                advice: SKIPPED_CONTENT_WARNING_TEXT,
            },
            Self::HiddenText => WarningWording {
                code: "hidden_text",
                counted: "hidden characters",
                advice: SKIPPED_CONTENT_WARNING_TEXT,
            },
        }
    }
}
