//! Cuts the lines of a page into chunks, each of which may be a cell.

use std::ops::Range;

use super::super::rules::Rule;
use super::super::spans::{GUTTER, Piece, is_chinese};
use super::super::value::{self, Kind};

/// Pieces on one baseline.
pub(super) struct Line<'a> {
    /// From left to right. There is at least one.
    pub chunks: Vec<Chunk<'a>>,
    pub top: f64,
    pub bottom: f64,
    pub size: f64,
    /// Whether it is mostly values, after its label.
    pub is_data: bool,
}

/// Words that follow each other closely.
#[derive(Clone)]
pub(super) struct Chunk<'a> {
    pub words: Vec<Word<'a>>,
    pub text: String,
    pub kind: Kind,
    pub x0: f64,
    pub x1: f64,
    pub piece: &'a Piece,
}

#[derive(Clone, Copy)]
pub(super) struct Word<'a> {
    /// Includes the space that follows it.
    pub text: &'a str,
    pub x0: f64,
    pub x1: f64,
}

/// Returns the lines from the top.
pub(super) fn lines<'a>(pieces: impl Iterator<Item = &'a Piece>) -> Vec<Line<'a>> {
    let mut pieces: Vec<_> = pieces.collect();
    pieces.sort_by(|a, b| a.area.y1.total_cmp(&b.area.y1));
    let is_level = |a: &&Piece, b: &&Piece| b.area.y1 - a.area.y1 < 0.3 * a.size.min(b.size);
    pieces.chunk_by_mut(is_level).map(Line::new).collect()
}

/// Reports in fixed-width fonts type their rules.
pub(super) fn typed_rule(piece: &Piece) -> Option<Rule> {
    let is_rule =
        piece.text.chars().all(|c| "-_=─━ ".contains(c)) && piece.text.chars().count() > 4;
    is_rule.then(|| Rule {
        at: piece.area.center().y,
        from: piece.area.x0,
        to: piece.area.x1,
    })
}

impl<'a> Line<'a> {
    fn new(pieces: &mut [&'a Piece]) -> Self {
        pieces.sort_by(|a, b| a.area.x0.total_cmp(&b.area.x0));
        let mut chunks: Vec<Chunk<'a>> = Vec::new();
        for piece in &*pieces {
            let whole = Chunk::new(words(piece), piece);
            for chunk in whole.split(|left, right| are_apart(left, right, piece.size)) {
                match chunks.pop_if(|last| belong_together(last, &chunk)) {
                    Some(last) => chunks.push(last.join(chunk)),
                    None => chunks.push(chunk),
                }
            }
        }
        let cells = chunks[1..].iter().map(|chunk| (chunk.kind, &*chunk.text));
        let is_dates = chunks.iter().all(|chunk| chunk.kind == Kind::Period);
        let areas = pieces.iter().map(|piece| piece.area);
        let area = areas.fold(pieces[0].area, |all, one| all.union(one));
        Self {
            is_data: value::are_values(cells)
                && !is_dates
                && !are_details(&chunks)
                && pieces.iter().all(|piece| piece.table.is_none()),
            chunks,
            top: area.y0,
            bottom: area.y1,
            size: pieces[0].size,
        }
    }

    pub fn middle(&self) -> f64 {
        self.top.midpoint(self.bottom)
    }

    pub fn is_bold(&self) -> bool {
        self.chunks.iter().all(|chunk| chunk.piece.is_bold)
    }

    pub fn has_table(&self) -> bool {
        self.chunks.iter().any(|chunk| chunk.piece.table.is_some())
    }

    /// The space above it, in multiples of its size.
    pub fn gap(&self, above: &Self) -> f64 {
        (self.top - above.bottom) / self.size
    }

    /// Whether it was begun before another line was finished, as the second line of a cell is.
    pub fn is_drawn_within(&self, other: &Self) -> bool {
        let orders = || other.chunks.iter().map(|chunk| chunk.piece.order);
        let own = Some(self.chunks[0].piece.order);
        orders().min() < own && own < orders().max()
    }

    /// Whether it has details such as `Account: 1234`.
    pub fn has_label(&self) -> bool {
        let is_label = |chunk: &Chunk<'_>| chunk.text.contains('：') || chunk.text.contains(": ");
        self.chunks.iter().any(is_label)
    }
}

impl<'a> Chunk<'a> {
    fn new(words: Vec<Word<'a>>, piece: &'a Piece) -> Self {
        let mut text: String = words.iter().map(|word| word.text).collect();
        text.truncate(text.trim_end().len());
        Self {
            kind: Kind::of(&text),
            text,
            x0: words[0].x0,
            x1: words[words.len() - 1].x1,
            words,
            piece,
        }
    }

