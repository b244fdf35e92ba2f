//! Reads Excel's XLSX files as their cells are shown: 3.45% rather than 0.0345.
//!
//! calamine, which reads the other spreadsheets, reports neither hidden rows nor formatting within a
//! cell, so it would turn 10⁹ into 109.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use calamine::Dimensions;
use roxmltree::Node;
use ssfmt::{DateSystem, FormatOptions};

use super::colour::Colour;
use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::package::{Package, Xml, parse};
use super::script::{Look, Script};
use super::symbols::SymbolFont;
use super::table::{COLUMNS, Cell, Row, Table};
use super::{Error, damaged, drawing};

/// The filled cells of a sheet, by their row and column, from 0.
pub(super) type Cells = BTreeMap<u32, BTreeMap<u32, Cell>>;

struct Workbook<'a> {
    strings: Vec<Node<'a, 'a>>,
    /// Each with its number format.
    styles: Vec<(Look, &'a str)>,
    counts_from_1904: bool,
}

pub(super) fn read(file: &[u8], gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let package = Package::open(file)?;
    let main = package.main()?;
    let links = package.links(&main)?;
    let xml = [
        package.part(&main)?,
        package.optional(&links, "sharedStrings")?,
        package.optional(&links, "styles")?,
    ];
    let trees = [parse(&xml[0])?, parse(&xml[1])?, parse(&xml[2])?];
    let [root, strings, style_sheet] = trees.each_ref().map(|tree| tree.root_element());
    let workbook = Workbook {
        strings: strings.all("si").collect(),
        styles: styles(style_sheet),
        counts_from_1904: root
            .child("workbookPr")
            .is_some_and(|properties| properties.is_set("date1904")),
    };

    let mut blocks = Vec::new();
    for entry in list(root, "sheets") {
        let path = links.target(entry, "id")?;
        let is_hidden = matches!(entry.attr("state"), Some("hidden" | "veryHidden"));
        let mut own = Vec::new();
        let table = workbook.sheet(parse(&package.part(path)?)?.root_element(), is_hidden, gaps)?;
        table.write(&mut own, gaps)?;

        let links = package.links(path)?;
        for path in links.of_kind("drawing").filter(|_| !is_hidden) {
            drawing::part(&package, path, gaps, &mut own)?;
        }
        let comments = package.optional(&links, "comments")?;
        gaps.add(
            Gap::Comments,
            list(parse(&comments)?.root_element(), "commentList").count(),
        );
        gaps.add(
            Gap::Objects,
            ["oleObject", "package", "ctrlProp"]
                .iter()
                .flat_map(|kind| links.of_kind(kind))
                .count(),
        );
        if !own.is_empty() {
            blocks.push(Block::Heading(
                1,
                entry.attr("name").unwrap_or("").to_owned(),
            ));
            blocks.extend(own);
        }
    }
    Ok(blocks)
}

/// Makes a table of a sheet. A merged cell is repeated in each of its rows that has other cells.
pub(super) fn table(mut cells: Cells, merged: &[Dimensions], hidden_rows: &BTreeSet<u32>) -> Table {
    for &Dimensions {
        start: (top, left),
        end: (bottom, right),
    } in merged
    {
        let Some(mut cell) = cells.get(&top).and_then(|row| row.get(&left)).cloned() else {
            continue;
        };
        cell.columns.end = right.max(left) as usize + 1;
        for (_, row) in cells.range_mut(top..=bottom.max(top)) {
            row.retain(|column, _| !(left..=right).contains(column));
            row.insert(left, cell.clone());
        }
    }
    let mut table = Table::default();
    let mut last = 0;
    for (index, row) in cells {
        if index - last > 1 {
            table.rows.push(Row::default());
        }
        if !hidden_rows.contains(&index) {
            table.rows.push(Row::new(row.into_values().collect()));
        }
        last = index;
    }
    table
}

pub(super) fn show_number(stored: &str, format: &str, counts_from_1904: bool) -> String {
    let Some(number) = stored
        .parse::<f64>()
        .ok()
        .filter(|number| number.is_finite())
    else {
        return stored.to_owned();
    };
    let mut options = FormatOptions::default();
    if counts_from_1904 {
        options.date_system = DateSystem::Date1904;
    }
    // Some exports spell formats as Chinese Excel displays them.
    let format = format.replace("G/通用格式", "General").replace("!.", "\\.");
    // Excel rounds 1.005 up, although its binary form is slightly less.
    let rounds_up = if number.fract() == 0.0 {
        number
    } else {
        number * (1.0 + f64::EPSILON)
    };
    let is_general = format.eq_ignore_ascii_case("general") || matches!(&*format, "" | "@");
    if !is_general
        && let Ok(shown) = ssfmt::format(rounds_up, &format, &options)
        && !shown.trim().is_empty()
    {
        // A common format shows a loss only by its red colour.
        let lacks_sign = number < 0.0 && !shown.contains(['-', '−', '(', '（', '△', '▲', '▼', '↓']);
        return if lacks_sign {
            format!("-{}", shown.trim())
        } else {
            shown
        };
    }
    // Excel shows 15 digits, which hides the errors of binary fractions. Account numbers stay whole.
    match stored.parse::<i128>() {
        Ok(_) => stored.to_owned(),
        Err(_) => format!("{number:.14e}")
            .parse()
            .unwrap_or(number)
            .to_string(),
    }
}

