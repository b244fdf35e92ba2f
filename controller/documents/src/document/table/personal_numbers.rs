//! Rejoins a personal number (PII), if a form has a box for each digit or a cell has wrapped it.

use izar_filter::{PiiKind, find_pii};

use super::{TableCell, TableRow};
use crate::document::wrapped_pii;

/// How many boxes a run may have: from the digits of a mobile number to those of several numbers side by side.
const PII_DIGIT_BOX_COUNT_RANGE: std::ops::RangeInclusive<usize> = 11..=60;
/// Parts of the labels that stand before such boxes.
const PII_DIGIT_BOX_LABELS: [&str; 8] = [
    "号码", "证号", "卡号", "账号", "电话", "手机", "phone", "card",
];

/// `above` has some earlier rows of the table, beginning with its header.
pub(super) fn join<'a>(row: &mut TableRow, above: impl Iterator<Item = &'a TableRow> + Clone) {
    row.cells.iter_mut().for_each(join_lines);
    if row.cells.iter().filter(|cell| is_digit_box(cell)).count()
        < *PII_DIGIT_BOX_COUNT_RANGE.start()
    {
        return;
    }
    let mut cells: Vec<TableCell> = Vec::new();
    for run in row
        .cells
        .chunk_by(|a, b| is_digit_box(a) && is_digit_box(b))
    {
        // Scores and marks look the same, but each has a column of its own in the rows above.
        let has_columns = |number: &TableCell| {
            let label = cells
                .last()
                .map(|cell| cell.text.to_lowercase())
                .unwrap_or_default();
            !PII_DIGIT_BOX_LABELS.iter().any(|word| label.contains(word))
                && above
                    .clone()
                    .any(|row| row.overlapping(number).len() >= *PII_DIGIT_BOX_COUNT_RANGE.start())
        };
        // The row's own number may come first, and a count last.
        let joined = [(0, 0), (1, 0), (0, 1), (1, 1)]
            .into_iter()
            .find_map(|(start, spare)| {
                let end = run.len() - spare;
                let mut numbers = Vec::new();
                for (kind, number) in numbers_in_boxes(run.get(start..end)?)? {
                    let is_certain = kind == PiiKind::IdNumber && number.text.chars().count() >= 18;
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

/// Joins a cell's wrapped lines, which spaces now separate. A number that a word list finds despite the spaces stays as
/// it is.
fn join_lines(cell: &mut TableCell) {
    let text = &cell.text;
    if text.len() <= *PII_DIGIT_BOX_COUNT_RANGE.start() || !text.contains(' ') {
        return;
    }
    let lines: Vec<_> = text
        .splitn(wrapped_pii::MAX_WRAPPED_PII_LINES + 1, ' ')
        .collect();
    if let Some((_, joined)) = wrapped_pii::join(&lines)
        && find_pii(text)
            .iter()
            .all(|(_, span)| span.len() < text.len())
    {
        cell.text = joined;
    }
}

fn is_digit_box(cell: &TableCell) -> bool {
    matches!(
        cell.text.parse(),
        Ok('0'..='9' | '０'..='９' | 'x' | 'X' | 'Ｘ' | '×' | '-')
    )
}

/// One cell for each number, if the boxes hold nothing else.
fn numbers_in_boxes(mut boxes: &[TableCell]) -> Option<Vec<(PiiKind, TableCell)>> {
    if !PII_DIGIT_BOX_COUNT_RANGE.contains(&boxes.len()) {
        return None;
    }
    let digits: String = boxes.iter().map(|cell| &*cell.text).collect();
    let mut numbers = Vec::new();
    let mut start = 0;
    for (kind, span) in find_pii(&digits) {
        let text = digits.get(start..span.end)?.to_owned();
        let number_boxes = boxes.split_off(..text.chars().count())?;
        let columns = number_boxes.first()?.columns.start..number_boxes.last()?.columns.end;
        numbers.push((
            kind,
            TableCell {
                text,
                columns,
                ..number_boxes[0]
            },
        ));
        start = span.end;
    }
    boxes.is_empty().then_some(numbers)
}
