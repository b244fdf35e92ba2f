//! Applies the formatting that a page expresses only by drawing: fake bold (overprinting), fraction bars, radicals and
//! strikethrough.

use super::rulings::{PageRulings, RulingLine};
use super::spans::{self, PageGlyph};
use crate::document::equation;
use crate::document::warnings::{WarningCollector, WarningKind};

/// The most glyphs of a fraction.
const MAX_FRACTION_GLYPHS: usize = 80;

/// How far the baseline of a glyph can be from a ruling line that affects it.
const MAX_GLYPH_RULING_DISTANCE_POINTS: f64 = 30.0;

pub(super) fn apply(
    glyphs: &mut Vec<PageGlyph>,
    rulings: &PageRulings,
    warnings: &mut WarningCollector,
) {
    remove_overprints(glyphs);
    lower_large_operators(glyphs);
    let mut by_height: Vec<_> = glyphs
        .iter()
        .enumerate()
        .map(|(index, glyph)| (glyph.y, index))
        .collect();
    by_height.sort_by(|a, b| a.0.total_cmp(&b.0));
    for ruling in &rulings.horizontal {
        let [start, end] = [
            ruling.at - MAX_GLYPH_RULING_DISTANCE_POINTS,
            ruling.at + MAX_GLYPH_RULING_DISTANCE_POINTS,
        ]
        .map(|limit| by_height.partition_point(|(y, _)| *y < limit));
        let is_along = |glyph: &PageGlyph| {
            !glyph.is_removed && (ruling.from..ruling.to).contains(&glyph.centre_x())
        };
        let mut near: Vec<_> = by_height[start..end]
            .iter()
            .map(|(_, index)| *index)
            .filter(|index| is_along(&glyphs[*index]))
            .collect();
        near.sort_unstable();
        if !join_radical(glyphs, &near, ruling) && !join_fraction(glyphs, &near, ruling, rulings) {
            warnings.add(
                WarningKind::StruckText,
                remove_struck_glyphs(glyphs, &near, ruling),
            );
        }
    }
    glyphs.retain(|glyph| !glyph.is_removed);
    glyphs.sort_by_key(|glyph| glyph.draw_order);
}

/// Also numbers the glyphs in the order in which they were drawn.
fn remove_overprints(glyphs: &mut Vec<PageGlyph>) {
    let mut sorted: Vec<_> = glyphs
        .iter()
        .enumerate()
        .map(|(index, glyph)| (glyph.c, (glyph.x0 * 100.0) as i64, index))
        .collect();
    sorted.sort_unstable();
    for (at, &(c, _, index)) in sorted.iter().enumerate() {
        glyphs[index].draw_order = index;
        let glyph = glyphs[index];
        for &(other_c, _, other) in &sorted[at + 1..] {
            let right = glyphs[other].x0 - glyph.x0;
            if other_c != c || right >= 0.2 * glyph.size {
                break;
            }
            let down = (glyphs[other].y - glyph.y).abs();
            let is_bold = right < (0.25 * (glyph.x1 - glyph.x0)).min(0.12 * glyph.size)
                && down < 0.15 * glyph.size;
            let is_shadow = (right - down).abs() < 0.1 * right;
            if is_bold || is_shadow {
                glyphs[index.max(other)].is_removed = true;
                glyphs[index.min(other)].is_bold = true;
            }
        }
    }
    glyphs.retain(|glyph| !glyph.is_removed);
}

/// Turns the glyphs that a line runs through into spaces, and counts them. A line that is much longer
/// than the text belongs to a form or a figure.
fn remove_struck_glyphs(glyphs: &mut [PageGlyph], near: &[usize], ruling: &RulingLine) -> usize {
    let is_crossed =
        |glyph: &PageGlyph| (0.14..0.52).contains(&((glyph.y - ruling.at) / glyph.size));
    let crossed: Vec<_> = near
        .iter()
        .copied()
        .filter(|index| is_crossed(&glyphs[*index]))
        .collect();
    let covered: f64 = crossed
        .iter()
        .map(|index| glyphs[*index].x1 - glyphs[*index].x0)
        .sum();
    if covered < 0.65 * (ruling.to - ruling.from) {
        return 0;
    }
    crossed
        .into_iter()
        .filter(|index| std::mem::replace(&mut glyphs[*index].c, ' ') != ' ')
        .count()
}