impl Workbook<'_> {
    fn sheet(&self, sheet: Node<'_, '_>, is_hidden: bool, gaps: &mut Gaps) -> Result<Table, Error> {
        let hidden_columns: Vec<_> = list(sheet, "cols")
            .filter(|columns| columns.is_set("hidden"))
            .filter_map(|columns| Some(columns.number::<u32>("min")?..=columns.number("max")?))
            .collect();
        let area = |node: Node<'_, '_>| {
            let (start, end) = node.attr("ref")?.split_once(':')?;
            Some(Dimensions::new(position(start)?, position(end)?))
        };
        let merged: Vec<_> = list(sheet, "mergeCells").filter_map(area).collect();
        let corners: BTreeSet<_> = merged.iter().map(|area| area.start).collect();

        let has_other_colours = sheet.children().any(|node| {
            matches!(
                node.name(),
                "conditionalFormatting" | "tableParts" | "picture"
            )
        });

        let mut cells = Cells::new();
        let mut hidden_rows = BTreeSet::new();
        let mut next_row = 0;
        for row in list(sheet, "sheetData") {
            let index = row
                .number::<u32>("r")
                .map_or(next_row, |number| number.saturating_sub(1));
            next_row = index.saturating_add(1);
            if row.is_set("hidden") {
                hidden_rows.insert(index);
                cells.entry(index).or_default();
            }
            let mut column = 0;
            for node in row.all("c") {
                column = node
                    .attr("r")
                    .and_then(position)
                    .map_or(column, |(_, column)| column);
                // A merged cell still shows in its other rows if its first one is hidden.
                let is_hidden = is_hidden
                    || (row.is_set("hidden") && !corners.contains(&(index, column)))
                    || hidden_columns
                        .iter()
                        .any(|columns| columns.contains(&(column + 1)));
                let cell = self.cell(node, column, is_hidden, has_other_colours, gaps)?;
                if !cell.text.is_empty() {
                    cells.entry(index).or_default().insert(column, cell);
                }
                column += 1;
            }
        }
        Ok(table(cells, &merged, &hidden_rows))
    }

    fn cell(
        &self,
        node: Node<'_, '_>,
        column: u32,
        is_hidden: bool,
        has_other_colours: bool,
        gaps: &mut Gaps,
    ) -> Result<Cell, Error> {
        let (mut look, format) = self
            .styles
            .get(node.number::<usize>("s").unwrap_or(0))
            .copied()
            .unwrap_or_default();
        look.is_hidden = is_hidden || format == ";;;";
        // A rule, a table's style or a format such as `[Red]0` may colour the cell.
        if look.background.looks_like(Colour::WHITE) && (has_other_colours || format.contains('['))
        {
            look.background = Colour::Unknown;
        }
        let mut text = String::new();
        match (
            node.attr("t").unwrap_or("n"),
            node.child("v").and_then(|value| value.text()),
        ) {
            ("inlineStr", None) => {
                rich_text(node.child("is").unwrap_or(node), look, &mut text, gaps)
            }
            ("s", Some(index)) => {
                let string = index
                    .trim()
                    .parse()
                    .ok()
                    .and_then(|index: usize| self.strings.get(index));
                rich_text(
                    *string
                        .ok_or_else(|| damaged("spreadsheet", "the text of a cell is missing"))?,
                    look,
                    &mut text,
                    gaps,
                );
            }
            ("b", Some(value)) => {
                look.write(if value == "0" { "FALSE" } else { "TRUE" }, &mut text, gaps)
            }
            ("n", Some(value)) => look.write(
                &show_number(value, format, self.counts_from_1904),
                &mut text,
                gaps,
            ),
            (_, Some(value)) => look.write(&unescape(value), &mut text, gaps),
            ("str", None) if node.child("v").is_some() => {}
            (_, None) => gaps.add(Gap::Formulas, node.all("f").count()),
        }
        Ok(Cell {
            is_bold: look.is_bold,
            ..Cell::new(column as usize, 1, &text)
        })
    }
}

