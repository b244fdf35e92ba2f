//! Reads the text of a cell, parts of which may have their own font.

use roxmltree::Node;

use super::styles;
use crate::document::package::XmlNodeExt;
use crate::document::script::RunFormatting;
use crate::document::warnings::WarningCollector;

/// A shared or inline string. A workbook may have millions, most of them plain.
pub(super) enum XlsxCellText {
    Plain(Box<str>),
    Rich(Box<[(Option<RunFormatting>, String)]>),
}

impl XlsxCellText {
    pub fn parse(node: Node<'_, '_>) -> Self {
        let content = |node: Node<'_, '_>| {
            unescape(node.child("t").and_then(|text| text.text()).unwrap_or(""))
        };
        if node.child("r").is_none() {
            return Self::Plain(content(node).into());
        }
        let runs = std::iter::once(node).chain(node.children_named("r"));
        Self::Rich(
            runs.map(|run| (run.child("rPr").map(styles::parse_font), content(run)))
                .collect(),
        )
    }

    /// Appends the text as it is shown in a cell with this formatting.
    pub fn write(
        &self,
        cell_formatting: RunFormatting,
        line: &mut String,
        warnings: &mut WarningCollector,
    ) {
        match self {
            Self::Plain(text) => cell_formatting.write(text, line, warnings),
            Self::Rich(runs) => {
                for (run_formatting, text) in runs.iter().filter(|(_, text)| !text.is_empty()) {
                    let formatting = RunFormatting {
                        is_hidden: cell_formatting.is_hidden,
                        background: cell_formatting.background,
                        ..run_formatting.unwrap_or(cell_formatting)
                    };
                    formatting.write(text, line, warnings);
                }
            }
        }
    }

    /// Whether all of the text is bold in a cell with this formatting.
    pub fn is_bold(&self, cell_formatting: RunFormatting) -> bool {
        match self {
            Self::Plain(_) => cell_formatting.is_bold,
            Self::Rich(runs) => runs.iter().all(|(run_formatting, text)| {
                run_formatting.unwrap_or(cell_formatting).is_bold || text.trim().is_empty()
            }),
        }
    }
}

/// Excel writes control characters like `_x000D_`.
pub(super) fn unescape(mut text: &str) -> String {
    let mut plain = String::new();
    while let Some((before, after)) = text.split_once("_x") {
        plain += before;
        let digits = after.get(..5).and_then(|code| code.strip_suffix('_'));
        let escaped =
            digits.and_then(|digits| char::from_u32(u32::from_str_radix(digits, 16).ok()?));
        plain += &escaped.map_or("_x".to_owned(), String::from);
        text = if escaped.is_some() {
            &after[5..]
        } else {
            after
        };
    }
    plain + text
}
