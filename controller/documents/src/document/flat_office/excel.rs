//! Reads Excel 2003 XML, whose rows hold their values and merged cells themselves.

use std::collections::HashMap;

use calamine::Dimensions;
use roxmltree::Node;
use ssfmt::DateSystem;
use ssfmt::date_serial::date_to_serial;

use crate::document::Error;
use crate::document::batches::BatchedXmlDocument;
use crate::document::colour::Colour;
use crate::document::number_format::CellNumberFormat;
use crate::document::outline::ParsedBlock;
use crate::document::package::XmlNodeExt;
use crate::document::script::{RunFormatting, ScriptPosition};
use crate::document::sheet::{ExtractedWorkbookText, SheetBuilder, SheetHeaderFooter};
use crate::document::symbols::SymbolFont;
use crate::document::table::{MAX_TABLE_COLUMNS, TableCell, TableRow};
use crate::document::warnings::{WarningCollector, WarningKind};

#[derive(Default)]
struct Excel2003Style<'a> {
    formatting: RunFormatting,
    format_code: &'a str,
    format: CellNumberFormat,
}

struct Excel2003SheetReader<'a> {
    styles: &'a HashMap<&'a str, Excel2003Style<'a>>,
    default_style: &'a Excel2003Style<'a>,
    sheet: SheetBuilder,
    is_hidden: bool,
    /// The `Column` element of each column that has one.
    columns: Vec<Option<Node<'a, 'a>>>,
    next_row: u32,
}

pub(super) fn read(xml: &str, warnings: &mut WarningCollector) -> Result<Vec<ParsedBlock>, Error> {
    let batches = BatchedXmlDocument::split(xml, "Row", 3)?;
    let skeleton = super::parse(&batches.skeleton)?;
    let root = skeleton.root_element();
    let styles = read_styles(root);
    let plain = Excel2003Style::default();

    let mut workbook = ExtractedWorkbookText::default();
    for node in root.children_named("Worksheet") {
        let Some(table) = node.child("Table") else {
            continue;
        };
        let options = node.child("WorksheetOptions").unwrap_or(node);
        let visibility = options.child("Visible").and_then(|state| state.text());
        let mut reader = Excel2003SheetReader {
            styles: &styles,
            default_style: styles
                .get(table.attr("StyleID").unwrap_or("Default"))
                .unwrap_or(&plain),
            sheet: SheetBuilder::new(),
            is_hidden: visibility.is_some_and(|state| state.ends_with("Hidden")),
            columns: column_elements(table),
            next_row: 0,
        };
        batches.for_each_element(table, |row| reader.read_row(row, warnings))?;

        let mut header_footer = SheetHeaderFooter::default();
        for (name, is_header) in [("Header", true), ("Footer", false)] {
            let code = options
                .first_descendant(name)
                .and_then(|margin| margin.attr("Data"));
            header_footer.add(is_header, code.unwrap_or(""), warnings);
        }
        workbook.add_sheet(
            node.attr("Name").unwrap_or(""),
            header_footer,
            reader.sheet.finish(warnings)?,
        )?;
    }
    Ok(workbook.blocks)
}

impl Excel2003SheetReader<'_> {
    fn read_row(
        &mut self,
        row: Node<'_, '_>,
        warnings: &mut WarningCollector,
    ) -> Result<(), Error> {
        let top = element_index(row, self.next_row);
        self.next_row = span_end(row, "Span", top).saturating_add(1);
        let is_hidden = row.is_set("Hidden");
        let mut cells = Vec::new();
        let mut next_column = 0;
        for cell in row.children_named("Cell") {
            let left = element_index(cell, next_column);
            let end = (
                span_end(cell, "MergeDown", top),
                span_end(cell, "MergeAcross", left),
            );
            next_column = end.1.saturating_add(1);
            if end != (top, left) {
                self.sheet.add_merged_range(Dimensions::new(
                    (top, left),
                    (end.0, end.1.min(MAX_TABLE_COLUMNS as u32)),
                ));
            }
            warnings.add(
                WarningKind::Comments,
                cell.children_named("Comment").count(),
            );
            let Some(data) = cell.child("Data").filter(Node::has_children) else {
                let has_result = cell
                    .child("Data")
                    .is_some_and(|data| data.attr("Type") == Some("String"));
                warnings.add(
                    WarningKind::FormulasWithoutValues,
                    (cell.attr("Formula").is_some() && !has_result).into(),
                );
                continue;
            };

            let column = self.columns.get(left as usize).copied().flatten();
            let id = cell.attr("StyleID").or(row.attr("StyleID"));
            let id = id.or(column.and_then(|column| column.attr("StyleID")));
            let style = id
                .and_then(|id| self.styles.get(id))
                .unwrap_or(self.default_style);
            let formatting = RunFormatting {
                is_hidden: self.is_hidden
                    || (is_hidden && end.0 == top)
                    || column.is_some_and(|column| column.is_set("Hidden")),
                ..style.formatting
            };
            cells.push(TableCell {
                is_bold: formatting.is_bold,
                is_shaded: formatting.background != Colour::Unknown,
                ..TableCell::new(
                    left as usize,
                    1,
                    &format_cell(data, formatting, style, warnings)?,
                )
            });
        }
        self.sheet
            .push_row(top, TableRow::new(cells), is_hidden, warnings)
    }
}

