//! Reads DrawingML: the shapes, tables, charts and diagrams of slides, which Word and Excel also embed.

pub(super) mod pictures;
mod reading_order;

use std::collections::BTreeMap;

use roxmltree::Node;

use super::caption;
use super::colour::Colour;
use super::outline::{ParsedBlock, flatten};
use super::package::{OpcRelationships, XmlNodeExt, ZipPackage, parse};
use super::script::{RunFormatting, ScriptPosition};
use super::symbols::{self, SymbolFont};
use super::table::{self, TableCell, TableRow, TableWriter};
use super::warnings::{WarningCollector, WarningKind};
use super::{Error, equation, number_format, numerals};

/// The two table styles of PowerPoint that do not emphasize the first row.
const PLAIN_TABLE_STYLE_IDS: [&str; 2] = [
    "{2D5ABB26-0587-4C30-8999-92F81FD0307C}",
    "{5940675A-B579-460E-94D1-54222C63F5DA}",
];

/// Reads the drawings of one part.
pub(super) struct DrawingMlReader<'a, 'file> {
    pub package: &'a ZipPackage<'file>,
    pub relationships: &'a OpcRelationships,
    /// A slide's layout and master.
    pub layouts: &'a [Node<'a, 'a>],
    pub warnings: &'a mut WarningCollector,
}

/// The child elements. Of an `AlternateContent`, only the first alternative.
pub(super) fn child_elements<'a, 'x>(parent: Node<'a, 'x>) -> impl Iterator<Item = Node<'a, 'x>> {
    let count = if parent.name() == "AlternateContent" {
        1
    } else {
        usize::MAX
    };
    parent.children().filter(Node::is_element).take(count)
}

/// Reads a whole part, such as a slide's notes.
pub(super) fn read_part(
    package: &ZipPackage<'_>,
    path: &str,
    warnings: &mut WarningCollector,
    blocks: &mut Vec<ParsedBlock>,
) -> Result<(), Error> {
    let relationships = &package.relationships(path)?;
    DrawingMlReader {
        package,
        relationships,
        layouts: &[],
        warnings,
    }
    .read(parse(&package.read_xml(path)?)?.root_element(), blocks)
}

impl DrawingMlReader<'_, '_> {
    pub fn read(&mut self, node: Node<'_, '_>, blocks: &mut Vec<ParsedBlock>) -> Result<(), Error> {
        let properties = node
            .first_element_child()
            .filter(|first| first.name().starts_with("nv"));
        let placeholder_type =
            properties.and_then(|properties| properties.first_descendant("ph")?.attr("type"));
        let is_hidden = properties
            .and_then(|properties| properties.child("cNvPr"))
            .is_some_and(|shape| shape.is_set("hidden"));
        match (node.name(), placeholder_type) {
            _ if is_hidden || matches!(node.attr("show"), Some("0" | "false")) => {
                for text in node.descendants().filter(|node| node.name() == "t") {
                    self.warnings
                        .add_characters(WarningKind::HiddenText, text.text().unwrap_or(""));
                }
            }
            (_, Some("sldNum")) => {}
            ("sp", Some("title" | "ctrTitle")) => blocks.insert(
                0,
                ParsedBlock::Heading(1, flatten(&self.read_paragraphs(node))),
            ),
            ("txBody", _) => blocks.extend(self.read_paragraphs(node)),
            ("tbl", _) => self.read_table(node, blocks)?,
            ("oleObj", _) => self.warnings.add(WarningKind::EmbeddedObjects, 1),
            ("pic", _) => self
                .warnings
                .add(WarningKind::Pictures, pictures::may_hold_text(node).into()),
            ("spTree" | "grpSp", _) => {
                for shape in reading_order::sorted(node, self.layouts) {
                    self.read(shape, blocks)?;
                }
            }
            ("chart", _) => {
                let xml = self
                    .package
                    .read_xml(self.relationships.target(node, "id")?)?;
                self.read_chart(parse(&xml)?.root_element(), blocks);
            }
            ("relIds", _) => {
                let xml = self
                    .package
                    .read_xml(self.relationships.target(node, "dm")?)?;
                blocks.extend(self.read_paragraphs(parse(&xml)?.root_element()));
            }
            _ => child_elements(node).try_for_each(|child| self.read(child, blocks))?,
        }
        Ok(())
    }

