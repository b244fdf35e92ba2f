//! Rewrites a word list, as people type it or paste it from a spreadsheet, with one term in each line.
//!
//! The word filter reads only that strict form, and ignores punctuation inside a term. So it would take
//! `a, b, c` for one term that never occurs. Lists are rewritten before they are stored, so these rules
//! can change without changing what a stored list matches. A guess that loses no term is reported with its lines. Any
//! other line is *doubtful*, and a new list must not have one.

mod line;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::encoding::{self, Encoding};
use line::ParsedWordListLine;

/// The lines that a warning names. Others are only counted. A long list must be correctable in a few rounds.
const MAX_LINE_NUMBERS_PER_WARNING: usize = 50;

/// A word list in the strict form.
#[derive(Debug, Default)]
pub struct NormalizedWordList {
    /// Exactly the original if no line had to change, because a list's version is its hash.
    pub text: String,
    /// For each line of `text`, the number of the line that it comes from.
    pub source_lines: Vec<usize>,
    ambiguities: BTreeMap<WordListLineAmbiguity, BTreeSet<usize>>,
}

/// Why a line is probably not one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WordListLineAmbiguity {
    Heading,
    Comment,
    Numbering,
    Separators,
    /// The line is a row of a table, whose other words may be terms or labels.
    Columns,
    /// The line is an allowed phrase with separators. As a whole, it allows the least.
    AllowedPhrase,
    /// The line may well be one term, and stays as it is.
    Phrase,
    Regex,
    /// The name of a kind of personal number. Here it is only a term, and finds no number.
    PiiKindName,
}

/// The doubtful lines of a new list, with their remedies. It quotes no term.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct DoubtfulLines(Vec<String>);

/// Why the file of a word list gives no text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error(transparent)]
    Encoding(#[from] encoding::Error),
    #[error(
        "it is not UTF-8; save it as UTF-8, or name its encoding, which may be `--encoding {guess}`"
    )]
    EncodingNotNamed { guess: &'static str },
    #[error(
        "it is valid {found}, so it may not be {named}; save it as UTF-8, and leave out `--encoding`"
    )]
    EncodingContradicted {
        named: &'static str,
        found: &'static str,
    },
}

/// Decodes a file. UTF-8 with usual line ends keeps its bytes.
///
/// A misread list matches nothing, and nobody would notice. So its encoding is never guessed: a file that is neither
/// UTF-8 nor marked needs it `named`.
pub fn decode(file: &[u8], named: Option<&'static Encoding>) -> Result<String, DecodeError> {
    let encoding = match (encoding::unicode_encoding(file), named) {
        (Some(found), Some(named)) if found != named && !file.is_ascii() => {
            return Err(DecodeError::EncodingContradicted {
                named: named.name(),
                found: found.name(),
            });
        }
        (_, Some(encoding)) | (Some(encoding), None) => encoding,
        (None, None) => {
            // No name would help a file that is binary or broken.
            encoding::decode(file)?;
            let guess = encoding::guess(file).name();
            return Err(DecodeError::EncodingNotNamed { guess });
        }
    };
    let text = encoding::decode_as(file, encoding)?;
    let is_same = |original: &&str| {
        original
            .trim_start_matches('\u{feff}')
            .lines()
            .eq(text.lines())
    };
    Ok(str::from_utf8(file)
        .ok()
        .filter(is_same)
        .map_or(text, str::to_owned))
}

/// Rewrites a list. It does not check it: that is the filter's job.
pub fn normalize(original: &str) -> NormalizedWordList {
    let original_lines = original.trim_start_matches('\u{feff}').lines();
    let lines: Vec<ParsedWordListLine<'_>> = (1..)
        .zip(original_lines.clone())
        .map(|(number, text)| ParsedWordListLine::parse(number, text))
        .collect();
    let mut normalized = NormalizedWordList::default();
    for section in lines.chunk_by(|_, next| next.heading.is_none()) {
        let is_allow_section = section[0]
            .heading
            .as_ref()
            .is_some_and(|heading| heading.replace(' ', "") == "[allow]");
        let column = term_column(section);
        for line in section {
            normalized.add_line(line, column, is_allow_section);
        }
    }
    if normalized.text.lines().eq(original_lines.map(str::trim)) {
        normalized.text = original.to_owned();
    }
    normalized
}

