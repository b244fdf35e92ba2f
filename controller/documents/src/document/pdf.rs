//! Reads PDFs. hayro interprets the file; the modules here turn what it draws back into text.
//!
//! A PDF has no paragraphs, tables or superscripts, only glyphs and lines at positions. `recorder` records
//! them, `watermark` sets aside what is no content, `drawn_formatting` applies the lines that change a text,
//! `footnotes` finds footnotes, `spans` joins glyphs, `grid`, `numeric_tables` and `borderless` find tables, and
//! `columns` and `layout` the order of reading. `page_flow` then joins the pages, with their `headings`. Positions are
//! in points, from the top left. `page_evidence` decides which pages are scans, and `raster` makes their pictures, if
//! `image_integrity` finds all of their data.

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
mod page_evidence;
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
use page_evidence::{Legibility, PageContent, PageEvidence};
use page_flow::{PageElementRole, PageLayout, PdfPageElement};
use raster::PaleText;
pub(super) use recorder::RecordedPageContent;
use spans::LayoutPiece;
pub(super) use spans::PageGlyph;
pub(super) use spans::is_chinese;

/// The resolution at which hidden text is compared with the ink of its page: A4 at 72 dots an inch.
const INK_COMPARISON_PAGE_PIXELS: f64 = 5e5;

/// The most pages of a file for which that is done, because each must be decoded. Later ones count as scans.
const MAX_INK_COMPARISON_PAGES: usize = 200;

/// The pages that have been read. Any format that places its characters on pages can use it.
#[derive(Default)]
pub(super) struct PageLayoutCollector {
    pages: Vec<PageLayout>,
    bookmarks: BookmarkIndex,
    character_count: usize,
    /// The text of each page that is only a scan, such as a scanner's stamp.
    stamps: Vec<String>,
}

/// It adds the numbers of the pages that a vision model has to read to `scanned_pages`.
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
    let mut compared_pages = 0;
    for (number, page) in (1..).zip(pdf.pages().iter()) {
        warnings.page = Some(number);
        let drawing = recorder::record_page(page, &cache, &mut fonts, warnings);
        let area = drawing.page_area;
        let glyphs_cover_ink = |glyphs: &[PageGlyph]| {
            compared_pages += 1;
            compared_pages <= MAX_INK_COMPARISON_PAGES
                && raster::rasterize_page(page, &cache, INK_COMPARISON_PAGE_PIXELS, PaleText::Omit)
                    .is_some_and(|picture| page_evidence::glyphs_cover_ink(glyphs, area, &picture))
        };
        if pages.push(drawing, scan_policy, glyphs_cover_ink, warnings) {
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
    } else if scanned_pages.is_empty()
        && 2 * warnings.count(WarningKind::UnmappedCharacters) > *character_count
    {
        Err(Error::UnmappedFonts)
    } else {
        pages.finish(warnings)
    }
}

impl PageLayoutCollector {
    /// Reads the next page, and returns whether a vision model has to read it too. `glyphs_cover_ink` tells whether
    /// the page's text lies where its picture has ink.
    pub fn push(
        &mut self,
        mut drawing: RecordedPageContent,
        scan_policy: ScannedPagePolicy,
        glyphs_cover_ink: impl FnOnce(&[PageGlyph]) -> bool,
        warnings: &mut WarningCollector,
    ) -> bool {
        self.character_count += drawing.glyphs.iter().filter(|glyph| glyph.c != ' ').count();
        let watermarks = watermark::extract(&mut drawing.glyphs);
        let evidence = PageEvidence::of(&drawing, !watermarks.is_empty(), glyphs_cover_ink);
        let is_listed = match scan_policy {
            ScannedPagePolicy::Omit => false,
            ScannedPagePolicy::List => evidence.needs_vision_model(),
            ScannedPagePolicy::ListAll => true,
        };
        let is_text_replaced = scan_policy == ScannedPagePolicy::ListAll
            || (is_listed && evidence.legibility == Legibility::MostlyGarbled);

        let glyphs = &mut drawing.glyphs;
        if evidence.legibility != Legibility::Legible {
            mark_garbled_lines(glyphs);
        }
        if is_listed {
            // The model's text takes the place of these.
            glyphs.retain(|glyph| {
                let is_replaced = is_text_replaced || glyph.is_removed || glyph.is_invisible;
                !(is_replaced && glyph.is_in_picture())
            });
        } else {
            self.warn_of_pictures(&evidence, glyphs, warnings);
        }
        count_doubtful_characters(glyphs, &watermarks, &evidence, warnings);
        glyphs.retain(|glyph| !glyph.is_removed);

        // Which text or table a scan continues or begins is unknown here.
        let stands_alone = is_text_replaced
            || (evidence.is_scan() && evidence.is_mostly_picture)
            || is_slide(drawing.page_area);
        self.pages.push(PageLayout {
            stands_alone,
            ..read_page(drawing, watermarks, warnings)
        });
        is_listed
    }

