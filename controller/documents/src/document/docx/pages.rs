//! Finds the page headers and footers that Word shows. A file keeps those that were switched off.

use std::collections::BTreeMap;

use roxmltree::Node;

use crate::document::package::{Links, Xml};

/// Returns their paths, headers first.
pub(super) fn margins<'a>(
    document: Node<'_, '_>,
    settings: Node<'_, '_>,
    links: &'a Links,
) -> Vec<&'a str> {
    let has_even_pages = settings.flag("evenAndOddHeaders") == Some(true);
    let is_current = |node: &Node<'_, '_>| {
        node.name() == "sectPr"
            && node
                .parent()
                .is_some_and(|parent| parent.name() != "sectPrChange")
    };

    // A section keeps those of the previous one, unless it has its own.
    let mut inherited = BTreeMap::new();
    let mut shown = Vec::new();
    for section in document.descendants().filter(is_current) {
        for (is_footer, name) in [(false, "headerReference"), (true, "footerReference")] {
            for reference in section.all(name) {
                let pages = reference
                    .attr("type")
                    .filter(|pages| matches!(*pages, "first" | "even"));
                inherited.insert((is_footer, pages), links.target(reference, "id").ok());
            }
        }
        for (&(is_footer, pages), path) in &inherited {
            let is_shown = match pages {
                Some("first") => section.flag("titlePg") == Some(true),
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