impl NormalizedWordList {
    /// Refuses a list that might not protect what its author meant.
    pub fn check_doubts(&self) -> Result<(), DoubtfulLines> {
        let doubts = self.explain(WordListLineAmbiguity::is_doubtful);
        if doubts.is_empty() {
            Ok(())
        } else {
            Err(DoubtfulLines(doubts))
        }
    }

    /// Says what was guessed, for the person who sets the list. It quotes no term.
    pub fn warnings(&self) -> Vec<String> {
        self.explain(|ambiguity| !ambiguity.is_doubtful())
    }

    fn explain(&self, is_wanted: impl Fn(WordListLineAmbiguity) -> bool) -> Vec<String> {
        let describe = |(ambiguity, lines): (&WordListLineAmbiguity, _)| {
            format!(
                "{}: {}; {}",
                format_line_numbers(lines),
                ambiguity.cause(),
                ambiguity.outcome()
            )
        };
        let all = self.ambiguities.iter();
        let wanted = all.filter(|(ambiguity, _)| is_wanted(**ambiguity));
        wanted.map(describe).collect()
    }

    /// Names the ambiguous lines of a list that is in force as it was written. It quotes no term.
    pub fn describe_ambiguities(&self) -> Vec<String> {
        let describe = |(ambiguity, lines): (&WordListLineAmbiguity, _)| {
            format!("{}: {}", format_line_numbers(lines), ambiguity.cause())
        };
        self.ambiguities.iter().map(describe).collect()
    }

    fn add_line(
        &mut self,
        line: &ParsedWordListLine<'_>,
        column: Option<usize>,
        is_allow_section: bool,
    ) {
        let mut ambiguities = line.ambiguities.clone();
        let filled: Vec<&str> = line.filled_cells().collect();
        let cell = column.and_then(|column| line.cells.get(column).copied());
        let terms = match cell.filter(|cell| line::has_letters(cell)) {
            _ if filled.len() < 2 && ambiguities.is_empty() => Vec::new(),
            _ if filled.len() < 2 => filled.clone(),
            Some(cell) => {
                let loses_nothing = |other: &&str| *other == cell || is_row_number(other);
                ambiguities.push(if filled.iter().all(loses_nothing) {
                    WordListLineAmbiguity::Numbering
                } else {
                    WordListLineAmbiguity::Columns
                });
                vec![cell]
            }
            // Its parts would allow more than the whole.
            None if is_allow_section => {
                ambiguities.push(WordListLineAmbiguity::AllowedPhrase);
                vec![line.content]
            }
            None => {
                ambiguities.push(WordListLineAmbiguity::Separators);
                filled.clone()
            }
        };
        let checked_terms = if terms.is_empty() { &filled } else { &terms };
        let has_wildcard = checked_terms.iter().any(|term| line::has_wildcard(term));
        if has_wildcard || !checked_terms.is_empty() && line::looks_like_regex(line.content) {
            ambiguities.push(WordListLineAmbiguity::Regex);
        } else if checked_terms.iter().any(|term| line::names_pii_kinds(term)) {
            ambiguities.push(WordListLineAmbiguity::PiiKindName);
        } else if checked_terms.iter().any(|term| line::is_ambiguous(term)) {
            ambiguities.push(if is_allow_section {
                WordListLineAmbiguity::AllowedPhrase
            } else {
                WordListLineAmbiguity::Phrase
            });
        }

        if terms.is_empty() {
            self.write_line(line.number, line.heading.as_deref().unwrap_or(line.content));
        }
        for term in terms {
            // Quotes keep the term from being read as something else the next time. The filter ignores them.
            if ParsedWordListLine::parse(line.number, term).is_one_term() {
                self.write_line(line.number, term)
            } else {
                self.write_line(
                    line.number,
                    &format!("\"{}\"", term.replace(line::DOUBLE_QUOTES, "")),
                )
            }
        }
        for ambiguity in ambiguities {
            self.ambiguities
                .entry(ambiguity)
                .or_default()
                .insert(line.number);
        }
    }

