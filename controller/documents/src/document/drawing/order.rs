//! Puts the shapes of a slide into the order of reading. A file lists them in the order of their making.
//!
//! The shapes are cut into rows or columns at the gaps between them, again and again. Where both cuts are
//! possible, the one counts that keeps each label with its text.

use std::ops::Range;

use roxmltree::Node;

use crate::document::package::Xml;

/// More shapes than these are a drawing. They are read from top to bottom.
const SHAPES: usize = 200;

/// The part of a box at each side that has no text, and so may overlap its neighbour.
const MARGIN: f64 = 0.1;

const ACROSS: usize = 0;
const DOWN: usize = 1;

/// What a shape covers, across and down.
type Area = [Range<f64>; 2];

#[derive(Clone)]
struct Shape<'a, 'x> {
    node: Node<'a, 'x>,
    area: Area,
    text: String,
}

/// Sorts the children of a slide or a group. `layouts` has the slide's layout and master, whose
/// placeholders give their places to the slide's.
pub(super) fn sorted<'a, 'x>(parent: Node<'a, 'x>, layouts: &[Node<'_, '_>]) -> Vec<Node<'a, 'x>> {
    let mut nodes = Vec::new();
    let mut shapes = Vec::new();
    for node in parent.children().filter(Node::is_element) {
        let runs = node.descendants().filter(|run| run.name() == "t");
        let text: String = runs.filter_map(|run| run.text()).collect();
        let has_content = !text.trim().is_empty() || node.name() == "graphicFrame";
        match area(node).or_else(|| inherited_area(node, layouts)) {
            Some(area) if has_content => shapes.push(Shape { node, area, text }),
            _ => nodes.push(node),
        }
    }
    arrange(shapes, &mut nodes);
    nodes
}

fn arrange<'a, 'x>(mut shapes: Vec<Shape<'a, 'x>>, nodes: &mut Vec<Node<'a, 'x>>) {
    let (columns, column_gap) = cut(&shapes, ACROSS);
    let (rows, row_gap) = cut(&shapes, DOWN);
    if shapes.len() > SHAPES || (rows.len() < 2 && columns.len() < 2) {
        sort(&mut shapes, ACROSS);
        sort(&mut shapes, DOWN);
        return nodes.extend(shapes.iter().map(|shape| shape.node));
    }
    let parts = match (rows.len(), columns.len()) {
        (1, _) => columns,
        (_, 1) => join_rows(rows),
        _ => match (have_labels(&rows, ACROSS), have_labels(&columns, DOWN)) {
            (true, false) => rows,
            (false, true) => columns,
            _ if column_gap > row_gap => columns,
            _ => rows,
        },
    };
    for part in parts {
        arrange(part, nodes);
    }
}

/// Returns the runs of shapes that no gap along an axis parts, and the widest gap.
fn cut<'a, 'x>(shapes: &[Shape<'a, 'x>], axis: usize) -> (Vec<Vec<Shape<'a, 'x>>>, f64) {
    let mut shapes = shapes.to_vec();
    sort(&mut shapes, axis);
    let mut parts: Vec<Vec<Shape<'_, '_>>> = Vec::new();
    let (mut end, mut widest) = (f64::MIN, 0.0_f64);
    for shape in shapes {
        let own = shape.area[axis].clone();
        let margin = MARGIN * (own.end - own.start);
        match parts.last_mut() {
            Some(part) if own.start + margin < end => part.push(shape),
            Some(_) => {
                widest = widest.max(own.start + margin - end);
                parts.push(vec![shape]);
            }
            None => parts.push(vec![shape]),
        }
        end = end.max(own.end - margin);
    }
    (parts, widest)
}

/// Joins the rows that share their columns, as those between a wide title and a wide note do.
fn join_rows<'a, 'x>(mut rows: Vec<Vec<Shape<'a, 'x>>>) -> Vec<Vec<Shape<'a, 'x>>> {
    rows.dedup_by(|row, above| {
        let both = [&above[..], &row[..]].concat();
        let has_columns = above.len() > 1 && cut(&both, ACROSS).0.len() > 1;
        if has_columns {
            *above = both;
        }
        has_columns
    });
    rows
}

/// Whether each part begins with a label: words before numbers, or a short text before a long one.
fn have_labels(parts: &[Vec<Shape<'_, '_>>], axis: usize) -> bool {
    parts.iter().all(|part| {
        let mut part = part.clone();
        sort(&mut part, axis);
        let [label, next, ..] = &part[..] else {
            return false;
        };
        let has_digit = |shape: &Shape<'_, '_>| shape.text.contains(char::is_numeric);
        (has_digit(next) && !has_digit(label)) || 2 * label.text.len() <= next.text.len()
    })
}

fn sort(shapes: &mut [Shape<'_, '_>], axis: usize) {
    shapes.sort_by(|a, b| a.area[axis].start.total_cmp(&b.area[axis].start));
}

fn area(shape: Node<'_, '_>) -> Option<Area> {
    let frame = shape.below("xfrm")?;
    let (offset, extent) = (frame.child("off")?, frame.child("ext")?);
    let side = |start, length| {
        let start = offset.number::<i64>(start)? as f64;
        Some(start..start + extent.number::<u64>(length)? as f64)
    };
    Some([side("x", "cx")?, side("y", "cy")?])
}

/// A layout's placeholder has the same index, and a master's the same type.
fn inherited_area(shape: Node<'_, '_>, layouts: &[Node<'_, '_>]) -> Option<Area> {
    let own = shape.below("ph")?;
    let keys = [("idx", "0"), ("type", "body")];
    layouts
        .iter()
        .zip(keys)
        .find_map(|(layout, (key, default))| {
            let is_same = |other: Node<'_, '_>| {
                other.attr(key).unwrap_or(default) == own.attr(key).unwrap_or(default)
            };
            let mut shapes = layout.below("spTree")?.all("sp");
            area(shapes.find(|shape| shape.below("ph").is_some_and(is_same))?)
        })
}
