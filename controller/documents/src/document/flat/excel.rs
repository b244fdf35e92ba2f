//! Reads Excel 2003 XML, whose rows hold their values and merged cells themselves.

use std::collections::HashMap;

use calamine::Dimensions;
use roxmltree::Node;
use ssfmt::DateSystem;
use ssfmt::date_serial::date_to_serial;

use crate::document::Error;
use crate::document::batches::Batches;
use crate::document::colour::Colour;
use crate::document::gaps::{Gap, Gaps};
use crate::document::number_format::NumberFormat;
use crate::document::outline::Block;
use crate::document::package::Xml;
use crate::document::script::{Look, Script};
use crate::document::sheet::{Margins, Sheet, Workbook};
use crate::document::symbols::SymbolFont;
use crate::document::table::{COLUMNS, Cell, Row};

#[derive(Default)]
struct Style<'a> {
    look: Look,
    code: &'a str,
    format: NumberFormat,
}

struct Rows<'a> {
    styles: &'a HashMap<&'a str, Style<'a>>,
    default: &'a Style<'a>,
    sheet: Sheet,
    is_hidden: bool,
    /// The `Column` element of each column that has one.
    columns: Vec<Option<Node<'a, 'a>>>,
    next: u32,
}

pub(super) fn read(xml: &str, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let batches = Batches::cut(xml, "Row", 3)?;
    let frame = super::parse(&batches.frame)?;
    let root = frame.root_element();
    let styles = styles(root);
    let plain = Style::default();

    let mut workbook = Workbook::default();
    for node in root.all("Worksheet") {
        let Some(table) = node.child("Table") else {
            continue;
        };
        let options = node.child("WorksheetOptions").unwrap_or(node);
        let visibility = options.child("Visible").and_then(|state| state.text());
        let mut rows = Rows {
            styles: &styles,
            default: styles
                .get(table.attr("StyleID").unwrap_or("Default"))
                .unwrap_or(&plain),
            sheet: Sheet::new(),
            is_hidden: visibility.is_some_and(|state| state.ends_with("Hidden")),
            columns: columns(table),
            next: 0,
        };
        batches.each(table, |row| rows.push(row, gaps))?;

        let mut margins = Margins::default();
        for (name, is_header) in [("Header", true), ("Footer", false)] {
            let code = options.below(name).and_then(|margin| margin.attr("Data"));
            margins.add(is_header, code.unwrap_or(""), gaps);
        }
        workbook.add(
            node.attr("Name").unwrap_or(""),
            margins,
            rows.sheet.finish(gaps)?,
        )?;
    }
    Ok(workbook.blocks)
}

impl Rows<'_> {
    fn push(&mut self, row: Node<'_, '_>, gaps: &mut Gaps) -> Result<(), Error> {
        let top = index(row, self.next);
        self.next = last(row, "Span", top).saturating_add(1);
        let is_hidden = row.is_set("Hidden");
        let mut cells = Vec::new();
        let mut next = 0;
        for cell in row.all("Cell") {
            let left = index(cell, next);
            let end = (
                last(cell, "MergeDown", top),
                last(cell, "MergeAcross", left),
            );
            next = end.1.saturating_add(1);
            if end != (top, left) {
                self.sheet.merge(Dimensions::new(
                    (top, left),
                    (end.0, end.1.min(COLUMNS as u32)),
                ));
            }
            gaps.add(Gap::Comments, cell.all("Comment").count());
            let Some(data) = cell.child("Data").filter(Node::has_children) else {
                let has_result = cell
                    .child("Data")
                    .is_some_and(|data| data.attr("Type") == Some("String"));
                gaps.add(
                    Gap::Formulas,
                    (cell.attr("Formula").is_some() && !has_result).into(),
                );
                continue;
            };

            let column = self.columns.get(left as usize).copied().flatten();
            let id = cell.attr("StyleID").or(row.attr("StyleID"));
            let id = id.or(column.and_then(|column| column.attr("StyleID")));
            let style = id
                .and_then(|id| self.styles.get(id))
                .unwrap_or(self.default);
            let look = Look {
                is_hidden: self.is_hidden
                    || (is_hidden && end.0 == top)
                    || column.is_some_and(|column| column.is_set("Hidden")),
                ..style.look
            };
            cells.push(Cell {
                is_bold: look.is_bold,
                is_shaded: look.background != Colour::Unknown,
                ..Cell::new(left as usize, 1, &show(data, look, style, gaps)?)
            });
        }
        self.sheet.push(top, Row::new(cells), is_hidden, gaps)
    }
}

fn show(
    data: Node<'_, '_>,
    look: Look,
    style: &Style<'_>,
    gaps: &mut Gaps,
) -> Result<String, Error> {
    let value = data.text().unwrap_or("").trim();
    let mut line = String::new();
    let shown = match data.attr("Type") {
        Some("Number") => style.format.number(value, gaps),
        Some("Boolean") => if value == "0" { "FALSE" } else { "TRUE" }.to_owned(),
        Some("DateTime") => match serial(value).filter(|_| !style.code.is_empty()) {
            Some(serial) => style.format.number(&serial.to_string(), gaps),
            None => value
                .trim_end_matches(".000")
                .trim_end_matches("T00:00:00")
                .to_owned(),
        },
        _ => {
            rich_text(data, look, 0, &mut line, gaps)?;
            style.format.apply_to_text(&mut line, gaps);
            return Ok(line);
        }
    };
    look.write(&shown, &mut line, gaps);
    Ok(line)
}

