//! Puts the shapes of a slide into reading order. A file lists them in the order in which they were created.
//!
//! The shapes are cut recursively into rows or columns at the gaps between them (XY-cut). Where both cuts are possible,
//! the one that keeps each label with its text wins.

use std::ops::Range;

use roxmltree::Node;

use crate::document::package::XmlNodeExt;

/// More shapes than this are a drawing. They are read from top to bottom.
const MAX_XY_CUT_SHAPES: usize = 200;

/// The fraction of a box at each side that has no text, and so may overlap its neighbour.
const SHAPE_OVERLAP_TOLERANCE_FRACTION: f64 = 0.1;

const X_AXIS: usize = 0;
const Y_AXIS: usize = 1;

/// The range that a shape covers on each axis.
type ShapeBounds = [Range<f64>; 2];

#[derive(Clone)]
struct SlideShape<'a, 'x> {
    node: Node<'a, 'x>,
    bounds: ShapeBounds,
    text: String,
}

/// Sorts the children of a slide or a group. `layouts` has the slide's layout and master, from which the slide's
/// placeholders inherit their positions.
pub(super) fn sorted<'a, 'x>(parent: Node<'a, 'x>, layouts: &[Node<'_, '_>]) -> Vec<Node<'a, 'x>> {
    let mut nodes = Vec::new();
    let mut shapes = Vec::new();
    for node in parent.children().filter(Node::is_element) {
        let runs = node.descendants().filter(|run| run.name() == "t");
        let text: String = runs.filter_map(|run| run.text()).collect();
        let has_content = !text.trim().is_empty() || node.name() == "graphicFrame";
        match shape_bounds(node).or_else(|| inherited_bounds(node, layouts)) {
            Some(bounds) if has_content => shapes.push(SlideShape { node, bounds, text }),
            _ => nodes.push(node),
        }
    }
    xy_cut(shapes, &mut nodes);
    nodes
}

fn xy_cut<'a, 'x>(mut shapes: Vec<SlideShape<'a, 'x>>, nodes: &mut Vec<Node<'a, 'x>>) {
    let (columns, column_gap) = split_at_gaps(&shapes, X_AXIS);
    let (rows, row_gap) = split_at_gaps(&shapes, Y_AXIS);
    if shapes.len() > MAX_XY_CUT_SHAPES || (rows.len() < 2 && columns.len() < 2) {
        sort_along(&mut shapes, X_AXIS);
        sort_along(&mut shapes, Y_AXIS);
        return nodes.extend(shapes.iter().map(|shape| shape.node));
    }
    let groups = match (rows.len(), columns.len()) {
        (1, _) => columns,
        (_, 1) => join_rows(rows),
        _ => match (have_labels(&rows, X_AXIS), have_labels(&columns, Y_AXIS)) {
            (true, false) => rows,
            (false, true) => columns,
            _ if column_gap > row_gap => columns,
            _ => rows,
        },
    };
    for group in groups {
        xy_cut(group, nodes);
    }
}

/// Splits shapes into groups at the gaps along an axis. Also returns the widest gap.
fn split_at_gaps<'a, 'x>(
    shapes: &[SlideShape<'a, 'x>],
    axis: usize,
) -> (Vec<Vec<SlideShape<'a, 'x>>>, f64) {
    let mut shapes = shapes.to_vec();
    sort_along(&mut shapes, axis);
    let mut groups: Vec<Vec<SlideShape<'_, '_>>> = Vec::new();
    let mut end = f64::MIN;
    let mut widest = 0.0_f64;
    for shape in shapes {
        let extent = shape.bounds[axis].clone();
        let margin = SHAPE_OVERLAP_TOLERANCE_FRACTION * (extent.end - extent.start);
        match groups.last_mut() {
            Some(group) if extent.start + margin < end => group.push(shape),
            Some(_) => {
                widest = widest.max(extent.start + margin - end);
                groups.push(vec![shape]);
            }
            None => groups.push(vec![shape]),
        }
        end = end.max(extent.end - margin);
    }
    (groups, widest)
}

/// Joins the rows that share their columns, as those between a wide title and a wide note do.
fn join_rows<'a, 'x>(mut rows: Vec<Vec<SlideShape<'a, 'x>>>) -> Vec<Vec<SlideShape<'a, 'x>>> {
    rows.dedup_by(|row, above| {
        let both = [&above[..], &row[..]].concat();
        let has_columns = above.len() > 1 && split_at_gaps(&both, X_AXIS).0.len() > 1;
        if has_columns {
            *above = both;
        }
        has_columns
    });
    rows
}

/// Whether each part begins with a label: words before numbers, or a short text before a long one.
fn have_labels(groups: &[Vec<SlideShape<'_, '_>>], axis: usize) -> bool {
    groups.iter().all(|group| {
        let mut group = group.clone();
        sort_along(&mut group, axis);
        let [label, next, ..] = &group[..] else {
            return false;
        };
        let has_digit = |shape: &SlideShape<'_, '_>| shape.text.contains(char::is_numeric);
        (has_digit(next) && !has_digit(label)) || 2 * label.text.len() <= next.text.len()
    })
}

fn sort_along(shapes: &mut [SlideShape<'_, '_>], axis: usize) {
    shapes.sort_by(|a, b| a.bounds[axis].start.total_cmp(&b.bounds[axis].start));
}

fn shape_bounds(shape: Node<'_, '_>) -> Option<ShapeBounds> {
    let frame = shape.first_descendant("xfrm")?;
    let offset = frame.child("off")?;
    let extent = frame.child("ext")?;
    let side = |start, length| {
        let start = offset.parse_attr::<i64>(start)? as f64;
        Some(start..start + extent.parse_attr::<u64>(length)? as f64)
    };
    Some([side("x", "cx")?, side("y", "cy")?])
}

/// The matching placeholder of a layout has the same index, and that of a master has the same type.
fn inherited_bounds(shape: Node<'_, '_>, layouts: &[Node<'_, '_>]) -> Option<ShapeBounds> {
    let placeholder = shape.first_descendant("ph")?;
    let keys = [("idx", "0"), ("type", "body")];
    layouts
        .iter()
        .zip(keys)
        .find_map(|(layout, (key, default))| {
            let is_same = |other: Node<'_, '_>| {
                other.attr(key).unwrap_or(default) == placeholder.attr(key).unwrap_or(default)
            };
            let mut shapes = layout.first_descendant("spTree")?.children_named("sp");
            shape_bounds(shapes.find(|shape| shape.first_descendant("ph").is_some_and(is_same))?)
        })
}