/// TeX hangs a large operator from its top, which would make its upper limit a subscript.
fn lower_large_operators(glyphs: &mut [PageGlyph]) {
    for index in 1..glyphs.len() {
        let before = glyphs[index - 1];
        let operator = &mut glyphs[index];
        if matches!(operator.c, '∑' | '∏' | '∫')
            && (0.6..0.9).contains(&((before.y - operator.y) / operator.size))
        {
            operator.y = before.y;
        }
    }
}

/// TeX hangs a radical sign from its bar. This puts the sign on the baseline, with brackets in place of the bar.
fn join_radical(glyphs: &mut Vec<PageGlyph>, near: &[usize], bar: &RulingLine) -> bool {
    let mut below = near
        .iter()
        .copied()
        .filter(|index| (0.0..1.3).contains(&((glyphs[*index].y - bar.at) / glyphs[*index].size)));
    let Some(first) = below
        .next()
        .filter(|first| *first > 0 && glyphs[first - 1].c == '√')
    else {
        return false;
    };
    let last = below.next_back().unwrap_or(first);
    glyphs[first - 1].y = glyphs[first].y;
    for (c, x, after) in [('(', bar.from, first - 1), (')', bar.to, last)] {
        glyphs.push(PageGlyph {
            c,
            x0: x,
            x1: x,
            draw_order: glyphs[after].draw_order,
            ..glyphs[first]
        });
    }
    true
}

/// A fraction's parts are drawn one after the other, centred on a bar as wide as the wider one.
fn join_fraction(
    glyphs: &mut Vec<PageGlyph>,
    near: &[usize],
    bar: &RulingLine,
    rulings: &PageRulings,
) -> bool {
    let depth = |index: usize| (glyphs[index].y - bar.at) / glyphs[index].size;
    let is_step = |pair: &[usize]| {
        (-1.3..-0.17).contains(&depth(pair[0])) && (0.55..1.25).contains(&depth(pair[1]))
    };
    let mut runs = near
        .chunk_by(|a, b| a + 1 == *b)
        .filter(|run| run.len() <= MAX_FRACTION_GLYPHS);
    let Some((run, step)) = runs.find_map(|run| Some((run, run.windows(2).position(is_step)?)))
    else {
        return false;
    };
    let first = run[..=step]
        .iter()
        .rev()
        .take_while(|index| depth(**index) > -1.4)
        .last()
        .unwrap_or(&run[step]);
    let last = run[step + 1..]
        .iter()
        .take_while(|index| depth(**index) < 1.7)
        .last()
        .unwrap_or(&run[step + 1]);
    let parts = [&glyphs[*first..=run[step]], &glyphs[run[step + 1]..=*last]]
        .map(|part| spans::join_glyphs(part.to_vec()));
    let ([numerator], [denominator]) = (&parts[0][..], &parts[1][..]) else {
        return false;
    };
    let is_centred = [numerator, denominator]
        .iter()
        .all(|part| (part.area.center().x - bar.from.midpoint(bar.to)).abs() < 0.2 * part.size);
    if !is_centred
        || (rulings.is_border(bar) && denominator.area.width() > 2.0 * denominator.size)
        || bar.to - bar.from - numerator.area.width().max(denominator.area.width())
            > 0.5 * numerator.size
    {
        return false;
    }

    let text = format!(
        " {} ",
        equation::fraction(&numerator.text, &denominator.text)
    );
    let is_beside = |glyph: &&PageGlyph| (0.0..0.5).contains(&((glyph.y - bar.at) / glyph.size));
    let neighbour = glyphs[..*first]
        .last()
        .into_iter()
        .chain(glyphs.get(last + 1))
        .find(is_beside);
    let (y, size) = neighbour.map_or((bar.at + 0.25 * numerator.size, numerator.size), |glyph| {
        (glyph.y, glyph.size)
    });
    let template = PageGlyph {
        x0: bar.from,
        x1: bar.to,
        y,
        size,
        ..glyphs[*first]
    };
    glyphs[*first..=*last]
        .iter_mut()
        .for_each(|glyph| glyph.is_removed = true);
    glyphs.extend(template.spread(&text));
    true
}
