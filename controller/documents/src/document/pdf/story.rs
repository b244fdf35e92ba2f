//! Joins the pages into one text: it continues sentences and tables, and gives tables their titles.
//!
//! A passage belongs to one page, so that it can be cited. Half a sentence can say the opposite of the
//! whole, so a sentence that runs over a page break is written in full on both pages.

use std::collections::HashMap;

use hayro_interpret::kurbo::Rect;

use super::spans::{self, Piece};
use super::{below, caption, headings};
use crate::document::Error;
use crate::document::gaps::Gaps;
use crate::document::headings::{has_number, is_chapter};
use crate::document::outline::{Block, shortened};
use crate::document::table::{self, Context, Table};
use crate::excerpt;

/// The share of a page, at its top and at its bottom, that running titles are in.
pub(super) const MARGIN: f64 = 0.085;

/// The same for those that are known by being repeated.
const WIDE_MARGIN: f64 = 0.15;

/// The most characters that a page takes from its neighbour to complete a sentence.
const SENTENCE_CHARS: usize = 400;

/// The most paragraphs between a table and its title.
const TITLE_DISTANCE: usize = 4;

#[derive(Default)]
pub(super) struct Page {
    /// Turned like its text.
    pub area: Rect,
    /// In the order of reading.
    pub parts: Vec<Part>,
    /// Whether it takes neither headings nor a sentence from its neighbours.
    pub stands_alone: bool,
}

pub(super) struct Part {
    pub piece: Piece,
    pub role: Role,
    /// The level of a heading that ends here, although no other begins.
    pub ends: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Body,
    /// A running title, a page number, a watermark, or text in another direction.
    Aside,
    Heading(usize),
    /// The title or the unit of the next table.
    Caption(usize),
    /// A caption that heads nothing after it. It heads the table above it if that is sure.
    Below {
        is_sure: bool,
    },
}

/// Where a part is: its page, and its place on that.
pub(super) type Place = (usize, usize);

#[derive(Default)]
struct Writer {
    blocks: Vec<Block>,
    /// The tables that continue the one before them, in order.
    continued: Vec<Place>,
    /// The captions that stand below their tables, by the place of the table.
    below: HashMap<Place, String>,
    /// Those of the next table, with their levels.
    captions: Vec<(usize, String)>,
    last_table: (Context, Vec<(usize, String)>),
}

pub(super) fn write(
    mut pages: Vec<Page>,
    bookmarks: &headings::Bookmarks,
    gaps: &mut Gaps,
) -> Result<Vec<Block>, Error> {
    mark_running_titles(&mut pages);
    below::mark(&mut pages);
    pages.iter_mut().for_each(Page::mark_captions);
    headings::mark(&mut pages, bookmarks);
    for at in 1..pages.len() {
        if let [page, next] = &mut pages[at - 1..=at] {
            page.complete_sentence(next);
        }
    }
    let continued = continue_tables(&mut pages);

    let mut writer = Writer {
        below: below::by_table(&pages, &continued),
        continued,
        ..Writer::default()
    };
    for (at, page) in pages.into_iter().enumerate() {
        writer.page(at, page, gaps)?;
    }
    Ok(writer.blocks)
}

impl Writer {
    fn page(&mut self, at: usize, page: Page, gaps: &mut Gaps) -> Result<(), Error> {
        let number = at as u32 + 1;
        gaps.page = Some(number);
        self.blocks.push(if page.stands_alone {
            Block::Page(number)
        } else {
            Block::NextPage(number)
        });
        let start = self.blocks.len();
        let (mut above, mut below) = (Vec::new(), Vec::new());
        for (index, Part { piece, role, ends }) in page.parts.into_iter().enumerate() {
            self.blocks.extend(ends.map(Block::EndHeading));
            match (piece.table, role) {
                (Some(fragment), _) => self.table(fragment.table, (at, index), gaps)?,
                (None, Role::Heading(level)) => self.blocks.push(Block::Heading(level, piece.text)),
                (None, Role::Caption(level)) => {
                    let short = shortened(&piece.text);
                    self.blocks
                        .extend(short.is_some().then(|| Block::Text(piece.text.clone())));
                    self.captions.push((level, short.unwrap_or(piece.text)));
                }
                (None, Role::Aside) if self.blocks.len() == start => {
                    above.push(Block::Text(piece.text))
                }
                (None, Role::Aside) => below.push(Block::Text(piece.text)),
                (None, Role::Below { is_sure: true }) if shortened(&piece.text).is_none() => {}
                (None, Role::Body | Role::Below { .. }) => {
                    self.blocks.push(Block::Text(piece.text))
                }
            }
        }

        // Under other headings than the text next to it, a page number would be a passage of its own.
        let is_text = |block: &Block| matches!(block, Block::Text(_) | Block::Record(..));
        let written = &self.blocks[start..];
        let first = start + written.iter().position(is_text).unwrap_or(0);
        let end = start + written.iter().rposition(is_text).map_or(0, |last| last + 1);
        self.blocks.splice(end..end, below);
        self.blocks.splice(first..first, above);
        Ok(())
    }

