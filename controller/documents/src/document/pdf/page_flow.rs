//! Joins the pages into one text: it continues sentences and tables, and gives tables their titles.
//!
//! A passage belongs to one page, so that it can be cited. Half a sentence can say the opposite of the
//! whole, so a sentence that runs over a page break is written in full on both pages.

use std::collections::HashMap;

use hayro_interpret::kurbo::Rect;

use super::spans::{self, LayoutPiece};
use super::{caption, captions_below, headings};
use crate::document::Error;
use crate::document::headings::{has_number, is_chapter};
use crate::document::outline::{ParsedBlock, shorten_title};
use crate::document::table::{self, InMemoryTable, TableHeaderAndCaptions};
use crate::document::warnings::WarningCollector;
use crate::excerpt;

/// The share of a page, at its top and at its bottom, that holds running headers and footers.
pub(super) const HEADER_FOOTER_MARGIN_SHARE: f64 = 0.085;

/// The same for running headers and footers that are recognized by their repetition.
const REPEATED_HEADER_MARGIN_SHARE: f64 = 0.15;

/// The most characters that a page takes from its neighbour to complete a sentence.
const MAX_CROSS_PAGE_SENTENCE_CHARS: usize = 400;

/// The deepest indent of a paragraph's first line, as that of a nested list item.
const MAX_FIRST_LINE_INDENT_EM: f64 = 4.0;

/// The most paragraphs between a table and its title.
const MAX_PARAGRAPHS_TO_TABLE_TITLE: usize = 4;

#[derive(Default)]
pub(super) struct PageLayout {
    /// The page's bounds, rotated like its text.
    pub area: Rect,
    /// In reading order.
    pub elements: Vec<PdfPageElement>,
    /// Whether it takes neither headings nor a sentence from its neighbours.
    pub stands_alone: bool,
}

pub(super) struct PdfPageElement {
    pub piece: LayoutPiece,
    pub role: PageElementRole,
    /// The level of a heading whose section ends here, although no other begins.
    pub ends_heading: Option<usize>,
    /// Whether it is half of a sentence that a page break has cut, and so no heading.
    pub is_cut: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageElementRole {
    Body,
    /// A running header or footer, a page number, a watermark, or text in another direction.
    Artifact,
    Heading(usize),
    /// The title or the unit of the next table.
    Caption(usize),
    /// A caption that no table follows. It becomes the title of the table above it if `is_certain`.
    CaptionBelow {
        is_certain: bool,
    },
}

/// Where an element is in the document. Sorts in reading order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ReadingOrderPosition {
    pub page_index: usize,
    /// The element's index on its page.
    pub index: usize,
}

#[derive(Default)]
struct PageBlockWriter {
    blocks: Vec<ParsedBlock>,
    /// The tables that continue the one before them, in order.
    continued_tables: Vec<ReadingOrderPosition>,
    /// The captions that stand below their tables, by the position of the table.
    captions_below: HashMap<ReadingOrderPosition, String>,
    /// The captions of the next table.
    captions: Vec<TableCaption>,
    last_table: PreviousTableCarryover,
}

struct TableCaption {
    level: usize,
    text: String,
}

/// What a table passes on to the one that continues it.
#[derive(Default)]
struct PreviousTableCarryover {
    continuation: TableHeaderAndCaptions,
    captions: Vec<TableCaption>,
}

pub(super) fn to_blocks(
    mut pages: Vec<PageLayout>,
    bookmarks: &headings::BookmarkIndex,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    mark_running_headers(&mut pages);
    captions_below::mark(&mut pages);
    pages.iter_mut().for_each(PageLayout::mark_captions);
    for_each_page_break(&mut pages, PageLayout::mark_cut_sentence);
    headings::mark_headings(&mut pages, bookmarks);
    for_each_page_break(&mut pages, PageLayout::complete_sentence);
    let continued_tables = link_continued_tables(&mut pages);

    let mut writer = PageBlockWriter {
        captions_below: captions_below::by_table(&pages, &continued_tables),
        continued_tables,
        ..PageBlockWriter::default()
    };
    for (at, page) in pages.into_iter().enumerate() {
        writer.write_page(at, page, warnings)?;
    }
    Ok(writer.blocks)
}

