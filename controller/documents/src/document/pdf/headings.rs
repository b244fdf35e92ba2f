//! Infers headings and their levels from bookmarks, size, weight and numbering.
//!
//! A heading that outlives its section states something false. So a numbered paragraph ends the heading
//! that was numbered like it, even if it is too long to become a heading itself.

use std::collections::{BTreeMap, HashMap, HashSet};

use hayro_interpret::hayro_syntax::Pdf;
use hayro_interpret::hayro_syntax::object::{Array, Dict, ObjectIdentifier};

use super::spans::{self, Piece};
use super::story::{Page, Part, Role};
use super::{caption, forms};
use crate::document::outline::HEADING_CHARS;
use crate::document::table;

/// Text this much larger than the body is a heading.
const LARGER: f64 = 1.12;

/// The most bytes of a heading that only its number shows.
const PLAIN_BYTES: usize = 75;

const CHINESE_DIGITS: &str = "〇零一二三四五六七八九十百";

/// The level of each bookmark, by its title and, if that is stated directly, the index of its page.
#[derive(Default)]
pub(super) struct Bookmarks(HashMap<(String, Option<usize>), usize>);

/// The ways to number a heading, in the order in which they are usually nested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Numbering {
    Part,
    Chapter,
    Section,
    Article,
    /// 一、
    Chinese,
    /// （一）
    ChineseBracketed,
    /// With the count of its numbers, which is two in 1.1.
    Decimal(usize),
    /// (1)
    Bracketed,
}

#[derive(Clone, Copy)]
struct Style {
    size: f64,
    is_bold: bool,
    numbering: Option<Numbering>,
    bookmark: Option<usize>,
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
                let style = Style::of(&part.piece);
                let peer = open.iter().position(|outer| style.is_peer(outer));
                if let Some(peer) = peer.filter(|_| {
                    style.size > LARGER * body.size && !caption::is_title(&part.piece.text)
                }) {
                    open.truncate(peer);
                    page.parts[index].ends = Some(peer + 1);
                }
                continue;
            }
            if !part.is_text() || is_below_title {
                continue;
            }
            let style = Style {
                bookmark: bookmarks.level(&part.piece.text, at),
                ..Style::of(&part.piece)
            };
            if is_heading(&page.parts, index, &style, &body) {
                let peer = open.iter().position(|outer| style.is_peer(outer));
                let outer = open
                    .iter()
                    .take_while(|outer| style.is_below(outer))
                    .count();
                open.truncate(peer.unwrap_or(outer));
                open.push(style);
                page.parts[index].role = Role::Heading(open.len());
            } else if let Some(peer) = open.iter().position(|outer| style.ends(outer, &part.piece))
            {
                open.truncate(peer);
                page.parts[index].ends = Some(peer + 1);
            }
        }
    }
}

pub(super) fn has_number(text: &str) -> bool {
    Numbering::of(text).is_some()
}

/// Whether it is numbered in a way that no page number is.
pub(super) fn is_chapter(text: &str) -> bool {
    Numbering::of(text).is_some_and(|numbering| numbering < Numbering::Decimal(0))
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
                bookmarks.0.insert((letters(&title), page), level);
            }
        }
        bookmarks
    }

    fn level(&self, text: &str, page: usize) -> Option<usize> {
        if self.0.is_empty() || text.len() > 4 * HEADING_CHARS {
            return None;
        }
        let find = |page| self.0.get(&(letters(text), page)).copied();
        find(Some(page)).or_else(|| find(None))
    }
}

fn target(bookmark: &Dict<'_>) -> Option<ObjectIdentifier> {
    let by_action = || bookmark.get::<Dict<'_>>("A")?.get::<Array<'_>>("D");
    let destination = bookmark.get::<Array<'_>>("Dest").or_else(by_action)?;
    Some(destination.raw_iter().next()?.as_obj_ref()?.into())
}

