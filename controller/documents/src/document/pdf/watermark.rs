//! Takes watermarks out of a page, so that they cannot join the words and numbers below them.
//!
//! A watermark is pale, and it is drawn in one go, before or after the content. Pale text that is neither
//! tiled, huge nor drawn across other text stays where it is.

use std::collections::BTreeSet;

use super::spans::{self, Glyph};

/// The fewest tiles, and the fewest bytes of one. A table may have pale zeros and dashes.
const TILES: usize = 3;
const TILE_BYTES: usize = 5;

/// The most different texts of a tiled watermark, including those that the page's edge cuts.
const TEXTS: usize = 32;

/// Pale text of this size is a watermark, wherever it is.
const HUGE: f64 = 40.0;

/// Removes the watermarks, and returns each of their texts once.
pub(super) fn take(glyphs: &mut Vec<Glyph>) -> Vec<String> {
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
        let lines: Vec<_> = lines.flat_map(|line| spans::join(line.to_vec())).collect();
        let distinct: BTreeSet<_> = lines.iter().map(|line| line.text.clone()).collect();
        let is_tiled = lines.len() >= TILES
            && distinct.len() <= TEXTS.min(lines.len() / 2)
            && distinct.iter().any(|text| text.len() >= TILE_BYTES)
            && lines
                .iter()
                .any(|line| (line.area.y0 - lines[0].area.y0).abs() > line.size);
        if is_tiled || (distinct.len() <= TEXTS && (run[0].size >= HUGE || crosses(run, &dark))) {
            let is_cut = |text: &String| {
                distinct
                    .iter()
                    .any(|whole| whole != text && whole.contains(text))
            };
            texts.extend(distinct.iter().filter(|text| !is_cut(text)).cloned());
            run.iter_mut().for_each(|glyph| glyph.is_hidden = true);
        }
    }
    glyphs.retain(|glyph| !glyph.is_hidden);
    texts.into_iter().collect()
}

/// Whether a run is drawn over other text, and is not its shadow. `dark` is sorted from the top.
fn crosses(run: &[Glyph], dark: &[Glyph]) -> bool {
    let (mut crossing, mut twins) = (0, 0);
    for glyph in run.iter().filter(|glyph| glyph.c != ' ') {
        let reach = 0.5 * glyph.size;
        let [start, end] = [-reach, reach]
            .map(|offset| dark.partition_point(|other| other.centre.y < glyph.centre.y + offset));
        let is_below =
            |other: &&Glyph| (other.centre.x - glyph.centre.x).abs() < 0.5 * (glyph.x1 - glyph.x0);
        let below = || dark[start..end].iter().filter(is_below);
        crossing += usize::from(below().next().is_some());
        twins += usize::from(below().any(|other| other.c == glyph.c));
    }
    let inked = run.iter().filter(|glyph| glyph.c != ' ').count();
    crossing > 0 && 5 * twins < 4 * inked
}
