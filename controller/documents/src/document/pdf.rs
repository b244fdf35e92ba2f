//! Reads PDFs. hayro interprets the file; the modules here turn what it draws back into text.
//!
//! A PDF has no paragraphs, tables or superscripts, only glyphs and lines at positions. `canvas` records
//! them, `watermark` sets aside what is no content, `marks` applies the lines that change a text, `notes`
//! finds footnotes, `spans` joins glyphs, `grid`, `figures` and `aligned` find tables, and `columns` and
//! `layout` the order of reading. `story` then joins the pages, with their `headings`. Positions are in
//! points, from the top left. `paint` makes the picture of a scanned page, if `complete` finds all of its
//! data.

mod aligned;
mod below;
mod canvas;
mod columns;
mod complete;
mod figures;
mod fonts;
mod forms;
mod fragment;
mod gbk;
mod grid;
mod headings;
mod layout;
mod marks;
mod narrow;
mod notes;
mod paint;
mod rules;
mod spans;
mod story;
mod ticks;
mod value;
mod vertical;
mod watermark;
mod weight;

use hayro_interpret::InterpreterCache;
use hayro_interpret::hayro_syntax::object::{Array, Dict};
use hayro_interpret::hayro_syntax::{DecryptionError, LoadPdfError, Pdf};
pub(super) use hayro_interpret::kurbo;
use hayro_interpret::kurbo::Rect;

use super::caption;
use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::symbols::UNKNOWN;
use super::{Error, Scans, damaged};
use crate::image::Picture;
pub(super) use canvas::Drawing;
use fonts::Fonts;
use headings::Bookmarks;
pub(super) use spans::Glyph;
use spans::Piece;
pub(super) use spans::is_chinese;
use story::{Page, Part, Role};

/// A scanner's stamp, or a page number and a running title, has fewer characters.
const STAMP_CHARS: usize = 40;

/// A picture that fills most of a page is a scan if fewer characters are typed on it: the lines of an
/// archive or a fax server, or the entries in a form.
const LONG_STAMP_CHARS: usize = 400;

/// The pages that have been read. Any format that places its characters on pages can use it.
#[derive(Default)]
pub(super) struct Pages {
    pages: Vec<Page>,
    bookmarks: Bookmarks,
    characters: usize,
    /// The text on each page that is only a scan.
    stamps: Vec<String>,
}

/// What tells a scanned page from a typed one.
struct Look {
    characters: usize,
    /// The share of the page that pictures cover.
    pictured: f64,
    has_outlines: bool,
    is_recognized: bool,
}

/// With `Scans::List`, it adds the numbers of scanned pages to `scanned`.
pub(super) fn read(
    file: &[u8],
    scans: Scans,
    scanned: &mut Vec<u32>,
    gaps: &mut Gaps,
) -> Result<Vec<Block>, Error> {
    let pdf = open(file, gaps)?;
    let cache = InterpreterCache::new();
    let mut fonts = Fonts::new(&pdf);
    let mut pages = Pages {
        bookmarks: Bookmarks::of(&pdf),
        ..Pages::default()
    };
    for (number, page) in (1..).zip(pdf.pages().iter()) {
        gaps.page = Some(number);
        let drawing = canvas::draw(page, &cache, &mut fonts, gaps);
        if pages.push(drawing, scans, gaps) {
            scanned.push(number);
        }
    }

    let Pages {
        characters, stamps, ..
    } = &pages;
    if *characters == 0 && gaps.count(Gap::DamagedPages) > 0 {
        Err(damaged("PDF", "none of its pages can be read"))
    } else if stamps.len() == pdf.pages().len() && stamps.iter().all(|stamp| *stamp == stamps[0]) {
        Err(Error::Scanned)
    } else if 2 * gaps.count(Gap::Unmapped) > *characters {
        Err(Error::Unmapped)
    } else {
        pages.finish(gaps)
    }
}

impl Pages {
    /// Reads the next page, and returns whether a vision model has to read it too.
    pub fn push(&mut self, drawing: Drawing, scans: Scans, gaps: &mut Gaps) -> bool {
        let characters = drawing.glyphs.iter().map(|glyph| glyph.c);
        let mut text: String = characters.filter(|c| *c != ' ').collect();
        self.characters += text.chars().count();
        count_characters(&text, gaps);

        let look = Look::of(&drawing, &text);
        let is_listed = scans == Scans::List && look.gap().is_some_and(|gap| look.suits_model(gap));
        if let Some(gap) = look.gap().filter(|_| !is_listed) {
            gaps.add(gap, 1);
            if look.is_only_scan(gap) {
                text.retain(char::is_alphabetic);
                self.stamps.push(text);
            }
        }
        // What a scan continues or begins is unknown here.
        let is_scan = look.pictured > 0.5 && look.gap().is_some_and(|gap| look.suits_model(gap));
        let stands_alone = is_scan || is_slide(drawing.page);
        self.pages.push(Page {
            stands_alone,
            ..read_page(drawing, gaps)
        });
        is_listed
    }

    pub fn finish(self, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
        story::write(self.pages, &self.bookmarks, gaps)
    }
}

