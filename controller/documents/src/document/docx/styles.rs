//! Resolves Word's styles, which build on each other, into the formatting of paragraphs and runs.

use std::collections::{HashMap, HashSet};

use roxmltree::Node;

use crate::document::colour::Colour;
use crate::document::package::Xml;
use crate::document::script::{Look, Script};
use crate::document::symbols::SymbolFont;

/// The size of text for which a document states none, in half points.
const DEFAULT_SIZE: u16 = 20;

pub(super) struct Styles<'a> {
    by_id: HashMap<&'a str, Node<'a, 'a>>,
    /// The size of text without a style, in half points.
    pub size: u16,
}

#[derive(Default)]
pub(super) struct ParagraphStyle {
    pub id: String,
    pub look: Look,
    pub heading: Option<usize>,
    pub keeps_with_next: bool,
    /// The list that numbers it, and its level there.
    pub list: Option<u32>,
    pub level: Option<usize>,
}

impl<'a> Styles<'a> {
    pub fn new(root: Node<'a, 'a>) -> Self {
        let is_normal = |style: &Node<'_, '_>| {
            style.is_set("default") && style.attr("type") == Some("paragraph")
        };
        let mut defaults = root
            .all("style")
            .filter(is_normal)
            .chain(root.child("docDefaults"));
        let size = defaults.find_map(|style| style.below("sz")?.number("val"));
        Self {
            by_id: root
                .all("style")
                .filter_map(|style| Some((style.attr("styleId")?, style)))
                .collect(),
            size: size.unwrap_or(DEFAULT_SIZE),
        }
    }

    pub fn paragraph(
        &self,
        properties: Option<Node<'_, '_>>,
        background: Colour,
    ) -> ParagraphStyle {
        let id = properties
            .and_then(|properties| properties.value("pStyle"))
            .unwrap_or("");
        let mut resolved = ParagraphStyle {
            id: id.to_owned(),
            heading: heading(id),
            look: Look {
                background,
                ..Look::default()
            },
            ..ParagraphStyle::default()
        };
        for style in self.lineage(id) {
            resolved.heading = style.value("name").and_then(heading).or(resolved.heading);
            resolved.look = with(resolved.look, style.child("rPr"));
            resolved.apply(style.child("pPr"));
        }
        resolved.apply(properties);
        resolved
    }

    pub fn run(&self, paragraph: Look, properties: Option<Node<'_, '_>>) -> Look {
        let id = properties
            .and_then(|properties| properties.value("rStyle"))
            .unwrap_or("");
        let styled = self
            .lineage(id)
            .map(|style| style.child("rPr"))
            .fold(paragraph, with);
        with(styled, properties)
    }

    /// What is behind a cell's text, unless that is the table's own background.
    pub fn cell(&self, cell: Node<'_, '_>) -> Option<Colour> {
        cell.child("tcPr").and_then(shading).or_else(|| {
            let table = cell.ancestors().find(|node| node.name() == "tbl")?;
            let properties = table.first_element_child()?;
            // A table's style may shade only some of its rows.
            let mut styles = self.lineage(properties.value("tblStyle").unwrap_or(""));
            let is_shaded = styles.any(|style| style.below("shd").is_some());
            is_shaded.then_some(Colour::Unknown).or(shading(properties))
        })
    }

    /// The rules of a table's style for a part such as `firstRow`, the strongest last.
    pub fn table_part(&self, properties: Node<'_, '_>, part: &str) -> Vec<Node<'a, 'a>> {
        let styles = self.lineage(properties.value("tblStyle").unwrap_or(""));
        let rules = styles.flat_map(|style| style.all("tblStylePr"));
        rules
            .filter(|rule| rule.attr("type") == Some(part))
            .collect()
    }

    /// A style's ancestors, then the style itself.
    fn lineage(&self, id: &str) -> impl Iterator<Item = Node<'a, 'a>> {
        let styles = std::iter::successors(self.by_id.get(id), |style| {
            self.by_id.get(style.value("basedOn")?)
        });
        // Styles may be based on each other in a cycle.
        let mut seen = HashSet::new();
        styles
            .take_while(|style| seen.insert(style.id()))
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .rev()
    }
}

impl ParagraphStyle {
    fn apply(&mut self, properties: Option<Node<'_, '_>>) {
        let Some(properties) = properties else { return };
        self.look.background = shading(properties).unwrap_or(self.look.background);
        self.keeps_with_next = properties.flag("keepNext").unwrap_or(self.keeps_with_next);
        if let Some(level) = properties
            .child("outlineLvl")
            .and_then(|level| level.number::<usize>("val"))
        {
            // Level 9 is body text.
            self.heading = (level < 9).then(|| level + 1);
        }
        if let Some(numbering) = properties.child("numPr") {
            self.list = numbering
                .child("numId")
                .and_then(|id| id.number("val"))
                .or(self.list);
            self.level = numbering
                .child("ilvl")
                .and_then(|level| level.number("val"))
                .or(self.level);
        }
    }
}

/// Built-in styles have English names in every language of Word.
fn heading(name: &str) -> Option<usize> {
    name.to_ascii_lowercase()
        .strip_prefix("heading")?
        .trim()
        .parse()
        .ok()
}

pub(super) fn shading(properties: Node<'_, '_>) -> Option<Colour> {
    let shading = properties.child("shd")?;
    match shading.attr("val") {
        Some("nil") => None,
        Some("clear") | None => shading
            .attr("fill")
            .filter(|fill| *fill != "auto")
            .map(Colour::named),
        Some(_) => Some(Colour::Other),
    }
}

pub(super) fn with(mut look: Look, properties: Option<Node<'_, '_>>) -> Look {
    let Some(properties) = properties else {
        return look;
    };
    look.is_bold = properties.flag("b").unwrap_or(look.is_bold);
    look.is_hidden = properties.flag("vanish").unwrap_or(look.is_hidden);
    look.size = properties
        .child("sz")
        .and_then(|size| size.number("val"))
        .or(look.size);
    look.is_tiny = properties
        .value("sz")
        .map_or(look.is_tiny, |size| matches!(size, "1" | "2"));
    look.colour = properties.value("color").map_or(look.colour, Colour::named);
    let highlight = properties.value("highlight").filter(|name| *name != "none");
    look.background = highlight
        .map(Colour::named)
        .or(shading(properties))
        .unwrap_or(look.background);
    look.is_struck = properties
        .flag("strike")
        .max(properties.flag("dstrike"))
        .unwrap_or(look.is_struck);
    look.script = properties
        .value("vertAlign")
        .map_or(look.script, Script::named);
    // Some authors raise text by hand. The unit is half a point.
    if let Some(position) = properties
        .child("position")
        .and_then(|position| position.number::<i32>("val"))
    {
        look.is_sunk = position < 0;
        if position >= 6 {
            look.script = Script::Raised;
        }
    }
    if let Some(font) = properties
        .child("rFonts")
        .and_then(|fonts| fonts.attr("ascii").or(fonts.attr("hAnsi")))
    {
        look.font = SymbolFont::named(font);
    }
    look
}
