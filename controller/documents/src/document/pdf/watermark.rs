//! Takes watermarks out of a page, so that they cannot join the words and numbers below them.
//!
//! A watermark is pale, and it is drawn in one go, before or after the content. Pale text that is neither
//! tiled, huge nor drawn across other text stays where it is.

use std::collections::BTreeSet;

use super::spans::{self, PageGlyph};

/// The fewest tiles, and the fewest bytes of one. A table may have pale zeros and dashes.
const MIN_WATERMARK_TILES: usize = 3;
const MIN_TILED_WATERMARK_TEXT_BYTES: usize = 5;

/// The most different texts of a tiled watermark, including those that the page's edge cuts.
const MAX_WATERMARK_TEXTS: usize = 32;

/// Pale text of this size is a watermark, wherever it is.
const WATERMARK_FONT_SIZE_THRESHOLD: f64 = 40.0;

/// Removes the watermarks, and returns each of their texts once.
pub(super) fn extract(glyphs: &mut Vec<PageGlyph>) -> Vec<String> {
    if !glyphs.iter().any(|glyph| glyph.is_pale) {
        return Vec::new();
    }
    let mut dark: Vec<_> = glyphs
        .iter()
        .filter(|glyph| !glyph.is_pale && glyph.c != ' ')
        .copied()
        .collect();
    dark.sort_by(|a, b| a.centre.y.total_cmp(&b.centre.y));

    let mut texts = BTreeSet::new();
    for run in glyphs
        .chunk_by_mut(|a, b| a.is_pale == b.is_pale)
        .filter(|run| run[0].is_pale)
    {
        let lines = run.chunk_by(|a, b| a.degrees == b.degrees && a.is_followed_by(b));
        let lines: Vec<_> = lines
            .flat_map(|line| spans::join_glyphs(line.to_vec()))
            .collect();
        let distinct: BTreeSet<_> = lines.iter().map(|line| line.text.clone()).collect();
        let is_tiled = lines.len() >= MIN_WATERMARK_TILES
            && distinct.len() <= MAX_WATERMARK_TEXTS.min(lines.len() / 2)
            && distinct
                .iter()
                .any(|text| text.len() >= MIN_TILED_WATERMARK_TEXT_BYTES)
            && lines
                .iter()
                .any(|line| (line.area.y0 - lines[0].area.y0).abs() > line.size);
        if is_tiled
            || (distinct.len() <= MAX_WATERMARK_TEXTS
                && (run[0].size >= WATERMARK_FONT_SIZE_THRESHOLD || overlaps_dark_text(run, &dark)))
        {
            let is_cut = |text: &String| {
                distinct
                    .iter()
                    .any(|longer| longer != text && longer.contains(text))
            };
            texts.extend(distinct.iter().filter(|text| !is_cut(text)).cloned());
            run.iter_mut().for_each(|glyph| glyph.is_removed = true);
        }
    }
    glyphs.retain(|glyph| !glyph.is_removed);
    texts.into_iter().collect()
}

/// Whether a run is drawn over other text, and is not its shadow. `dark` is sorted from the top.
fn overlaps_dark_text(run: &[PageGlyph], dark: &[PageGlyph]) -> bool {
    let mut crossing = 0;
    let mut identical = 0;
    for glyph in run.iter().filter(|glyph| glyph.c != ' ') {
        let max_offset = 0.5 * glyph.size;
        let [start, end] = [-max_offset, max_offset]
            .map(|offset| dark.partition_point(|other| other.centre.y < glyph.centre.y + offset));
        let is_below = |other: &&PageGlyph| {
            (other.centre.x - glyph.centre.x).abs() < 0.5 * (glyph.x1 - glyph.x0)
        };
        let below = || dark[start..end].iter().filter(is_below);
        crossing += usize::from(below().next().is_some());
        identical += usize::from(below().any(|other| other.c == glyph.c));
    }
    let inked = run.iter().filter(|glyph| glyph.c != ' ').count();
    crossing > 0 && 5 * identical < 4 * inked
}