/// Parts of a text are formatted with the elements of HTML.
fn rich_text(
    node: Node<'_, '_>,
    mut look: Look,
    depth: usize,
    line: &mut String,
    gaps: &mut Gaps,
) -> Result<(), Error> {
    super::check_depth(depth)?;
    match node.name() {
        "Sup" => look.script = Script::Raised,
        "Sub" => look.script = Script::Lowered,
        "S" => look.is_struck = true,
        "Font" => look.font = node.attr("Face").map_or(look.font, SymbolFont::named),
        _ if node.is_text() => look.write(node.text().unwrap_or(""), line, gaps),
        _ => {}
    }
    node.children()
        .try_for_each(|child| rich_text(child, look, depth + 1, line, gaps))
}

/// A style follows the one that it builds on.
fn styles<'a>(root: Node<'a, 'a>) -> HashMap<&'a str, Style<'a>> {
    let mut styles: HashMap<_, Style<'_>> = HashMap::new();
    for node in root.all("Styles").flat_map(|list| list.all("Style")) {
        let parent = styles.get(node.attr("Parent").unwrap_or("Default"));
        let (mut look, mut code) = parent
            .map(|parent| (parent.look, parent.code))
            .unwrap_or_default();
        if let Some(font) = node.child("Font") {
            look.is_bold = font.is_set("Bold");
            look.is_struck = font.is_set("StrikeThrough");
            look.font = font.attr("FontName").and_then(SymbolFont::named);
            look.colour = font.attr("Color").map_or(Colour::Unknown, Colour::named);
            look.script = Script::named(&font.attr("VerticalAlign").unwrap_or("").to_lowercase());
        }
        if let Some(fill) = node.child("Interior") {
            let colour = fill.attr("Color").map(Colour::named);
            look.background = colour
                .filter(|colour| *colour != Colour::WHITE)
                .unwrap_or_default();
        }
        if let Some(format) = node.child("NumberFormat") {
            code = named_format(format.attr("Format").unwrap_or(""));
        }
        let format = NumberFormat::new(code, false);
        styles.insert(node.attr("ID").unwrap_or(""), Style { look, code, format });
    }
    styles
}

/// Dates whose form depends on the reader's country are written in the ISO form, and amounts without
/// their currency.
fn named_format(name: &str) -> &str {
    match name {
        "General" | "General Number" => "",
        "General Date" => "yyyy-mm-dd hh:mm",
        "Long Date" | "Medium Date" | "Short Date" => "yyyy-mm-dd",
        "Long Time" => "hh:mm:ss",
        "Medium Time" | "Short Time" => "hh:mm",
        "Currency" | "Standard" => "#,##0.00",
        "Euro Currency" => "€#,##0.00",
        "Fixed" => "0.00",
        "Percent" => "0.00%",
        "Scientific" => "0.00E+00",
        "Yes/No" => r#""Yes";"Yes";"No""#,
        "True/False" => r#""True";"True";"False""#,
        "On/Off" => r#""On";"On";"Off""#,
        code => code,
    }
}

fn columns<'a>(table: Node<'a, 'a>) -> Vec<Option<Node<'a, 'a>>> {
    let mut columns = Vec::new();
    for node in table.all("Column") {
        let first = index(node, columns.len() as u32);
        let end = (last(node, "Span", first) as usize + 1).min(COLUMNS);
        if end > columns.len() {
            columns.resize((first as usize).min(end), None);
            columns.resize(end, Some(node));
        }
    }
    columns
}

/// The days since 1900 of a time such as `2024-03-01T08:30:00.000`. A time of day is on 1899-12-31.
fn serial(time: &str) -> Option<f64> {
    let (date, clock) = time.split_once('T').unwrap_or((time, "0"));
    let date: Vec<u16> = date
        .split('-')
        .map(|part| part.parse().ok())
        .collect::<Option<_>>()?;
    let days = match date[..] {
        [1899, 12, 31] => 0.0,
        [year @ 1900..=9999, month @ 1..=12, day @ 1..=31] => {
            date_to_serial(year.into(), month.into(), day.into(), DateSystem::Date1900)
        }
        _ => return None,
    };
    let parts = clock.split(':').zip([24.0, 1440.0, 86_400.0]);
    let fraction: Option<f64> = parts
        .map(|(part, per_day)| Some(part.parse::<f64>().ok()? / per_day))
        .sum();
    Some(days + fraction?)
}

/// The place of a row, column or cell, from 0. It follows the one before it unless it says otherwise.
fn index(node: Node<'_, '_>, next: u32) -> u32 {
    node.number::<u32>("Index")
        .map_or(next, |index| index.saturating_sub(1))
}

/// The last place of something that begins at `first`, and has the number of further ones in an attribute.
fn last(node: Node<'_, '_>, attribute: &str, first: u32) -> u32 {
    first.saturating_add(node.number(attribute).unwrap_or(0))
}
