//! Reads DrawingML: the shapes, tables, charts and diagrams of slides, which Word and Excel also embed.

mod order;
pub(super) mod pictures;

use std::collections::BTreeMap;

use roxmltree::Node;

use super::caption;
use super::colour::Colour;
use super::gaps::{Gap, Gaps};
use super::outline::{Block, flatten};
use super::package::{Links, Package, Xml, parse};
use super::script::{Look, Script};
use super::symbols::{self, SymbolFont};
use super::table::{self, Cell, Row, Writer};
use super::{Error, equation, number_format, numerals};

/// The two styles of PowerPoint's tables that do not set off a first row.
const PLAIN_TABLE_STYLES: [&str; 2] = [
    "{2D5ABB26-0587-4C30-8999-92F81FD0307C}",
    "{5940675A-B579-460E-94D1-54222C63F5DA}",
];

/// The drawings of one part.
pub(super) struct Drawings<'a, 'file> {
    pub package: &'a Package<'file>,
    pub links: &'a Links,
    /// A slide's layout and master.
    pub layouts: &'a [Node<'a, 'a>],
    pub gaps: &'a mut Gaps,
}

/// The child elements. Of content that is there in several forms, only the first form.
pub(super) fn children<'a, 'x>(parent: Node<'a, 'x>) -> impl Iterator<Item = Node<'a, 'x>> {
    let count = if parent.name() == "AlternateContent" {
        1
    } else {
        usize::MAX
    };
    parent.children().filter(Node::is_element).take(count)
}

/// Reads a whole part, such as a slide's notes.
pub(super) fn part(
    package: &Package<'_>,
    path: &str,
    gaps: &mut Gaps,
    blocks: &mut Vec<Block>,
) -> Result<(), Error> {
    let links = &package.links(path)?;
    Drawings {
        package,
        links,
        layouts: &[],
        gaps,
    }
    .read(parse(&package.part(path)?)?.root_element(), blocks)
}

impl Drawings<'_, '_> {
    pub fn read(&mut self, node: Node<'_, '_>, blocks: &mut Vec<Block>) -> Result<(), Error> {
        let properties = node
            .first_element_child()
            .filter(|first| first.name().starts_with("nv"));
        let role = properties.and_then(|properties| properties.below("ph")?.attr("type"));
        let is_hidden = properties
            .and_then(|properties| properties.child("cNvPr"))
            .is_some_and(|shape| shape.is_set("hidden"));
        match (node.name(), role) {
            _ if is_hidden || matches!(node.attr("show"), Some("0" | "false")) => {
                for text in node.descendants().filter(|node| node.name() == "t") {
                    self.gaps.omit(Gap::Hidden, text.text().unwrap_or(""));
                }
            }
            (_, Some("sldNum")) => {}
            ("sp", Some("title" | "ctrTitle")) => {
                blocks.insert(0, Block::Heading(1, flatten(&self.paragraphs(node))))
            }
            ("txBody", _) => blocks.extend(self.paragraphs(node)),
            ("tbl", _) => self.table(node, blocks)?,
            ("oleObj", _) => self.gaps.add(Gap::Objects, 1),
            ("pic", _) => self
                .gaps
                .add(Gap::Pictures, pictures::may_hold_text(node).into()),
            ("spTree" | "grpSp", _) => {
                for shape in order::sorted(node, self.layouts) {
                    self.read(shape, blocks)?;
                }
            }
            ("chart", _) => {
                let xml = self.package.part(self.links.target(node, "id")?)?;
                self.chart(parse(&xml)?.root_element(), blocks);
            }
            ("relIds", _) => {
                let xml = self.package.part(self.links.target(node, "dm")?)?;
                blocks.extend(self.paragraphs(parse(&xml)?.root_element()));
            }
            _ => children(node).try_for_each(|child| self.read(child, blocks))?,
        }
        Ok(())
    }

    fn paragraphs(&mut self, body: Node<'_, '_>) -> Vec<Block> {
        let mut blocks = Vec::new();
        // How many numbered items each level has had in a row.
        let mut counts = Vec::new();
        for paragraph in body.descendants().filter(|node| node.name() == "p") {
            let mut line = String::new();
            self.inline(paragraph, &mut line);
            if paragraph.below("t").is_none() {
                continue;
            }
            let properties = paragraph.child("pPr").unwrap_or(paragraph);
            let level = usize::from(properties.number::<u8>("lvl").unwrap_or(0));
            counts.resize(level + 1, 0);
            if let Some(rule) = properties.child("buAutoNum") {
                line = format!("{} {line}", item_number(rule, counts[level]));
                counts[level] += 1;
            } else {
                counts[level] = 0;
            }
            blocks.push(Block::Text(line));
        }
        blocks
    }

    fn inline(&mut self, parent: Node<'_, '_>, line: &mut String) {
        for node in children(parent) {
            match node.name() {
                "fld" if node.attr("type") == Some("slidenum") => {}
                "br" => line.push('\n'),
                "oMath" => line.extend([" ", &equation::office(node), " "]),
                "t" => self.run(
                    node.text().unwrap_or(""),
                    parent.child("rPr").unwrap_or(parent),
                    line,
                ),
                _ => self.inline(node, line),
            }
        }
    }

