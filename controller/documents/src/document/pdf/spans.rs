//! Joins glyphs into spans of text, spans into lines, and lines into paragraphs.
//!
//! Distances are in ems: multiples of the font size.

use hayro_interpret::kurbo::{Point, Rect};

use super::fragment::TableFragment;
use crate::document::script::ScriptPosition;
use crate::document::wrapped_pii;

/// A gap wider than the first is a space. One wider than the second separates columns.
const MIN_SPACE_EM: f64 = 0.14;
pub(super) const MIN_GUTTER_EM: f64 = 0.8;

/// Typesetters leave up to this much between Chinese and other text, where nobody typed a space.
const MAX_CHINESE_LATIN_AUTO_SPACING_EM: f64 = 0.45;

/// Baselines that are closer belong to one line.
const BASELINE_TOLERANCE_EM: f64 = 0.62;

/// One character. Its position is on the page rotated by `degrees`, so that its text is upright.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::document) struct PageGlyph {
    pub c: char,
    pub x0: f64,
    pub x1: f64,
    /// The y of its baseline.
    pub y: f64,
    pub size: f64,
    pub degrees: i16,
    /// Its centre on the unrotated page.
    pub centre: Point,
    pub draw_order: usize,
    /// Its character code in its font, if that is one byte.
    pub code: u8,
    pub is_bold: bool,
    /// Drawn in a light or translucent ink, as watermarks are.
    pub is_pale: bool,
    /// Drawn without ink. Only on a picture is such a glyph kept, because that is how OCR adds its text.
    pub is_invisible: bool,
    /// Whether `raster` can draw it. It cannot draw a font that the file lacks, or the value of a form's field.
    pub has_shape: bool,
    pub is_removed: bool,
}

/// Text on one line, a paragraph, or a whole table.
#[derive(Debug, Default)]
pub(super) struct LayoutPiece {
    pub area: Rect,
    pub text: String,
    pub size: f64,
    /// The draw order of its first glyph.
    pub draw_order: usize,
    pub is_bold: bool,
    pub table: Option<TableFragment>,
    /// The gaps between the words of a span.
    pub word_gaps: Vec<WordGap>,
    /// The width that the last line of a paragraph leaves free, in ems.
    pub free_width: f64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct WordGap {
    /// Where the next word begins in the text.
    pub at: usize,
    pub x0: f64,
    pub x1: f64,
    /// Whether a space was drawn in it.
    pub has_space_glyph: bool,
}

impl LayoutPiece {
    /// If one of its gaps ends at `x` and has no space, removes and returns what follows.
    pub fn split_off(&mut self, x: f64) -> Option<Self> {
        let index = self
            .word_gaps
            .iter()
            .position(|gap| !gap.has_space_glyph && (gap.x1 - x).abs() < 0.3)?;
        let later = self.word_gaps.split_off(index + 1);
        let gap = self.word_gaps.pop()?;
        let rest = Self {
            area: Rect {
                x0: gap.x1,
                ..self.area
            },
            text: self.text.split_off(gap.at),
            word_gaps: later
                .into_iter()
                .map(|other| WordGap {
                    at: other.at - gap.at,
                    ..other
                })
                .collect(),
            table: None,
            ..*self
        };
        self.text.truncate(self.text.trim_end().len());
        self.area.x1 = gap.x0;
        Some(rest)
    }
}

impl PageGlyph {
    pub fn centre_x(&self) -> f64 {
        self.x0.midpoint(self.x1)
    }

    /// Whether the picture of its page shows what it stands for.
    pub fn is_in_picture(&self) -> bool {
        self.has_shape || self.is_invisible
    }

    pub fn is_in(&self, area: Rect) -> bool {
        area.contains((self.centre_x(), self.y - 0.3 * self.size))
    }

    /// Divides the glyph's width evenly among the characters of a text.
    pub fn spread(self, text: &str) -> impl Iterator<Item = Self> {
        let width = (self.x1 - self.x0) / text.chars().count() as f64;
        text.chars().enumerate().map(move |(index, c)| {
            let x0 = self.x0 + index as f64 * width;
            Self {
                c,
                x0,
                x1: x0 + width,
                ..self
            }
        })
    }

