//! Decides whether the usable text of a page accounts for what the page shows. If it does not, the page is a scan.
//!
//! Text is useless if it is a watermark or a stamp, if it is hidden and lies beside the ink, or if its font does not
//! say what it shows. Wrong words of another program's OCR look like any others, so such text only gets a warning.

use std::collections::HashSet;

use hayro_interpret::kurbo::{Point, Rect};

use super::recorder::RecordedPageContent;
use super::spans::PageGlyph;
use crate::document::scan;
use crate::document::symbols::UNKNOWN_CHAR;
use crate::image::DecodedPicture;

/// A scanner's stamp, or a page number and a running title, has fewer characters.
const MAX_SCANNER_STAMP_CHARS: usize = 40;

/// A picture that fills most of a page is a scan if fewer characters lie on it: the lines of an archive or a fax
/// server, or the entries in a form. Those in this share of the page at its top and bottom do not count.
const MAX_STRAY_CHARS_ON_SCAN: usize = 400;
const STAMP_MARGIN_SHARE: f64 = 0.085;

/// A page is partly garbled if its unknown words have this many characters, and one in this many of all.
const MIN_GARBLED_CHARS: usize = 10;

/// How far from its centre a glyph can account for ink, in points.
const MAX_GLYPH_REACH_POINTS: f64 = 40.0;

/// What Founder's typesetting system (方正) declares for the Latin letters A to Z and a to z.
const FOUNDER_LETTERS: &str = "犃犅犆犇犈犉犌犎犐犑犓犔犕犖犗犘犙犚犛犜犝犞犠犡犢犣犪犫犮犱犲犳犵犺犻犼犽犾犿狀狅狆狇狉狊狋狌狏狑狓狔狕";

/// Those of them that also occur in names, in traditional Chinese or in Japanese.
const ORDINARY_FOUNDER_CHARS: &str = "犇犖犛犠犢犲狀狆狉";

/// What distinguishes a page that a vision model must read from a typed one.
pub(super) struct PageEvidence {
    pub content: PageContent,
    pub legibility: Legibility,
    /// Whether pictures cover more than half of the page.
    pub is_mostly_picture: bool,
    /// Whether its Latin letters are declared as Chinese characters.
    has_founder_letters: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PageContent {
    Text,
    TextWithPictures,
    /// A picture that fills most of the page, with a few typed lines.
    AnnotatedScan,
    /// It has no text but a stamp.
    Scan,
}

/// How much of a page only its picture can tell, because its fonts do not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Legibility {
    Legible,
    PartlyGarbled,
    MostlyGarbled,
}

impl PageEvidence {
    /// `drawing` is without its watermarks. `glyphs_cover_ink` is slow, and is called only for a scan with little
    /// hidden text.
    pub fn of(
        drawing: &RecordedPageContent,
        has_watermark: bool,
        glyphs_cover_ink: impl FnOnce(&[PageGlyph]) -> bool,
    ) -> Self {
        let picture_area: f64 = drawing.pictures.iter().map(Rect::area).sum();
        let coverage = picture_area / drawing.page_area.area();
        let is_empty = !has_watermark && drawing.glyphs.iter().all(|glyph| glyph.c == ' ');
        let has_founder_letters = drawing
            .glyphs
            .iter()
            .any(|glyph| is_founder_char(glyph.c) && !ORDINARY_FOUNDER_CHARS.contains(glyph.c));
        Self {
            content: if is_empty {
                PageContent::Scan
            } else {
                classify_content(drawing, coverage, glyphs_cover_ink)
            },
            legibility: judge_legibility(&drawing.glyphs, has_founder_letters),
            is_mostly_picture: coverage > 0.5,
            has_founder_letters,
        }
    }

    pub fn is_scan(&self) -> bool {
        matches!(self.content, PageContent::Scan | PageContent::AnnotatedScan)
    }

    pub fn needs_vision_model(&self) -> bool {
        self.is_scan() || self.legibility != Legibility::Legible
    }

    pub fn is_founder_letter(&self, c: char) -> bool {
        self.has_founder_letters && is_founder_char(c)
    }
}

