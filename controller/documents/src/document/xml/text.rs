//! Reads the parts of XML that are written for people: mixed content, and tables like those of HTML.

use quick_xml::escape::escape;
use roxmltree::Node;

use super::content_attributes;
use crate::document::package::XmlNodeExt;
use crate::document::script::ScriptPosition;

/// Whether an element has text outside of its children.
pub(super) fn has_direct_text(node: Node<'_, '_>) -> bool {
    let mut texts = node
        .children()
        .filter(Node::is_text)
        .filter_map(|child| child.text());
    texts.any(|text| !text.trim().is_empty())
}

/// All the text in an element, on one line. An unknown element keeps its name, so no two values run together.
pub(super) fn of_element(node: Node<'_, '_>) -> String {
    let mut line = String::new();
    for child in node.children() {
        if child.is_text() {
            line += child.text().unwrap_or("");
        } else if child.is_element() {
            write_element(child, &mut line);
        }
    }
    line.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
}

pub(super) fn of_attributes(node: Node<'_, '_>) -> String {
    let fields = content_attributes(node)
        .map(|attribute| format!("{}: {}", attribute.name(), attribute.value()));
    fields.collect::<Vec<_>>().join("; ")
}

/// Whether an element is a table with nothing but rows of cells.
pub(super) fn is_table(node: Node<'_, '_>) -> bool {
    node.name() == "table" && has_only_cells(node) && node.first_descendant("td").is_some()
}

pub(super) fn table_as_html(node: Node<'_, '_>) -> String {
    let name = node.name();
    let [columns, rows] =
        ["colspan", "rowspan"].map(|span| node.parse_attr(span).unwrap_or(1_usize));
    let content = match name {
        "td" | "th" | "caption" => escape(of_element(node)).into_owned(),
        _ => node
            .children()
            .filter(Node::is_element)
            .map(table_as_html)
            .collect(),
    };
    format!("<{name} colspan={columns} rowspan={rows}>{content}</{name}>")
}

fn has_only_cells(node: Node<'_, '_>) -> bool {
    let fits = |child: Node<'_, '_>| match child.name() {
        "td" | "th" | "caption" => true,
        "thead" | "tbody" | "tfoot" | "tr" | "colgroup" | "col" => has_only_cells(child),
        _ => false,
    };
    !has_direct_text(node) && node.children().filter(Node::is_element).all(fits)
}

fn write_element(node: Node<'_, '_>, line: &mut String) {
    let text = of_element(node);
    match node.name() {
        "sup" | "superscript" => ScriptPosition::Superscript.write(&text, line),
        "sub" | "subscript" => ScriptPosition::Subscript.write(&text, line),
        "br" | "p" | "paragraph" => line.extend([" ", &text, " "]),
        "a" | "b" | "i" | "u" | "em" | "strong" | "span" | "bold" | "italic" | "emphasis"
        | "content"
            if !text.is_empty() && node.attr("revised").is_none() =>
        {
            let gap = |edge: Option<char>| {
                if edge.is_some_and(|c| c.is_ascii()) {
                    " "
                } else {
                    ""
                }
            };
            line.extend([gap(text.chars().next()), &text, gap(text.chars().last())]);
        }
        name => {
            let attributes_text = of_attributes(node);
            let between = if text.is_empty() || attributes_text.is_empty() {
                ""
            } else {
                "; "
            };
            line.extend([" (", name, ": ", &text, between, &attributes_text, ") "]);
        }
    }
}
