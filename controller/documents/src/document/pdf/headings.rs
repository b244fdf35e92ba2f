//! Finds the headings of a PDF, with the help of its bookmarks.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};

use hayro_interpret::hayro_syntax::Pdf;
use hayro_interpret::hayro_syntax::object::{Array, Dict, ObjectIdentifier};

use super::page_flow::{PageElementRole, PageLayout, PdfPageElement};
use super::spans::{self, LayoutPiece};
use super::{caption, forms};
use crate::document::headings::{
    HeadingCandidateContext, HeadingStyle, ParagraphFontSample, has_number,
};
use crate::document::outline::MAX_HEADING_TEXT_CHARS;

/// The most bookmarks that are kept with the same letters and page.
const MAX_BOOKMARKS_PER_TITLE: usize = 256;

/// The bookmarks (outline items) in their order, keyed by the letters of their title and, if the destination is
/// explicit, the index of their page.
#[derive(Default)]
pub(super) struct BookmarkIndex(HashMap<(String, Option<usize>), Vec<PdfBookmark>>);

struct PdfBookmark {
    number: String,
    level: usize,
    is_matched: Cell<bool>,
}

pub(super) fn mark_headings(pages: &mut [PageLayout], bookmarks: &BookmarkIndex) {
    let body = body_style(pages);
    let mut open_headings: Vec<HeadingStyle> = Vec::new();
    for (page_index, page) in pages.iter_mut().enumerate() {
        join_title_lines(&mut page.elements, &body);
        if page.stands_alone {
            open_headings.clear();
        }
        // What stands between a table and its title belongs to the title.
        let mut is_below_title = false;
        for index in 0..page.elements.len() {
            let element = &page.elements[index];
            is_below_title = element.piece.table.is_none()
                && (is_below_title || element.role == PageElementRole::Caption(1));
            // The title of a table may be as large as a heading, and then ends that heading's section.
            if element.role == PageElementRole::Caption(1) {
                let style = style_of(&element.piece);
                let peer = open_headings.iter().position(|outer| style.is_peer(outer));
                if let Some(peer) = peer.filter(|_| {
                    style.is_larger(&body) && !caption::is_table_caption(&element.piece.text)
                }) {
                    open_headings.truncate(peer);
                    page.elements[index].ends_heading = Some(peer + 1);
                }
                continue;
            }
            if !element.is_text() || is_below_title {
                continue;
            }
            let mut style = style_of(&element.piece);
            style.level = bookmarks.match_level(&element.piece.text, page_index);
            let is_half_sentence = element.is_cut && style.level.is_none();
            let neighbours = neighbours(&page.elements, index, &style);
            if !is_half_sentence && style.is_heading(&element.piece.text, &body, neighbours) {
                open_headings.truncate(style.depth(&open_headings));
                open_headings.push(style);
                page.elements[index].role = PageElementRole::Heading(open_headings.len());
            } else if let Some(peer) = open_headings
                .iter()
                .position(|outer| style.ends_section_of(outer, &element.piece.text))
            {
                open_headings.truncate(peer);
                page.elements[index].ends_heading = Some(peer + 1);
            }
        }
    }
}

