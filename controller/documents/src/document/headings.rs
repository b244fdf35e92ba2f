//! Infers headings and their levels from size, weight and numbering, for PDFs and for Word.
//!
//! A heading that continues beyond its section mislabels the text below it. So a numbered paragraph ends the heading
//! that was numbered like it, even if it is too long to become a heading itself.

use std::collections::BTreeMap;

use super::outline::MAX_HEADING_TEXT_CHARS;
use super::pdf::is_chinese;
use super::{caption, table};

/// Text this much larger than the body is a heading.
const MIN_HEADING_SIZE_RATIO: f64 = 1.12;

/// The length limit of a heading that is recognized only by its number.
const MAX_UNSTYLED_NUMBERED_HEADING_BYTES: usize = 75;

const CHINESE_HEADING_NUMERALS: &str = "〇零一二三四五六七八九十百";

/// The ways to number a heading, in the order in which they are usually nested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HeadingNumberingStyle {
    Part,
    Chapter,
    Section,
    Article,
    /// 一、
    Chinese,
    /// （一）
    ChineseBracketed,
    /// With the count of its numbers, which is two in 1.1.
    Decimal(usize),
    /// (1)
    Bracketed,
}

#[derive(Clone, Copy)]
pub(super) struct HeadingStyle {
    pub size: f64,
    is_bold: bool,
    numbering: Option<HeadingNumberingStyle>,
    /// The level that a bookmark or a style states.
    pub level: Option<usize>,
}

/// What a paragraph contributes to the style of the body text.
pub(super) struct ParagraphFontSample {
    pub size: f64,
    pub is_bold: bool,
    pub length: usize,
}

/// What stands around a line.
pub(super) struct HeadingCandidateContext {
    /// How many of the two lines on each side have its style. Such lines are a list, or a table of contents.
    pub similar_lines: usize,
    pub is_above_table: bool,
}

pub(crate) fn has_number(text: &str) -> bool {
    HeadingNumberingStyle::detect(text).is_some()
}

/// Whether a text is numbered in a way that no page number is.
pub(super) fn is_chapter(text: &str) -> bool {
    HeadingNumberingStyle::detect(text)
        .is_some_and(|numbering| numbering < HeadingNumberingStyle::Decimal(0))
}

impl HeadingStyle {
    pub fn new(text: &str, size: f64, is_bold: bool) -> Self {
        Self {
            size,
            is_bold,
            numbering: HeadingNumberingStyle::detect(text),
            level: None,
        }
    }

    /// The style of most of the text. Notes and tables are often smaller, so a larger common style wins.
    pub fn of_body(paragraphs: impl Iterator<Item = ParagraphFontSample>) -> Self {
        let mut bytes_by_style: BTreeMap<(u64, bool), usize> = BTreeMap::new();
        for paragraph in paragraphs {
            *bytes_by_style
                .entry(((2.0 * paragraph.size).round() as u64, paragraph.is_bold))
                .or_default() += paragraph.length;
        }
        let max_bytes = bytes_by_style.values().copied().max().unwrap_or(0);
        let is_common = |((_, is_bold), count): &(&(u64, bool), &usize)| {
            **count == max_bytes
                || (!is_bold && 3 * **count > max_bytes && **count > 2 * MAX_HEADING_TEXT_CHARS)
        };
        let (half_points, is_bold) = bytes_by_style
            .iter()
            .rfind(is_common)
            .map_or((0, false), |(style, _)| *style);
        Self {
            size: half_points as f64 / 2.0,
            is_bold,
            numbering: None,
            level: None,
        }
    }

    pub fn is_heading(
        &self,
        text: &str,
        body_style: &Self,
        neighbours: HeadingCandidateContext,
    ) -> bool {
        let HeadingCandidateContext {
            similar_lines,
            is_above_table,
        } = neighbours;
        if text.chars().nth(MAX_HEADING_TEXT_CHARS).is_some()
            || text.matches(char::is_alphabetic).nth(1).is_none()
        {
            return false;
        }
        if self.level.is_some() {
            return true;
        }
        let has_value = text
            .split_once(['：', ':'])
            .is_some_and(|(_, value)| !value.is_empty());
        let is_sentence = text.ends_with(['.', '。', ',', '，', ';', '；', '!', '！'])
            || text.starts_with(|c: char| c.is_lowercase() || "•◦▪·➢☐☑☒".contains(c))
            || text.contains('。');
        if is_sentence
            || caption::is_table_caption(text)
            || caption::is_figure_caption(text)
            || table::is_unit_caption(text)
        {
            return false;
        }
        if self.is_larger(body_style) {
            return similar_lines < 2;
        }
        if similar_lines > 0
            || self.size < 0.93 * body_style.size
            || (has_value && self.numbering.is_none())
        {
            return false;
        }
        let is_short = text.len() <= MAX_UNSTYLED_NUMBERED_HEADING_BYTES
            && !has_value
            && !text.contains('，')
            && !text.ends_with(char::is_numeric);
        match self.numbering {
            _ if self.is_bold && !body_style.is_bold => true,
            Some(numbering) => {
                is_short
                    && (is_above_table
                        || !matches!(
                            numbering,
                            HeadingNumberingStyle::Article
                                | HeadingNumberingStyle::Decimal(1)
                                | HeadingNumberingStyle::Bracketed
                        ))
            }
            None => is_short && text.starts_with('【') && text.ends_with('】'),
        }
    }

