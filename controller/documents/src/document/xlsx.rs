//! Reads Excel's XLSX files as their cells are shown: 3.45% rather than 0.0345.
//!
//! calamine, which reads the other spreadsheets, reports neither hidden rows nor formatting within a
//! cell, so it would turn 10⁹ into 109. Formulas are not calculated.

mod rows;
mod styles;
mod text;

use calamine::Dimensions;
use roxmltree::Node;

use super::batches::BatchedXmlDocument;
use super::outline::ParsedBlock;
use super::package::{OpcRelationships, XmlNodeExt, ZipPackage, parse};
use super::sheet::{ExtractedWorkbookText, SheetHeaderFooter};
use super::table::MAX_TABLE_COLUMNS;
use super::warnings::{WarningCollector, WarningKind};
use super::{Error, drawing};
use rows::XlsxRowReader;
use styles::XlsxStyles;
use text::XlsxCellText;

/// What the sheets of a workbook have in common.
struct XlsxWorkbookShared {
    shared_strings: Vec<XlsxCellText>,
    styles: XlsxStyles,
    /// Whether the program that wrote the file leaves calculating to the one that opens it.
    needs_recalculation: bool,
}

pub(super) fn read(
    file: &[u8],
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let package = ZipPackage::open(file)?;
    let main = package.main_part_path()?;
    let relationships = package.relationships(&main)?;
    let xml = package.read_xml(&main)?;
    let tree = parse(&xml)?;
    let root = tree.root_element();

    let counts_from_1904 = root
        .child("workbookPr")
        .is_some_and(|properties| properties.is_set("date1904"));
    let styles = package.read_optional_xml(&relationships, "styles")?;
    let shared = XlsxWorkbookShared {
        shared_strings: read_shared_strings(
            &package.read_optional_xml(&relationships, "sharedStrings")?,
        )?,
        styles: XlsxStyles::new(parse(&styles)?.root_element(), counts_from_1904),
        needs_recalculation: root.child("calcPr").is_some_and(requests_recalculation),
    };

    let mut workbook = ExtractedWorkbookText::default();
    for entry in list_items(root, "sheets") {
        let path = relationships.target(entry, "id")?;
        let is_hidden = matches!(entry.attr("state"), Some("hidden" | "veryHidden"));
        let relationships = package.relationships(path)?;
        let xml = package.read_xml(path)?;
        let batches = BatchedXmlDocument::split(&xml, "row", 2)?;
        let frame = parse(&batches.skeleton)?;
        let sheet = frame.root_element();

        let mut rows = XlsxRowReader::new(
            &shared,
            sheet,
            table_header_rows(&package, &relationships)?,
            is_hidden,
        );
        for data in sheet.children_named("sheetData") {
            batches.for_each_element(data, |row| rows.push(row, warnings))?;
        }
        let mut content = rows.finish(warnings)?;
        for path in relationships.of_kind("drawing").filter(|_| !is_hidden) {
            drawing::read_part(&package, path, warnings, &mut content)?;
        }
        count_skipped_content(&package, &relationships, warnings)?;
        workbook.add_sheet(
            entry.attr("name").unwrap_or(""),
            read_header_footer(sheet, warnings),
            content,
        )?;
    }
    Ok(workbook.blocks)
}

fn read_shared_strings(xml: &str) -> Result<Vec<XlsxCellText>, Error> {
    let batches = BatchedXmlDocument::split(xml, "si", 1)?;
    let mut strings = Vec::new();
    batches.for_each_element(parse(&batches.skeleton)?.root_element(), |node| {
        strings.push(XlsxCellText::parse(node));
        Ok(())
    })?;
    Ok(strings)
}

fn requests_recalculation(properties: Node<'_, '_>) -> bool {
    properties.is_set("fullCalcOnLoad")
        || matches!(properties.attr("calcCompleted"), Some("0" | "false"))
}

/// The header rows of the tables that are defined in a sheet.
fn table_header_rows(
    package: &ZipPackage<'_>,
    relationships: &OpcRelationships,
) -> Result<Vec<u32>, Error> {
    let mut header_rows = Vec::new();
    for path in relationships.of_kind("table") {
        let xml = package.read_xml(path)?;
        let tree = parse(&xml)?;
        let table = tree.root_element();
        if table.attr("headerRowCount") != Some("0") {
            header_rows.extend(cell_range(table).map(|area| area.start.0));
        }
    }
    Ok(header_rows)
}

fn read_header_footer(sheet: Node<'_, '_>, warnings: &mut WarningCollector) -> SheetHeaderFooter {
    let mut header_footer = SheetHeaderFooter::default();
    for element in sheet.children_named("headerFooter") {
        for node in element.children() {
            let is_printed = match node.name() {
                "firstHeader" | "firstFooter" => element.is_set("differentFirst"),
                "evenHeader" | "evenFooter" => element.is_set("differentOddEven"),
                name => name.starts_with("odd"),
            };
            if is_printed {
                let code = text::unescape(node.text().unwrap_or(""));
                header_footer.add(node.name().ends_with("Header"), &code, warnings);
            }
        }
    }
    header_footer
}

fn count_skipped_content(
    package: &ZipPackage<'_>,
    relationships: &OpcRelationships,
    warnings: &mut WarningCollector,
) -> Result<(), Error> {
    let comments = package.read_optional_xml(relationships, "comments")?;
    warnings.add(
        WarningKind::Comments,
        list_items(parse(&comments)?.root_element(), "commentList").count(),
    );
    for kind in ["oleObject", "package", "ctrlProp"] {
        warnings.add(
            WarningKind::EmbeddedObjects,
            relationships.of_kind(kind).count(),
        );
    }
    Ok(())
}

/// The cells that a node refers to, such as `A1:B2`.
fn cell_range(node: Node<'_, '_>) -> Option<Dimensions> {
    let (start, end) = node.attr("ref")?.split_once(':')?;
    Some(Dimensions::new(
        parse_cell_reference(start)?,
        parse_cell_reference(end)?,
    ))
}

/// The row and column of a reference such as `AB12`.
fn parse_cell_reference(reference: &str) -> Option<(u32, u32)> {
    let (letters, digits) = reference.split_at(reference.find(|c: char| !c.is_ascii_uppercase())?);
    let column = letters.bytes().take(4).fold(0, |column, letter| {
        26 * column + u32::from(letter - b'A') + 1
    });
    let row = digits.parse::<u32>().ok()?.checked_sub(1)?;
    (1..=MAX_TABLE_COLUMNS as u32)
        .contains(&column)
        .then(|| (row, column - 1))
}

fn list_items<'a, 'x>(
    parent: Node<'a, 'x>,
    name: &'static str,
) -> impl Iterator<Item = Node<'a, 'x>> {
    parent
        .children_named(name)
        .flat_map(|list| list.children())
        .filter(Node::is_element)
}
