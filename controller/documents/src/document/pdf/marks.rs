//! Applies what a page says by drawing alone: bold by printing twice, fraction bars, and strokes
//! through text.

use super::rules::{Rule, Rules};
use super::spans::{self, Glyph};
use crate::document::equation;
use crate::document::gaps::{Gap, Gaps};

/// The most glyphs of a fraction.
const FRACTION_GLYPHS: usize = 80;

/// How far from a line the baselines of the glyphs that it marks can be.
const REACH: f64 = 30.0;

pub(super) fn apply(glyphs: &mut Vec<Glyph>, rules: &Rules, gaps: &mut Gaps) {
    remove_overprints(glyphs);
    lower_operators(glyphs);
    let mut by_height: Vec<_> = glyphs
        .iter()
        .enumerate()
        .map(|(index, glyph)| (glyph.y, index))
        .collect();
    by_height.sort_by(|a, b| a.0.total_cmp(&b.0));
    for rule in &rules.horizontal {
        let [start, end] = [rule.at - REACH, rule.at + REACH]
            .map(|limit| by_height.partition_point(|(y, _)| *y < limit));
        let is_along =
            |glyph: &Glyph| !glyph.is_hidden && (rule.from..rule.to).contains(&glyph.middle());
        let mut near: Vec<_> = by_height[start..end]
            .iter()
            .map(|(_, index)| *index)
            .filter(|index| is_along(&glyphs[*index]))
            .collect();
        near.sort_unstable();
        if !join_root(glyphs, &near, rule) && !join_fraction(glyphs, &near, rule, rules) {
            gaps.add(Gap::Struck, strike(glyphs, &near, rule));
        }
    }
    glyphs.retain(|glyph| !glyph.is_hidden);
    glyphs.sort_by_key(|glyph| glyph.order);
}

/// Also numbers the glyphs in the order in which they were drawn.
fn remove_overprints(glyphs: &mut Vec<Glyph>) {
    let mut sorted: Vec<_> = glyphs
        .iter()
        .enumerate()
        .map(|(index, glyph)| (glyph.c, (glyph.x0 * 100.0) as i64, index))
        .collect();
    sorted.sort_unstable();
    for (at, &(c, _, index)) in sorted.iter().enumerate() {
        glyphs[index].order = index;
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
                glyphs[index.max(other)].is_hidden = true;
                glyphs[index.min(other)].is_bold = true;
            }
        }
    }
    glyphs.retain(|glyph| !glyph.is_hidden);
}

/// Turns the glyphs that a line runs through into spaces, and counts them. A line that is much longer
/// than the text belongs to a form or a figure.
fn strike(glyphs: &mut [Glyph], near: &[usize], rule: &Rule) -> usize {
    let is_crossed = |glyph: &Glyph| (0.14..0.52).contains(&((glyph.y - rule.at) / glyph.size));
    let crossed: Vec<_> = near
        .iter()
        .copied()
        .filter(|index| is_crossed(&glyphs[*index]))
        .collect();
    let covered: f64 = crossed
        .iter()
        .map(|index| glyphs[*index].x1 - glyphs[*index].x0)
        .sum();
    if covered < 0.65 * (rule.to - rule.from) {
        return 0;
    }
    crossed
        .into_iter()
        .filter(|index| std::mem::replace(&mut glyphs[*index].c, ' ') != ' ')
        .count()
}

/// TeX hangs a large operator from its top, which would make its upper limit a subscript.
fn lower_operators(glyphs: &mut [Glyph]) {
    for index in 1..glyphs.len() {
        let (before, sign) = (glyphs[index - 1], &mut glyphs[index]);
        if matches!(sign.c, '∑' | '∏' | '∫')
            && (0.6..0.9).contains(&((before.y - sign.y) / sign.size))
        {
            sign.y = before.y;
        }
    }
}

/// TeX hangs the sign of a root from its bar. This puts it on the line, with brackets in place of the bar.
fn join_root(glyphs: &mut Vec<Glyph>, near: &[usize], bar: &Rule) -> bool {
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
        glyphs.push(Glyph {
            c,
            x0: x,
            x1: x,
            order: glyphs[after].order,
            ..glyphs[first]
        });
    }
    true
}

/// A fraction's parts are drawn one after the other, centred on a bar as wide as the wider one.
fn join_fraction(glyphs: &mut Vec<Glyph>, near: &[usize], bar: &Rule, rules: &Rules) -> bool {
    let depth = |index: usize| (glyphs[index].y - bar.at) / glyphs[index].size;
    let is_step = |pair: &[usize]| {
        (-1.3..-0.17).contains(&depth(pair[0])) && (0.55..1.25).contains(&depth(pair[1]))
    };
    let mut runs = near
        .chunk_by(|a, b| a + 1 == *b)
        .filter(|run| run.len() <= FRACTION_GLYPHS);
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
        .map(|part| spans::join(part.to_vec()));
    let ([above], [below]) = (&parts[0][..], &parts[1][..]) else {
        return false;
    };
    let is_centred = [above, below]
        .iter()
        .all(|part| (part.area.center().x - bar.from.midpoint(bar.to)).abs() < 0.2 * part.size);
    if !is_centred
        || (rules.is_border(bar) && below.area.width() > 2.0 * below.size)
        || bar.to - bar.from - above.area.width().max(below.area.width()) > 0.5 * above.size
    {
        return false;
    }

    let text = format!(" {} ", equation::fraction(&above.text, &below.text));
    let is_beside = |glyph: &&Glyph| (0.0..0.5).contains(&((glyph.y - bar.at) / glyph.size));
    let neighbour = glyphs[..*first]
        .last()
        .into_iter()
        .chain(glyphs.get(last + 1))
        .find(is_beside);
    let (y, size) = neighbour.map_or((bar.at + 0.25 * above.size, above.size), |glyph| {
        (glyph.y, glyph.size)
    });
    let place = Glyph {
        x0: bar.from,
        x1: bar.to,
        y,
        size,
        ..glyphs[*first]
    };
    glyphs[*first..=*last]
        .iter_mut()
        .for_each(|glyph| glyph.is_hidden = true);
    glyphs.extend(place.spread(&text));
    true
}
