//! Puts a personal number into one piece, if a form has a box for each digit or a cell has broken it.

use izar_filter::{NumberKind, personal_numbers};

use super::{Cell, Row};
use crate::document::wrapped;

/// The digits of a mobile number, and those of several numbers side by side.
const BOXES: std::ops::RangeInclusive<usize> = 11..=60;
/// Parts of the labels that stand before such boxes.
const LABELS: [&str; 8] = [
    "号码", "证号", "卡号", "账号", "电话", "手机", "phone", "card",
];

/// `above` has some earlier rows of the table, beginning with its head.
pub(super) fn join<'a>(row: &mut Row, above: impl Iterator<Item = &'a Row> + Clone) {
    row.cells.iter_mut().for_each(join_lines);
    if row.cells.iter().filter(|cell| is_box(cell)).count() < *BOXES.start() {
        return;
    }
    let mut cells: Vec<Cell> = Vec::new();
    for run in row.cells.chunk_by(|a, b| is_box(a) && is_box(b)) {
        // Scores and marks look the same, but each has a column of its own in the rows above.
        let has_columns = |number: &Cell| {
            let label = cells
                .last()
                .map(|cell| cell.text.to_lowercase())
                .unwrap_or_default();
            !LABELS.iter().any(|word| label.contains(word))
                && above
                    .clone()
                    .any(|row| row.overlapping(number).len() >= *BOXES.start())
        };
        // The row's own number may come first, and a count last.
        let joined = [(0, 0), (1, 0), (0, 1), (1, 1)]
            .into_iter()
            .find_map(|(start, spare)| {
                let end = run.len() - spare;
                let mut numbers = Vec::new();
                for (kind, number) in in_boxes(run.get(start..end)?)? {
                    let is_certain =
                        kind == NumberKind::Identity && number.text.chars().count() >= 18;
                    let is_guess = start + spare > 0 && above.clone().next().is_none();
                    if !is_certain && (is_guess || has_columns(&number)) {
                        return None;
                    }
                    numbers.push(number);
                }
                Some([&run[..start], &numbers, &run[end..]].concat())
            });
        cells.extend(joined.unwrap_or_else(|| run.to_vec()));
    }
    row.cells = cells;
}

/// A cell's lines have become words. What a word list finds in spite of that stays as it is.
fn join_lines(cell: &mut Cell) {
    let text = &cell.text;
    if text.len() <= *BOXES.start() || !text.contains(' ') {
        return;
    }
    let lines: Vec<_> = text.splitn(wrapped::LINES + 1, ' ').collect();
    if let Some((_, whole)) = wrapped::join(&lines)
        && personal_numbers(text)
            .iter()
            .all(|(_, span)| span.len() < text.len())
    {
        cell.text = whole;
    }
}

fn is_box(cell: &Cell) -> bool {
    matches!(
        cell.text.parse(),
        Ok('0'..='9' | '０'..='９' | 'x' | 'X' | 'Ｘ' | '×' | '-')
    )
}

/// One cell for each number, if the boxes hold nothing else.
fn in_boxes(mut boxes: &[Cell]) -> Option<Vec<(NumberKind, Cell)>> {
    if !BOXES.contains(&boxes.len()) {
        return None;
    }
    let digits: String = boxes.iter().map(|cell| &*cell.text).collect();
    let mut numbers = Vec::new();
    let mut start = 0;
    for (kind, span) in personal_numbers(&digits) {
        let text = digits.get(start..span.end)?.to_owned();
        let own = boxes.split_off(..text.chars().count())?;
        let columns = own.first()?.columns.start..own.last()?.columns.end;
        numbers.push((
            kind,
            Cell {
                text,
                columns,
                ..own[0]
            },
        ));
        start = span.end;
    }
    boxes.is_empty().then_some(numbers)
}
