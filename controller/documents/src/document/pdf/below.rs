//! Finds the captions that stand below their tables, also across page breaks.

use std::collections::HashMap;

use super::caption;
use super::caption::sides::{self, Kind, Side};
use super::story::{MARGIN, Page, Part, Place, Role, is_page_note};

/// Keeps those captions, and doubtful ones, from heading the next table.
pub(super) fn mark(pages: &mut [Page]) {
    let (mut places, mut kinds) = (Vec::new(), Vec::new());
    for (at, page) in pages.iter().enumerate() {
        for index in 0..page.parts.len() {
            let kind = kind(page, index);
            let is_new_page = places.last().is_some_and(|(last, _)| *last < at);
            let may_continue = is_new_page && kind == Kind::Table && kinds.last() == Some(&kind);
            if kind != Kind::Skipped && !may_continue {
                places.push((at, index));
                kinds.push(kind);
            }
        }
    }
    for (member, side) in sides::decide(&kinds) {
        let (at, index) = places[member];
        pages[at].parts[index].role = Role::Below {
            is_sure: side != Side::Unknown,
        };
    }
}

/// The sure captions, by the place at which their table begins.
pub(super) fn by_table(pages: &[Page], continued: &[Place]) -> HashMap<Place, String> {
    let mut captions = HashMap::new();
    let mut table = None;
    for (at, page) in pages.iter().enumerate() {
        for (index, Part { piece, role, .. }) in page.parts.iter().enumerate() {
            if piece.table.is_some() && continued.binary_search(&(at, index)).is_err() {
                table = Some((at, index));
            } else if matches!(role, Role::Below { is_sure: true }) {
                captions.extend(table.map(|place| (place, piece.text.clone())));
            }
        }
    }
    captions
}

fn kind(page: &Page, index: usize) -> Kind {
    let Part { piece, role, .. } = &page.parts[index];
    if piece.table.is_some() {
        return Kind::Table;
    }
    let is_in_margin = page.is_in_margin(piece, MARGIN) && !caption::is_title(&piece.text);
    if *role == Role::Aside || is_in_margin || is_page_note(&piece.text) {
        return Kind::Skipped;
    }
    let is_body = |part: &&Part| part.role != Role::Aside;
    let above = page.parts[..index]
        .iter()
        .rfind(is_body)
        .map(|part| &part.piece);
    let below = page.parts[index + 1..].iter().find(is_body);
    let gap_below = below.map_or(f64::MAX, |next| next.piece.area.y0 - piece.area.y1);
    let is_apart = above.is_none_or(|above| {
        let gap = piece.area.y0 - above.area.y1;
        gap > (4.0 * piece.size).min(gap_below.abs() + piece.size)
    });
    let is_larger = above.is_some_and(|above| piece.size > 1.25 * above.size);
    caption::kind(&piece.text, piece.is_bold && !is_larger, is_apart)
}
