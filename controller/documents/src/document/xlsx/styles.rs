//! Reads the styles of cells: their fonts, fills and number formats.

use std::collections::BTreeMap;

use roxmltree::Node;

use super::list_items;
use crate::document::colour::Colour;
use crate::document::number_format::CellNumberFormat;
use crate::document::package::XmlNodeExt;
use crate::document::script::{RunFormatting, ScriptPosition};
use crate::document::symbols::SymbolFont;

pub(super) struct XlsxStyles {
    /// The entries of `cellXfs`.
    cell_styles: Vec<XlsxCellStyle>,
    number_formats: BTreeMap<u32, CellNumberFormat>,
    general_format: CellNumberFormat,
}

struct XlsxCellStyle {
    formatting: RunFormatting,
    number_format_id: u32,
}

impl XlsxStyles {
    pub fn new(root: Node<'_, '_>, counts_from_1904: bool) -> Self {
        let fonts: Vec<_> = list_items(root, "fonts").map(parse_font).collect();
        let fills: Vec<_> = list_items(root, "fills").map(parse_fill).collect();
        let codes: BTreeMap<u32, _> = list_items(root, "numFmts")
            .filter_map(|format| Some((format.parse_attr("numFmtId")?, format.attr("formatCode")?)))
            .collect();

        let mut cell_styles = Vec::new();
        let mut number_formats = BTreeMap::new();
        for node in list_items(root, "cellXfs") {
            let font = fonts.get(node.parse_attr::<usize>("fontId").unwrap_or(0));
            let fill = fills.get(node.parse_attr::<usize>("fillId").unwrap_or(0));
            let formatting = RunFormatting {
                background: fill.copied().unwrap_or(Colour::WHITE),
                ..font.copied().unwrap_or_default()
            };
            let id = node.parse_attr("numFmtId").unwrap_or(0);
            cell_styles.push(XlsxCellStyle {
                formatting,
                number_format_id: id,
            });
            number_formats.entry(id).or_insert_with(|| {
                let code = codes
                    .get(&id)
                    .copied()
                    .unwrap_or_else(|| built_in_format_code(id));
                CellNumberFormat::new(code, counts_from_1904)
            });
        }
        Self {
            cell_styles,
            number_formats,
            general_format: CellNumberFormat::default(),
        }
    }

    pub fn get(&self, index: usize) -> (RunFormatting, &CellNumberFormat) {
        match self.cell_styles.get(index) {
            Some(style) => (
                style.formatting,
                &self.number_formats[&style.number_format_id],
            ),
            None => (RunFormatting::default(), &self.general_format),
        }
    }
}

/// Returns the code of a built-in number format. Dates whose form depends on the locale are written in ISO form.
fn built_in_format_code(id: u32) -> &'static str {
    match id {
        0 => "",
        14 | 27..=31 | 36 | 50..=54 | 57 | 58 => "yyyy-mm-dd",
        22 => "yyyy-mm-dd hh:mm",
        32..=35 | 55 | 56 => "hh:mm:ss",
        // Their currency depends on the locale too.
        5 | 6 | 41 | 42 => "#,##0",
        7 | 8 | 43 | 44 => "#,##0.00",
        _ => ssfmt::format_code_from_id(id).unwrap_or(""),
    }
}

pub(super) fn parse_font(node: Node<'_, '_>) -> RunFormatting {
    RunFormatting {
        script: node
            .child_val("vertAlign")
            .map_or(ScriptPosition::Normal, ScriptPosition::from_name),
        symbol_font: node
            .child_val("name")
            .or(node.child_val("rFont"))
            .and_then(SymbolFont::from_name),
        is_struck: node.child_flag("strike") == Some(true),
        is_bold: node.child_flag("b") == Some(true),
        colour: node.child("color").map_or(Colour::Unknown, parse_colour),
        ..RunFormatting::default()
    }
}

fn parse_fill(node: Node<'_, '_>) -> Colour {
    match node
        .child("patternFill")
        .map(|fill| fill.attr("patternType"))
    {
        Some(None | Some("none")) => Colour::WHITE,
        Some(Some("solid")) => node
            .first_descendant("fgColor")
            .map_or(Colour::Other, parse_colour),
        _ => Colour::Other,
    }
}

fn parse_colour(node: Node<'_, '_>) -> Colour {
    match (node.attr("rgb"), node.attr("theme"), node.attr("indexed")) {
        _ if node
            .parse_attr::<f64>("tint")
            .is_some_and(|tint| tint != 0.0) =>
        {
            Colour::Other
        }
        // Excel ignores the opacity in the first two of eight digits.
        (Some(digits), ..) => {
            Colour::parse(digits.get(digits.len().saturating_sub(6)..).unwrap_or(""))
        }
        (_, Some("0"), _) | (.., Some("1" | "9")) => Colour::WHITE,
        (_, Some("1"), _) | (.., Some("0" | "8")) => Colour::BLACK,
        _ => Colour::Other,
    }
}
