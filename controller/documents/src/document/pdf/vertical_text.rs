//! Finds Chinese that runs downwards although its font is horizontal. Browsers place each such
//! character by itself.

use super::spans::{PageGlyph, is_chinese};

/// A shorter stack of characters may be the label in a narrow cell, which must stay in its table.
const MIN_VERTICAL_TEXT_LINE_CHARS: usize = 10;

/// Gives such characters the direction and the positions that a vertical font would give them.
pub(super) fn rotate_stacked_glyphs(glyphs: &mut [PageGlyph]) {
    let is_stacked = |a: &PageGlyph, b: &PageGlyph| {
        [a, b]
            .iter()
            .all(|glyph| glyph.degrees == 0 && is_chinese(glyph.c))
            && (b.x0 - a.x0).abs() < 0.6 * a.size
            && (0.3..1.8).contains(&((b.y - a.y) / a.size))
    };
    let mut previous_x = None;
    for line in glyphs.chunk_by_mut(is_stacked) {
        let first = line[0];
        let pitch = (line[line.len() - 1].y - first.y) / (line.len() - 1).max(1) as f64;
        let begins = line.len() >= MIN_VERTICAL_TEXT_LINE_CHARS && pitch < 1.1 * first.size;
        let continues = line.len() > 1
            && previous_x
                .is_some_and(|x: f64| (-1.0..3.0).contains(&((x - first.x0) / first.size)));
        if !begins && !continues {
            continue;
        }
        previous_x = Some(first.x0);
        for (index, glyph) in line.iter_mut().enumerate() {
            glyph.degrees = 90;
            glyph.x0 = first.y - 0.85 * first.size + index as f64 * pitch;
            glyph.x1 = glyph.x0 + pitch;
            glyph.y = -first.x0 - 0.15 * first.size;
        }
    }
}
