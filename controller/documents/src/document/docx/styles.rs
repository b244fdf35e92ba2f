//! Resolves Word's styles, which build on each other, into the formatting of paragraphs and runs.

use std::collections::{HashMap, HashSet};

use roxmltree::Node;

use crate::document::colour::Colour;
use crate::document::package::XmlNodeExt;
use crate::document::script::{RunFormatting, ScriptPosition};
use crate::document::symbols::SymbolFont;

/// The size of text for which a document states none, in half points.
const DEFAULT_FONT_HALF_POINTS: u16 = 20;

pub(super) struct DocxStyles<'a> {
    by_id: HashMap<&'a str, Node<'a, 'a>>,
    /// The size of text without a style, in half points.
    pub default_font_size: u16,
}

#[derive(Default)]
pub(super) struct DocxParagraphStyle {
    pub id: String,
    pub formatting: RunFormatting,
    pub heading_level: Option<usize>,
    pub keeps_with_next: bool,
    /// The list that numbers it, and its level there.
    pub list_id: Option<u32>,
    pub list_level: Option<usize>,
}

impl<'a> DocxStyles<'a> {
    pub fn new(root: Node<'a, 'a>) -> Self {
        let is_normal = |style: &Node<'_, '_>| {
            style.is_set("default") && style.attr("type") == Some("paragraph")
        };
        let mut defaults = root
            .children_named("style")
            .filter(is_normal)
            .chain(root.child("docDefaults"));
        let size = defaults.find_map(|style| style.first_descendant("sz")?.parse_attr("val"));
        Self {
            by_id: root
                .children_named("style")
                .filter_map(|style| Some((style.attr("styleId")?, style)))
                .collect(),
            default_font_size: size.unwrap_or(DEFAULT_FONT_HALF_POINTS),
        }
    }

    pub fn resolve_paragraph(
        &self,
        properties: Option<Node<'_, '_>>,
        background: Colour,
    ) -> DocxParagraphStyle {
        let id = properties
            .and_then(|properties| properties.child_val("pStyle"))
            .unwrap_or("");
        let mut resolved = DocxParagraphStyle {
            id: id.to_owned(),
            heading_level: heading_level_of(id),
            formatting: RunFormatting {
                background,
                ..RunFormatting::default()
            },
            ..DocxParagraphStyle::default()
        };
        for style in self.inheritance_chain(id) {
            resolved.heading_level = style
                .child_val("name")
                .and_then(heading_level_of)
                .or(resolved.heading_level);
            resolved.formatting = apply_run_properties(resolved.formatting, style.child("rPr"));
            resolved.apply(style.child("pPr"));
        }
        resolved.apply(properties);
        resolved
    }

    pub fn resolve_run(
        &self,
        paragraph: RunFormatting,
        properties: Option<Node<'_, '_>>,
    ) -> RunFormatting {
        let id = properties
            .and_then(|properties| properties.child_val("rStyle"))
            .unwrap_or("");
        let styled = self
            .inheritance_chain(id)
            .map(|style| style.child("rPr"))
            .fold(paragraph, apply_run_properties);
        apply_run_properties(styled, properties)
    }

    /// What is behind a cell's text, unless that is the table's own background.
    pub fn cell_background(&self, cell: Node<'_, '_>) -> Option<Colour> {
        cell.child("tcPr").and_then(shading).or_else(|| {
            let table = cell.ancestors().find(|node| node.name() == "tbl")?;
            let properties = table.first_element_child()?;
            // A table's style may shade only some of its rows.
            let mut styles = self.inheritance_chain(properties.child_val("tblStyle").unwrap_or(""));
            let is_shaded = styles.any(|style| style.first_descendant("shd").is_some());
            is_shaded.then_some(Colour::Unknown).or(shading(properties))
        })
    }

    /// The conditional formatting of a table's style for a part such as `firstRow`, the strongest last.
    pub fn conditional_formats(&self, properties: Node<'_, '_>, part: &str) -> Vec<Node<'a, 'a>> {
        let styles = self.inheritance_chain(properties.child_val("tblStyle").unwrap_or(""));
        let rules = styles.flat_map(|style| style.children_named("tblStylePr"));
        rules
            .filter(|rule| rule.attr("type") == Some(part))
            .collect()
    }

    /// A style's ancestors, then the style itself.
    fn inheritance_chain(&self, id: &str) -> impl Iterator<Item = Node<'a, 'a>> {
        let styles = std::iter::successors(self.by_id.get(id), |style| {
            self.by_id.get(style.child_val("basedOn")?)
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

impl DocxParagraphStyle {
    fn apply(&mut self, properties: Option<Node<'_, '_>>) {
        let Some(properties) = properties else { return };
        self.formatting.background = shading(properties).unwrap_or(self.formatting.background);
        self.keeps_with_next = properties
            .child_flag("keepNext")
            .unwrap_or(self.keeps_with_next);
        if let Some(level) = properties
            .child("outlineLvl")
            .and_then(|level| level.parse_attr::<usize>("val"))
        {
            // Level 9 is body text.
            self.heading_level = (level < 9).then(|| level + 1);
        }
        if let Some(numbering) = properties.child("numPr") {
            self.list_id = numbering
                .child("numId")
                .and_then(|id| id.parse_attr("val"))
                .or(self.list_id);
            self.list_level = numbering
                .child("ilvl")
                .and_then(|level| level.parse_attr("val"))
                .or(self.list_level);
        }
    }
}

/// Built-in styles have English names in every language of Word.
fn heading_level_of(name: &str) -> Option<usize> {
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
            .map(Colour::parse),
        Some(_) => Some(Colour::Other),
    }
}

pub(super) fn apply_run_properties(
    mut formatting: RunFormatting,
    properties: Option<Node<'_, '_>>,
) -> RunFormatting {
    let Some(properties) = properties else {
        return formatting;
    };
    formatting.is_bold = properties.child_flag("b").unwrap_or(formatting.is_bold);
    formatting.is_hidden = properties
        .child_flag("vanish")
        .unwrap_or(formatting.is_hidden);
    formatting.size = properties
        .child("sz")
        .and_then(|size| size.parse_attr("val"))
        .or(formatting.size);
    formatting.is_tiny = properties
        .child_val("sz")
        .map_or(formatting.is_tiny, |size| matches!(size, "1" | "2"));
    formatting.colour = properties
        .child_val("color")
        .map_or(formatting.colour, Colour::parse);
    let highlight = properties
        .child_val("highlight")
        .filter(|name| *name != "none");
    formatting.background = highlight
        .map(Colour::parse)
        .or(shading(properties))
        .unwrap_or(formatting.background);
    formatting.is_struck = properties
        .child_flag("strike")
        .max(properties.child_flag("dstrike"))
        .unwrap_or(formatting.is_struck);
    formatting.script = properties
        .child_val("vertAlign")
        .map_or(formatting.script, ScriptPosition::from_name);
    // Some authors raise text by hand. The unit is half a point.
    if let Some(position) = properties
        .child("position")
        .and_then(|position| position.parse_attr::<i32>("val"))
    {
        formatting.is_shifted_down = position < 0;
        if position >= 6 {
            formatting.script = ScriptPosition::Superscript;
        }
    }
    if let Some(font) = properties
        .child("rFonts")
        .and_then(|fonts| fonts.attr("ascii").or(fonts.attr("hAnsi")))
    {
        formatting.symbol_font = SymbolFont::from_name(font);
    }
    formatting
}
