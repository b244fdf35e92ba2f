//! Turns check boxes and ticks that are drawn with lines into the characters ☐, ☑, ☒ and ✓.

use std::ops::Range;

use hayro_interpret::kurbo::{PathEl, Point, Rect, Shape};

use super::spans::PageGlyph;

/// The side of a check box, in points.
const CHECK_BOX_SIDE_POINTS: Range<f64> = 5.0..18.0;

/// A page with more small shapes shows a chart.
const MAX_CHECK_BOX_CANDIDATES: usize = 1000;

/// A small shape that may be a check box or a mark in one.
pub(super) struct CheckBoxShape {
    area: Rect,
    kind: CheckBoxShapeKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckBoxShapeKind {
    /// A square or a circle that is not filled.
    Frame,
    Tick,
    /// Half of a cross.
    Slash,
    Filled,
}

impl CheckBoxShape {
    pub fn classify(path: &[PathEl], is_filled: bool) -> Option<Self> {
        let area = path.bounding_box();
        if area.size().min_side() < 2.0 || area.size().max_side() > 1.5 * CHECK_BOX_SIDE_POINTS.end
        {
            return None;
        }
        let points: Vec<Point> = path.iter().filter_map(PathEl::end_point).collect();
        let is_square = CHECK_BOX_SIDE_POINTS.contains(&area.width())
            && (area.width() / area.height() - 1.0).abs() < 0.2;
        // Larger circles are the nodes of a diagram.
        let min_area_share = if area.width() < 12.0 { 0.75 } else { 0.9 };
        let kind = match points[..] {
            _ if is_filled => CheckBoxShapeKind::Filled,
            [_, _] => CheckBoxShapeKind::Slash,
            // A short stroke down, and a longer one up.
            [left, low, right]
                if left.x < low.x
                    && low.x < right.x
                    && right.y + 1.0 < left.y
                    && left.y < low.y =>
            {
                CheckBoxShapeKind::Tick
            }
            _ if is_square && path.area().abs() > min_area_share * area.area() => {
                CheckBoxShapeKind::Frame
            }
            _ => return None,
        };
        Some(Self { area, kind })
    }
}

pub(super) fn insert_glyphs(
    shapes: &[CheckBoxShape],
    glyphs: &mut Vec<PageGlyph>,
    lines: &mut Vec<Rect>,
) {
    if shapes.is_empty() || shapes.len() > MAX_CHECK_BOX_CANDIDATES {
        return;
    }
    let mut frames = Vec::new();
    for glyph in glyphs
        .iter_mut()
        .filter(|glyph| matches!(glyph.c, '□' | '☐'))
    {
        let area = Rect::from_center_size(glyph.centre, (glyph.size, glyph.size));
        glyph.c = checked_symbol(shapes, area).unwrap_or(glyph.c);
        frames.push(area);
    }

    for CheckBoxShape { area, .. } in shapes
        .iter()
        .filter(|shape| shape.kind == CheckBoxShapeKind::Frame)
    {
        // Boxes that touch are a table, or the boxes for the digits of a number.
        let touches = |other: &CheckBoxShape| {
            other.kind == CheckBoxShapeKind::Frame
                && other.area != *area
                && other.area.overlaps(area.inflate(1.0, 1.0))
        };
        let is_inside = |glyph: &PageGlyph| glyph.c != ' ' && area.contains(glyph.centre);
        let inside = glyphs.iter().position(is_inside);
        let has_words = inside != glyphs.iter().rposition(is_inside);
        let c = match inside.map(|index| glyphs[index].c) {
            _ if has_words || frames.contains(area) || shapes.iter().any(touches) => continue,
            None => checked_symbol(shapes, *area).unwrap_or('☐'),
            Some('✓' | '✔' | '√') => '☑',
            Some('x' | 'X' | '×' | '✗' | '✘') => '☒',
            Some(_) => continue,
        };
        frames.push(*area);
        // The swatch in a chart's legend is filled to its edge.
        let is_legend = shapes.iter().any(|shape| {
            shape.kind == CheckBoxShapeKind::Filled
                && (shape.area.origin() - area.origin()).hypot() < 0.5
        });
        if !is_legend && insert_beside_text(c, *area, inside, 2.0, glyphs) {
            lines.retain(|line| !area.inflate(1.0, 1.0).contains_rect(*line));
        }
    }

    for CheckBoxShape { area, .. } in shapes
        .iter()
        .filter(|shape| shape.kind == CheckBoxShapeKind::Tick)
    {
        if !frames.iter().any(|frame| frame.overlaps(*area)) {
            insert_beside_text('✓', *area, None, f64::MAX, glyphs);
        }
    }
}

fn checked_symbol(shapes: &[CheckBoxShape], frame: Rect) -> Option<char> {
    let inside = || {
        shapes.iter().filter(|shape| {
            shape.kind != CheckBoxShapeKind::Frame && frame.contains(shape.area.center())
        })
    };
    let crosses = |slash: &CheckBoxShape| {
        inside().any(|other| {
            !std::ptr::eq(slash, other) && slash.area.center().distance(other.area.center()) < 1.0
        })
    };
    let is_cross = inside().any(|shape| shape.kind == CheckBoxShapeKind::Slash && crosses(shape));
    inside().next().map(|_| if is_cross { '☒' } else { '☑' })
}

/// Inserts `c` on the line of the nearest text within `max_distance` ems. Returns whether there is such text.
fn insert_beside_text(
    c: char,
    area: Rect,
    replaced: Option<usize>,
    max_distance: f64,
    glyphs: &mut Vec<PageGlyph>,
) -> bool {
    let distance = |glyph: &PageGlyph| (glyph.x0 - area.x1).max(area.x0 - glyph.x1);
    let on_line = glyphs.iter().enumerate().filter(|(index, glyph)| {
        Some(*index) != replaced
            && glyph.degrees == 0
            && glyph.c != ' '
            && (area.y0..area.y1).contains(&glyph.centre.y)
            && distance(glyph) / glyph.size < max_distance
    });
    let Some((index, &label)) = on_line.min_by(|a, b| distance(a.1).total_cmp(&distance(b.1)))
    else {
        return false;
    };
    if let Some(replaced) = replaced {
        glyphs[replaced].c = ' ';
    }
    let glyph = PageGlyph {
        c,
        x0: area.x0,
        x1: area.x1,
        centre: area.center(),
        ..label
    };
    glyphs.insert(index + usize::from(label.x0 < area.x0), glyph);
    true
}
