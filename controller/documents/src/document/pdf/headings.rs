//! Finds the headings of a PDF, with the help of its bookmarks.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};

use hayro_interpret::hayro_syntax::Pdf;
use hayro_interpret::hayro_syntax::object::{Array, Dict, ObjectIdentifier};

use super::spans::{self, Piece};
use super::story::{Page, Part, Role};
use super::{caption, forms};
use crate::document::headings::{Neighbours, Style, has_number};
use crate::document::outline::HEADING_CHARS;

/// The most bookmarks that are kept with the same letters and page.
const NAMESAKES: usize = 256;

/// In their order, by the letters of their title and, if that is stated directly, the index of their page.
#[derive(Default)]
pub(super) struct Bookmarks(HashMap<(String, Option<usize>), Vec<Bookmark>>);

struct Bookmark {
    number: String,
    level: usize,
    is_matched: Cell<bool>,
}

pub(super) fn mark(pages: &mut [Page], bookmarks: &Bookmarks) {
    let body = body_style(pages);
    let mut open: Vec<Style> = Vec::new();
    for (at, page) in pages.iter_mut().enumerate() {
        join_lines(&mut page.parts, &body);
        if page.stands_alone {
            open.clear();
        }
        // What stands between a table and its title belongs to the title.
        let mut is_below_title = false;
        for index in 0..page.parts.len() {
            let part = &page.parts[index];
            is_below_title =
                part.piece.table.is_none() && (is_below_title || part.role == Role::Caption(1));
            // The title of a table may be as large as a heading, and then ends that heading's section.
            if part.role == Role::Caption(1) {
                let style = style_of(&part.piece);
                let peer = open.iter().position(|outer| style.is_peer(outer));
                if let Some(peer) =
                    peer.filter(|_| style.is_larger(&body) && !caption::is_title(&part.piece.text))
                {
                    open.truncate(peer);
                    page.parts[index].ends = Some(peer + 1);
                }
                continue;
            }
            if !part.is_text() || is_below_title {
                continue;
            }
            let mut style = style_of(&part.piece);
            style.level = bookmarks.level(&part.piece.text, at);
            if style.is_heading(
                &part.piece.text,
                &body,
                neighbours(&page.parts, index, &style),
            ) {
                open.truncate(style.depth(&open));
                open.push(style);
                page.parts[index].role = Role::Heading(open.len());
            } else if let Some(peer) = open
                .iter()
                .position(|outer| style.ends(outer, &part.piece.text))
            {
                open.truncate(peer);
                page.parts[index].ends = Some(peer + 1);
            }
        }
    }
}

impl Bookmarks {
    pub fn of(pdf: &Pdf) -> Self {
        let pages = pdf.pages().iter().enumerate();
        let pages: HashMap<_, _> = pages
            .filter_map(|(at, page)| Some((page.raw().obj_id()?, at)))
            .collect();
        let catalog = pdf.xref().get::<Dict<'_>>(pdf.xref().root_id());
        let root = catalog.and_then(|catalog| catalog.get::<Dict<'_>>("Outlines"));

        let mut bookmarks = Self::default();
        let mut seen = HashSet::new();
        let mut waiting = Vec::from_iter(root.map(|root| (root, 0)));
        while let Some((item, level)) = waiting.pop() {
            for (key, level) in [("Next", level), ("First", level + 1)] {
                // The links of a damaged file can form a cycle.
                if item.get_ref(key).is_some_and(|link| seen.insert(link)) {
                    waiting.extend(item.get::<Dict<'_>>(key).map(|linked| (linked, level)));
                }
            }
            if let Some(title) = item.get("Title").map(forms::text) {
                let page = target(&item).and_then(|page| pages.get(&page).copied());
                let namesakes = bookmarks.0.entry((letters(&title), page)).or_default();
                if namesakes.len() < NAMESAKES {
                    namesakes.push(Bookmark {
                        number: number(&title),
                        level,
                        is_matched: Cell::new(false),
                    });
                }
            }
        }
        bookmarks
    }

    /// Matches a line with the next bookmark that has its letters, and if possible its number.
    fn level(&self, text: &str, page: usize) -> Option<usize> {
        if self.0.is_empty() || text.len() > 4 * HEADING_CHARS {
            return None;
        }
        let find = |page| self.0.get(&(letters(text), page));
        let namesakes = find(Some(page)).or_else(|| find(None))?;
        let number = number(text);
        let best = namesakes
            .iter()
            .min_by_key(|one| (one.number != number, one.is_matched.get()))?;
        best.is_matched.set(true);
        Some(best.level)
    }
}

fn target(bookmark: &Dict<'_>) -> Option<ObjectIdentifier> {
    let by_action = || bookmark.get::<Dict<'_>>("A")?.get::<Array<'_>>("D");
    let destination = bookmark.get::<Array<'_>>("Dest").or_else(by_action)?;
    Some(destination.raw_iter().next()?.as_obj_ref()?.into())
}

/// What stands before a title's letters, such as `2.1` or `(2)`.
fn number(title: &str) -> String {
    let start = title.split(char::is_alphabetic).next().unwrap_or("");
    let start = start
        .replace('（', "(")
        .replace('）', ")")
        .replace(char::is_whitespace, "");
    start.trim_end_matches(['.', '．', '、']).to_owned()
}

/// Bookmarks often lack the number of their heading.
fn letters(title: &str) -> String {
    let title = title.trim_start_matches(|c: char| !c.is_alphabetic());
    title
        .to_lowercase()
        .replace(|c: char| !c.is_alphanumeric(), "")
}

fn body_style(pages: &[Page]) -> Style {
    let parts = pages.iter().flat_map(|page| &page.parts);
    Style::of_body(
        parts
            .filter(|part| part.role == Role::Body)
            .map(|Part { piece, .. }| {
                let rows = piece.table.iter().flat_map(|fragment| &fragment.table.rows);
                let length = piece.text.len() + rows.map(|row| row.cells.len()).sum::<usize>();
                (piece.size, piece.is_bold, length)
            }),
    )
}

/// The lines of a title are broken where they look best, not at the margin.
fn join_lines(parts: &mut Vec<Part>, body: &Style) {
    parts.dedup_by(|next, kept| {
        let (style, next_style) = (style_of(&kept.piece), style_of(&next.piece));
        let is_title = kept.role == Role::Caption(1) || (kept.is_text() && style.is_larger(body));
        let gap = next.piece.area.y0 - kept.piece.area.y1;
        let continues = is_title
            && next.is_text()
            && !has_number(&next.piece.text)
            && next_style.looks_like(&style)
            && (0.0..0.7 * style.size).contains(&gap)
            && !kept.piece.text.ends_with(['.', '。']);
        if continues {
            spans::append(&mut kept.piece.text, &next.piece.text);
            kept.piece.area = kept.piece.area.union(next.piece.area);
        }
        continues
    });
}

fn neighbours(parts: &[Part], index: usize, style: &Style) -> Neighbours {
    let is_like = |other: &&Part| other.is_text() && style_of(&other.piece).is_like(style);
    let before = parts[..index].iter().rev().take(2).take_while(is_like);
    let after = parts[index + 1..].iter().take(2).take_while(is_like);
    let is_table = |next: &Part| next.piece.table.is_some() || next.role == Role::Caption(2);
    Neighbours {
        alike: before.chain(after).count(),
        is_above_table: parts.get(index + 1).is_some_and(is_table),
    }
}

fn style_of(piece: &Piece) -> Style {
    Style::new(&piece.text, piece.size, piece.is_bold)
}
