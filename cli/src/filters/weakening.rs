//! Finds what a new word list no longer covers. Pure.
//!
//! It compares lines, not their effects, so it also reports a term that was only respelled or made stricter.

use std::collections::BTreeSet;

/// The heading of the phrases in which terms do not count.
const ALLOW_HEADING: &str = "[allow]";

/// The headings under which `new` lacks a line of `old`, or allows a phrase that `old` does not.
pub fn weakened_headings<'a>(old: &'a str, new: &'a str) -> BTreeSet<&'a str> {
    let (old, new) = (lines_by_heading(old), lines_by_heading(new));
    let dropped = old
        .difference(&new)
        .filter(|(heading, _)| *heading != ALLOW_HEADING);
    let allowed = new
        .difference(&old)
        .filter(|(heading, line)| *heading == ALLOW_HEADING && line != heading);
    dropped
        .chain(allowed)
        .map(|(heading, _)| *heading)
        .collect()
}

/// Each line with its heading. A heading counts as a line too, because it can name kinds of numbers.
fn lines_by_heading(list: &str) -> BTreeSet<(&str, &str)> {
    let mut heading = "";
    let mut lines = BTreeSet::new();
    for line in list.lines().map(str::trim) {
        if line.starts_with('[') {
            heading = line;
        }
        if !line.is_empty() && !line.starts_with('#') {
            lines.insert((heading, line));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lost_line_or_a_new_exception_weakens() {
        let old = "# Ward 7\n[names] mask\nAnn\nBob\n[numbers] mask id-number\n[allow]\nAnnex\n";
        for (from, to, expected) in [
            ("Ann\nBob", "Bob\n\nCyd\nAnn", None),
            ("# Ward 7\n", "", None),
            ("[allow]\nAnnex\n", "", None),
            ("Bob\n", "", Some("[names] mask")),
            ("[names] mask", "[names] flag", Some("[names] mask")),
            ("id-number", "bank-card", Some("[numbers] mask id-number")),
            ("Annex", "Annex\nBobbin", Some("[allow]")),
        ] {
            let new = old.replace(from, to);
            let expected = BTreeSet::from_iter(expected);
            assert_eq!(weakened_headings(old, &new), expected, "{new}");
        }
    }
}
