//! Reads PDFs. hayro interprets the file; the modules here turn what it draws back into text.
//!
//! A PDF has no paragraphs, tables or superscripts, only glyphs and lines at positions. `recorder` records
//! them, `watermark` sets aside what is no content, `drawn_formatting` applies the lines that change a text,
//! `footnotes` finds footnotes, `spans` joins glyphs, `grid`, `numeric_tables` and `borderless` find tables, and
//! `columns` and `layout` the order of reading. `page_flow` then joins the pages, with their `headings`. Positions are
//! in points, from the top left. `raster` makes the picture of a scanned page, if `image_integrity` finds all of its
//! data.

mod borderless;
mod captions_below;
mod cell_value;
mod check_boxes;
mod columns;
mod drawn_formatting;
mod font_weight;
mod fonts;
mod footnotes;
mod forms;
mod fragment;
mod gbk;
mod grid;
mod headings;
mod image_integrity;
mod layout;
mod narrow_columns;
mod numeric_tables;
mod page_flow;
mod raster;
mod recorder;
mod rulings;
mod spans;
mod vertical_text;
mod watermark;

use hayro_interpret::InterpreterCache;
use hayro_interpret::hayro_syntax::object::{Array, Dict};
use hayro_interpret::hayro_syntax::{DecryptionError, LoadPdfError, Pdf};
pub(super) use hayro_interpret::kurbo;
use hayro_interpret::kurbo::Rect;

use super::caption;
use super::outline::ParsedBlock;
use super::symbols::UNKNOWN_CHAR;
use super::warnings::{WarningCollector, WarningKind};
use super::{Error, ScannedPagePolicy, damaged};
use crate::image::DecodedPicture;
use fonts::PdfFontCache;
use headings::BookmarkIndex;
use page_flow::{PageElementRole, PageLayout, PdfPageElement};
pub(super) use recorder::RecordedPageContent;
use spans::LayoutPiece;
pub(super) use spans::PageGlyph;
pub(super) use spans::is_chinese;

/// A scanner's stamp, or a page number and a running title, has fewer characters.
const MAX_SCANNER_STAMP_CHARS: usize = 40;

/// A picture that fills most of a page is a scan if fewer characters are typed on it: the lines of an
/// archive or a fax server, or the entries in a form.
const MAX_TYPED_CHARS_ON_SCAN: usize = 400;

/// The pages that have been read. Any format that places its characters on pages can use it.
#[derive(Default)]
pub(super) struct PageLayoutCollector {
    pages: Vec<PageLayout>,
    bookmarks: BookmarkIndex,
    character_count: usize,
    /// The text of each page that is only a scan, such as a scanner's stamp.
    stamps: Vec<String>,
}

/// What distinguishes a scanned page from a typed one.
struct ScannedPageEvidence {
    character_count: usize,
    /// The share of the page that pictures cover.
    picture_coverage: f64,
    has_outlined_text: bool,
    has_ocr_text: bool,
}

/// With `ScannedPagePolicy::List`, it adds the numbers of scanned pages to `scanned_pages`.
pub(super) fn read(
    file: &[u8],
    scan_policy: ScannedPagePolicy,
    scanned_pages: &mut Vec<u32>,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let pdf = open(file, warnings)?;
    let cache = InterpreterCache::new();
    let mut fonts = PdfFontCache::new(&pdf);
    let mut pages = PageLayoutCollector {
        bookmarks: BookmarkIndex::read(&pdf),
        ..PageLayoutCollector::default()
    };
    for (number, page) in (1..).zip(pdf.pages().iter()) {
        warnings.page = Some(number);
        let drawing = recorder::record_page(page, &cache, &mut fonts, warnings);
        if pages.push(drawing, scan_policy, warnings) {
            scanned_pages.push(number);
        }
    }

    let PageLayoutCollector {
        character_count,
        stamps,
        ..
    } = &pages;
    if *character_count == 0 && warnings.count(WarningKind::DamagedPages) > 0 {
        Err(damaged("PDF", "none of its pages can be read"))
    } else if stamps.len() == pdf.pages().len() && stamps.iter().all(|stamp| *stamp == stamps[0]) {
        Err(Error::Scanned)
    } else if 2 * warnings.count(WarningKind::UnmappedCharacters) > *character_count {
        Err(Error::UnmappedFonts)
    } else {
        pages.finish(warnings)
    }
}

impl PageLayoutCollector {
    /// Reads the next page, and returns whether a vision model has to read it too.
    pub fn push(
        &mut self,
        drawing: RecordedPageContent,
        scan_policy: ScannedPagePolicy,
        warnings: &mut WarningCollector,
    ) -> bool {
        let characters = drawing.glyphs.iter().map(|glyph| glyph.c);
        let mut text: String = characters.filter(|c| *c != ' ').collect();
        self.character_count += text.chars().count();
        count_doubtful_characters(&text, warnings);

        let evidence = ScannedPageEvidence::of(&drawing, &text);
        let is_listed = scan_policy == ScannedPagePolicy::List
            && evidence
                .warning_kind()
                .is_some_and(|kind| evidence.needs_vision_model(kind));
        if let Some(kind) = evidence.warning_kind().filter(|_| !is_listed) {
            warnings.add(kind, 1);
            if evidence.is_only_scan(kind) {
                text.retain(char::is_alphabetic);
                self.stamps.push(text);
            }
        }
        // Which text or table a scan continues or begins is unknown here.
        let is_scan = evidence.picture_coverage > 0.5
            && evidence
                .warning_kind()
                .is_some_and(|kind| evidence.needs_vision_model(kind));
        let stands_alone = is_scan || is_slide(drawing.page_area);
        self.pages.push(PageLayout {
            stands_alone,
            ..read_page(drawing, warnings)
        });
        is_listed
    }