/// Bookmarks often lack the number of their heading.
fn letters(title: &str) -> String {
    let title = title.trim_start_matches(|c: char| !c.is_alphabetic());
    title
        .to_lowercase()
        .replace(|c: char| !c.is_alphanumeric(), "")
}

/// The style of most of the text. Notes and tables are often smaller, so a larger common style wins.
fn body_style(pages: &[Page]) -> Style {
    let mut bytes: BTreeMap<(u64, bool), usize> = BTreeMap::new();
    let parts = pages.iter().flat_map(|page| &page.parts);
    for Part { piece, .. } in parts.filter(|part| part.role == Role::Body) {
        let rows = piece.table.iter().flat_map(|fragment| &fragment.table.rows);
        let length = piece.text.len() + rows.map(|row| row.cells.len()).sum::<usize>();
        *bytes
            .entry(((2.0 * piece.size).round() as u64, piece.is_bold))
            .or_default() += length;
    }
    let most = bytes.values().copied().max().unwrap_or(0);
    let is_common = |((_, is_bold), count): &(&(u64, bool), &usize)| {
        **count == most || (!is_bold && 3 * **count > most && **count > 2 * HEADING_CHARS)
    };
    let (half_points, is_bold) = bytes
        .iter()
        .rfind(is_common)
        .map_or((0, false), |(style, _)| *style);
    Style {
        size: half_points as f64 / 2.0,
        is_bold,
        numbering: None,
        bookmark: None,
    }
}