    /// How many of the open headings, outermost first, stay above a heading of this style.
    pub fn depth(&self, open_headings: &[Self]) -> usize {
        let peer = open_headings.iter().position(|outer| self.is_peer(outer));
        peer.unwrap_or_else(|| {
            open_headings
                .iter()
                .take_while(|outer| self.is_below(outer))
                .count()
        })
    }

    pub fn is_larger(&self, body_style: &Self) -> bool {
        self.size > MIN_HEADING_SIZE_RATIO * body_style.size
    }

    /// Whether it has neither the size nor the number of a heading.
    pub fn is_weak(&self, body_style: &Self) -> bool {
        !self.is_larger(body_style) && self.numbering.is_none()
    }

    /// Whether its number or its size gives it at least the rank of a heading.
    pub fn ranks_at_least(&self, heading: &Self, body_style: &Self) -> bool {
        match self.numbering.zip(heading.numbering) {
            Some((ours, theirs)) => ours == theirs || (ours < theirs && self.size >= heading.size),
            None => self.is_larger(body_style) && self.size >= heading.size,
        }
    }

    pub fn is_like(&self, other: &Self) -> bool {
        self.numbering == other.numbering && self.looks_like(other)
    }

    pub fn looks_like(&self, other: &Self) -> bool {
        (self.size / other.size - 1.0).abs() < 0.06 && self.is_bold == other.is_bold
    }

    pub fn is_peer(&self, other: &Self) -> bool {
        match (self.level, other.level) {
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => self.is_like(other),
        }
    }

    fn is_below(&self, outer: &Self) -> bool {
        match (
            self.level.zip(outer.level),
            self.numbering.zip(outer.numbering),
        ) {
            (Some((ours, theirs)), _) => ours > theirs,
            (_, Some((ours, theirs))) if ours != theirs && self.size < 1.06 * outer.size => {
                ours > theirs || self.size < 0.94 * outer.size
            }
            _ => {
                let is_weaker = (outer.is_bold && !self.is_bold)
                    || (self.numbering.is_none()
                        && outer.numbering > Some(HeadingNumberingStyle::Decimal(1)));
                self.size < outer.size * if is_weaker { 1.06 } else { 0.94 }
            }
        }
    }

    /// Whether a paragraph of this style ends a heading's section. The items of numbered lists do not.
    pub fn ends_section_of(&self, heading: &Self, text: &str) -> bool {
        let is_list = matches!(
            self.numbering,
            Some(HeadingNumberingStyle::Decimal(1) | HeadingNumberingStyle::Bracketed)
        );
        let is_long_heading = self.looks_like(heading)
            && self.is_bold
            && text.chars().nth(MAX_HEADING_TEXT_CHARS).is_some();
        self.numbering == heading.numbering
            && match self.numbering {
                Some(_) => !is_list || self.looks_like(heading),
                None => is_long_heading && !text.ends_with(['.', '。']),
            }
    }
}

impl HeadingNumberingStyle {
    fn detect(text: &str) -> Option<Self> {
        let is_digit = |c: char| c.is_ascii_digit() || CHINESE_HEADING_NUMERALS.contains(c);
        if let Some(rest) = text.strip_prefix('第') {
            let word = rest.trim_start_matches(|c| is_digit(c) || c == ' ');
            return match word.chars().next().filter(|_| word.len() < rest.len())? {
                '编' | '篇' | '部' => Some(Self::Part),
                '章' => Some(Self::Chapter),
                '节' => Some(Self::Section),
                '条' => Some(Self::Article),
                _ => None,
            };
        }
        for (word, numbering) in [
            ("Part ", Self::Part),
            ("Chapter ", Self::Chapter),
            ("Section ", Self::Section),
            ("Article ", Self::Article),
        ] {
            if text
                .strip_prefix(word)
                .is_some_and(|rest| rest.starts_with(is_digit))
            {
                return Some(numbering);
            }
        }
        let inner = text.trim_start_matches(['(', '（']);
        let rest = inner.trim_start_matches(|c| is_digit(c) || c == '.');
        let number = &inner[..inner.len() - rest.len()];
        let numbers = || number.split_terminator('.');
        if number.is_empty() {
            None
        } else if rest.starts_with([')', '）']) {
            Some(if number.is_ascii() {
                Self::Bracketed
            } else {
                Self::ChineseBracketed
            })
        } else if !number.is_ascii() {
            rest.starts_with('、').then_some(Self::Chinese)
        } else {
            // Not an amount such as "2.5 mg".
            let begins_title = rest
                .trim_start()
                .starts_with(|c: char| c.is_uppercase() || is_chinese(c));
            let is_number = rest.starts_with(['、', '．'])
                || (begins_title && (rest.starts_with(' ') || number.contains('.')));
            (is_number && numbers().all(|one| (1..=2).contains(&one.len())))
                .then(|| Self::Decimal(numbers().count()))
        }
    }
}
