//! Reads the styles of cells: their fonts, fills and number formats.

use std::collections::BTreeMap;

use roxmltree::Node;

use super::list;
use crate::document::colour::Colour;
use crate::document::number_format::NumberFormat;
use crate::document::package::Xml;
use crate::document::script::{Look, Script};
use crate::document::symbols::SymbolFont;

pub(super) struct Styles {
    /// Each with the id of its number format.
    looks: Vec<(Look, u32)>,
    formats: BTreeMap<u32, NumberFormat>,
    plain: NumberFormat,
}

impl Styles {
    pub fn new(root: Node<'_, '_>, counts_from_1904: bool) -> Self {
        let fonts: Vec<_> = list(root, "fonts").map(font).collect();
        let fills: Vec<_> = list(root, "fills").map(fill).collect();
        let codes: BTreeMap<u32, _> = list(root, "numFmts")
            .filter_map(|format| Some((format.number("numFmtId")?, format.attr("formatCode")?)))
            .collect();

        let mut looks = Vec::new();
        let mut formats = BTreeMap::new();
        for node in list(root, "cellXfs") {
            let font = fonts.get(node.number::<usize>("fontId").unwrap_or(0));
            let fill = fills.get(node.number::<usize>("fillId").unwrap_or(0));
            let look = Look {
                background: fill.copied().unwrap_or(Colour::WHITE),
                ..font.copied().unwrap_or_default()
            };
            let id = node.number("numFmtId").unwrap_or(0);
            looks.push((look, id));
            formats.entry(id).or_insert_with(|| {
                let code = codes.get(&id).copied().unwrap_or_else(|| built_in(id));
                NumberFormat::new(code, counts_from_1904)
            });
        }
        Self {
            looks,
            formats,
            plain: NumberFormat::default(),
        }
    }

    pub fn get(&self, index: usize) -> (Look, &NumberFormat) {
        match self.looks.get(index) {
            Some((look, id)) => (*look, &self.formats[id]),
            None => (Look::default(), &self.plain),
        }
    }
}

/// Dates whose form depends on the reader's country are written in the ISO form.
fn built_in(id: u32) -> &'static str {
    match id {
        0 => "",
        14 | 27..=31 | 36 | 50..=54 | 57 | 58 => "yyyy-mm-dd",
        22 => "yyyy-mm-dd hh:mm",
        32..=35 | 55 | 56 => "hh:mm:ss",
        // Their currency depends on it too.
        5 | 6 | 41 | 42 => "#,##0",
        7 | 8 | 43 | 44 => "#,##0.00",
        _ => ssfmt::format_code_from_id(id).unwrap_or(""),
    }
}

pub(super) fn font(node: Node<'_, '_>) -> Look {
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