impl PageBlockWriter {
    fn write_page(
        &mut self,
        page_index: usize,
        page: PageLayout,
        warnings: &mut WarningCollector,
    ) -> Result<(), Error> {
        let number = page_index as u32 + 1;
        warnings.page = Some(number);
        self.blocks.push(if page.stands_alone {
            ParsedBlock::StandalonePage(number)
        } else {
            ParsedBlock::NextPage(number)
        });
        let start = self.blocks.len();
        let mut above = Vec::new();
        let mut below = Vec::new();
        for (index, element) in page.elements.into_iter().enumerate() {
            let PdfPageElement {
                piece,
                role,
                ends_heading,
                ..
            } = element;
            self.blocks
                .extend(ends_heading.map(ParsedBlock::EndHeading));
            match (piece.table, role) {
                (Some(fragment), _) => {
                    let position = ReadingOrderPosition { page_index, index };
                    self.write_table(fragment.table, position, warnings)?
                }
                (None, PageElementRole::Heading(level)) => {
                    self.blocks.push(ParsedBlock::Heading(level, piece.text))
                }
                (None, PageElementRole::Caption(level)) => {
                    let shortened_text = shorten_title(&piece.text);
                    self.blocks.extend(
                        shortened_text
                            .is_some()
                            .then(|| ParsedBlock::Text(piece.text.clone())),
                    );
                    let text = shortened_text.unwrap_or(piece.text);
                    self.captions.push(TableCaption { level, text });
                }
                (None, PageElementRole::Artifact) if self.blocks.len() == start => {
                    above.push(ParsedBlock::Text(piece.text))
                }
                (None, PageElementRole::Artifact) => below.push(ParsedBlock::Text(piece.text)),
                (None, PageElementRole::CaptionBelow { is_certain: true })
                    if shorten_title(&piece.text).is_none() => {}
                (None, PageElementRole::Body | PageElementRole::CaptionBelow { .. }) => {
                    self.blocks.push(ParsedBlock::Text(piece.text))
                }
            }
        }

        // Under other headings than the text next to it, a page number would be a passage of its own.
        let is_text =
            |block: &ParsedBlock| matches!(block, ParsedBlock::Text(_) | ParsedBlock::Record(..));
        let written = &self.blocks[start..];
        let first = start + written.iter().position(is_text).unwrap_or(0);
        let end = start + written.iter().rposition(is_text).map_or(0, |last| last + 1);
        self.blocks.splice(end..end, below);
        self.blocks.splice(first..first, above);
        Ok(())
    }

    fn write_table(
        &mut self,
        mut table: InMemoryTable,
        position: ReadingOrderPosition,
        warnings: &mut WarningCollector,
    ) -> Result<(), Error> {
        let mut captions = std::mem::take(&mut self.captions);
        if let Some(title) = self.captions_below.remove(&position) {
            let text = shorten_title(&title).unwrap_or(title);
            captions.insert(0, TableCaption { level: 1, text });
        }
        if self.continued_tables.binary_search(&position).is_ok() {
            let earlier = std::mem::take(&mut self.last_table);
            table.continuation = earlier.continuation;
            let is_kept = |old: &TableCaption| captions.iter().all(|new| new.level != old.level);
            let inherited: Vec<_> = earlier.captions.into_iter().filter(is_kept).collect();
            captions.splice(..0, inherited);
        }
        let caption_blocks = captions
            .iter()
            .map(|caption| ParsedBlock::Caption(caption.level, caption.text.clone()));
        self.blocks.extend(caption_blocks);
        self.last_table = PreviousTableCarryover {
            continuation: table.write(&mut self.blocks, warnings)?,
            captions,
        };
        self.blocks.push(ParsedBlock::EndCaptions);
        Ok(())
    }
}

impl PdfPageElement {
    pub fn new(piece: LayoutPiece, role: PageElementRole) -> Self {
        Self {
            piece,
            role,
            ends_heading: None,
            is_cut: false,
        }
    }

    pub fn is_text(&self) -> bool {
        self.role == PageElementRole::Body && self.piece.table.is_none()
    }
}

impl PageLayout {
    pub fn is_in_margin(&self, piece: &LayoutPiece, share: f64) -> bool {
        !piece
            .area
            .overlaps(self.area.inflate(0.0, -share * self.area.height()))
    }

