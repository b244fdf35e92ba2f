//! The ruling lines of a page: its horizontal and vertical lines, joined where they continue each other.

use std::ops::Range;

use hayro_interpret::kurbo::Rect;

/// Lines that are closer than this touch, or are one border.
pub(super) const RULING_TOLERANCE_POINTS: f64 = 3.0;

/// A horizontal or vertical line. `at` is its y or its x; `from` and `to` are its ends on the other axis.
#[derive(Debug, Clone, Copy)]
pub(super) struct RulingLine {
    pub at: f64,
    pub from: f64,
    pub to: f64,
}

#[derive(Default)]
pub(super) struct PageRulings {
    pub horizontal: Vec<RulingLine>,
    pub vertical: Vec<RulingLine>,
    /// The areas that are filled with a colour.
    pub shaded_areas: Vec<Rect>,
}

impl PageRulings {
    pub fn new(lines: impl Iterator<Item = Rect>, shaded_areas: Vec<Rect>) -> Self {
        let mut rulings = Self::default();
        for line in lines {
            if line.width() > line.height() {
                rulings.horizontal.push(RulingLine {
                    at: line.center().y,
                    from: line.x0,
                    to: line.x1,
                });
            } else {
                rulings.vertical.push(RulingLine {
                    at: line.center().x,
                    from: line.y0,
                    to: line.y1,
                });
            }
        }
        Self {
            horizontal: merge_collinear(rulings.horizontal),
            vertical: merge_collinear(rulings.vertical),
            shaded_areas,
        }
    }

    /// Whether a horizontal line touches a vertical one, as in a table.
    pub fn is_border(&self, ruling: &RulingLine) -> bool {
        self.vertical.iter().any(|down| down.touches(ruling))
    }

    /// Groups the lines that touch each other.
    pub fn connected_groups(&self) -> Vec<Self> {
        let mut horizontal = self.horizontal.clone();
        let mut vertical = self.vertical.clone();
        let mut groups = Vec::new();
        while let Some(first) = vertical.pop() {
            let mut group = Self::default();
            let mut reached = vec![first];
            while let Some(down) = reached.pop() {
                group.vertical.push(down);
                for across in horizontal.extract_if(.., |across| across.touches(&down)) {
                    group.horizontal.push(across);
                    reached.extend(vertical.extract_if(.., |down| down.touches(&across)));
                }
            }
            groups.push(group);
        }
        groups
    }
}

/// Joins lines that continue each other.
pub(super) fn merge_collinear(mut rulings: Vec<RulingLine>) -> Vec<RulingLine> {
    rulings.sort_by(|a, b| a.at.total_cmp(&b.at));
    for level in rulings.chunk_by_mut(|a, b| b.at - a.at < 0.6) {
        level.sort_by(|a, b| a.from.total_cmp(&b.from));
    }
    rulings.dedup_by(|next, previous| {
        let continues = (next.at - previous.at).abs() < 0.6
            && (previous.from..previous.to + 2.0).contains(&next.from);
        if continues {
            previous.to = previous.to.max(next.to);
        }
        continues
    });
    rulings.retain(|ruling| ruling.to - ruling.from > 2.0);
    rulings
}

impl RulingLine {
    /// Whether the line overlaps a range along its length.
    pub fn overlaps(&self, range: &Range<f64>) -> bool {
        self.from < range.end && range.start < self.to
    }

    fn touches(&self, other: &Self) -> bool {
        let reaches = |ruling: &Self, at| {
            (ruling.from - RULING_TOLERANCE_POINTS..ruling.to + RULING_TOLERANCE_POINTS)
                .contains(&at)
        };
        reaches(self, other.at) && reaches(other, self.at)
    }
}
