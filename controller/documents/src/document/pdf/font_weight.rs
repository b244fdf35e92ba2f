//! Detects bold letters by the width of their stems. hayro names neither Type 1 fonts nor substituted ones.

use std::collections::HashMap;

use hayro_interpret::font::{Glyph, GlyphRun, OutlineGlyph};
use hayro_interpret::hayro_cmap::BfString;
use hayro_interpret::kurbo::Line;

/// Letters that begin with an upright stroke, and the least width of a bold one, in thousandths of an em.
/// Regular Times and Helvetica have 84 to 102, and their bold faces 139 to 162.
const BOLD_STEM_THRESHOLDS: [(&str, f64); 2] =
    [("bcdhilmnopqrtu", 104.0), ("BDEFHILPRTU01", 120.0)];

/// Where the stem is measured: below the bars of these letters, and above their serifs.
const GLYPH_STEM_MEASUREMENT_HEIGHT: f64 = 220.0;

#[derive(Default)]
pub(super) struct BoldDetector {
    is_bold_by_glyph: HashMap<u128, bool>,
    was_last_bold: bool,
}

impl BoldDetector {
    /// A run without any such letter is taken to be like the one before it.
    pub fn is_bold(&mut self, run: &GlyphRun<'_, '_>) -> bool {
        let measurable = run.glyphs().iter().find_map(|glyph| {
            let (Glyph::Outline(outline), BfString::Char(c)) = (&**glyph, glyph.as_unicode()?)
            else {
                return None;
            };
            let (_, threshold) = BOLD_STEM_THRESHOLDS
                .iter()
                .find(|(letters, _)| letters.contains(c))?;
            Some((outline, *threshold))
        });
        if let Some((glyph, threshold)) = measurable {
            let cached = self.is_bold_by_glyph.entry(glyph.identifier().glyph_key());
            self.was_last_bold = *cached.or_insert_with(|| stem_width(glyph) > threshold);
        }
        self.was_last_bold
    }
}

fn stem_width(glyph: &OutlineGlyph) -> f64 {
    const STEM_PROBE_START_X: f64 = -500.0;
    const STEM_PROBE_LENGTH: f64 = 2000.0;
    let across = Line::new(
        (STEM_PROBE_START_X, GLYPH_STEM_MEASUREMENT_HEIGHT + 0.5),
        (
            STEM_PROBE_START_X + STEM_PROBE_LENGTH,
            GLYPH_STEM_MEASUREMENT_HEIGHT + 0.5,
        ),
    );
    let outline = glyph.outline();
    let crossings = outline
        .segments()
        .flat_map(|segment| segment.intersect_line(across));
    let mut edges: Vec<_> = crossings
        .map(|crossing| crossing.line_t * STEM_PROBE_LENGTH)
        .collect();
    edges.sort_by(f64::total_cmp);
    match edges[..] {
        [left, right, ..] => right - left,
        _ => 0.0,
    }
}
