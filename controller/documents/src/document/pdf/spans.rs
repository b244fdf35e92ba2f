//! Joins glyphs into spans of text, spans into lines, and lines into paragraphs.
//!
//! Distances are in multiples of the font's size.

use hayro_interpret::kurbo::{Point, Rect};

use super::fragment::Fragment;
use crate::document::script::Script;
use crate::document::wrapped;

/// A wider gap is a space, and a gap between columns.
const SPACE: f64 = 0.14;
pub(super) const GUTTER: f64 = 0.8;

/// Typesetters leave up to this much between Chinese and other text, where nobody typed a space.
const CHINESE_GLUE: f64 = 0.45;

/// Baselines that are closer belong to one line.
const SAME_LINE: f64 = 0.62;

/// One character. Its position is on the page turned by `degrees`, so that its text is upright.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::document) struct Glyph {
    pub c: char,
    pub x0: f64,
    pub x1: f64,
    /// Of its baseline.
    pub y: f64,
    pub size: f64,
    pub degrees: i16,
    /// On the page as it is.
    pub centre: Point,
    pub order: usize,
    /// In its font, if that is one byte.
    pub code: u8,
    pub is_bold: bool,
    /// Drawn in a light or translucent ink, as watermarks are.
    pub is_pale: bool,
    /// Drawn without ink.
    pub is_invisible: bool,
    pub is_hidden: bool,
}