/// The picture of a page, which counts from 1.
pub(super) fn picture(file: &[u8], page: u32, most_pixels: f64) -> Result<Picture, Error> {
    let pdf = open(file, &mut Gaps::default())?;
    let cache = InterpreterCache::new();
    let found = pdf.pages().get(page as usize - 1);
    let picture = found.and_then(|found| paint::paint(found, &cache, most_pixels));
    picture.ok_or_else(|| damaged("PDF", format!("the scan on page {page} cannot be decoded")))
}

fn open(file: &[u8], gaps: &mut Gaps) -> Result<Pdf, Error> {
    let pdf = Pdf::new(file.to_vec()).map_err(|error| match error {
        LoadPdfError::Decryption(DecryptionError::PasswordProtected) => Error::Password("PDF"),
        LoadPdfError::Decryption(_) => damaged("PDF", "its encryption is not supported"),
        LoadPdfError::Invalid => damaged("PDF", "its pages cannot be found"),
    })?;
    // hayro would recover the first pages of a file that was cut off, and not tell.
    if !file.windows(5).rev().any(|bytes| bytes == b"%%EOF") {
        return Err(damaged("PDF", "its end is missing"));
    }
    let catalog = pdf
        .xref()
        .get::<Dict<'_>>(pdf.xref().root_id())
        .unwrap_or_default();
    if catalog.get::<bool>("NeedsRendering") == Some(true) {
        return Err(Error::Unsupported(
            "an XFA form, which has no pages until it is printed to a PDF",
        ));
    }
    let promised = catalog
        .get::<Dict<'_>>("Pages")
        .and_then(|pages| pages.get::<usize>("Count"));
    gaps.add(
        Gap::DamagedPages,
        promised.unwrap_or(0).saturating_sub(pdf.pages().len()),
    );
    if let Some(files) = catalog
        .get::<Dict<'_>>("Names")
        .and_then(|names| names.get::<Dict<'_>>("EmbeddedFiles"))
    {
        gaps.add(
            Gap::Objects,
            files
                .get::<Array<'_>>("Names")
                .map_or(1, |pairs| pairs.raw_iter().count() / 2),
        );
    }
    drop(catalog);
    Ok(pdf)
}

fn count_characters(text: &str, gaps: &mut Gaps) {
    gaps.add(Gap::Unmapped, text.matches(UNKNOWN).count());
    gaps.add(Gap::RightToLeft, text.matches(|c| matches!(c, '\u{590}'..='\u{8ff}' | '\u{fb1d}'..='\u{fdcf}' | '\u{fe70}'..='\u{fefc}')).count());
}

impl Look {
    fn of(drawing: &Drawing, text: &str) -> Self {
        Self {
            characters: text.chars().count(),
            pictured: drawing.pictures.iter().map(Rect::area).sum::<f64>() / drawing.page.area(),
            // Text that was converted to outlines has about ten curves a character.
            has_outlines: drawing.curves > 1000,
            is_recognized: drawing.is_recognized,
        }
    }

    /// What the page's text lacks, if no model reads it.
    fn gap(&self) -> Option<Gap> {
        let is_pictured = |share| self.pictured > share || self.has_outlines;
        if self.is_recognized {
            None
        } else if self.characters == 0 || (self.characters < STAMP_CHARS && is_pictured(0.03)) {
            Some(Gap::ScannedPages)
        } else {
            is_pictured(0.08).then_some(Gap::Pictures)
        }
    }

    fn suits_model(&self, gap: Gap) -> bool {
        gap == Gap::ScannedPages || (self.characters < LONG_STAMP_CHARS && self.pictured > 0.5)
    }

    /// Whether the page is nothing but a scan, perhaps with a stamp.
    fn is_only_scan(&self, gap: Gap) -> bool {
        gap == Gap::ScannedPages && (self.characters == 0 || self.pictured > 0.5)
    }
}

/// Slides have the shape of a screen, which no paper has.
fn is_slide(page: Rect) -> bool {
    let screens = [4.0 / 3.0, 16.0 / 10.0, 16.0 / 9.0];
    screens
        .iter()
        .any(|ratio| (page.width() / page.height() - ratio).abs() < 0.01)
}

fn read_page(mut drawing: Drawing, gaps: &mut Gaps) -> Page {
    let mut page = Page {
        area: drawing.page,
        ..Page::default()
    };
    let watermarks = watermark::take(&mut drawing.glyphs);
    vertical::turn(&mut drawing.glyphs);
    for (layer, (mut glyphs, rules)) in drawing.into_layers().into_iter().enumerate() {
        if layer == 0 {
            page.area = canvas::upright(glyphs[0].degrees).transform_rect_bbox(page.area);
        }
        marks::apply(&mut glyphs, &rules, gaps);
        notes::link(&mut glyphs, gaps);
        let mut pieces = grid::take_tables(&mut glyphs, &rules, gaps);
        pieces.extend(spans::join(glyphs));
        let role = if layer == 0 { Role::Body } else { Role::Aside };
        let pieces = layout::arrange(pieces, &rules, gaps);
        page.parts
            .extend(pieces.into_iter().map(|piece| Part::new(piece, role)));
    }
    for text in watermarks {
        page.parts.push(Part::new(
            Piece {
                text,
                ..Piece::default()
            },
            Role::Aside,
        ));
    }
    page
}