impl BookmarkIndex {
    pub fn read(pdf: &Pdf) -> Self {
        let pages = pdf.pages().iter().enumerate();
        let pages: HashMap<_, _> = pages
            .filter_map(|(at, page)| Some((page.raw().obj_id()?, at)))
            .collect();
        let catalog = pdf.xref().get::<Dict<'_>>(pdf.xref().root_id());
        let root = catalog.and_then(|catalog| catalog.get::<Dict<'_>>("Outlines"));

        let mut bookmarks = Self::default();
        let mut visited = HashSet::new();
        let mut waiting = Vec::from_iter(root.map(|root| (root, 0)));
        while let Some((item, level)) = waiting.pop() {
            for (key, level) in [("Next", level), ("First", level + 1)] {
                // The links of a damaged file can form a cycle.
                if item.get_ref(key).is_some_and(|link| visited.insert(link)) {
                    waiting.extend(item.get::<Dict<'_>>(key).map(|linked| (linked, level)));
                }
            }
            if let Some(title) = item.get("Title").map(forms::decode_text) {
                let page = destination_page(&item).and_then(|page| pages.get(&page).copied());
                let same_title = bookmarks
                    .0
                    .entry((title_letters(&title), page))
                    .or_default();
                if same_title.len() < MAX_BOOKMARKS_PER_TITLE {
                    same_title.push(PdfBookmark {
                        number: title_number(&title),
                        level,
                        is_matched: Cell::new(false),
                    });
                }
            }
        }
        bookmarks
    }

    /// Matches a line with the next bookmark that has its letters, and if possible its number.
    fn match_level(&self, text: &str, page: usize) -> Option<usize> {
        if self.0.is_empty() || text.len() > 4 * MAX_HEADING_TEXT_CHARS {
            return None;
        }
        let find = |page| self.0.get(&(title_letters(text), page));
        let same_title = find(Some(page)).or_else(|| find(None))?;
        let number = title_number(text);
        let best = same_title
            .iter()
            .min_by_key(|bookmark| (bookmark.number != number, bookmark.is_matched.get()))?;
        best.is_matched.set(true);
        Some(best.level)
    }
}

fn destination_page(bookmark: &Dict<'_>) -> Option<ObjectIdentifier> {
    let by_action = || bookmark.get::<Dict<'_>>("A")?.get::<Array<'_>>("D");
    let destination = bookmark.get::<Array<'_>>("Dest").or_else(by_action)?;
    Some(destination.raw_iter().next()?.as_obj_ref()?.into())
}

/// What stands before a title's letters, such as `2.1` or `(2)`.
fn title_number(title: &str) -> String {
    let start = title.split(char::is_alphabetic).next().unwrap_or("");
    let start = start
        .replace('（', "(")
        .replace('）', ")")
        .replace(char::is_whitespace, "");
    start.trim_end_matches(['.', '．', '、']).to_owned()
}

/// Bookmarks often lack the number of their heading.
fn title_letters(title: &str) -> String {
    let title = title.trim_start_matches(|c: char| !c.is_alphabetic());
    title
        .to_lowercase()
        .replace(|c: char| !c.is_alphanumeric(), "")
}

fn body_style(pages: &[PageLayout]) -> HeadingStyle {
    let elements = pages.iter().flat_map(|page| &page.elements);
    HeadingStyle::of_body(
        elements
            .filter(|element| element.role == PageElementRole::Body)
            .map(|PdfPageElement { piece, .. }| {
                let rows = piece.table.iter().flat_map(|fragment| &fragment.table.rows);
                let length = piece.text.len() + rows.map(|row| row.cells.len()).sum::<usize>();
                ParagraphFontSample {
                    size: piece.size,
                    is_bold: piece.is_bold,
                    length,
                }
            }),
    )
}

/// The lines of a title are broken where they look best, not at the margin.
fn join_title_lines(elements: &mut Vec<PdfPageElement>, body: &HeadingStyle) {
    elements.dedup_by(|next, previous| {
        let style = style_of(&previous.piece);
        let next_style = style_of(&next.piece);
        let is_title = previous.role == PageElementRole::Caption(1)
            || (previous.is_text() && style.is_larger(body));
        let gap = next.piece.area.y0 - previous.piece.area.y1;
        let continues = is_title
            && next.is_text()
            && !has_number(&next.piece.text)
            && next_style.looks_like(&style)
            && (0.0..0.7 * style.size).contains(&gap)
            && !previous.piece.text.ends_with(['.', '。']);
        if continues {
            spans::append_line(&mut previous.piece.text, &next.piece.text);
            previous.piece.area = previous.piece.area.union(next.piece.area);
        }
        continues
    });
}

fn neighbours(
    elements: &[PdfPageElement],
    index: usize,
    style: &HeadingStyle,
) -> HeadingCandidateContext {
    let is_like =
        |other: &&PdfPageElement| other.is_text() && style_of(&other.piece).is_like(style);
    let before = elements[..index].iter().rev().take(2).take_while(is_like);
    let after = elements[index + 1..].iter().take(2).take_while(is_like);
    let is_table = |next: &PdfPageElement| {
        next.piece.table.is_some() || next.role == PageElementRole::Caption(2)
    };
    HeadingCandidateContext {
        similar_lines: before.chain(after).count(),
        is_above_table: elements.get(index + 1).is_some_and(is_table),
    }
}

fn style_of(piece: &LayoutPiece) -> HeadingStyle {
    HeadingStyle::new(&piece.text, piece.size, piece.is_bold)
}
