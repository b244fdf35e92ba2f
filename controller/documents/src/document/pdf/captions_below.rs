//! Finds the captions that stand below their tables, also across page breaks.

use std::collections::HashMap;

use super::caption;
use super::caption::sides::{self, CaptionMatchingRole, CaptionSide};
use super::page_flow::{
    HEADER_FOOTER_MARGIN_SHARE, PageElementRole, PageLayout, PdfPageElement, ReadingOrderPosition,
    is_pagination_note,
};

/// Marks those captions, and doubtful ones, so that they do not become the heading of the next table.
pub(super) fn mark(pages: &mut [PageLayout]) {
    let mut positions: Vec<ReadingOrderPosition> = Vec::new();
    let mut roles = Vec::new();
    for (page_index, page) in pages.iter().enumerate() {
        for index in 0..page.elements.len() {
            let role = captioning_role(page, index);
            let is_new_page = positions
                .last()
                .is_some_and(|last| last.page_index < page_index);
            let may_continue =
                is_new_page && role == CaptionMatchingRole::Table && roles.last() == Some(&role);
            if role != CaptionMatchingRole::Skipped && !may_continue {
                positions.push(ReadingOrderPosition { page_index, index });
                roles.push(role);
            }
        }
    }
    for (member, side) in sides::decide_sides(&roles) {
        let ReadingOrderPosition { page_index, index } = positions[member];
        pages[page_index].elements[index].role = PageElementRole::CaptionBelow {
            is_certain: side != CaptionSide::Unknown,
        };
    }
}

/// The certain captions, by the position at which their table begins.
pub(super) fn by_table(
    pages: &[PageLayout],
    continued: &[ReadingOrderPosition],
) -> HashMap<ReadingOrderPosition, String> {
    let mut captions = HashMap::new();
    let mut table = None;
    for (page_index, page) in pages.iter().enumerate() {
        for (index, PdfPageElement { piece, role, .. }) in page.elements.iter().enumerate() {
            let position = ReadingOrderPosition { page_index, index };
            if piece.table.is_some() && continued.binary_search(&position).is_err() {
                table = Some(position);
            } else if matches!(role, PageElementRole::CaptionBelow { is_certain: true }) {
                captions.extend(table.map(|start| (start, piece.text.clone())));
            }
        }
    }
    captions
}

fn captioning_role(page: &PageLayout, index: usize) -> CaptionMatchingRole {
    let PdfPageElement { piece, role, .. } = &page.elements[index];
    if piece.table.is_some() {
        return CaptionMatchingRole::Table;
    }
    let is_in_margin = page.is_in_margin(piece, HEADER_FOOTER_MARGIN_SHARE)
        && !caption::is_table_caption(&piece.text);
    if *role == PageElementRole::Artifact || is_in_margin || is_pagination_note(&piece.text) {
        return CaptionMatchingRole::Skipped;
    }
    let is_body = |element: &&PdfPageElement| element.role != PageElementRole::Artifact;
    let above = page.elements[..index]
        .iter()
        .rfind(is_body)
        .map(|element| &element.piece);
    let below = page.elements[index + 1..].iter().find(is_body);
    let gap_below = below.map_or(f64::MAX, |next| next.piece.area.y0 - piece.area.y1);
    let is_apart = above.is_none_or(|above| {
        let gap = piece.area.y0 - above.area.y1;
        gap > (4.0 * piece.size).min(gap_below.abs() + piece.size)
    });
    let is_larger = above.is_some_and(|above| piece.size > 1.25 * above.size);
    caption::classify(&piece.text, piece.is_bold && !is_larger, is_apart)
}