/// Text on one line, a paragraph, or a whole table.
#[derive(Debug, Default)]
pub(super) struct Piece {
    pub area: Rect,
    pub text: String,
    pub size: f64,
    /// When it was drawn.
    pub order: usize,
    pub is_bold: bool,
    pub table: Option<Fragment>,
    /// Between the words of a span.
    pub gaps: Vec<Gap>,
    /// What the last line of a paragraph leaves of its width, in multiples of its size.
    pub room: f64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Gap {
    /// Where the next word begins in the text.
    pub at: usize,
    pub x0: f64,
    pub x1: f64,
    /// Whether a space was drawn in it.
    pub is_typed: bool,
}

impl Piece {
    /// If one of its gaps ends at `x` and has no space, removes and returns what follows.
    pub fn split_off(&mut self, x: f64) -> Option<Self> {
        let index = self
            .gaps
            .iter()
            .position(|gap| !gap.is_typed && (gap.x1 - x).abs() < 0.3)?;
        let later = self.gaps.split_off(index + 1);
        let gap = self.gaps.pop()?;
        let rest = Self {
            area: Rect {
                x0: gap.x1,
                ..self.area
            },
            text: self.text.split_off(gap.at),
            gaps: later
                .into_iter()
                .map(|other| Gap {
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

impl Glyph {
    pub fn middle(&self) -> f64 {
        self.x0.midpoint(self.x1)
    }

    pub fn is_in(&self, area: Rect) -> bool {
        area.contains((self.middle(), self.y - 0.3 * self.size))
    }

    /// Shares its place among the characters of a text.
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
        let is_stacked =
            next.order == self.order + 1 && next.x0 < self.middle() && self.c.is_ascii_graphic();
        (self.y - next.y).abs() < if is_stacked { 1.1 } else { SAME_LINE } * size
            && (-0.7..GUTTER).contains(&((next.x0 - self.x1) / size))
    }
}

/// Returns the spans of glyphs, which are in the order in which they were drawn.
pub(super) fn join(glyphs: Vec<Glyph>) -> Vec<Piece> {
    // Reports in fixed-width fonts pad their columns with spaces.
    let is_padding = |same: &&[Glyph]| same.len() > 2 && same[0].c == ' ';
    let glyphs: Vec<_> = glyphs
        .chunk_by(|a, b| a.c == b.c)
        .filter(|same| !is_padding(same))
        .flatten()
        .copied()
        .collect();
    // Rows of dots lead the eye to a page number or a price.
    let is_dot = |glyph: &Glyph| matches!(glyph.c, '.' | '·' | ' ');
    let kept = glyphs
        .chunk_by(|a, b| is_dot(a) && is_dot(b))
        .filter(|dots| dots.len() < 10);
    let glyphs: Vec<_> = kept.flatten().copied().collect();
    let mut runs: Vec<_> = glyphs.chunk_by(Glyph::is_followed_by).collect();
    runs.sort_by(|a, b| a[0].x0.total_cmp(&b[0].x0));

    // Some programs draw one font after the other, so a line's runs can come in any order.
    let mut open: Vec<Vec<Glyph>> = Vec::new();
    let mut pieces = Vec::new();
    for run in runs {
        let last = |span: &[Glyph]| span[span.len() - 1];
        let closed = open.extract_if(.., |span| last(span).x1 + 3.0 * last(span).size < run[0].x0);
        pieces.extend(closed.filter_map(|span| piece(&span)));
        let continues = |span: &&mut Vec<Glyph>| {
            // The next column can be very close, but it is not drawn right after this line.
            let end = last(span);
            (end.is_followed_by(&run[0]) && run[0].x0 - end.x1 < 0.5 * end.size && end.c != ' ')
                || (span.len() < 8
                    && (end.y - run[0].y).abs() < 0.3 * end.size
                    && is_marker(span.iter().map(|glyph| glyph.c).collect::<String>().trim()))
        };
        match open.iter_mut().find(continues) {
            Some(span) => span.extend(run),
            None => open.push(run.to_vec()),
        }
    }
    pieces.extend(open.iter().filter_map(|span| piece(span)));
    pieces
}

fn piece(span: &[Glyph]) -> Option<Piece> {
    let inked = || span.iter().filter(|glyph| glyph.c != ' ');
    let first = inked().next()?;
    let largest = inked().fold(first, |largest, glyph| {
        if glyph.size > 1.05 * largest.size {
            glyph
        } else {
            largest
        }
    });
    let space = SPACE + letter_spacing(span);
    // A justified line spreads its Chinese characters, but not its digits.
    let chinese_space = span
        .split(|glyph| !is_chinese(glyph.c))
        .map(letter_spacing)
        .fold(0.0, f64::max)
        + SPACE;

    let mut text = String::new();
    let mut gaps = Vec::new();
    // The last glyph that was neither raised nor lowered.
    let mut base = largest;
    let mut previous: Option<&Glyph> = None;
    let mut last_inked: Option<&Glyph> = None;
    for glyph in span {
        let is_apart = previous.is_some_and(|previous| {
            let least = if is_chinese(previous.c) || is_chinese(glyph.c) {
                space.max(CHINESE_GLUE).max(chinese_space)
            } else {
                space
            };
            glyph.x0 - previous.x1 > least * glyph.size.max(previous.size)
        });
        if (is_apart || glyph.c == ' ') && !text.is_empty() && !text.ends_with(' ') {
            text.push(' ');
        }
        if glyph.c != ' ' {
            let script = script(glyph, base);
            let is_typed = previous.is_some_and(|previous| previous.c == ' ');
            if let Some(last) = last_inked.replace(glyph)
                && script == Script::Normal
                && (is_typed || glyph.x0 - last.x1 > SPACE * glyph.size)
            {
                gaps.push(Gap {
                    at: text.len(),
                    x0: last.x1,
                    x1: glyph.x0,
                    is_typed,
                });
            }
            script.write(glyph.c.encode_utf8(&mut [0; 4]), &mut text);
            if script == Script::Normal && glyph.c.is_alphanumeric() {
                base = glyph;
            }
        }
        previous = Some(glyph);
    }
    let right = inked().map(|glyph| glyph.x1).fold(first.x1, f64::max);
    Some(Piece {
        area: Rect::new(
            first.x0,
            base.y - 0.75 * base.size,
            right,
            base.y + 0.15 * base.size,
        ),
        gaps,
        text: text.trim_end_matches(' ').to_owned(),
        size: base.size,
        order: first.order,
        // Signs and digits often come from another font.
        is_bold: 5 * inked().filter(|glyph| glyph.is_bold).count() > 4 * inked().count(),
        ..Piece::default()
    })
}

/// The gap that all glyphs of a span have, if it is spaced out. Single digits in narrow columns look
/// the same, so the span must have letters, and spaces of its own or Chinese.
fn letter_spacing(span: &[Glyph]) -> f64 {
    let is_text = span.len() > 3
        && span.iter().any(|glyph| glyph.c.is_alphabetic())
        && span
            .iter()
            .any(|glyph| glyph.c == ' ' || is_chinese(glyph.c));
    let gaps = span
        .windows(2)
        .map(|pair| (pair[1].x0 - pair[0].x1) / pair[0].size);
    if is_text {
        gaps.fold(GUTTER, f64::min).max(0.0)
    } else {
        0.0
    }
}

pub(super) fn script(glyph: &Glyph, base: &Glyph) -> Script {
    let rise = (base.y - glyph.y) / base.size;
    let is_smaller = glyph.size < 0.9 * base.size;
    if glyph.is_invisible {
        // OCR places words only roughly.
        Script::Normal
    } else if (is_smaller && rise > 0.17)
        || (rise > 0.24 && base.c.is_numeric() && !glyph.c.is_alphabetic())
    {
        Script::Raised
    } else if is_smaller && rise < -0.07 {
        Script::Lowered
    } else {
        Script::Normal
    }
}

/// Joins the pieces that share a line, and returns the lines from the top.
pub(super) fn lines(mut pieces: Vec<Piece>) -> Vec<Piece> {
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

/// Joins each line to the next if it ended only because it had reached the edge at `right`.
pub(super) fn paragraphs(lines: Vec<Piece>, right: f64) -> Vec<Piece> {
    let mut paragraphs: Vec<Piece> = Vec::new();
    let mut above = Rect::ZERO;
    for line in lines {
        let area = line.area;
        match paragraphs.last_mut() {
            Some(open) if is_cut_amount(&open.text, &line.text) => open.text += &line.text,
            Some(open) if is_wrapped(open, above, &line, right) => {
                append(&mut open.text, &line.text);
                open.area = open.area.union(area);
                open.is_bold &= line.is_bold;
            }
            _ => paragraphs.push(line),
        }
        above = area;
        if let Some(open) = paragraphs.last_mut() {
            open.room = (right - area.x1) / open.size;
        }
    }
    paragraphs
}

/// Whether a paragraph that ends a page goes on with the first of the next.
pub(super) fn runs_on(open: &Piece, next: &Piece) -> bool {
    let most_room = if open.text.ends_with(is_chinese) {
        2.0
    } else {
        5.0
    };
    let last_sentence = open.text.rsplit(['。', '.']).next().unwrap_or("");
    let is_form = last_sentence.matches(['：', ':']).count() > 1;
    let end = open.text.trim_end_matches(['”', '"', ')', '）']);
    (open.size / next.size - 1.0).abs() < 0.12
        && !end.ends_with(['。', '.', '！', '!', '？', '?', '：', ':', '；', ';'])
        && !begins_item(&next.text)
        && !is_form
        && (open.room < most_room
            || (open.area.width() > 12.0 * open.size && next.text.starts_with(char::is_lowercase)))
}

fn is_wrapped(open: &Piece, above: Rect, line: &Piece, right: f64) -> bool {
    let word = line
        .text
        .split_inclusive([' ', '、', '）'])
        .next()
        .unwrap_or("")
        .trim();
    let unbreakable = word.chars().take_while(|c| !is_chinese(*c)).count();
    right - above.x1 < (2.0 + 0.6 * unbreakable as f64) * line.size
        && 2.0 * above.width() > line.area.width()
        && line.area.y0 - above.y1 < 1.4 * line.size
        && (open.size / line.size - 1.0).abs() < 0.12
        && !open.text.ends_with(['。', '.', '：', ':', '；'])
        && !begins_item(&line.text)
        && !(is_marker(word) && word != line.text)
}

/// Whether a narrow cell has wrapped an amount such as 1,234,567.89, so that one part is no number.
fn is_cut_amount(start: &str, end: &str) -> bool {
    let is_numeric = |text: &str| {
        text.chars()
            .all(|c| c.is_ascii_digit() || "-.,".contains(c))
    };
    if !is_numeric(start) || !is_numeric(end) {
        return false;
    }
    let is_amount = |text: &str| {
        let (whole, cents) = text.split_once('.').unwrap_or((text, "00"));
        cents.len() == 2
            && whole.contains(',')
            && whole.split(',').skip(1).all(|group| group.len() == 3)
    };
    is_amount(&[start, end].concat()) && (start.contains(',') || end.starts_with(','))
}

/// Continues a text on the next line.
pub(super) fn append(text: &mut String, line: &str) {
    if wrapped::continues_address(text, line) {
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
pub(super) fn begins_item(line: &str) -> bool {
    line.starts_with(['•', '◦', '▪', '➢'])
        || line
            .split_once(' ')
            .is_some_and(|(word, _)| is_marker(word))
}

/// Whether it is the bullet or the number of a list's item.
fn is_marker(word: &str) -> bool {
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

/// Also Japanese, and the punctuation of both.
pub fn is_chinese(c: char) -> bool {
    matches!(c, '\u{2e80}'..='\u{9fff}' | '\u{ff01}'..='\u{ff0f}' | '\u{ff1a}'..='\u{ff60}' | '\u{20000}'..='\u{3ffff}')
}