    fn mark_captions(&mut self) {
        for at in 0..self.elements.len() {
            if self.elements[at].piece.table.is_none() {
                continue;
            }
            let mut top = self.elements[at].piece.area.y0;
            let above = self.elements[..at]
                .iter_mut()
                .rev()
                .take(MAX_PARAGRAPHS_TO_TABLE_TITLE);
            for (distance, element) in above.take_while(|element| element.is_text()).enumerate() {
                let LayoutPiece {
                    text, area, size, ..
                } = &element.piece;
                if top - area.y1 > 4.0 * size {
                    break;
                }
                top = area.y0;
                let is_named = distance < 2
                    && text.ends_with('表')
                    && table::is_title(text)
                    && !has_number(text);
                if is_named
                    || (caption::is_table_caption(text) && (distance == 0 || !text.ends_with('.')))
                {
                    element.role = PageElementRole::Caption(1);
                    break;
                } else if table::is_unit_caption(text) {
                    element.role = PageElementRole::Caption(2);
                }
            }
        }
    }

    /// Marks the halves of a sentence whose first one fills its line. A heading can be the longest line of its block,
    /// so the line is compared with the whole page.
    fn mark_cut_sentence(&mut self, next: &mut Self) {
        let Some((last, first)) = self.find_cut_sentence(next) else {
            return;
        };
        let texts = self.elements.iter().filter(|element| element.is_text());
        let right_margin = texts.fold(f64::MIN, |right, text| right.max(text.piece.area.x1));
        let start = &mut self.elements[last];
        let rest = &mut next.elements[first];
        let max_free_points = spans::max_free_width(&start.piece) * start.piece.size;
        let indent_points = MAX_FIRST_LINE_INDENT_EM * start.piece.size;
        let is_full = right_margin - start.piece.area.x1 < max_free_points
            && rest.piece.area.width() - start.piece.area.width() < max_free_points + indent_points;
        start.is_cut |= is_full || rest.piece.text.starts_with(char::is_lowercase);
        rest.is_cut |=
            is_full && rest.piece.is_bold == start.piece.is_bold && !has_number(&rest.piece.text);
    }

    fn complete_sentence(&mut self, next: &mut Self) {
        let Some((last, first)) = self.find_cut_sentence(next) else {
            return;
        };
        let start = &mut self.elements[last].piece.text;
        let rest = &mut next.elements[first].piece.text;
        let mut completed = last_sentence(start);
        spans::append_line(&mut completed, rest);
        spans::append_line(start, &first_sentence(rest));
        *rest = completed;
    }

    /// The indexes of this page's last text and of the next page's first, if a sentence runs from one to the other.
    fn find_cut_sentence(&self, next: &Self) -> Option<(usize, usize)> {
        let is_content = |page: &Self, element: &PdfPageElement| {
            element.role != PageElementRole::Artifact
                && (element.piece.table.is_some() || !is_pagination_note(&element.piece.text))
                && (!page.is_in_margin(&element.piece, HEADER_FOOTER_MARGIN_SHARE)
                    || sentence_ends(&element.piece.text).next().is_some())
        };
        let first = next
            .elements
            .iter()
            .position(|element| is_content(next, element))?;
        let rest = &next.elements[first];
        // Footnotes are smaller.
        let is_last = |element: &PdfPageElement| {
            (is_content(self, element)
                || (element.is_text() && element.piece.area.width() > 0.5 * self.area.width()))
                && element.piece.size > 0.93 * rest.piece.size
        };
        let last = self.elements.iter().rposition(is_last)?;
        let start = &self.elements[last];
        let is_low = start.piece.area.y1 > self.area.y0 + 0.6 * self.area.height();
        let is_cut = !self.stands_alone
            && !next.stands_alone
            && is_low
            && start.is_text()
            && rest.is_text()
            && !caption::is_figure_caption(&rest.piece.text)
            && spans::continues_on_next_page(&start.piece, &rest.piece);
        is_cut.then_some((last, first))
    }
}

fn for_each_page_break(pages: &mut [PageLayout], visit: fn(&mut PageLayout, &mut PageLayout)) {
    for at in 1..pages.len() {
        if let [page, next] = &mut pages[at - 1..=at] {
            visit(page, next);
        }
    }
}