    /// Names a page whose pictures no vision model reads.
    fn warn_of_pictures(
        &mut self,
        evidence: &PageEvidence,
        glyphs: &[PageGlyph],
        warnings: &mut WarningCollector,
    ) {
        match evidence.content {
            PageContent::Text => {}
            PageContent::TextWithPictures | PageContent::AnnotatedScan => {
                warnings.add(WarningKind::Pictures, 1)
            }
            PageContent::Scan => {
                warnings.add(WarningKind::ScannedPages, 1);
                if evidence.is_mostly_picture || glyphs.iter().all(|glyph| glyph.c == ' ') {
                    let letters = glyphs.iter().map(|glyph| glyph.c);
                    self.stamps
                        .push(letters.filter(|c| c.is_alphabetic()).collect());
                }
            }
        }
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
    let mut warnings = WarningCollector::default();
    let pdf = open(file, &mut warnings)?;
    let cache = InterpreterCache::new();
    let found = pdf.pages().get(page as usize - 1);
    let picture = found.and_then(|found| {
        // A watermark's text is stored already, and a model that copies its tiles seems to loop.
        let mut fonts = PdfFontCache::new(&pdf);
        let mut glyphs = recorder::record_page(found, &cache, &mut fonts, &mut warnings).glyphs;
        let has_watermark = !watermark::extract(&mut glyphs).is_empty();
        let pale_text = if has_watermark && !glyphs.iter().any(|glyph| glyph.is_pale) {
            PaleText::Omit
        } else {
            PaleText::Draw
        };
        raster::rasterize_page(found, &cache, max_pixels, pale_text)
    });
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

/// Marks the lines in which most characters are unknown as removed.
fn mark_garbled_lines(glyphs: &mut [PageGlyph]) {
    for line in glyphs.chunk_by_mut(|a, b| a.is_followed_by(b)) {
        if 2 * line.iter().filter(|glyph| glyph.c == UNKNOWN_CHAR).count() > line.len() {
            line.iter_mut().for_each(|glyph| glyph.is_removed = true);
        }
    }
}

fn count_doubtful_characters(
    glyphs: &[PageGlyph],
    watermarks: &[String],
    evidence: &PageEvidence,
    warnings: &mut WarningCollector,
) {
    let watermarks = watermarks.iter().flat_map(|text| text.chars());
    for c in glyphs.iter().map(|glyph| glyph.c).chain(watermarks) {
        let kind = match c {
            UNKNOWN_CHAR => WarningKind::UnmappedCharacters,
            '\u{590}'..='\u{8ff}' | '\u{fb1d}'..='\u{fdcf}' | '\u{fe70}'..='\u{fefc}' => {
                WarningKind::RightToLeft
            }
            _ if evidence.is_founder_letter(c) => WarningKind::FounderLetters,
            _ => continue,
        };
        warnings.add(kind, 1);
    }
    let has_ocr_text = glyphs.iter().any(|glyph| glyph.is_invisible);
    warnings.add(WarningKind::OcrText, has_ocr_text.into());
}

/// Slides have the shape of a screen, which no paper has.
fn is_slide(page: Rect) -> bool {
    let screens = [4.0 / 3.0, 16.0 / 10.0, 16.0 / 9.0];
    screens
        .iter()
        .any(|ratio| (page.width() / page.height() - ratio).abs() < 0.01)
}

fn read_page(
    mut drawing: RecordedPageContent,
    watermarks: Vec<String>,
    warnings: &mut WarningCollector,
) -> PageLayout {
    let mut page = PageLayout {
        area: drawing.page_area,
        ..PageLayout::default()
    };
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