    pub fn is_followed_by(&self, next: &Self) -> bool {
        let size = self.size.max(next.size);
        // A subscript can be right below a superscript.
        let is_stacked = next.draw_order == self.draw_order + 1
            && next.x0 < self.centre_x()
            && self.c.is_ascii_graphic();
        (self.y - next.y).abs()
            < if is_stacked {
                1.1
            } else {
                BASELINE_TOLERANCE_EM
            } * size
            && (-0.7..MIN_GUTTER_EM).contains(&((next.x0 - self.x1) / size))
    }
}

/// Returns the spans of glyphs, which are in the order in which they were drawn.
pub(super) fn join_glyphs(glyphs: Vec<PageGlyph>) -> Vec<LayoutPiece> {
    // Reports in fixed-width fonts pad their columns with spaces.
    let is_padding = |same: &&[PageGlyph]| same.len() > 2 && same[0].c == ' ';
    let glyphs: Vec<_> = glyphs
        .chunk_by(|a, b| a.c == b.c)
        .filter(|same| !is_padding(same))
        .flatten()
        .copied()
        .collect();
    // Dot leaders run to a page number or a price.
    let is_dot = |glyph: &PageGlyph| matches!(glyph.c, '.' | '·' | ' ');
    let without_leaders = glyphs
        .chunk_by(|a, b| is_dot(a) && is_dot(b))
        .filter(|dots| dots.len() < 10);
    let glyphs: Vec<_> = without_leaders.flatten().copied().collect();
    let mut runs: Vec<_> = glyphs.chunk_by(PageGlyph::is_followed_by).collect();
    runs.sort_by(|a, b| a[0].x0.total_cmp(&b[0].x0));

    // Some programs draw one font after the other, so a line's runs can come in any order.
    let mut open_spans: Vec<Vec<PageGlyph>> = Vec::new();
    let mut pieces = Vec::new();
    for run in runs {
        let last = |span: &[PageGlyph]| span[span.len() - 1];
        let closed =
            open_spans.extract_if(.., |span| last(span).x1 + 3.0 * last(span).size < run[0].x0);
        pieces.extend(closed.filter_map(|span| span_to_piece(&span)));
        let continues = |span: &&mut Vec<PageGlyph>| {
            // The next column can be very close, but it is not drawn right after this line.
            let end = last(span);
            (end.is_followed_by(&run[0]) && run[0].x0 - end.x1 < 0.5 * end.size && end.c != ' ')
                || (span.len() < 8
                    && (end.y - run[0].y).abs() < 0.3 * end.size
                    && is_list_marker(span.iter().map(|glyph| glyph.c).collect::<String>().trim()))
        };
        match open_spans.iter_mut().find(continues) {
            Some(span) => span.extend(run),
            None => open_spans.push(run.to_vec()),
        }
    }
    pieces.extend(open_spans.iter().filter_map(|span| span_to_piece(span)));
    pieces
}

fn span_to_piece(span: &[PageGlyph]) -> Option<LayoutPiece> {
    let inked = || span.iter().filter(|glyph| glyph.c != ' ');
    let first = inked().next()?;
    let largest = inked().fold(first, |largest, glyph| {
        if glyph.size > 1.05 * largest.size {
            glyph
        } else {
            largest
        }
    });
    let min_space = MIN_SPACE_EM + letter_spacing(span);
    // A justified line spreads its Chinese characters, but not its digits.
    let min_chinese_space = span
        .split(|glyph| !is_chinese(glyph.c))
        .map(letter_spacing)
        .fold(0.0, f64::max)
        + MIN_SPACE_EM;

    let mut text = String::new();
    let mut word_gaps = Vec::new();
    // The last glyph that was neither raised nor lowered.
    let mut base = largest;
    let mut previous: Option<&PageGlyph> = None;
    let mut last_inked: Option<&PageGlyph> = None;
    for glyph in span {
        let is_apart = previous.is_some_and(|previous| {
            let min_gap = if is_chinese(previous.c) || is_chinese(glyph.c) {
                min_space
                    .max(MAX_CHINESE_LATIN_AUTO_SPACING_EM)
                    .max(min_chinese_space)
            } else {
                min_space
            };
            glyph.x0 - previous.x1 > min_gap * glyph.size.max(previous.size)
        });
        if (is_apart || glyph.c == ' ') && !text.is_empty() && !text.ends_with(' ') {
            text.push(' ');
        }
        if glyph.c != ' ' {
            let script = detect_script(glyph, base);
            let has_space_glyph = previous.is_some_and(|previous| previous.c == ' ');
            if let Some(last) = last_inked.replace(glyph)
                && script == ScriptPosition::Normal
                && (has_space_glyph || glyph.x0 - last.x1 > MIN_SPACE_EM * glyph.size)
            {
                word_gaps.push(WordGap {
                    at: text.len(),
                    x0: last.x1,
                    x1: glyph.x0,
                    has_space_glyph,
                });
            }
            script.write(glyph.c.encode_utf8(&mut [0; 4]), &mut text);
            if script == ScriptPosition::Normal && glyph.c.is_alphanumeric() {
                base = glyph;
            }
        }
        previous = Some(glyph);
    }
    let right = inked().map(|glyph| glyph.x1).fold(first.x1, f64::max);
    Some(LayoutPiece {
        area: Rect::new(
            first.x0,
            base.y - 0.75 * base.size,
            right,
            base.y + 0.15 * base.size,
        ),
        word_gaps,
        text: text.trim_end_matches(' ').to_owned(),
        size: base.size,
        draw_order: first.draw_order,
        // Signs and digits often come from another font.
        is_bold: 5 * inked().filter(|glyph| glyph.is_bold).count() > 4 * inked().count(),
        ..LayoutPiece::default()
    })
}

/// The gap that all glyphs of a span have, if it is spaced out. Single digits in narrow columns look
/// the same, so the span must have letters, and spaces of its own or Chinese.
fn letter_spacing(span: &[PageGlyph]) -> f64 {
    let is_text = span.len() > 3
        && span.iter().any(|glyph| glyph.c.is_alphabetic())
        && span
            .iter()
            .any(|glyph| glyph.c == ' ' || is_chinese(glyph.c));
    let gaps = span
        .windows(2)
        .map(|pair| (pair[1].x0 - pair[0].x1) / pair[0].size);
    if is_text {
        gaps.fold(MIN_GUTTER_EM, f64::min).max(0.0)
    } else {
        0.0
    }
}

pub(super) fn detect_script(glyph: &PageGlyph, base: &PageGlyph) -> ScriptPosition {
    let rise = (base.y - glyph.y) / base.size;
    let is_smaller = glyph.size < 0.9 * base.size;
    if glyph.is_invisible {
        // OCR places words only roughly.
        ScriptPosition::Normal
    } else if (is_smaller && rise > 0.17)
        || (rise > 0.24 && base.c.is_numeric() && !glyph.c.is_alphabetic())
    {
        ScriptPosition::Superscript
    } else if is_smaller && rise < -0.07 {
        ScriptPosition::Subscript
    } else {
        ScriptPosition::Normal
    }
}

/// Joins the pieces that share a line, and returns the lines from the top.
pub(super) fn join_into_lines(mut pieces: Vec<LayoutPiece>) -> Vec<LayoutPiece> {
    pieces.sort_by(|a, b| a.area.y1.total_cmp(&b.area.y1));
    let mut lines = Vec::new();
    for parts in pieces.chunk_by_mut(|a, b| b.area.y1 - a.area.y1 < 0.45 * a.size.min(b.size)) {
        parts.sort_by(|a, b| a.area.x0.total_cmp(&b.area.x0));
        let mut line = std::mem::take(&mut parts[0]);
        for part in &parts[1..] {
            line.text.extend([" ", &part.text]);
            line.area = line.area.union(part.area);
            line.is_bold &= part.is_bold;
        }
        lines.push(line);
    }
    lines
}

/// Joins each line to the next if it ended only because it had reached the margin at `right_margin`.
pub(super) fn join_into_paragraphs(lines: Vec<LayoutPiece>, right_margin: f64) -> Vec<LayoutPiece> {
    let mut paragraphs: Vec<LayoutPiece> = Vec::new();
    let mut above = Rect::ZERO;
    for line in lines {
        let area = line.area;
        match paragraphs.last_mut() {
            Some(paragraph) if is_wrapped_amount(&paragraph.text, &line.text) => {
                paragraph.text += &line.text
            }
            Some(paragraph) if is_wrapped(paragraph, above, &line, right_margin) => {
                append_line(&mut paragraph.text, &line.text);
                paragraph.area = paragraph.area.union(area);
                paragraph.is_bold &= line.is_bold;
            }
            _ => paragraphs.push(line),
        }
        above = area;
        if let Some(paragraph) = paragraphs.last_mut() {
            paragraph.free_width = (right_margin - area.x1) / paragraph.size;
        }
    }
    paragraphs
}

/// Whether a paragraph that ends a page continues in the first paragraph of the next page.
pub(super) fn continues_on_next_page(paragraph: &LayoutPiece, next: &LayoutPiece) -> bool {
    let last_sentence = paragraph.text.rsplit(['。', '.']).next().unwrap_or("");
    let is_form = last_sentence.matches(['：', ':']).count() > 1;
    let end = paragraph.text.trim_end_matches(['”', '"', ')', '）']);
    (paragraph.size / next.size - 1.0).abs() < 0.12
        && !end.ends_with(['。', '.', '！', '!', '？', '?', '：', ':', '；', ';'])
        && !begins_list_item(&next.text)
        && !is_form
        && (paragraph.free_width < max_free_width(paragraph)
            || (paragraph.area.width() > 12.0 * paragraph.size
                && next.text.starts_with(char::is_lowercase)))
}

/// How much a full line may leave free at the end of a paragraph, in ems.
pub(super) fn max_free_width(paragraph: &LayoutPiece) -> f64 {
    if paragraph.text.ends_with(is_chinese) {
        2.0
    } else {
        5.0
    }
}

fn is_wrapped(paragraph: &LayoutPiece, above: Rect, line: &LayoutPiece, right_margin: f64) -> bool {
    let word = line
        .text
        .split_inclusive([' ', '、', '）'])
        .next()
        .unwrap_or("")
        .trim();
    let unbreakable = word.chars().take_while(|c| !is_chinese(*c)).count();
    right_margin - above.x1 < (2.0 + 0.6 * unbreakable as f64) * line.size
        && 2.0 * above.width() > line.area.width()
        && line.area.y0 - above.y1 < 1.4 * line.size
        && (paragraph.size / line.size - 1.0).abs() < 0.12
        && !paragraph.text.ends_with(['。', '.', '：', ':', '；'])
        && !begins_list_item(&line.text)
        && !(is_list_marker(word) && word != line.text)
}

/// Whether a narrow cell has wrapped an amount such as 1,234,567.89, so that one part is no number.
fn is_wrapped_amount(start: &str, end: &str) -> bool {
    let is_numeric = |text: &str| {
        text.chars()
            .all(|c| c.is_ascii_digit() || "-.,".contains(c))
    };
    if !is_numeric(start) || !is_numeric(end) {
        return false;
    }
    let is_amount = |text: &str| {
        let (integer, cents) = text.split_once('.').unwrap_or((text, "00"));
        cents.len() == 2
            && integer.contains(',')
            && integer.split(',').skip(1).all(|group| group.len() == 3)
    };
    is_amount(&[start, end].concat()) && (start.contains(',') || end.starts_with(','))
}

/// Appends the next line to a text, and removes the hyphen of a word that was broken there.
pub(super) fn append_line(text: &mut String, line: &str) {
    if wrapped_pii::continues_address(text, line) {
        return text.push_str(line);
    }
    if let Some(stem) = text
        .strip_suffix(['-', '‐', '–'])
        .filter(|stem| stem.ends_with(char::is_alphanumeric))
    {
        if stem.ends_with(char::is_lowercase) && line.starts_with(char::is_lowercase) {
            text.pop();
        }
    } else if !text.is_empty() && !text.ends_with(is_chinese) && !line.starts_with(is_chinese) {
        text.push(' ');
    }
    text.push_str(line);
}

/// Whether a line begins an item of a list.
pub(super) fn begins_list_item(line: &str) -> bool {
    line.starts_with(['•', '◦', '▪', '➢'])
        || line
            .split_once(' ')
            .is_some_and(|(word, _)| is_list_marker(word))
}

/// Whether a word is the bullet or the number of a list item.
fn is_list_marker(word: &str) -> bool {
    let is_number = |number: &str| {
        (1..=3).contains(&number.len())
            && number.chars().all(|c| {
                c.is_numeric() || number.len() == 1 || "ivx一二三四五六七八九十".contains(c)
            })
    };
    matches!(word, "•" | "◦" | "▪" | "·" | "➢")
        || (word.starts_with("[^") && word.ends_with("]:"))
        || word
            .trim_start_matches(['(', '（', '['])
            .strip_suffix(['.', ')', '）', '、', ']'])
            .is_some_and(is_number)
}

/// Whether a character is Chinese or Japanese, including the punctuation of both.
pub fn is_chinese(c: char) -> bool {
    matches!(c, '\u{2e80}'..='\u{9fff}' | '\u{ff01}'..='\u{ff0f}' | '\u{ff1a}'..='\u{ff60}' | '\u{20000}'..='\u{3ffff}')
}