/// A running header or footer stands in the margin of nearby pages, and only its numbers change.
fn mark_running_headers(pages: &mut [PageLayout]) {
    let mut last_seen: HashMap<String, ReadingOrderPosition> = HashMap::new();
    for page_index in 0..pages.len() {
        for index in 0..pages[page_index].elements.len() {
            let page = &pages[page_index];
            let element = &pages[page_index].elements[index];
            let text = &element.piece.text;
            if !element.is_text()
                || !page.is_in_margin(&element.piece, REPEATED_HEADER_MARGIN_SHARE)
            {
                if element.is_text()
                    && is_pagination_note(text)
                    && text.contains(char::is_alphabetic)
                {
                    pages[page_index].elements[index].role = PageElementRole::Artifact;
                }
                continue;
            }
            // Further in, numbered chapters would look the same.
            let is_outer =
                page.is_in_margin(&element.piece, HEADER_FOOTER_MARGIN_SHARE) && !is_chapter(text);
            let key = text.replace(|c: char| is_outer && c.is_ascii_digit(), "");
            let is_repeated = |seen: &ReadingOrderPosition| {
                let other = &pages[seen.page_index].elements[seen.index].piece;
                (1..=2).contains(&(page_index - seen.page_index))
                    && (other.area.y0 - element.piece.area.y0).abs() < 2.0
                    && !page.stands_alone
                    && (is_outer
                        || !(table::is_unit_caption(text)
                            || caption::is_table_caption(text)
                            || text.ends_with(['。', '.'])))
            };
            let earlier = last_seen
                .insert(key, ReadingOrderPosition { page_index, index })
                .filter(is_repeated);
            if earlier.is_some() || is_pagination_note(text) {
                pages[page_index].elements[index].role = PageElementRole::Artifact;
            }
            // The first may be the heading that the others repeat.
            if let Some(first) = earlier.filter(|_| is_outer) {
                pages[first.page_index].elements[first.index].role = PageElementRole::Artifact;
            }
        }
    }
}

/// Returns the positions of the tables that continue the one before them, in order.
fn link_continued_tables(pages: &mut [PageLayout]) -> Vec<ReadingOrderPosition> {
    let mut continued = Vec::new();
    let mut open_table: Option<(usize, &mut LayoutPiece)> = None;
    for (page_index, page) in pages.iter_mut().enumerate() {
        let body = page
            .area
            .inflate(0.0, -HEADER_FOOTER_MARGIN_SHARE * page.area.height());
        for (index, PdfPageElement { piece, role, .. }) in page.elements.iter_mut().enumerate() {
            let Some(fragment) = &mut piece.table else {
                let is_between = match role {
                    PageElementRole::Body => {
                        !piece.area.overlaps(body) || is_pagination_note(&piece.text)
                    }
                    PageElementRole::Artifact | PageElementRole::Caption(2) => true,
                    PageElementRole::Heading(_)
                    | PageElementRole::Caption(_)
                    | PageElementRole::CaptionBelow { .. } => false,
                };
                open_table = open_table.filter(|_| is_between);
                continue;
            };
            // It continues a table only at the top of a page or of a column.
            if let Some((
                earlier_page,
                LayoutPiece {
                    table: Some(earlier),
                    area,
                    ..
                },
            )) = open_table
                && (earlier_page < page_index || piece.area.x0 > area.x1)
                && earlier.column_count() == fragment.column_count()
                && (area.width() / piece.area.width() - 1.0).abs() < 0.2
            {
                earlier.repair_split_cells(fragment);
                continued.push(ReadingOrderPosition { page_index, index });
            }
            open_table = Some((page_index, piece));
        }
    }
    continued
}

fn first_sentence(text: &str) -> String {
    let sentence = &text[..sentence_ends(text).next().unwrap_or(text.len())];
    match sentence.char_indices().nth(MAX_CROSS_PAGE_SENTENCE_CHARS) {
        Some((end, _)) => excerpt::cut_after(sentence, end),
        None => sentence.to_owned(),
    }
}

fn last_sentence(text: &str) -> String {
    let sentence = text[sentence_ends(text).last().unwrap_or(0)..].trim_start();
    match sentence
        .char_indices()
        .nth_back(MAX_CROSS_PAGE_SENTENCE_CHARS)
    {
        Some((start @ 1.., _)) => excerpt::cut_before(sentence, start),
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

/// Whether a text is a page number or a continuation note, such as "Page 2 of 9" or "续表".
pub(super) fn is_pagination_note(text: &str) -> bool {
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
        let long = "文".repeat(MAX_CROSS_PAGE_SENTENCE_CHARS - 5);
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
