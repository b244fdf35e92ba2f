//! Finds the page headers and footers that Word shows. A file keeps those that were switched off.

use std::collections::BTreeMap;

use roxmltree::Node;

use crate::document::package::{OpcRelationships, XmlNodeExt};

/// Returns the paths of the header and footer parts that are shown, headers first.
pub(super) fn shown_parts<'a>(
    document: Node<'_, '_>,
    settings: Node<'_, '_>,
    relationships: &'a OpcRelationships,
) -> Vec<&'a str> {
    let has_even_pages = settings.child_flag("evenAndOddHeaders") == Some(true);
    let is_current = |node: &Node<'_, '_>| {
        node.name() == "sectPr"
            && node
                .parent()
                .is_some_and(|parent| parent.name() != "sectPrChange")
    };

    // A section inherits the headers and footers of the previous one, unless it has its own.
    let mut inherited = BTreeMap::new();
    let mut shown = Vec::new();
    for section in document.descendants().filter(is_current) {
        for (is_footer, name) in [(false, "headerReference"), (true, "footerReference")] {
            for reference in section.children_named(name) {
                let page_type = reference
                    .attr("type")
                    .filter(|page_type| matches!(*page_type, "first" | "even"));
                inherited.insert(
                    (is_footer, page_type),
                    relationships.target(reference, "id").ok(),
                );
            }
        }
        for (&(is_footer, page_type), path) in &inherited {
            let is_shown = match page_type {
                Some("first") => section.child_flag("titlePg") == Some(true),
                Some(_) => has_even_pages,
                None => true,
            };
            shown.extend(path.filter(|_| is_shown).map(|path| (is_footer, path)));
        }
    }
    shown.sort_unstable();
    shown.dedup();
    shown.into_iter().map(|(_, path)| path).collect()
}
