//! Cuts the lines of a page into chunks, each of which may be a cell.

use std::ops::Range;

use super::super::cell_value::{self, PdfCellValueKind};
use super::super::rulings::RulingLine;
use super::super::spans::{LayoutPiece, MIN_GUTTER_EM, is_chinese};

/// Pieces on one baseline.
pub(super) struct TableCandidateLine<'a> {
    /// From left to right. There is at least one.
    pub chunks: Vec<TableCellCandidate<'a>>,
    pub top: f64,
    pub bottom: f64,
    pub size: f64,
    /// Whether it is mostly values, after its label.
    pub is_data: bool,
}

/// Words that follow each other closely.
#[derive(Clone)]
pub(super) struct TableCellCandidate<'a> {
    pub words: Vec<PositionedWord<'a>>,
    pub text: String,
    pub kind: PdfCellValueKind,
    pub x0: f64,
    pub x1: f64,
    pub piece: &'a LayoutPiece,
}

#[derive(Clone, Copy)]
pub(super) struct PositionedWord<'a> {
    /// Includes the space that follows it.
    pub text: &'a str,
    pub x0: f64,
    pub x1: f64,
}

/// Returns the lines from the top.
pub(super) fn group_into_lines<'a>(
    pieces: impl Iterator<Item = &'a LayoutPiece>,
) -> Vec<TableCandidateLine<'a>> {
    let mut pieces: Vec<_> = pieces.collect();
    pieces.sort_by(|a, b| a.area.y1.total_cmp(&b.area.y1));
    let is_level =
        |a: &&LayoutPiece, b: &&LayoutPiece| b.area.y1 - a.area.y1 < 0.3 * a.size.min(b.size);
    pieces
        .chunk_by_mut(is_level)
        .map(TableCandidateLine::new)
        .collect()
}

/// Reports in fixed-width fonts type their rulings as characters.
pub(super) fn typed_ruling(piece: &LayoutPiece) -> Option<RulingLine> {
    let is_ruling =
        piece.text.chars().all(|c| "-_=─━ ".contains(c)) && piece.text.chars().count() > 4;
    is_ruling.then(|| RulingLine {
        at: piece.area.center().y,
        from: piece.area.x0,
        to: piece.area.x1,
    })
}

