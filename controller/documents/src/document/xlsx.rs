//! Reads Excel's XLSX files as their cells are shown: 3.45% rather than 0.0345.
//!
//! calamine, which reads the other spreadsheets, reports neither hidden rows nor formatting within a
//! cell, so it would turn 10⁹ into 109. Formulas are not calculated.

mod rows;
mod styles;
mod text;

use calamine::Dimensions;
use roxmltree::Node;

use super::batches::Batches;
use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::package::{Links, Package, Xml, parse};
use super::sheet::{Margins, Workbook};
use super::table::COLUMNS;
use super::{Error, drawing};
use rows::Rows;
use styles::Styles;
use text::Text;

/// What the sheets of a workbook have in common.
struct Shared {
    strings: Vec<Text>,
    styles: Styles,
    /// Whether the program that wrote the file leaves calculating to the one that opens it.
    is_uncalculated: bool,
}

pub(super) fn read(file: &[u8], gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let package = Package::open(file)?;
    let main = package.main()?;
    let links = package.links(&main)?;
    let xml = package.part(&main)?;
    let tree = parse(&xml)?;
    let root = tree.root_element();

    let counts_from_1904 = root
        .child("workbookPr")
        .is_some_and(|properties| properties.is_set("date1904"));
    let styles = package.optional(&links, "styles")?;
    let shared = Shared {
        strings: strings(&package.optional(&links, "sharedStrings")?)?,
        styles: Styles::new(parse(&styles)?.root_element(), counts_from_1904),
        is_uncalculated: root.child("calcPr").is_some_and(asks_for_calculation),
    };

    let mut workbook = Workbook::default();
    for entry in list(root, "sheets") {
        let path = links.target(entry, "id")?;
        let is_hidden = matches!(entry.attr("state"), Some("hidden" | "veryHidden"));
        let links = package.links(path)?;
        let xml = package.part(path)?;
        let batches = Batches::cut(&xml, "row", 2)?;
        let frame = parse(&batches.frame)?;
        let sheet = frame.root_element();

        let mut rows = Rows::new(&shared, sheet, heads(&package, &links)?, is_hidden);
        for data in sheet.all("sheetData") {
            batches.each(data, |row| rows.push(row, gaps))?;
        }
        let mut content = rows.finish(gaps)?;
        for path in links.of_kind("drawing").filter(|_| !is_hidden) {
            drawing::part(&package, path, gaps, &mut content)?;
        }
        count_unread(&package, &links, gaps)?;
        workbook.add(
            entry.attr("name").unwrap_or(""),
            margins(sheet, gaps),
            content,
        )?;
    }
    Ok(workbook.blocks)
}

fn strings(xml: &str) -> Result<Vec<Text>, Error> {
    let batches = Batches::cut(xml, "si", 1)?;
    let mut strings = Vec::new();
    batches.each(parse(&batches.frame)?.root_element(), |node| {
        strings.push(Text::of(node));
        Ok(())
    })?;
    Ok(strings)
}

fn asks_for_calculation(properties: Node<'_, '_>) -> bool {
    properties.is_set("fullCalcOnLoad")
        || matches!(properties.attr("calcCompleted"), Some("0" | "false"))
}

/// The rows that name the columns of the tables that are defined in a sheet.
fn heads(package: &Package<'_>, links: &Links) -> Result<Vec<u32>, Error> {
    let mut heads = Vec::new();
    for path in links.of_kind("table") {
        let xml = package.part(path)?;
        let tree = parse(&xml)?;
        let table = tree.root_element();
        if table.attr("headerRowCount") != Some("0") {
            heads.extend(area(table).map(|area| area.start.0));
        }
    }
    Ok(heads)
}

fn margins(sheet: Node<'_, '_>, gaps: &mut Gaps) -> Margins {
    let mut margins = Margins::default();
    for all in sheet.all("headerFooter") {
        for node in all.children() {
            let is_printed = match node.name() {
                "firstHeader" | "firstFooter" => all.is_set("differentFirst"),
                "evenHeader" | "evenFooter" => all.is_set("differentOddEven"),
                name => name.starts_with("odd"),
            };
            if is_printed {
                let code = text::unescape(node.text().unwrap_or(""));
                margins.add(node.name().ends_with("Header"), &code, gaps);
            }
        }
    }
    margins
}

fn count_unread(package: &Package<'_>, links: &Links, gaps: &mut Gaps) -> Result<(), Error> {
    let comments = package.optional(links, "comments")?;
    gaps.add(
        Gap::Comments,
        list(parse(&comments)?.root_element(), "commentList").count(),
    );
    for kind in ["oleObject", "package", "ctrlProp"] {
        gaps.add(Gap::Objects, links.of_kind(kind).count());
    }
    Ok(())
}

/// The cells that a node refers to, such as `A1:B2`.
fn area(node: Node<'_, '_>) -> Option<Dimensions> {
    let (start, end) = node.attr("ref")?.split_once(':')?;
    Some(Dimensions::new(position(start)?, position(end)?))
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
