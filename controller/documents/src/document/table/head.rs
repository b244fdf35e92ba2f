//! Finds the rows that name a table's columns. Few documents mark them.
//!
//! A wrong head is worse than none: in a form, it would put one patient's name before every value. Rows
//! have no empty cells here.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{Cell, Row};

/// How many rows are examined.
const SAMPLE: usize = 40;

/// The most rows of a head that is not marked.
const LEVELS: usize = 3;

/// The longest name of a column, and of a form's field.
const NAME_BYTES: usize = 120;
const LABEL_BYTES: usize = 30;

/// Endings that often name a column, and hardly ever fill in a form.
const COLUMN_NAMES: &str = "名称 姓名 内容 说明 描述 备注 答案 回答 定义 含义 要求 结果 剂量 用法 规格 金额 价格 数量 费用 \
    利率 日期 时间 电话 职务 职责 类型 name value description meaning answer notes remarks result dose amount price date";

/// Fields of forms about a person. Below each other, they are labels.
const FIELD_NAMES: &str = "姓名 性别 年龄 民族 科室 床号 住院号 诊断 过敏史 电话 地址 name patient sex age ward bed diagnosis";

/// What people write in place of a number.
const MISSING: &str =
    "- -- – — / ? n/a null none unknown pending negative 无 暂无 未测 未查 未知 不详 待定 阴性";

/// CSV cannot merge cells, so the name of a group stands only above its first column. Where the names
/// below repeat, they need their group's.
pub(super) fn widen_groups(rows: &mut [Row]) {
    let Some(first) = rows.iter().position(|row| row.cells.len() > 1) else {
        return;
    };
    let [groups, names, values, ..] = &mut rows[first..] else {
        return;
    };
    let repeats = names.texts().collect::<BTreeSet<_>>().len() < names.cells.len();
    if repeats
        && groups.cells.len() < names.cells.len()
        && !names.texts().any(has_digit)
        && values.texts().any(has_digit)
    {
        let mut end = names.cells[names.cells.len() - 1].columns.end;
        for group in groups.cells.iter_mut().rev() {
            group.columns.end = end.max(group.columns.end);
            end = group.columns.start;
        }
    }
}

/// Separates tables that share a sheet, and drops empty rows. A table begins after an empty row, with a
/// head that stands out.
pub(super) fn parts(rows: &[Row]) -> Vec<Vec<&Row>> {
    let mut parts: Vec<Vec<&Row>> = Vec::new();
    for run in rows
        .split(|row| row.cells.is_empty())
        .filter(|run| !run.is_empty())
    {
        let run: Vec<_> = run.iter().collect();
        match parts.last_mut() {
            Some(part) if !stands_out(&run) => part.extend(run),
            _ => parts.push(run),
        }
    }
    parts
}

/// Whether rows clearly begin with a head: bold above plain text, or words above numbers.
pub(super) fn stands_out(rows: &[&Row]) -> bool {
    let [first, second, ..] = rows[titles(rows)..] else {
        return false;
    };
    !first.texts().any(has_digit)
        && first.cells.len() >= second.cells.len().max(2)
        && ((is_bold(first) && !is_bold(second)) || second.texts().any(is_number))
}

/// Returns the rows of the head, which may be none. Rows before it are titles.
pub(super) fn find(rows: &[&Row], expects_head: bool) -> Range<usize> {
    let rows = &rows[..rows.len().min(SAMPLE)];
    let marked = rows.iter().take_while(|row| row.is_head).count();
    if marked > 0 && marked < rows.len() {
        return titles(rows).min(marked - 1)..marked;
    }

    let start = titles(rows);
    let mut end = start + 1;
    while end + 1 < rows.len()
        && end - start < LEVELS
        && subdivides(rows[end - 1], rows[end], rows[end + 1])
    {
        end += 1;
    }
    if end >= rows.len() || rows.iter().all(|row| row.cells.len() < 2) {
        return 0..0;
    }
    let (names, body) = (rows[end - 1], &rows[end..]);
    let is_labelled = |row: &Row| names_field(&row.cells[0].text);
    if is_labelled(names)
        && body
            .iter()
            .any(|row| is_labelled(row) && row.cells[0].text != names.cells[0].text)
    {
        return 0..0;
    }
    let is_emphasized = names.is_head || (is_bold(names) && !is_bold(body[0]));
    let is_head =
        is_emphasized || (!has_values(names, body[0]) && (expects_head || !is_form(names, body)));
    if is_head { start..end } else { 0..0 }
}

/// Whether more than its place says that a head names the columns. In a list of words, the first row may
/// as well be the first patient.
pub(super) fn is_likely(head: &[Row], body: &[&Row]) -> bool {
    let [names] = head else { return true };
    is_evident(names) || above_numbers(names, body) > 0
}

/// Whether the head, or that there is none, is a guess that a person should check.
pub(super) fn is_doubtful(head: &[Row], body: &[&Row], expects_head: bool) -> bool {
    match head {
        [] => {
            let is_labelled = |row: &&Row| {
                names_field(&row.cells[0].text) || row.cells[0].text.contains([':', '：'])
            };
            body.iter().filter(|row| row.cells.len() > 2).count() > 2
                && !body.iter().any(is_labelled)
        }
        // One word above numbers may be a result such as "haemolysed".
        [names] => !is_evident(names) && above_numbers(names, body) + usize::from(expects_head) < 2,
        _ => false,
    }
}

fn is_evident(names: &Row) -> bool {
    names.is_head
        || is_bold(names)
        || names
            .texts()
            .any(|text| names_column(text) || names_field(text))
}

