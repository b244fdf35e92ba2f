//! Reads PDFs. hayro interprets the file; the modules here turn what it draws back into text.
//!
//! A PDF has no paragraphs, tables or superscripts, only glyphs and lines at positions. `canvas` records
//! them, `marks` applies the lines that change a text, `notes` finds footnotes, `spans` joins glyphs,
//! `grid` and `aligned` find tables, and `columns` and `layout` the order of reading. Positions are in
//! points, from the top left. `paint` makes the picture of a scanned page, if `complete` finds
//! all of its data.

mod aligned;
mod canvas;
mod columns;
mod complete;
mod fonts;
mod forms;
mod grid;
mod layout;
mod marks;
mod notes;
mod paint;
mod spans;
mod vertical;

use hayro_interpret::InterpreterCache;
use hayro_interpret::hayro_syntax::object::{Array, Dict};
use hayro_interpret::hayro_syntax::{DecryptionError, LoadPdfError, Pdf};
use hayro_interpret::kurbo::Rect;

use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::symbols::UNKNOWN;
use super::table::{Context, Table};
use super::{Error, Scans, damaged};
use crate::image::Picture;
use canvas::Drawing;
use fonts::Fonts;
use layout::Part;

/// A scanner's stamp, or a page number and a running title, has fewer characters.
const STAMP_CHARS: usize = 40;

/// A picture that fills most of a page is a scan if fewer characters are typed on it: the lines of an
/// archive or a fax server, or the entries in a form.
const LONG_STAMP_CHARS: usize = 400;

/// The share of a page, at its top and at its bottom, that running titles are in.
const MARGIN: f64 = 0.085;

/// The last table, for as long as the next page may continue it.
struct OpenTable {
    context: Context,
    area: Rect,
    columns: usize,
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
    let mut blocks = Vec::new();
    let mut open_table = None;
    let mut characters = 0;
    let mut stamps = Vec::new();
    for (number, page) in (1..).zip(pdf.pages().iter()) {
        gaps.page = Some(number);
        blocks.push(Block::Page(number));
        let drawing = canvas::draw(page, &cache, &mut fonts, gaps);
        let mut text: String = drawing
            .glyphs
            .iter()
            .map(|glyph| glyph.c)
            .filter(|c| *c != ' ')
            .collect();
        characters += text.chars().count();
        count_characters(&text, gaps);
        let look = Look::of(&drawing, &text);
        match look.gap() {
            Some(gap) if scans == Scans::List && look.suits_model(gap) => scanned.push(number),
            Some(gap) => {
                gaps.add(gap, 1);
                if look.is_only_scan(gap) {
                    text.retain(char::is_alphabetic);
                    stamps.push(text);
                }
            }
            None => {}
        }
        write_page(drawing, &mut open_table, &mut blocks, gaps)?;
    }

    if characters == 0 && gaps.count(Gap::DamagedPages) > 0 {
        Err(damaged("PDF", "none of its pages can be read"))
    } else if stamps.len() == pdf.pages().len() && stamps.iter().all(|stamp| *stamp == stamps[0]) {
        Err(Error::Scanned)
    } else if 2 * gaps.count(Gap::Unmapped) > characters {
        Err(Error::Unmapped)
    } else {
        Ok(blocks)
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

fn write_page(
    mut drawing: Drawing,
    open: &mut Option<OpenTable>,
    blocks: &mut Vec<Block>,
    gaps: &mut Gaps,
) -> Result<(), Error> {
    let body = drawing.page.inflate(0.0, -MARGIN * drawing.page.height());
    vertical::turn(&mut drawing.glyphs);
    let mut is_first = true;
    for (layer, (mut glyphs, rules)) in drawing.into_layers().into_iter().enumerate() {
        marks::apply(&mut glyphs, &rules, gaps);
        notes::link(&mut glyphs, gaps);
        let mut pieces = grid::take_tables(&mut glyphs, &rules, gaps);
        pieces.extend(spans::join(glyphs));
        for (area, part) in layout::arrange(pieces, gaps) {
            match part {
                Part::Text(text) => {
                    if layer == 0 && area.overlaps(body) && !is_page_note(&text) {
                        *open = None;
                    }
                    blocks.push(Block::Text(text));
                }
                Part::Table(table) => {
                    // It continues a table only at the top of a page or of a column.
                    *open = Some(write_table(
                        table,
                        area,
                        open.take()
                            .filter(|open| is_first || area.x0 > open.area.x1),
                        blocks,
                        gaps,
                    )?);
                    is_first = false;
                }
            }
        }
    }
    Ok(())
}

fn write_table(
    mut table: Table,
    area: Rect,
    previous: Option<OpenTable>,
    blocks: &mut Vec<Block>,
    gaps: &mut Gaps,
) -> Result<OpenTable, Error> {
    let columns = table
        .rows
        .iter()
        .flat_map(|row| &row.cells)
        .map(|cell| cell.columns.end)
        .max()
        .unwrap_or(0);
    if let Some(previous) = previous
        && previous.columns == columns
        && (previous.area.width() / area.width() - 1.0).abs() < 0.2
    {
        table.context = previous.context;
    }
    Ok(OpenTable {
        context: table.write(blocks, gaps)?,
        area,
        columns,
    })
}

/// Such as "Page 2 of 9" or "续表".
fn is_page_note(text: &str) -> bool {
    let text = text.to_lowercase();
    let mut words = text.split(|c: char| !c.is_alphabetic() || "第页共续".contains(c));
    words.all(|word| matches!(word, "" | "page" | "of" | "continued")) || text.starts_with("续表")
}