    fn table(&mut self, mut table: Table, place: Place, gaps: &mut Gaps) -> Result<(), Error> {
        let mut captions = std::mem::take(&mut self.captions);
        if let Some(title) = self.below.remove(&place) {
            captions.insert(0, (1, shortened(&title).unwrap_or(title)));
        }
        if self.continued.binary_search(&place).is_ok() {
            let (context, earlier) = std::mem::take(&mut self.last_table);
            table.context = context;
            let is_kept =
                |(level, _): &(usize, String)| captions.iter().all(|(own, _)| own != level);
            let kept: Vec<_> = earlier.into_iter().filter(is_kept).collect();
            captions.splice(..0, kept);
        }
        let shown = captions
            .iter()
            .map(|(level, text)| Block::Caption(*level, text.clone()));
        self.blocks.extend(shown);
        self.last_table = (table.write(&mut self.blocks, gaps)?, captions);
        self.blocks.push(Block::EndCaptions);
        Ok(())
    }
}

impl Part {
    pub fn new(piece: Piece, role: Role) -> Self {
        Self {
            piece,
            role,
            ends: None,
        }
    }

    pub fn is_text(&self) -> bool {
        self.role == Role::Body && self.piece.table.is_none()
    }
}

impl Page {
    pub fn is_in_margin(&self, piece: &Piece, share: f64) -> bool {
        !piece
            .area
            .overlaps(self.area.inflate(0.0, -share * self.area.height()))
    }

    fn mark_captions(&mut self) {
        for at in 0..self.parts.len() {
            if self.parts[at].piece.table.is_none() {
                continue;
            }
            let mut top = self.parts[at].piece.area.y0;
            let above = self.parts[..at].iter_mut().rev().take(TITLE_DISTANCE);
            for (distance, part) in above.take_while(|part| part.is_text()).enumerate() {
                let Piece {
                    text, area, size, ..
                } = &part.piece;
                if top - area.y1 > 4.0 * size {
                    break;
                }
                top = area.y0;
                let is_named = distance < 2
                    && text.ends_with('表')
                    && table::is_title(text)
                    && !has_number(text);
                if is_named || (caption::is_title(text) && (distance == 0 || !text.ends_with('.')))
                {
                    part.role = Role::Caption(1);
                    break;
                } else if table::is_unit(text) {
                    part.role = Role::Caption(2);
                }
            }
        }
    }

    fn complete_sentence(&mut self, next: &mut Self) {
        let is_read = |page: &Self, part: &Part| {
            part.role != Role::Aside
                && (part.piece.table.is_some() || !is_page_note(&part.piece.text))
                && (!page.is_in_margin(&part.piece, MARGIN)
                    || sentence_ends(&part.piece.text).next().is_some())
        };
        let Some(first) = next.parts.iter().position(|part| is_read(next, part)) else {
            return;
        };
        let rest = &next.parts[first];
        // Footnotes are smaller.
        let is_last = |part: &Part| {
            (is_read(self, part)
                || (part.is_text() && part.piece.area.width() > 0.5 * self.area.width()))
                && part.piece.size > 0.93 * rest.piece.size
        };
        let Some(last) = self.parts.iter().rposition(is_last) else {
            return;
        };
        let start = &self.parts[last];
        let is_low = start.piece.area.y1 > self.area.y0 + 0.6 * self.area.height();
        if self.stands_alone
            || next.stands_alone
            || !is_low
            || !start.is_text()
            || !rest.is_text()
            || caption::is_figure(&rest.piece.text)
            || !spans::runs_on(&start.piece, &rest.piece)
        {
            return;
        }

        let (start, rest) = (
            &mut self.parts[last].piece.text,
            &mut next.parts[first].piece.text,
        );
        let mut whole = last_sentence(start);
        spans::append(&mut whole, rest);
        spans::append(start, &first_sentence(rest));
        *rest = whole;
    }
}