    fn read_paragraphs(&mut self, body: Node<'_, '_>) -> Vec<ParsedBlock> {
        let mut blocks = Vec::new();
        // How many numbered items each level has had in a row.
        let mut counts = Vec::new();
        for paragraph in body.descendants().filter(|node| node.name() == "p") {
            let mut line = String::new();
            self.read_inline(paragraph, &mut line);
            if paragraph.first_descendant("t").is_none() {
                continue;
            }
            let properties = paragraph.child("pPr").unwrap_or(paragraph);
            let level = usize::from(properties.parse_attr::<u8>("lvl").unwrap_or(0));
            counts.resize(level + 1, 0);
            if let Some(auto_number) = properties.child("buAutoNum") {
                line = format!("{} {line}", item_number(auto_number, counts[level]));
                counts[level] += 1;
            } else {
                counts[level] = 0;
            }
            blocks.push(ParsedBlock::Text(line));
        }
        blocks
    }

    fn read_inline(&mut self, parent: Node<'_, '_>, line: &mut String) {
        for node in child_elements(parent) {
            match node.name() {
                "fld" if node.attr("type") == Some("slidenum") => {}
                "br" => line.push('\n'),
                "oMath" => line.extend([" ", &equation::omml_to_text(node), " "]),
                "t" => self.write_run(
                    node.text().unwrap_or(""),
                    parent.child("rPr").unwrap_or(parent),
                    line,
                ),
                _ => self.read_inline(node, line),
            }
        }
    }

    fn write_run(&mut self, text: &str, properties: Node<'_, '_>, line: &mut String) {
        let font = |kind| SymbolFont::from_name(properties.child(kind)?.attr("typeface")?);
        let colour = solid_fill(properties).unwrap_or_default();
        let formatting = RunFormatting {
            colour,
            background: match colour {
                Colour::Rgb(_) => background_colour(properties),
                _ => Colour::Unknown,
            },
            is_tiny: properties
                .parse_attr::<u32>("sz")
                .is_some_and(|size| size <= 100),
            script: match properties
                .attr("baseline")
                .and_then(|shift| shift.trim_end_matches('%').parse().ok())
            {
                Some(1..) => ScriptPosition::Superscript,
                Some(..=-1) => ScriptPosition::Subscript,
                _ => ScriptPosition::Normal,
            },
            symbol_font: font("latin"),
            is_struck: matches!(properties.attr("strike"), Some("sngStrike" | "dblStrike")),
            ..RunFormatting::default()
        };
        // The font `sym` is only for the private codes within a run.
        let symbol_font = font("sym");
        for c in text.chars() {
            let font = symbol_font
                .filter(|_| symbols::is_private_use(c))
                .or(formatting.symbol_font);
            RunFormatting {
                symbol_font: font,
                ..formatting
            }
            .write(c.encode_utf8(&mut [0; 4]), line, self.warnings);
        }
    }

    fn read_table(
        &mut self,
        node: Node<'_, '_>,
        blocks: &mut Vec<ParsedBlock>,
    ) -> Result<(), Error> {
        let properties = node.child("tblPr").unwrap_or(node);
        let style = properties.child("tableStyleId").and_then(|id| id.text());
        let is_styled = |part| {
            properties.is_set(part) && style.is_some_and(|id| !PLAIN_TABLE_STYLE_IDS.contains(&id))
        };
        // Below a table without a title, a caption may be that table's.
        let mut above = blocks.iter().rev().filter(|block| {
            !matches!(block, ParsedBlock::Text(text) if text.trim().is_empty() || table::is_note(text))
        });
        let mut writer = match (above.next(), above.next()) {
            (Some(ParsedBlock::Text(text)), Some(ParsedBlock::Record(..)))
                if caption::is_table_caption(text) =>
            {
                TableWriter::default()
            }
            _ => TableWriter::with_preceding_titles(blocks, false),
        };
        writer.expects_header = properties.is_set("firstRow");

        let mut above = TableRow::default();
        for (index, row) in node.children_named("tr").enumerate() {
            let mut cells = Vec::new();
            for (column, node) in row
                .children_named("tc")
                .enumerate()
                .filter(|(_, cell)| !cell.is_set("hMerge"))
            {
                let mut cell = match above.cell_at(column) {
                    Some(upper) if node.is_set("vMerge") => upper.clone(),
                    _ => self.read_cell(node, column),
                };
                cell.is_bold |=
                    (index == 0 && is_styled("firstRow")) || (column == 0 && is_styled("firstCol"));
                cells.push(cell);
            }
            above = TableRow::new(cells);
            writer.push(above.clone(), blocks, self.warnings)?;
        }
        writer.finish(blocks, self.warnings).map(drop)
    }