fn format_cell(
    data: Node<'_, '_>,
    formatting: RunFormatting,
    style: &Excel2003Style<'_>,
    warnings: &mut WarningCollector,
) -> Result<String, Error> {
    let value = data.text().unwrap_or("").trim();
    let mut line = String::new();
    let shown = match data.attr("Type") {
        Some("Number") => style.format.format_number(value, warnings),
        Some("Boolean") => if value == "0" { "FALSE" } else { "TRUE" }.to_owned(),
        Some("DateTime") => match date_serial(value).filter(|_| !style.format_code.is_empty()) {
            Some(serial) => style.format.format_number(&serial.to_string(), warnings),
            None => value
                .trim_end_matches(".000")
                .trim_end_matches("T00:00:00")
                .to_owned(),
        },
        _ => {
            write_rich_text(data, formatting, 0, &mut line, warnings)?;
            style.format.apply_to_text(&mut line, warnings);
            return Ok(line);
        }
    };
    formatting.write(&shown, &mut line, warnings);
    Ok(line)
}

/// Parts of a text are formatted with the elements of HTML.
fn write_rich_text(
    node: Node<'_, '_>,
    mut formatting: RunFormatting,
    depth: usize,
    line: &mut String,
    warnings: &mut WarningCollector,
) -> Result<(), Error> {
    super::check_depth(depth)?;
    match node.name() {
        "Sup" => formatting.script = ScriptPosition::Superscript,
        "Sub" => formatting.script = ScriptPosition::Subscript,
        "S" => formatting.is_struck = true,
        "Font" => {
            formatting.symbol_font = node
                .attr("Face")
                .map_or(formatting.symbol_font, SymbolFont::from_name)
        }
        _ if node.is_text() => formatting.write(node.text().unwrap_or(""), line, warnings),
        _ => {}
    }
    node.children()
        .try_for_each(|child| write_rich_text(child, formatting, depth + 1, line, warnings))
}

/// In the file, a style comes after its parent.
fn read_styles<'a>(root: Node<'a, 'a>) -> HashMap<&'a str, Excel2003Style<'a>> {
    let mut styles: HashMap<_, Excel2003Style<'_>> = HashMap::new();
    for node in root
        .children_named("Styles")
        .flat_map(|list| list.children_named("Style"))
    {
        let parent = styles.get(node.attr("Parent").unwrap_or("Default"));
        let (mut formatting, mut format_code) = parent
            .map(|parent| (parent.formatting, parent.format_code))
            .unwrap_or_default();
        if let Some(font) = node.child("Font") {
            formatting.is_bold = font.is_set("Bold");
            formatting.is_struck = font.is_set("StrikeThrough");
            formatting.symbol_font = font.attr("FontName").and_then(SymbolFont::from_name);
            formatting.colour = font.attr("Color").map_or(Colour::Unknown, Colour::parse);
            formatting.script =
                ScriptPosition::from_name(&font.attr("VerticalAlign").unwrap_or("").to_lowercase());
        }
        if let Some(fill) = node.child("Interior") {
            let colour = fill.attr("Color").map(Colour::parse);
            formatting.background = colour
                .filter(|colour| *colour != Colour::WHITE)
                .unwrap_or_default();
        }
        if let Some(format) = node.child("NumberFormat") {
            format_code = format_code_of(format.attr("Format").unwrap_or(""));
        }
        let format = CellNumberFormat::new(format_code, false);
        styles.insert(
            node.attr("ID").unwrap_or(""),
            Excel2003Style {
                formatting,
                format_code,
                format,
            },
        );
    }
    styles
}

/// Dates whose form depends on the reader's country are written in the ISO form, and amounts without
/// their currency.
fn format_code_of(name: &str) -> &str {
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

fn column_elements<'a>(table: Node<'a, 'a>) -> Vec<Option<Node<'a, 'a>>> {
    let mut columns = Vec::new();
    for node in table.children_named("Column") {
        let first = element_index(node, columns.len() as u32);
        let end = (span_end(node, "Span", first) as usize + 1).min(MAX_TABLE_COLUMNS);
        if end > columns.len() {
            columns.resize((first as usize).min(end), None);
            columns.resize(end, Some(node));
        }
    }
    columns
}

/// The days since 1900 of a time such as `2024-03-01T08:30:00.000`. A time of day is on 1899-12-31.
fn date_serial(time: &str) -> Option<f64> {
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

/// The index of a row, column or cell, from 0. It is `next` unless the element states one.
fn element_index(node: Node<'_, '_>, next: u32) -> u32 {
    node.parse_attr::<u32>("Index")
        .map_or(next, |index| index.saturating_sub(1))
}

/// The last index of a span that begins at `first`. The attribute counts its further rows or columns.
fn span_end(node: Node<'_, '_>, attribute: &str, first: u32) -> u32 {
    first.saturating_add(node.parse_attr(attribute).unwrap_or(0))
}
