//! Distinguishes footnote marks from exponents, and writes them as `[^1]`, like those of Word.
//!
//! A raised number is a mark if a note further down the page begins with it. Units, variables and ten
//! keep their exponents. Where a number may be either, it stays an exponent and is counted.

use std::collections::BTreeMap;
use std::ops::Range;

use super::spans::{self, PageGlyph};
use crate::document::script::ScriptPosition;
use crate::document::warnings::{WarningCollector, WarningKind};

/// A number that is raised, or begins a line.
struct FootnoteNumber {
    glyphs: Range<usize>,
    number: String,
    /// The glyph that the number stands beside.
    base: PageGlyph,
    is_raised: bool,
}

/// The glyphs are in the order in which they were drawn.
pub(super) fn link(glyphs: &mut Vec<PageGlyph>, warnings: &mut WarningCollector) {
    let (marks, notes) = find_numbers(glyphs);
    let note_of = |mark: &FootnoteNumber| {
        notes.iter().rfind(|note| {
            note.number == mark.number
                && note.base.y > mark.base.y
                && (note.is_raised || note.base.size < 0.96 * mark.base.size)
        })
    };
    let (exponents, marks): (Vec<_>, Vec<_>) =
        marks.iter().partition(|mark| is_exponent(glyphs, mark));

    let mut linked = BTreeMap::new();
    for mark in &marks {
        // Of 2³ and fee³, only one is likely to refer to the third note.
        let is_rival =
            |other: &&FootnoteNumber| other.number == mark.number && other.glyphs != mark.glyphs;
        let follows_number = mark.base.c.is_numeric();
        match note_of(mark) {
            Some(note) if !(follows_number && marks.iter().any(is_rival)) => {
                linked.insert(mark.glyphs.start, (*mark, ""));
                linked.insert(note.glyphs.start, (note, ": "));
            }
            _ => warnings.add(WarningKind::RaisedNumbers, follows_number.into()),
        }
    }
    let unclaimed = exponents
        .into_iter()
        .filter_map(note_of)
        .filter(|note| !linked.contains_key(&note.glyphs.start));
    warnings.add(WarningKind::RaisedNumbers, unclaimed.count());

    for (label, ending) in linked.into_values().rev() {
        let template = PageGlyph {
            x1: glyphs[label.glyphs.end - 1].x1,
            y: label.base.y,
            size: label.base.size,
            ..glyphs[label.glyphs.start]
        };
        let text = format!("[^{}]{ending}", label.number);
        glyphs.splice(label.glyphs.clone(), template.spread(&text));
    }
}

/// Returns the numbers that may be marks, and those that may begin notes.
fn find_numbers(glyphs: &[PageGlyph]) -> (Vec<FootnoteNumber>, Vec<FootnoteNumber>) {
    let is_one_number = |a: &PageGlyph, b: &PageGlyph| {
        a.c.is_ascii_digit()
            && b.c.is_ascii_digit()
            && (a.y - b.y).abs().max((b.x0 - a.x1).abs()) < 0.14 * a.size
    };
    let mut marks = Vec::new();
    let mut notes = Vec::new();
    let mut end = 0;
    for digits in glyphs.chunk_by(is_one_number) {
        let start = end;
        let first = &digits[0];
        end += digits.len();
        if !first.c.is_ascii_digit() || digits.len() > 3 {
            continue;
        }
        let is_inked = |glyph: &&PageGlyph| glyph.c != ' ';
        let is_near = |glyph: &&PageGlyph| {
            (glyph.y - first.y).abs() < 0.7 * glyph.size
                && (glyph.x0 - first.x0).abs() < 4.0 * glyph.size
        };
        let before = glyphs[..start].iter().rfind(is_inked).filter(is_near);
        let after = glyphs[end..].iter().find(is_inked).filter(is_near);
        let Some(&base) = before.or(after) else {
            continue;
        };
        let label = FootnoteNumber {
            glyphs: start..end,
            number: digits.iter().map(|digit| digit.c).collect(),
            base,
            is_raised: spans::detect_script(first, &base) == ScriptPosition::Superscript,
        };
        let touching = after.filter(|next| next.x0 - glyphs[end - 1].x1 < 0.1 * next.size);
        if before.is_some() {
            // Neither the start of a longer script, nor an isotope such as ¹³¹I.
            let continues = touching.is_some_and(|next| {
                next.c.is_ascii_uppercase()
                    || spans::detect_script(next, &base) == ScriptPosition::Superscript
            });
            marks.extend((label.is_raised && !continues).then_some(label));
        } else if label.is_raised || touching.is_none_or(|next| next.c.is_uppercase()) {
            notes.push(label);
        }
    }
    (marks, notes)
}

/// Whether a mark follows what usually has an exponent: ten, a bracket, a variable or a unit of length.
fn is_exponent(glyphs: &[PageGlyph], mark: &FootnoteNumber) -> bool {
    let last = mark.base.c;
    let is_part = |c: char| {
        if last.is_numeric() {
            c.is_numeric()
        } else {
            c.is_alphabetic() && !spans::is_chinese(c)
        }
    };
    let mut word = String::new();
    let mut left = mark.base.x1;
    for glyph in glyphs[..mark.glyphs.start].iter().rev() {
        if !is_part(glyph.c) || (left - glyph.x1).abs() > 0.14 * glyph.size {
            break;
        }
        word.insert(0, glyph.c);
        left = glyph.x0;
    }
    matches!(last, ')' | '米')
        || (last.is_alphabetic() && word.chars().count() == 1)
        || matches!(
            &*word,
            "10" | "μm" | "µm" | "mm" | "cm" | "dm" | "hm" | "km" | "ft" | "in"
        )
}