impl<'a> TableCandidateLine<'a> {
    fn new(pieces: &mut [&'a LayoutPiece]) -> Self {
        pieces.sort_by(|a, b| a.area.x0.total_cmp(&b.area.x0));
        let mut chunks: Vec<TableCellCandidate<'a>> = Vec::new();
        for piece in &*pieces {
            let unsplit = TableCellCandidate::new(split_words(piece), piece);
            for chunk in unsplit.split(|left, right| are_apart(left, right, piece.size)) {
                match chunks.pop_if(|last| belong_together(last, &chunk)) {
                    Some(last) => chunks.push(last.join(chunk)),
                    None => chunks.push(chunk),
                }
            }
        }
        let cells = chunks[1..].iter().map(|chunk| (chunk.kind, &*chunk.text));
        let is_dates = chunks
            .iter()
            .all(|chunk| chunk.kind == PdfCellValueKind::Period);
        let areas = pieces.iter().map(|piece| piece.area);
        let area = areas.fold(pieces[0].area, |all, one| all.union(one));
        Self {
            is_data: cell_value::are_values(cells)
                && !is_dates
                && !are_labelled_fields(&chunks)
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

    /// The space above the line, in multiples of its font size.
    pub fn gap_above(&self, above: &Self) -> f64 {
        (self.top - above.bottom) / self.size
    }

    /// Whether drawing of this line began before another line was finished, as for the second line of a cell.
    pub fn is_drawn_within(&self, other: &Self) -> bool {
        let orders = || other.chunks.iter().map(|chunk| chunk.piece.draw_order);
        let first_order = Some(self.chunks[0].piece.draw_order);
        orders().min() < first_order && first_order < orders().max()
    }

    /// Whether the line has a labelled field such as `Account: 1234`.
    pub fn has_labelled_field(&self) -> bool {
        let is_label =
            |chunk: &TableCellCandidate<'_>| chunk.text.contains('：') || chunk.text.contains(": ");
        self.chunks.iter().any(is_label)
    }
}

impl<'a> TableCellCandidate<'a> {
    fn new(words: Vec<PositionedWord<'a>>, piece: &'a LayoutPiece) -> Self {
        let mut text: String = words.iter().map(|word| word.text).collect();
        text.truncate(text.trim_end().len());
        Self {
            kind: PdfCellValueKind::of(&text),
            text,
            x0: words[0].x0,
            x1: words[words.len() - 1].x1,
            words,
            piece,
        }
    }

    pub fn split(
        &self,
        are_apart: impl Fn(&PositionedWord<'_>, &PositionedWord<'_>) -> bool,
    ) -> Vec<Self> {
        let parts = self.words.chunk_by(|left, right| !are_apart(left, right));
        parts
            .map(|words| Self::new(words.to_vec(), self.piece))
            .collect()
    }

    /// Joins two chunks. A symbol far from its number does not widen the number's column.
    fn join(mut self, next: Self) -> Self {
        let x_range = match (self.kind.has_digits(), is_currency(&self.text)) {
            (true, _) => self.x_range(),
            (_, true) => next.x_range(),
            _ => self.x0..next.x1,
        };
        self.words.extend(next.words);
        for word in &mut self.words {
            word.x0 = word.x0.max(x_range.start).min(x_range.end);
            word.x1 = word.x1.max(x_range.start).min(x_range.end);
        }
        Self::new(self.words, self.piece)
    }

    pub fn x_range(&self) -> Range<f64> {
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
        self.alignment_offsets(other)
            .iter()
            .any(|offset| *offset < 0.5)
    }

    /// How far apart their left edges, right edges and middles are, in multiples of the font size.
    pub fn alignment_offsets(&self, other: &Self) -> [f64; 3] {
        [
            self.x0 - other.x0,
            self.x1 - other.x1,
            self.middle() - other.middle(),
        ]
        .map(|offset| offset.abs() / self.piece.size)
    }
}

/// Whether most chunks have labels of their own, as the fields above a report do.
pub(super) fn are_labelled_fields(chunks: &[TableCellCandidate<'_>]) -> bool {
    let is_labelled = |chunk: &&TableCellCandidate<'_>| {
        chunk.kind == PdfCellValueKind::Text && chunk.text.contains([':', '：'])
    };
    let labels = chunks.iter().filter(is_labelled).count();
    let has_value = |chunk: &TableCellCandidate<'_>| !chunk.text.ends_with([':', '：']);
    labels > 1 && 2 * labels >= chunks.len() && chunks.iter().filter(is_labelled).any(has_value)
}

fn split_words(piece: &LayoutPiece) -> Vec<PositionedWord<'_>> {
    let mut words = Vec::new();
    let mut start = 0;
    let mut x0 = piece.area.x0;
    for gap in &piece.word_gaps {
        let text = &piece.text[start..gap.at];
        words.push(PositionedWord {
            text,
            x0,
            x1: gap.x0,
        });
        start = gap.at;
        x0 = gap.x1;
    }
    let text = &piece.text[start..];
    words.push(PositionedWord {
        text,
        x0,
        x1: piece.area.x1,
    });

    // The remains of the dot leader between a label and its values.
    let is_leader = |word: &PositionedWord<'_>| word.text.chars().all(|c| ".… ".contains(c));
    if !PdfCellValueKind::of(words[0].text).has_digits() {
        while words.len() > 1 && words.pop_if(|word| is_leader(word)).is_some() {}
    }
    words
}

/// Wide numbers in narrow columns are no further apart than words.
fn are_apart(left: &PositionedWord<'_>, right: &PositionedWord<'_>, size: f64) -> bool {
    let before = left.text.trim_end();
    let after = right.text.trim_end();
    if right.x0 - left.x1 > MIN_GUTTER_EM * size {
        return true;
    }
    if !before.ends_with(|c: char| c.is_ascii_digit() || "%)".contains(c)) {
        return false;
    }
    let digits = |text: &str| text.chars().take_while(char::is_ascii_digit).count();
    let is_thousands = digits(after) == 3 && !before.contains([',', '.']) && before.len() < 5;
    let is_addition = after.starts_with(['(', '[', '±']) || after.contains('/');
    PdfCellValueKind::of(before).has_digits()
        && (is_currency(after)
            || (PdfCellValueKind::of(after).has_digits() && !is_thousands && !is_addition))
}

/// Financial statements put a currency symbol at the left of its column, and `%` or `)` beyond the digits. Chinese
/// spaces out names of two characters.
fn belong_together(left: &TableCellCandidate<'_>, right: &TableCellCandidate<'_>) -> bool {
    let is_single = |chunk: &TableCellCandidate<'_>| {
        chunk.text.chars().count() == 1 && chunk.text.starts_with(is_chinese)
    };
    (is_single(left) && is_single(right) && right.x0 - left.x1 < 1.6 * left.piece.size)
        || (is_currency(&left.text) && right.kind != PdfCellValueKind::Text)
        || (left.kind == PdfCellValueKind::Number
            && matches!(&*right.text, "%" | ")")
            && right.x0 - left.x1 < left.piece.size)
}

fn is_currency(text: &str) -> bool {
    matches!(text, "$" | "¥" | "￥" | "£")
}