/// Whether at least half of the ink in the picture of a page lies near its glyphs.
pub(super) fn glyphs_cover_ink(glyphs: &[PageGlyph], page: Rect, picture: &DecodedPicture) -> bool {
    let points_per_pixel = page.width() / f64::from(picture.size.width);
    let is_covered = |tile: &&scan::InkTile| {
        let tile = Point::new(tile.x as f64, tile.y as f64).to_vec2() * points_per_pixel;
        glyphs.iter().any(|glyph| {
            let reach = glyph.size.min(MAX_GLYPH_REACH_POINTS);
            (glyph.centre.to_vec2() - tile).length_squared() < reach * reach
        })
    };
    let mut inked = scan::measure_ink(picture);
    inked.retain(|tile| tile.has_ink);
    2 * inked.iter().filter(is_covered).count() >= inked.len()
}

/// `coverage` is the share of the page that pictures cover.
fn classify_content(
    drawing: &RecordedPageContent,
    coverage: f64,
    glyphs_cover_ink: impl FnOnce(&[PageGlyph]) -> bool,
) -> PageContent {
    // Text that was converted to outlines has about ten curves a character.
    let is_covered = |share| coverage > share || drawing.curve_count > 1000;
    if !is_covered(0.03) {
        return PageContent::Text;
    }
    let margin = STAMP_MARGIN_SHARE * drawing.page_area.height();
    let body = drawing.page_area.inflate(0.0, -margin);
    let has_at_least = |count, is_wanted: &dyn Fn(&PageGlyph) -> bool| {
        has_distinct_text(&drawing.glyphs, count, is_wanted)
    };
    let fills_body = |is_invisible| {
        has_at_least(MAX_STRAY_CHARS_ON_SCAN, &|glyph| {
            glyph.is_invisible == is_invisible && body.contains(glyph.centre)
        })
    };

    let has_hidden_text = drawing.glyphs.iter().any(|glyph| glyph.is_invisible);
    if has_hidden_text && fills_body(true) {
        return PageContent::Text;
    }
    let scan = if !has_at_least(MAX_SCANNER_STAMP_CHARS, &|glyph| !glyph.is_invisible) {
        PageContent::Scan
    } else if coverage > 0.5 && !fills_body(false) {
        PageContent::AnnotatedScan
    } else if is_covered(0.08) {
        return PageContent::TextWithPictures;
    } else {
        return PageContent::Text;
    };
    if has_hidden_text && glyphs_cover_ink(&drawing.glyphs) {
        PageContent::Text
    } else {
        scan
    }
}

/// Whether the wanted lines have `min_chars` characters. A watermark in dark ink, or in none, is slanted or repeated,
/// so slanted lines and repetitions do not count.
fn has_distinct_text(
    glyphs: &[PageGlyph],
    min_chars: usize,
    is_wanted: &dyn Fn(&PageGlyph) -> bool,
) -> bool {
    let mut seen = HashSet::new();
    let mut count = 0;
    let mut lines = glyphs
        .chunk_by(PageGlyph::is_followed_by)
        .filter(|line| line[0].degrees % 90 == 0 && is_wanted(&line[0]));
    lines.any(|line| {
        let text = Vec::from_iter(line.iter().map(|glyph| glyph.c).filter(|c| *c != ' '));
        let length = text.len();
        // Some programs draw the characters of a line one by one, and far apart.
        if length < 3 || seen.insert(text) {
            count += length;
        }
        count >= min_chars
    })
}

/// Only those glyphs count as garbled that a vision model could read.
fn judge_legibility(glyphs: &[PageGlyph], has_founder_letters: bool) -> Legibility {
    let is_unknown = |glyph: &PageGlyph| glyph.c == UNKNOWN_CHAR && glyph.is_in_picture();
    if !has_founder_letters && !glyphs.iter().any(is_unknown) {
        return Legibility::Legible;
    }
    let is_useless = |glyph: &&PageGlyph| {
        is_unknown(glyph)
            || (has_founder_letters && glyph.is_in_picture() && is_founder_char(glyph.c))
    };
    let total = glyphs.iter().filter(|glyph| glyph.c != ' ').count();
    // A single unknown glyph is a bullet or a symbol.
    let unknown_in_words: usize = glyphs
        .split(|glyph| !is_unknown(glyph))
        .map(<[_]>::len)
        .filter(|length| *length > 1)
        .sum();
    if 2 * glyphs.iter().filter(is_useless).count() > total {
        Legibility::MostlyGarbled
    } else if unknown_in_words >= MIN_GARBLED_CHARS.max(total / MIN_GARBLED_CHARS) {
        Legibility::PartlyGarbled
    } else {
        Legibility::Legible
    }
}

fn is_founder_char(c: char) -> bool {
    ('犃'..='狕').contains(&c) && FOUNDER_LETTERS.contains(c)
}