    fn read_cell(&mut self, node: Node<'_, '_>, column: usize) -> TableCell {
        let texts = node.descendants().filter(|text| text.name() == "t");
        let mut runs = texts.filter_map(|text| text.parent());
        let text = flatten(&self.read_paragraphs(node));
        TableCell {
            is_bold: runs.all(|run| {
                run.child("rPr")
                    .is_some_and(|run_properties| run_properties.is_set("b"))
            }),
            is_shaded: node
                .child("tcPr")
                .and_then(solid_fill)
                .is_some_and(|colour| colour != Colour::WHITE),
            ..TableCell::new(column, node.parse_attr("gridSpan").unwrap_or(1), &text)
        }
    }

    /// Reads a chart's titles and its cached values.
    fn read_chart(&mut self, chart: Node<'_, '_>, blocks: &mut Vec<ParsedBlock>) {
        blocks.extend(self.read_paragraphs(chart));
        let before = blocks.len();
        for series in chart.descendants().filter(|node| node.name() == "ser") {
            let name = series
                .child("tx")
                .and_then(|name| name.first_descendant("v")?.text())
                .unwrap_or("");
            let categories = data_points(series.child("cat").or(series.child("xVal")));
            for (index, value) in data_points(series.child("val").or(series.child("yVal"))) {
                let category = categories.get(&index).map_or("", String::as_str);
                blocks.push(ParsedBlock::Text(format!("{name} {category}: {value}")));
            }
        }
        self.warnings.add(
            WarningKind::EmbeddedObjects,
            usize::from(blocks.len() == before),
        );
    }
}

/// The fill of a text's cell or shape. Without one, any shape of the slide or its master may be behind it.
fn background_colour(text: Node<'_, '_>) -> Colour {
    let shape = text
        .ancestors()
        .find(|node| matches!(node.name(), "tc" | "sp"));
    let shape_fill =
        shape.and_then(|shape| solid_fill(shape.child("tcPr").or(shape.child("spPr"))?));
    // `bg1` is white in most themes, but not in all.
    shape_fill
        .filter(|colour| *colour != Colour::WHITE)
        .unwrap_or_default()
}

fn solid_fill(properties: Node<'_, '_>) -> Option<Colour> {
    let colour = properties.child("solidFill")?.first_element_child()?;
    Some(match colour.attr("val")? {
        // It is darkened or translucent.
        _ if colour.first_element_child().is_some() => Colour::Other,
        "bg1" | "lt1" => Colour::WHITE,
        name => Colour::parse(name),
    })
}

fn data_points(list: Option<Node<'_, '_>>) -> BTreeMap<usize, String> {
    let format = list.and_then(|list| list.first_descendant("formatCode")?.text());
    let point = |node: Node<'_, '_>| {
        let text = node.child("v")?.text()?;
        let shown = format.map_or(text.to_owned(), |format| {
            number_format::format_with_code(text, format)
        });
        Some((node.parse_attr("idx")?, shown))
    };
    // Of several levels of categories, the first is the finest.
    list.iter()
        .flat_map(Node::descendants)
        .rev()
        .filter_map(point)
        .collect()
}

/// The number of a list item. `auto_number` has a type such as `alphaLcParenR`.
fn item_number(auto_number: Node<'_, '_>, earlier_items: i64) -> String {
    let kind = auto_number.attr("type").unwrap_or("");
    let styles = [
        ("alphaLc", "a"),
        ("alphaUc", "A"),
        ("romanLc", "i"),
        ("romanUc", "I"),
        ("ea1", "chineseCounting"),
        ("circle", "decimalEnclosedCircle"),
    ];
    let style = styles
        .iter()
        .find(|(prefix, _)| kind.starts_with(prefix))
        .map_or("decimal", |(_, style)| style);
    let number = numerals::format_number(
        earlier_items.saturating_add(auto_number.parse_attr("startAt").unwrap_or(1)),
        style,
    );
    match kind {
        _ if kind.ends_with("ParenBoth") => format!("({number})"),
        _ if kind.ends_with("ParenR") => format!("{number})"),
        _ if kind.ends_with("Period") => format!("{number}."),
        _ => number,
    }
}