/// Counts the words that stand above numbers.
fn above_numbers(names: &Row, body: &[&Row]) -> usize {
    let is_above_numbers = |name: &&Cell| {
        let below = body
            .iter()
            .take(SAMPLE)
            .filter_map(|row| row.at(name.columns.start));
        let (numbers, words): (Vec<_>, Vec<_>) = below.partition(|cell| has_digit(&cell.text));
        numbers.len() > words.len()
            && !MISSING
                .split(' ')
                .any(|word| name.text.eq_ignore_ascii_case(word))
            && numbers
                .iter()
                .all(|cell| is_number(&cell.text) || unit(&cell.text) != unit(&name.text))
    };
    names.cells.iter().filter(is_above_numbers).count()
}

/// The names that a row has above a cell.
pub(super) fn above<'a>(names: &'a Row, cell: &Cell) -> Vec<&'a str> {
    let first = names
        .cells
        .partition_point(|name| name.columns.end <= cell.columns.start);
    let overlapping = names.cells[first..]
        .iter()
        .take_while(|name| name.columns.start < cell.columns.end);
    overlapping.map(|name| &*name.text).collect()
}

/// Counts the first rows that are much narrower than the table, such as its title, date and unit.
fn titles(rows: &[&Row]) -> usize {
    let sample = || rows.iter().take(SAMPLE);
    let width = sample().map(|row| row.cells.len()).max().unwrap_or(0);
    let left = sample().map(|row| row.cells[0].columns.start).min();
    let is_title = |row: &Row| match &row.cells[..] {
        cells if cells.len() == width => false,
        [only] => {
            Some(only.columns.start) == left
                || (width > 2 && only.columns.len() == 1)
                || only.text.contains([':', '：'])
        }
        _ if row.texts().any(|text| text.contains([':', '：'])) => true,
        cells => 2 * cells.iter().map(|cell| cell.columns.len()).sum::<usize>() <= width,
    };
    sample().take_while(|row| is_title(row)).count()
}

/// Whether `lower` splits a name of `upper`, as "adults" and "children" split "dose", or gives units
/// in brackets.
fn subdivides(upper: &Row, lower: &Row, next: &Row) -> bool {
    let has_units = lower
        .texts()
        .all(|text| text.starts_with(['(', '（', '[']) && !has_digit(text));
    (has_units || upper.cells.iter().any(|cell| above(lower, cell).len() > 1))
        && !has_values(lower, next)
}

/// Whether a row holds data rather than names. Years can be either.
fn has_values(row: &Row, next: &Row) -> bool {
    let is_year = |text: &str| matches!(text.parse(), Ok(1900..=2100));
    row.cells.iter().any(|cell| {
        let text = &*cell.text;
        let below = next.at(cell.columns.start).map_or("", |cell| &cell.text);
        if is_year(text) {
            return is_year(below);
        }
        text.len() > NAME_BYTES
            || text.contains(['：', '。', '☐', '☑', '☒'])
            || text.ends_with(':')
            || text.contains(": ")
            || is_number(text)
            || (has_digit(text) && has_digit(below) && unit(text) == unit(below))
    })
}

/// Whether labels and values alternate within the rows, or the rows do not share their columns.
fn is_form(names: &Row, body: &[&Row]) -> bool {
    let fits = |cell: &Cell| {
        names
            .at(cell.columns.start)
            .is_none_or(|name| name.columns == cell.columns)
    };
    let irregular = body
        .iter()
        .filter(|row| row.cells.len() > 1 && !row.cells.iter().all(fits))
        .count();
    if 2 * irregular > body.len() {
        return true;
    }

    let is_complete = body.iter().all(|row| row.cells.len() <= names.cells.len());
    if is_complete
        && names.texts().skip(1).step_by(2).any(names_column)
        && names
            .cells
            .windows(2)
            .all(|pair| pair[0].columns.end == pair[1].columns.start)
    {
        return false;
    }

    let column = |name: &Cell| -> Vec<&str> {
        let cells = body.iter().filter_map(|row| row.at(name.columns.start));
        cells.map(|cell| &*cell.text).collect()
    };
    let has_labels = |name: &Cell| {
        let texts = column(name);
        texts
            .iter()
            .all(|text| text.len() <= LABEL_BYTES && !has_digit(text))
            && texts.iter().collect::<BTreeSet<_>>().len() == texts.len()
    };
    let has_one_unit = |name: &Cell| {
        let texts = column(name);
        let pairs = texts.windows(2);
        let alike = pairs
            .filter(|pair| has_digit(pair[0]) && unit(pair[0]) == unit(pair[1]))
            .count();
        alike > 0 && 3 * alike >= 2 * (texts.len() - 1)
    };
    let width = body
        .iter()
        .map(|row| row.cells.len())
        .fold(names.cells.len(), usize::max);
    width.is_multiple_of(2)
        && names.cells.iter().step_by(2).all(has_labels)
        && !names.cells.iter().any(has_one_unit)
}

fn names_column(text: &str) -> bool {
    let text = text.to_lowercase();
    COLUMN_NAMES.split(' ').any(|ending| text.ends_with(ending))
}

fn names_field(text: &str) -> bool {
    FIELD_NAMES
        .split(' ')
        .any(|name| text.eq_ignore_ascii_case(name))
}

fn is_bold(row: &Row) -> bool {
    row.cells.len() > 1 && row.cells.iter().all(|cell| cell.is_bold)
}

fn has_digit(text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_digit())
}

fn is_number(text: &str) -> bool {
    has_digit(text) && matches!(&*unit(text), "" | "%")
}

/// What is left of a text without its numbers.
fn unit(text: &str) -> String {
    text.trim_start_matches(['-', '+', '−'])
        .replace(|c: char| c.is_ascii_digit() || ".,' ".contains(c), "")
}