    fn write_line(&mut self, origin: usize, line: &str) {
        self.text.extend([line, "\n"]);
        self.source_lines.push(origin);
    }
}

impl WordListLineAmbiguity {
    fn is_doubtful(self) -> bool {
        matches!(
            self,
            Self::Columns | Self::Phrase | Self::Regex | Self::PiiKindName
        )
    }

    fn cause(self) -> &'static str {
        match self {
            Self::Heading => "a heading with full-width brackets or in quotes",
            Self::Comment => "a comment",
            Self::Numbering => "numbering",
            Self::Separators => "separators between terms",
            Self::Columns => "columns",
            Self::Phrase | Self::AllowedPhrase => "perhaps several terms, a remark or a heading",
            Self::Regex => "this looks like a regular expression",
            Self::PiiKindName => "a kind of personal number below the heading",
        }
    }

    fn outcome(self) -> &'static str {
        match self {
            Self::Heading => "it begins a category",
            Self::Comment | Self::Numbering => {
                "it is left out; if it belongs to a term, put that in double quotes"
            }
            Self::Separators => {
                "each part is a term; to keep a phrase whole, put it in double quotes"
            }
            Self::Columns => "keep only the terms, each on its own line",
            Self::AllowedPhrase => "it is allowed only as a whole",
            Self::Phrase => "put each term on its own line, or the phrase in double quotes",
            Self::Regex | Self::PiiKindName => {
                "write out the terms, or name personal numbers in a heading, such as `[personal] mask mobile-number`"
            }
        }
    }
}

/// If a section is a table, returns its first column that holds neither numbering nor labels.
fn term_column(section: &[ParsedWordListLine<'_>]) -> Option<usize> {
    let rows: Vec<&ParsedWordListLine<'_>> = section
        .iter()
        .filter(|line| line.filled_cells().count() > 1)
        .collect();
    let width = rows.first()?.cells.len();
    if rows.iter().any(|row| row.cells.len() != width) || rows.len() == 1 && width > 2 {
        return None;
    }
    let is_mark = |cell: &&str| cell.chars().count() < 2 || is_row_number(cell);
    let has_terms = |column: &usize| {
        let cells = rows.iter().map(|row| row.cells[*column]);
        let distinct: BTreeSet<&str> = cells.filter(|cell| !is_mark(cell)).collect();
        2 * distinct.len() > rows.len()
    };
    let is_used = |column: &usize| rows.iter().any(|row| !row.cells[*column].is_empty());
    let (terms, labels): (Vec<usize>, Vec<usize>) = (0..width).filter(is_used).partition(has_terms);
    let is_pasted = rows.len() > 1 && rows.iter().all(|row| row.content.contains('\t'));
    // `枪，毒品` is two terms, but `毒品，高` is a term with its label.
    let is_labelled = labels
        .iter()
        .any(|column| rows.len() > 1 || *column > 0 || rows[0].cells[0].is_ascii());
    terms.first().copied().filter(|_| is_pasted || is_labelled)
}

fn is_row_number(cell: &str) -> bool {
    cell.len() < 6 && cell.parse::<u32>().is_ok()
}

fn format_line_numbers(lines: &BTreeSet<usize>) -> String {
    let shown: Vec<String> = lines
        .iter()
        .take(MAX_LINE_NUMBERS_PER_WARNING)
        .map(usize::to_string)
        .collect();
    let shown = shown.join(", ");
    match lines.len() {
        1 => format!("line {shown}"),
        2..=MAX_LINE_NUMBERS_PER_WARNING => format!("lines {shown}"),
        count => format!(
            "lines {shown} and {} more",
            count - MAX_LINE_NUMBERS_PER_WARNING
        ),
    }
}