fn rich_text(string: Node<'_, '_>, look: Look, text: &mut String, gaps: &mut Gaps) {
    for node in string.children() {
        match node.name() {
            "t" => look.write(&unescape(node.text().unwrap_or("")), text, gaps),
            "r" => {
                let own = node.child("rPr").map_or(look, font);
                rich_text(
                    node,
                    Look {
                        is_hidden: look.is_hidden,
                        background: look.background,
                        ..own
                    },
                    text,
                    gaps,
                );
            }
            _ => {}
        }
    }
}

/// Excel writes control characters like `_x000D_`.
fn unescape(mut text: &str) -> String {
    let mut plain = String::new();
    while let Some((before, after)) = text.split_once("_x") {
        plain += before;
        let digits = after.get(..5).and_then(|code| code.strip_suffix('_'));
        let escaped =
            digits.and_then(|digits| char::from_u32(u32::from_str_radix(digits, 16).ok()?));
        plain += &escaped.map_or("_x".to_owned(), String::from);
        text = if escaped.is_some() {
            &after[5..]
        } else {
            after
        };
    }
    plain + text
}

fn styles<'a>(root: Node<'a, 'a>) -> Vec<(Look, &'a str)> {
    let fonts: Vec<_> = list(root, "fonts").map(font).collect();
    let fills: Vec<_> = list(root, "fills").map(fill).collect();
    let formats: HashMap<u32, _> = list(root, "numFmts")
        .filter_map(|format| Some((format.number("numFmtId")?, format.attr("formatCode")?)))
        .collect();
    let style = |node: Node<'_, '_>| {
        let look = fonts
            .get(node.number::<usize>("fontId").unwrap_or(0))
            .copied();
        let fill = fills.get(node.number::<usize>("fillId").unwrap_or(0));
        let id = node.number("numFmtId").unwrap_or(0);
        (
            Look {
                background: fill.copied().unwrap_or(Colour::WHITE),
                ..look.unwrap_or_default()
            },
            formats.get(&id).copied().unwrap_or_else(|| built_in(id)),
        )
    };
    list(root, "cellXfs").map(style).collect()
}

/// Dates whose form depends on the reader's country are written in the ISO form.
fn built_in(id: u32) -> &'static str {
    match id {
        14 | 27..=31 | 36 | 50..=54 | 57 | 58 => "yyyy-mm-dd",
        22 => "yyyy-mm-dd hh:mm",
        32..=35 | 55 | 56 => "hh:mm:ss",
        _ => ssfmt::format_code_from_id(id).unwrap_or(""),
    }
}

fn font(node: Node<'_, '_>) -> Look {
    Look {
        script: node
            .value("vertAlign")
            .map_or(Script::Normal, Script::named),
        font: node
            .value("name")
            .or(node.value("rFont"))
            .and_then(SymbolFont::named),
        is_struck: node.flag("strike") == Some(true),
        is_bold: node.flag("b") == Some(true),
        colour: node.child("color").map_or(Colour::Unknown, colour),
        ..Look::default()
    }
}

fn fill(node: Node<'_, '_>) -> Colour {
    match node
        .child("patternFill")
        .map(|fill| fill.attr("patternType"))
    {
        Some(None | Some("none")) => Colour::WHITE,
        Some(Some("solid")) => node.below("fgColor").map_or(Colour::Other, colour),
        _ => Colour::Other,
    }
}

fn colour(node: Node<'_, '_>) -> Colour {
    match (node.attr("rgb"), node.attr("theme"), node.attr("indexed")) {
        _ if node.number::<f64>("tint").is_some_and(|tint| tint != 0.0) => Colour::Other,
        // Excel ignores the opacity in the first two of eight digits.
        (Some(digits), ..) => {
            Colour::named(digits.get(digits.len().saturating_sub(6)..).unwrap_or(""))
        }
        (_, Some("0"), _) | (.., Some("1" | "9")) => Colour::WHITE,
        (_, Some("1"), _) | (.., Some("0" | "8")) => Colour::BLACK,
        _ => Colour::Other,
    }
}

/// The row and column of a reference such as `AB12`.
fn position(reference: &str) -> Option<(u32, u32)> {
    let (letters, digits) = reference.split_at(reference.find(|c: char| !c.is_ascii_uppercase())?);
    let column = letters.bytes().take(4).fold(0, |column, letter| {
        26 * column + u32::from(letter - b'A') + 1
    });
    let row = digits.parse::<u32>().ok()?.checked_sub(1)?;
    (1..=COLUMNS as u32)
        .contains(&column)
        .then(|| (row, column - 1))
}

fn list<'a, 'x>(parent: Node<'a, 'x>, name: &'static str) -> impl Iterator<Item = Node<'a, 'x>> {
    parent
        .all(name)
        .flat_map(|list| list.children())
        .filter(Node::is_element)
}