    pub fn finish(self, warnings: &mut WarningCollector) -> Result<Vec<ParsedBlock>, Error> {
        page_flow::to_blocks(self.pages, &self.bookmarks, warnings)
    }
}

/// Renders a page, which counts from 1.
pub(super) fn render_page(
    file: &[u8],
    page: u32,
    max_pixels: f64,
) -> Result<DecodedPicture, Error> {
    let pdf = open(file, &mut WarningCollector::default())?;
    let cache = InterpreterCache::new();
    let found = pdf.pages().get(page as usize - 1);
    let picture = found.and_then(|found| raster::rasterize_page(found, &cache, max_pixels));
    picture.ok_or_else(|| damaged("PDF", format!("the scan on page {page} cannot be decoded")))
}

fn open(file: &[u8], warnings: &mut WarningCollector) -> Result<Pdf, Error> {
    let pdf = Pdf::new(file.to_vec()).map_err(|error| match error {
        LoadPdfError::Decryption(DecryptionError::PasswordProtected) => Error::Password("PDF"),
        LoadPdfError::Decryption(_) => damaged("PDF", "its encryption is not supported"),
        LoadPdfError::Invalid => damaged("PDF", "its pages cannot be found"),
    })?;
    // hayro would silently recover the first pages of a truncated file.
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
    let declared_pages = catalog
        .get::<Dict<'_>>("Pages")
        .and_then(|pages| pages.get::<usize>("Count"));
    warnings.add(
        WarningKind::DamagedPages,
        declared_pages
            .unwrap_or(0)
            .saturating_sub(pdf.pages().len()),
    );
    if let Some(files) = catalog
        .get::<Dict<'_>>("Names")
        .and_then(|names| names.get::<Dict<'_>>("EmbeddedFiles"))
    {
        warnings.add(
            WarningKind::EmbeddedObjects,
            files
                .get::<Array<'_>>("Names")
                .map_or(1, |pairs| pairs.raw_iter().count() / 2),
        );
    }
    drop(catalog);
    Ok(pdf)
}

fn count_doubtful_characters(text: &str, warnings: &mut WarningCollector) {
    warnings.add(
        WarningKind::UnmappedCharacters,
        text.matches(UNKNOWN_CHAR).count(),
    );
    warnings.add(WarningKind::RightToLeft, text.matches(|c| matches!(c, '\u{590}'..='\u{8ff}' | '\u{fb1d}'..='\u{fdcf}' | '\u{fe70}'..='\u{fefc}')).count());
}

impl ScannedPageEvidence {
    fn of(drawing: &RecordedPageContent, text: &str) -> Self {
        Self {
            character_count: text.chars().count(),
            picture_coverage: drawing.pictures.iter().map(Rect::area).sum::<f64>()
                / drawing.page_area.area(),
            // Text that was converted to outlines has about ten curves a character.
            has_outlined_text: drawing.curve_count > 1000,
            has_ocr_text: drawing.has_ocr_text,
        }
    }

    /// The warning that the page gets if no vision model reads it.
    fn warning_kind(&self) -> Option<WarningKind> {
        let is_covered = |share| self.picture_coverage > share || self.has_outlined_text;
        if self.has_ocr_text {
            None
        } else if self.character_count == 0
            || (self.character_count < MAX_SCANNER_STAMP_CHARS && is_covered(0.03))
        {
            Some(WarningKind::ScannedPages)
        } else {
            is_covered(0.08).then_some(WarningKind::Pictures)
        }
    }

    fn needs_vision_model(&self, kind: WarningKind) -> bool {
        kind == WarningKind::ScannedPages
            || (self.character_count < MAX_TYPED_CHARS_ON_SCAN && self.picture_coverage > 0.5)
    }

    /// Whether the page is nothing but a scan, perhaps with a stamp.
    fn is_only_scan(&self, kind: WarningKind) -> bool {
        kind == WarningKind::ScannedPages
            && (self.character_count == 0 || self.picture_coverage > 0.5)
    }
}

/// Slides have the shape of a screen, which no paper has.
fn is_slide(page: Rect) -> bool {
    let screens = [4.0 / 3.0, 16.0 / 10.0, 16.0 / 9.0];
    screens
        .iter()
        .any(|ratio| (page.width() / page.height() - ratio).abs() < 0.01)
}

fn read_page(mut drawing: RecordedPageContent, warnings: &mut WarningCollector) -> PageLayout {
    let mut page = PageLayout {
        area: drawing.page_area,
        ..PageLayout::default()
    };
    let watermarks = watermark::extract(&mut drawing.glyphs);
    vertical_text::rotate_stacked_glyphs(&mut drawing.glyphs);
    for (layer, (mut glyphs, rules)) in drawing.into_layers().into_iter().enumerate() {
        if layer == 0 {
            page.area =
                recorder::upright_transform(glyphs[0].degrees).transform_rect_bbox(page.area);
        }
        drawn_formatting::apply(&mut glyphs, &rules, warnings);
        footnotes::link(&mut glyphs, warnings);
        let mut pieces = grid::take_tables(&mut glyphs, &rules, warnings);
        pieces.extend(spans::join_glyphs(glyphs));
        let role = if layer == 0 {
            PageElementRole::Body
        } else {
            PageElementRole::Artifact
        };
        let pieces = layout::arrange(pieces, &rules, warnings);
        page.elements.extend(
            pieces
                .into_iter()
                .map(|piece| PdfPageElement::new(piece, role)),
        );
    }
    for text in watermarks {
        page.elements.push(PdfPageElement::new(
            LayoutPiece {
                text,
                ..LayoutPiece::default()
            },
            PageElementRole::Artifact,
        ));
    }
    page
}