/// The lines of a title are broken where they look best, not at the margin.
fn join_lines(parts: &mut Vec<Part>, body: &Style) {
    parts.dedup_by(|next, kept| {
        let (style, next_style) = (Style::of(&kept.piece), Style::of(&next.piece));
        let is_title =
            kept.role == Role::Caption(1) || (kept.is_text() && style.size > LARGER * body.size);
        let gap = next.piece.area.y0 - kept.piece.area.y1;
        let continues = is_title
            && next.is_text()
            && next_style.numbering.is_none()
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

fn is_heading(parts: &[Part], index: usize, style: &Style, body: &Style) -> bool {
    let text = &parts[index].piece.text;
    if text.chars().nth(HEADING_CHARS).is_some()
        || text.matches(char::is_alphabetic).nth(1).is_none()
    {
        return false;
    }
    if style.bookmark.is_some() {
        return true;
    }
    let has_value = text
        .split_once(['：', ':'])
        .is_some_and(|(_, value)| !value.is_empty());
    let is_sentence = text.ends_with(['.', '。', ',', '，', ';', '；', '!', '！'])
        || text.starts_with(|c: char| c.is_lowercase() || "•◦▪·➢☐☑☒".contains(c))
        || text.contains('。');
    if is_sentence || caption::is_title(text) || caption::is_figure(text) || table::is_unit(text) {
        return false;
    }
    // Lines of one kind that follow each other are a list, or a table of contents.
    let is_like = |other: &&Part| {
        let theirs = Style::of(&other.piece);
        other.is_text() && theirs.numbering == style.numbering && theirs.looks_like(style)
    };
    let before = parts[..index].iter().rev().take(2).take_while(is_like);
    let alike = before
        .chain(parts[index + 1..].iter().take(2).take_while(is_like))
        .count();
    if style.size > LARGER * body.size {
        return alike < 2;
    }
    if alike > 0 || style.size < 0.93 * body.size || (has_value && style.numbering.is_none()) {
        return false;
    }
    let is_table = |next: &Part| next.piece.table.is_some() || next.role == Role::Caption(2);
    let is_above_table = parts.get(index + 1).is_some_and(is_table);
    let is_short = text.len() <= PLAIN_BYTES
        && !has_value
        && !text.contains('，')
        && !text.ends_with(char::is_numeric);
    match style.numbering {
        _ if style.is_bold && !body.is_bold => true,
        Some(numbering) => {
            is_short
                && (is_above_table
                    || !matches!(
                        numbering,
                        Numbering::Article | Numbering::Decimal(1) | Numbering::Bracketed
                    ))
        }
        None => is_short && text.starts_with('【') && text.ends_with('】'),
    }
}

impl Style {
    fn of(piece: &Piece) -> Self {
        Self {
            size: piece.size,
            is_bold: piece.is_bold,
            numbering: Numbering::of(&piece.text),
            bookmark: None,
        }
    }

    fn looks_like(&self, other: &Self) -> bool {
        (self.size / other.size - 1.0).abs() < 0.06 && self.is_bold == other.is_bold
    }

    fn is_peer(&self, other: &Self) -> bool {
        match (self.bookmark, other.bookmark) {
            (Some(own), Some(theirs)) => own == theirs,
            _ => self.numbering == other.numbering && self.looks_like(other),
        }
    }

    fn is_below(&self, outer: &Self) -> bool {
        match (
            self.bookmark.zip(outer.bookmark),
            self.numbering.zip(outer.numbering),
        ) {
            (Some((own, theirs)), _) => own > theirs,
            (_, Some((own, theirs))) if own != theirs && self.size < 1.06 * outer.size => {
                own > theirs || self.size < 0.94 * outer.size
            }
            _ => {
                let is_weaker = (outer.is_bold && !self.is_bold)
                    || (self.numbering.is_none() && outer.numbering > Some(Numbering::Decimal(1)));
                self.size < outer.size * if is_weaker { 1.06 } else { 0.94 }
            }
        }
    }

    /// Whether a paragraph of this style is the next after a heading's section. Numbered lists are not.
    fn ends(&self, heading: &Self, piece: &Piece) -> bool {
        let is_list = matches!(
            self.numbering,
            Some(Numbering::Decimal(1) | Numbering::Bracketed)
        );
        let is_long_heading = self.looks_like(heading)
            && self.is_bold
            && piece.text.chars().nth(HEADING_CHARS).is_some();
        self.numbering == heading.numbering
            && match self.numbering {
                Some(_) => !is_list || self.looks_like(heading),
                None => is_long_heading && !piece.text.ends_with(['.', '。']),
            }
    }
}

impl Numbering {
    fn of(text: &str) -> Option<Self> {
        let is_digit = |c: char| c.is_ascii_digit() || CHINESE_DIGITS.contains(c);
        if let Some(rest) = text.strip_prefix('第') {
            let word = rest.trim_start_matches(|c| is_digit(c) || c == ' ');
            return match word.chars().next().filter(|_| word.len() < rest.len())? {
                '编' | '篇' | '部' => Some(Self::Part),
                '章' => Some(Self::Chapter),
                '节' => Some(Self::Section),
                '条' => Some(Self::Article),
                _ => None,
            };
        }
        for (word, numbering) in [
            ("Part ", Self::Part),
            ("Chapter ", Self::Chapter),
            ("Section ", Self::Section),
            ("Article ", Self::Article),
        ] {
            if text
                .strip_prefix(word)
                .is_some_and(|rest| rest.starts_with(is_digit))
            {
                return Some(numbering);
            }
        }
        let inner = text.trim_start_matches(['(', '（']);
        let rest = inner.trim_start_matches(|c| is_digit(c) || c == '.');
        let number = &inner[..inner.len() - rest.len()];
        let numbers = || number.split_terminator('.');
        if number.is_empty() {
            None
        } else if rest.starts_with([')', '）']) {
            Some(if number.is_ascii() {
                Self::Bracketed
            } else {
                Self::ChineseBracketed
            })
        } else if !number.is_ascii() {
            rest.starts_with('、').then_some(Self::Chinese)
        } else {
            // Not an amount such as "2.5 mg".
            let begins_title = rest
                .trim_start()
                .starts_with(|c: char| c.is_uppercase() || spans::is_chinese(c));
            let is_number = rest.starts_with(['、', '．'])
                || (begins_title && (rest.starts_with(' ') || number.contains('.')));
            (is_number && numbers().all(|one| (1..=2).contains(&one.len())))
                .then(|| Self::Decimal(numbers().count()))
        }
    }
}
