//! Takes watermarks out of a page, so that they cannot join the words and numbers below them.
//!
//! A watermark is pale, and it is drawn in one go, before or after the content. Pale text that is neither
//! tiled nor drawn across other text stays where it is.

use std::collections::BTreeSet;

use super::spans::{self, Glyph};

/// The fewest tiles, and the fewest bytes of one. A table may have pale zeros and dashes.
const TILES: usize = 3;
const TILE_BYTES: usize = 5;

/// The most different texts of a tiled watermark, including those that the page's edge cuts.
const TEXTS: usize = 32;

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
        if is_tiled || (distinct.len() <= TEXTS && run.iter().any(|glyph| crosses(glyph, &dark))) {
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

/// Whether a glyph is drawn over another, and is not its shadow. `dark` is sorted from the top.
fn crosses(glyph: &Glyph, dark: &[Glyph]) -> bool {
    let reach = 0.5 * glyph.size;
    let start = dark.partition_point(|other| other.centre.y < glyph.centre.y - reach);
    let level = dark[start..]
        .iter()
        .take_while(|other| other.centre.y < glyph.centre.y + reach);
    let below =
        level.filter(|other| (other.centre.x - glyph.centre.x).abs() < 0.4 * (glyph.x1 - glyph.x0));
    glyph.c != ' '
        && below.clone().next().is_some()
        && below.clone().all(|other| other.c != glyph.c)
}
