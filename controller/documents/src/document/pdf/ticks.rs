//! Turns check boxes and ticks that are drawn with lines into the characters ☐, ☑, ☒ and ✓.

use std::ops::Range;

use hayro_interpret::kurbo::{PathEl, Point, Rect, Shape};

use super::spans::Glyph;

/// The side of a check box, in points.
const SIDE: Range<f64> = 5.0..18.0;

/// A page with more small shapes shows a chart.
const SHAPES: usize = 1000;

/// A small shape that may be a box or a mark.
pub(super) struct Sign {
    area: Rect,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A square or a circle that is not filled.
    Frame,
    Tick,
    /// Half of a cross.
    Slash,
    Blot,
}

impl Sign {
    pub fn of(path: &[PathEl], is_filled: bool) -> Option<Self> {
        let area = path.bounding_box();
        if area.size().min_side() < 2.0 || area.size().max_side() > 1.5 * SIDE.end {
            return None;
        }
        let points: Vec<Point> = path.iter().filter_map(PathEl::end_point).collect();
        let is_square =
            SIDE.contains(&area.width()) && (area.width() / area.height() - 1.0).abs() < 0.2;
        // Larger circles are the nodes of a diagram.
        let least_share = if area.width() < 12.0 { 0.75 } else { 0.9 };
        let kind = match points[..] {
            _ if is_filled => Kind::Blot,
            [_, _] => Kind::Slash,
            // A short stroke down, and a longer one up.
            [left, low, right]
                if left.x < low.x
                    && low.x < right.x
                    && right.y + 1.0 < left.y
                    && left.y < low.y =>
            {
                Kind::Tick
            }
            _ if is_square && path.area().abs() > least_share * area.area() => Kind::Frame,
            _ => return None,
        };
        Some(Self { area, kind })
    }
}

pub(super) fn write(signs: &[Sign], glyphs: &mut Vec<Glyph>, lines: &mut Vec<Rect>) {
    if signs.is_empty() || signs.len() > SHAPES {
        return;
    }
    let mut frames = Vec::new();
    for glyph in glyphs
        .iter_mut()
        .filter(|glyph| matches!(glyph.c, '□' | '☐'))
    {
        let area = Rect::from_center_size(glyph.centre, (glyph.size, glyph.size));
        glyph.c = mark(signs, area).unwrap_or(glyph.c);
        frames.push(area);
    }

    for Sign { area, .. } in signs.iter().filter(|sign| sign.kind == Kind::Frame) {
        // Boxes that touch are a table, or the places for the digits of a number.
        let touches = |other: &Sign| {
            other.kind == Kind::Frame
                && other.area != *area
                && other.area.overlaps(area.inflate(1.0, 1.0))
        };
        let is_inside = |glyph: &Glyph| glyph.c != ' ' && area.contains(glyph.centre);
        let inside = glyphs.iter().position(is_inside);
        let has_words = inside != glyphs.iter().rposition(is_inside);
        let c = match inside.map(|index| glyphs[index].c) {
            _ if has_words || frames.contains(area) || signs.iter().any(touches) => continue,
            None => mark(signs, *area).unwrap_or('☐'),
            Some('✓' | '✔' | '√') => '☑',
            Some('x' | 'X' | '×' | '✗' | '✘') => '☒',
            Some(_) => continue,
        };
        frames.push(*area);
        // The key of a chart is filled to its edge.
        let is_key = signs.iter().any(|sign| {
            sign.kind == Kind::Blot && (sign.area.origin() - area.origin()).hypot() < 0.5
        });
        if !is_key && place(c, *area, inside, 2.0, glyphs) {
            lines.retain(|line| !area.inflate(1.0, 1.0).contains_rect(*line));
        }
    }

    for Sign { area, .. } in signs.iter().filter(|sign| sign.kind == Kind::Tick) {
        if !frames.iter().any(|frame| frame.overlaps(*area)) {
            place('✓', *area, None, f64::MAX, glyphs);
        }
    }
}

fn mark(signs: &[Sign], frame: Rect) -> Option<char> {
    let inside = || {
        signs
            .iter()
            .filter(|sign| sign.kind != Kind::Frame && frame.contains(sign.area.center()))
    };
    let crosses = |one: &Sign| {
        inside().any(|other| {
            !std::ptr::eq(one, other) && one.area.center().distance(other.area.center()) < 1.0
        })
    };
    let is_cross = inside().any(|sign| sign.kind == Kind::Slash && crosses(sign));
    inside().next().map(|_| if is_cross { '☒' } else { '☑' })
}

/// Writes on the line of the nearest text within `reach` times its size, and says whether there is any.
fn place(
    c: char,
    area: Rect,
    replaced: Option<usize>,
    reach: f64,
    glyphs: &mut Vec<Glyph>,
) -> bool {
    let distance = |glyph: &Glyph| (glyph.x0 - area.x1).max(area.x0 - glyph.x1);
    let level = glyphs.iter().enumerate().filter(|(index, glyph)| {
        Some(*index) != replaced
            && glyph.degrees == 0
            && glyph.c != ' '
            && (area.y0..area.y1).contains(&glyph.centre.y)
            && distance(glyph) / glyph.size < reach
    });
    let Some((index, &label)) = level.min_by(|a, b| distance(a.1).total_cmp(&distance(b.1))) else {
        return false;
    };
    if let Some(replaced) = replaced {
        glyphs[replaced].c = ' ';
    }
    let glyph = Glyph {
        c,
        x0: area.x0,
        x1: area.x1,
        centre: area.center(),
        ..label
    };
    glyphs.insert(index + usize::from(label.x0 < area.x0), glyph);
    true
}