/// A running title stands in the margin of pages that are near each other, and only its numbers change.
fn mark_running_titles(pages: &mut [Page]) {
    let mut last_seen: HashMap<String, Place> = HashMap::new();
    for at in 0..pages.len() {
        for index in 0..pages[at].parts.len() {
            let (page, part) = (&pages[at], &pages[at].parts[index]);
            let text = &part.piece.text;
            if !part.is_text() || !page.is_in_margin(&part.piece, WIDE_MARGIN) {
                if part.is_text() && is_page_note(text) && text.contains(char::is_alphabetic) {
                    pages[at].parts[index].role = Role::Aside;
                }
                continue;
            }
            // Further in, numbered chapters would look the same.
            let is_outer = page.is_in_margin(&part.piece, MARGIN) && !is_chapter(text);
            let key = text.replace(|c: char| is_outer && c.is_ascii_digit(), "");
            let is_repeated = |&(other_at, other): &Place| {
                let other = &pages[other_at].parts[other].piece;
                (1..=2).contains(&(at - other_at))
                    && (other.area.y0 - part.piece.area.y0).abs() < 2.0
                    && !page.stands_alone
                    && (is_outer
                        || !(table::is_unit(text)
                            || caption::is_title(text)
                            || text.ends_with(['。', '.'])))
            };
            let earlier = last_seen.insert(key, (at, index)).filter(is_repeated);
            if earlier.is_some() || is_page_note(text) {
                pages[at].parts[index].role = Role::Aside;
            }
            // The first may be the heading that the others repeat.
            if let Some((at, index)) = earlier.filter(|_| is_outer) {
                pages[at].parts[index].role = Role::Aside;
            }
        }
    }
}

/// Returns the places of the tables that continue the one before them, in order.
fn continue_tables(pages: &mut [Page]) -> Vec<Place> {
    let mut continued = Vec::new();
    let mut open: Option<(usize, &mut Piece)> = None;
    for (at, page) in pages.iter_mut().enumerate() {
        let body = page.area.inflate(0.0, -MARGIN * page.area.height());
        for (index, Part { piece, role, .. }) in page.parts.iter_mut().enumerate() {
            let Some(fragment) = &mut piece.table else {
                let is_between = match role {
                    Role::Body => !piece.area.overlaps(body) || is_page_note(&piece.text),
                    Role::Aside | Role::Caption(2) => true,
                    Role::Heading(_) | Role::Caption(_) | Role::Below { .. } => false,
                };
                open = open.filter(|_| is_between);
                continue;
            };
            // It continues a table only at the top of a page or of a column.
            if let Some((
                earlier_at,
                Piece {
                    table: Some(earlier),
                    area,
                    ..
                },
            )) = open
                && (earlier_at < at || piece.area.x0 > area.x1)
                && earlier.width() == fragment.width()
                && (area.width() / piece.area.width() - 1.0).abs() < 0.2
            {
                earlier.mend(fragment);
                continued.push((at, index));
            }
            open = Some((at, piece));
        }
    }
    continued
}

fn first_sentence(text: &str) -> String {
    let sentence = &text[..sentence_ends(text).next().unwrap_or(text.len())];
    match sentence.char_indices().nth(SENTENCE_CHARS) {
        Some((end, _)) => excerpt::until(sentence, end),
        None => sentence.to_owned(),
    }
}

fn last_sentence(text: &str) -> String {
    let sentence = text[sentence_ends(text).last().unwrap_or(0)..].trim_start();
    match sentence.char_indices().nth_back(SENTENCE_CHARS) {
        Some((start @ 1.., _)) => excerpt::since(sentence, start),
        _ => sentence.to_owned(),
    }
}

/// Where sentences end. The points in `2.5 mg` and `Dr. J. Lee` end none.
fn sentence_ends(text: &str) -> impl Iterator<Item = usize> {
    let stops = text.match_indices(['.', '!', '?', '。', '！', '？']);
    let ends = stops.map(|(at, stop)| (at + stop.len(), stop.is_ascii()));
    let is_end = |(end, is_ascii): &(usize, bool)| {
        let mut next = text[*end..].chars();
        let is_abbreviation = || {
            let word = text[..*end].rsplit(' ').next().unwrap_or("");
            word.len() <= "Prof.".len() && word.starts_with(char::is_uppercase)
        };
        match next.next() {
            Some(gap) if *is_ascii => {
                gap == ' ' && next.next().is_none_or(char::is_uppercase) && !is_abbreviation()
            }
            _ => true,
        }
    };
    ends.filter(is_end).map(|(end, _)| end)
}

/// Such as "Page 2 of 9" or "续表".
pub(super) fn is_page_note(text: &str) -> bool {
    if text.len() > 120 || text.ends_with('。') {
        return false;
    }
    let text = text.to_lowercase();
    let mut words = text.split(|c: char| !c.is_alphabetic() || "第页共续".contains(c));
    words.all(|word| matches!(word, "" | "page" | "of" | "continued"))
        || text.starts_with("续表")
        || text == "续上表"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sentence_that_two_pages_share_is_cut_with_a_mark_and_outside_names_and_numbers() {
        assert_eq!(
            first_sentence("by Ann B. Lee today. Next"),
            "by Ann B. Lee today."
        );
        assert_eq!(last_sentence("It is over. Dr. Lee has"), "Dr. Lee has");
        let long = "文".repeat(SENTENCE_CHARS - 5);
        assert_eq!(
            first_sentence(&format!("{long}13800138000")),
            format!("{long}…")
        );
        assert_eq!(
            last_sentence(&format!("13800138000{long}")),
            format!("…{long}")
        );
    }
}
