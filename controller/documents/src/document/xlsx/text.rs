//! Reads the text of a cell, parts of which may have their own font.

use roxmltree::Node;

use super::styles;
use crate::document::gaps::Gaps;
use crate::document::package::Xml;
use crate::document::script::Look;

/// A workbook may have millions, most of them plain.
pub(super) enum Text {
    Plain(Box<str>),
    Rich(Box<[(Option<Look>, String)]>),
}

impl Text {
    pub fn of(node: Node<'_, '_>) -> Self {
        let content = |node: Node<'_, '_>| {
            unescape(node.child("t").and_then(|text| text.text()).unwrap_or(""))
        };
        if node.child("r").is_none() {
            return Self::Plain(content(node).into());
        }
        let runs = std::iter::once(node).chain(node.all("r"));
        Self::Rich(
            runs.map(|run| (run.child("rPr").map(styles::font), content(run)))
                .collect(),
        )
    }

    /// Appends it as it is shown in a cell with this look.
    pub fn write(&self, cell: Look, line: &mut String, gaps: &mut Gaps) {
        match self {
            Self::Plain(text) => cell.write(text, line, gaps),
            Self::Rich(runs) => {
                for (own, text) in runs.iter().filter(|(_, text)| !text.is_empty()) {
                    let look = Look {
                        is_hidden: cell.is_hidden,
                        background: cell.background,
                        ..own.unwrap_or(cell)
                    };
                    look.write(text, line, gaps);
                }
            }
        }
    }

    /// Whether all of it is bold in a cell with this look.
    pub fn is_bold(&self, cell: Look) -> bool {
        match self {
            Self::Plain(_) => cell.is_bold,
            Self::Rich(runs) => runs
                .iter()
                .all(|(own, text)| own.unwrap_or(cell).is_bold || text.trim().is_empty()),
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
