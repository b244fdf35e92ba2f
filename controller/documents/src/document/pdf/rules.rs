//! The straight lines of a page, joined where they continue each other.

use std::ops::Range;

use hayro_interpret::kurbo::Rect;

/// Lines that are closer than this touch, or are one border.
pub(super) const SLACK: f64 = 3.0;

/// A straight line, `at` a height or a distance from the left.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rule {
    pub at: f64,
    pub from: f64,
    pub to: f64,
}

#[derive(Default)]
pub(super) struct Rules {
    pub horizontal: Vec<Rule>,
    pub vertical: Vec<Rule>,
    /// The areas that are filled with a colour.
    pub shades: Vec<Rect>,
}

impl Rules {
    pub fn new(lines: impl Iterator<Item = Rect>, shades: Vec<Rect>) -> Self {
        let mut rules = Self::default();
        for line in lines {
            if line.width() > line.height() {
                rules.horizontal.push(Rule {
                    at: line.center().y,
                    from: line.x0,
                    to: line.x1,
                });
            } else {
                rules.vertical.push(Rule {
                    at: line.center().x,
                    from: line.y0,
                    to: line.y1,
                });
            }
        }
        Self {
            horizontal: merged(rules.horizontal),
            vertical: merged(rules.vertical),
            shades,
        }
    }

    /// Whether a horizontal line touches a vertical one, as in a table.
    pub fn is_border(&self, rule: &Rule) -> bool {
        self.vertical.iter().any(|down| down.meets(rule))
    }

    /// Groups the lines that touch each other.
    pub fn connected(&self) -> Vec<Self> {
        let (mut horizontal, mut vertical) = (self.horizontal.clone(), self.vertical.clone());
        let mut groups = Vec::new();
        while let Some(first) = vertical.pop() {
            let mut group = Self::default();
            let mut reached = vec![first];
            while let Some(down) = reached.pop() {
                group.vertical.push(down);
                for across in horizontal.extract_if(.., |across| across.meets(&down)) {
                    group.horizontal.push(across);
                    reached.extend(vertical.extract_if(.., |down| down.meets(&across)));
                }
            }
            groups.push(group);
        }
        groups
    }
}

/// Joins lines that continue each other.
pub(super) fn merged(mut rules: Vec<Rule>) -> Vec<Rule> {
    rules.sort_by(|a, b| a.at.total_cmp(&b.at));
    for level in rules.chunk_by_mut(|a, b| b.at - a.at < 0.6) {
        level.sort_by(|a, b| a.from.total_cmp(&b.from));
    }
    rules.dedup_by(|next, kept| {
        let continues =
            (next.at - kept.at).abs() < 0.6 && (kept.from..kept.to + 2.0).contains(&next.from);
        if continues {
            kept.to = kept.to.max(next.to);
        }
        continues
    });
    rules.retain(|rule| rule.to - rule.from > 2.0);
    rules
}

impl Rule {
    /// Whether it runs along some of a range.
    pub fn covers(&self, range: &Range<f64>) -> bool {
        self.from < range.end && range.start < self.to
    }

    fn meets(&self, other: &Self) -> bool {
        let reaches = |rule: &Self, at| (rule.from - SLACK..rule.to + SLACK).contains(&at);
        reaches(self, other.at) && reaches(other, self.at)
    }
}