    pub fn split(&self, are_apart: impl Fn(&Word<'_>, &Word<'_>) -> bool) -> Vec<Self> {
        let parts = self.words.chunk_by(|left, right| !are_apart(left, right));
        parts
            .map(|words| Self::new(words.to_vec(), self.piece))
            .collect()
    }

    /// A sign far from its number does not widen the number's column.
    fn join(mut self, next: Self) -> Self {
        let place = match (self.kind.has_digits(), is_currency(&self.text)) {
            (true, _) => self.range(),
            (_, true) => next.range(),
            _ => self.x0..next.x1,
        };
        self.words.extend(next.words);
        for word in &mut self.words {
            word.x0 = word.x0.max(place.start).min(place.end);
            word.x1 = word.x1.max(place.start).min(place.end);
        }
        Self::new(self.words, self.piece)
    }

    pub fn range(&self) -> Range<f64> {
        self.x0..self.x1
    }

    pub fn middle(&self) -> f64 {
        self.x0.midpoint(self.x1)
    }

    pub fn overlaps(&self, other: &Range<f64>) -> bool {
        self.x0 < other.end && other.start < self.x1
    }

    /// Whether they share their left edge, their right edge or their middle.
    pub fn is_aligned(&self, other: &Self) -> bool {
        self.offsets(other).iter().any(|offset| *offset < 0.5)
    }

    /// How far apart those three are, in multiples of the font's size.
    pub fn offsets(&self, other: &Self) -> [f64; 3] {
        [
            self.x0 - other.x0,
            self.x1 - other.x1,
            self.middle() - other.middle(),
        ]
        .map(|offset| offset.abs() / self.piece.size)
    }
}

/// Whether most chunks have labels of their own, as the details above a report do.
pub(super) fn are_details(chunks: &[Chunk<'_>]) -> bool {
    let is_labelled =
        |chunk: &&Chunk<'_>| chunk.kind == Kind::Text && chunk.text.contains([':', '：']);
    let labels = chunks.iter().filter(is_labelled).count();
    let has_value = |chunk: &Chunk<'_>| !chunk.text.ends_with([':', '：']);
    labels > 1 && 2 * labels >= chunks.len() && chunks.iter().filter(is_labelled).any(has_value)
}

fn words(piece: &Piece) -> Vec<Word<'_>> {
    let mut words = Vec::new();
    let (mut start, mut x0) = (0, piece.area.x0);
    for gap in &piece.gaps {
        let text = &piece.text[start..gap.at];
        words.push(Word {
            text,
            x0,
            x1: gap.x0,
        });
        (start, x0) = (gap.at, gap.x1);
    }
    let text = &piece.text[start..];
    words.push(Word {
        text,
        x0,
        x1: piece.area.x1,
    });

    // What is left of the dots that lead from a label to its values.
    let is_leader = |word: &Word<'_>| word.text.chars().all(|c| ".… ".contains(c));
    if !Kind::of(words[0].text).has_digits() {
        while words.len() > 1 && words.pop_if(|word| is_leader(word)).is_some() {}
    }
    words
}

/// Wide numbers in narrow columns are no further apart than words.
fn are_apart(left: &Word<'_>, right: &Word<'_>, size: f64) -> bool {
    let (before, after) = (left.text.trim_end(), right.text.trim_end());
    if right.x0 - left.x1 > GUTTER * size {
        return true;
    }
    if !before.ends_with(|c: char| c.is_ascii_digit() || "%)".contains(c)) {
        return false;
    }
    let digits = |text: &str| text.chars().take_while(char::is_ascii_digit).count();
    let is_thousands = digits(after) == 3 && !before.contains([',', '.']) && before.len() < 5;
    let is_addition = after.starts_with(['(', '[', '±']) || after.contains('/');
    Kind::of(before).has_digits()
        && (is_currency(after) || (Kind::of(after).has_digits() && !is_thousands && !is_addition))
}

/// Accounts put a currency at the left of its column, and other signs beyond the digits. Chinese spaces
/// out names of two characters.
fn belong_together(left: &Chunk<'_>, right: &Chunk<'_>) -> bool {
    let is_single =
        |chunk: &Chunk<'_>| chunk.text.chars().count() == 1 && chunk.text.starts_with(is_chinese);
    (is_single(left) && is_single(right) && right.x0 - left.x1 < 1.6 * left.piece.size)
        || (is_currency(&left.text) && right.kind != Kind::Text)
        || (left.kind == Kind::Number
            && matches!(&*right.text, "%" | ")")
            && right.x0 - left.x1 < left.piece.size)
}

fn is_currency(text: &str) -> bool {
    matches!(text, "$" | "¥" | "￥" | "£")
}