    fn run(&mut self, text: &str, properties: Node<'_, '_>, line: &mut String) {
        let font = |kind| SymbolFont::named(properties.child(kind)?.attr("typeface")?);
        let colour = fill(properties).unwrap_or_default();
        let look = Look {
            colour,
            background: match colour {
                Colour::Rgb(_) => background(properties),
                _ => Colour::Unknown,
            },
            is_tiny: properties
                .number::<u32>("sz")
                .is_some_and(|size| size <= 100),
            script: match properties
                .attr("baseline")
                .and_then(|shift| shift.trim_end_matches('%').parse().ok())
            {
                Some(1..) => Script::Raised,
                Some(..=-1) => Script::Lowered,
                _ => Script::Normal,
            },
            font: font("latin"),
            is_struck: matches!(properties.attr("strike"), Some("sngStrike" | "dblStrike")),
            ..Look::default()
        };
        // The font `sym` is only for the private codes within a run.
        let symbol_font = font("sym");
        for c in text.chars() {
            let font = symbol_font.filter(|_| symbols::is_private(c)).or(look.font);
            Look { font, ..look }.write(c.encode_utf8(&mut [0; 4]), line, self.gaps);
        }
    }

    fn table(&mut self, node: Node<'_, '_>, blocks: &mut Vec<Block>) -> Result<(), Error> {
        let properties = node.child("tblPr").unwrap_or(node);
        let style = properties.child("tableStyleId").and_then(|id| id.text());
        let is_styled = |part| {
            properties.is_set(part) && style.is_some_and(|id| !PLAIN_TABLE_STYLES.contains(&id))
        };
        // Below a table without a title, a caption may be that table's.
        let mut above = blocks.iter().rev().filter(|block| {
            !matches!(block, Block::Text(text) if text.trim().is_empty() || table::is_note(text))
        });
        let mut writer = match (above.next(), above.next()) {
            (Some(Block::Text(text)), Some(Block::Record(..))) if caption::is_title(text) => {
                Writer::default()
            }
            _ => Writer::below_titles(blocks, false),
        };
        writer.expects_head = properties.is_set("firstRow");

        let mut above = Row::default();
        for (index, row) in node.all("tr").enumerate() {
            let mut cells = Vec::new();
            for (column, node) in row
                .all("tc")
                .enumerate()
                .filter(|(_, cell)| !cell.is_set("hMerge"))
            {
                let mut cell = match above.at(column) {
                    Some(upper) if node.is_set("vMerge") => upper.clone(),
                    _ => self.cell(node, column),
                };
                cell.is_bold |=
                    (index == 0 && is_styled("firstRow")) || (column == 0 && is_styled("firstCol"));
                cells.push(cell);
            }
            above = Row::new(cells);
            writer.push(above.clone(), blocks, self.gaps)?;
        }
        writer.finish(blocks, self.gaps).map(drop)
    }

    fn cell(&mut self, node: Node<'_, '_>, column: usize) -> Cell {
        let texts = node.descendants().filter(|text| text.name() == "t");
        let mut runs = texts.filter_map(|text| text.parent());
        let text = flatten(&self.paragraphs(node));
        Cell {
            is_bold: runs.all(|run| run.child("rPr").is_some_and(|look| look.is_set("b"))),
            is_shaded: node
                .child("tcPr")
                .and_then(fill)
                .is_some_and(|colour| colour != Colour::WHITE),
            ..Cell::new(column, node.number("gridSpan").unwrap_or(1), &text)
        }
    }

    /// A chart's titles, and the values that it keeps a copy of.
    fn chart(&mut self, chart: Node<'_, '_>, blocks: &mut Vec<Block>) {
        blocks.extend(self.paragraphs(chart));
        let before = blocks.len();
        for series in chart.descendants().filter(|node| node.name() == "ser") {
            let name = series
                .child("tx")
                .and_then(|name| name.below("v")?.text())
                .unwrap_or("");
            let categories = points(series.child("cat").or(series.child("xVal")));
            for (index, value) in points(series.child("val").or(series.child("yVal"))) {
                let category = categories.get(&index).map_or("", String::as_str);
                blocks.push(Block::Text(format!("{name} {category}: {value}")));
            }
        }
        self.gaps
            .add(Gap::Objects, usize::from(blocks.len() == before));
    }
}

/// The fill of a text's cell or shape. Without one, any shape of the slide or its master may be behind it.
fn background(text: Node<'_, '_>) -> Colour {
    let shape = text
        .ancestors()
        .find(|node| matches!(node.name(), "tc" | "sp"));
    let own = shape.and_then(|shape| fill(shape.child("tcPr").or(shape.child("spPr"))?));
    // `bg1` is white in most themes, but not in all.
    own.filter(|colour| *colour != Colour::WHITE)
        .unwrap_or_default()
}

fn fill(properties: Node<'_, '_>) -> Option<Colour> {
    let colour = properties.child("solidFill")?.first_element_child()?;
    Some(match colour.attr("val")? {
        // It is darkened or translucent.
        _ if colour.first_element_child().is_some() => Colour::Other,
        "bg1" | "lt1" => Colour::WHITE,
        name => Colour::named(name),
    })
}

fn points(list: Option<Node<'_, '_>>) -> BTreeMap<usize, String> {
    let format = list.and_then(|list| list.below("formatCode")?.text());
    let point = |node: Node<'_, '_>| {
        let text = node.child("v")?.text()?;
        let shown = format.map_or(text.to_owned(), |format| number_format::show(text, format));
        Some((node.number("idx")?, shown))
    };
    // Of several levels of categories, the first is the finest.
    list.iter()
        .flat_map(Node::descendants)
        .rev()
        .filter_map(point)
        .collect()
}

/// A rule has a type such as `alphaLcParenR`.
fn item_number(rule: Node<'_, '_>, earlier: i64) -> String {
    let kind = rule.attr("type").unwrap_or("");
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
    let number = numerals::write(
        earlier.saturating_add(rule.number("startAt").unwrap_or(1)),
        style,
    );
    match kind {
        _ if kind.ends_with("ParenBoth") => format!("({number})"),
        _ if kind.ends_with("ParenR") => format!("{number})"),
        _ if kind.ends_with("Period") => format!("{number}."),
        _ => number,
    }
}
