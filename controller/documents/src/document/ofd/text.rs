//! Places the characters of a text object.
//!
//! The file says where each one begins, but only its font knows where it ends. Most files name a font
//! without including it, so widths are estimated.

use roxmltree::Node;

use super::parse_number;
use crate::document::package::XmlNodeExt;
use crate::document::pdf::PageGlyph;
use crate::document::pdf::kurbo::{Affine, Point, Vec2};
use crate::document::symbols;

/// Up to this advance to the next character, in ems, a space does not fit after any character.
const MAX_SPACELESS_ADVANCE_EM: f64 = 0.66;

/// Places at most `limit + 1` characters, so that the caller notices when the limit is exceeded.
pub(super) fn place_glyphs(
    object: Node<'_, '_>,
    font: Option<Node<'_, '_>>,
    transform: Affine,
    limit: usize,
) -> Vec<PageGlyph> {
    let attribute = |name| object.attr(name).and_then(parse_number);
    let size = attribute("Size").unwrap_or(0.0);
    let em = size * attribute("HScale").unwrap_or(1.0);
    let direction = |name| Vec2::from_angle(attribute(name).unwrap_or(0.0).to_radians());
    let char_direction = direction("CharDirection");
    let read_direction = direction("ReadDirection");
    let name = font.and_then(|font| font.attr("FontName")).unwrap_or("");
    let is_bold = attribute("Weight").is_some_and(|weight| weight >= 700.0)
        || font.is_some_and(|font| font.is_set("Bold"))
        || name.contains("Bold");

    let mut glyphs = Vec::new();
    let mut start = Point::ZERO;
    for code in object.children_named("TextCode") {
        start.x = code.attr("X").and_then(parse_number).unwrap_or(start.x);
        start.y = code.attr("Y").and_then(parse_number).unwrap_or(start.y);
        let text = unescape_text_code(code.text().unwrap_or(""));
        let [deltas_x, deltas_y] = ["DeltaX", "DeltaY"]
            .map(|name| parse_deltas(code.attr(name).unwrap_or(""), text.len()));

        let mut origin = start;
        for (index, c) in text
            .iter()
            .enumerate()
            .take((limit + 1).saturating_sub(glyphs.len()))
        {
            let estimated = estimate_width(*c, index.checked_sub(1).map(|before| text[before]));
            let step = match (deltas_x.get(index), deltas_y.get(index)) {
                (None, None) if deltas_x.is_empty() && !deltas_y.is_empty() => Vec2::new(0.0, size),
                (None, None) => read_direction * estimated * em,
                (x, y) => Vec2::new(x.copied().unwrap_or(0.0), y.copied().unwrap_or(0.0)),
            };
            let advance = step.dot(char_direction) / em;
            let is_tight = advance > 0.0
                && advance <= MAX_SPACELESS_ADVANCE_EM.max(estimated + 0.15)
                && step.cross(char_direction).abs() < 0.1 * size;
            let width = if is_tight && index + 1 < text.len() {
                advance
            } else {
                estimated
            };

            let placed = place_glyph(
                transform,
                origin,
                char_direction * width * em,
                char_direction.turn_90() * size,
            );
            glyphs.extend(placed.map(|glyph| PageGlyph {
                c: *c,
                is_bold,
                ..glyph
            }));
            origin += step;
        }
    }
    glyphs
}

/// `width` points from a character's origin along its baseline, and `height` is its size across the baseline.
fn place_glyph(transform: Affine, origin: Point, width: Vec2, height: Vec2) -> Option<PageGlyph> {
    let start = transform * origin;
    let width = transform * (origin + width) - start;
    let height = transform * (origin + height) - start;
    let size = width.cross(height).abs() / width.length();
    let degrees = (width.atan2().to_degrees().round() as i16).rem_euclid(360);
    let upright = Affine::rotate(-f64::from(degrees).to_radians());
    let Point { x, y } = upright * start;
    let centre = upright.inverse() * Point::new(x + width.length() / 2.0, y - 0.3 * size);
    (size.is_normal() && centre.is_finite()).then(|| PageGlyph {
        x0: x,
        x1: x + width.length(),
        y,
        size,
        degrees,
        centre,
        ..PageGlyph::default()
    })
}

/// A character may be written as `\` and four hexadecimal digits. Line breaks only format the XML.
fn unescape_text_code(text: &str) -> Vec<char> {
    let mut characters = Vec::new();
    let mut rest = if text.contains('\n') {
        text.trim_ascii()
    } else {
        text
    };
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        let digits = rest
            .get(..4)
            .filter(|digits| c == '\\' && digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let escaped =
            digits.and_then(|digits| char::from_u32(u32::from_str_radix(digits, 16).ok()?));
        if escaped.is_some() {
            rest = &rest[4..];
        }
        characters.push(match escaped.unwrap_or(c) {
            // Converters write these where they know only the glyph.
            c if c == '¤' || symbols::is_private_use(c) => symbols::UNKNOWN_CHAR,
            c if c.is_whitespace() => ' ',
            c => c,
        });
    }
    characters
}

/// The first `count` deltas of a list such as `1.5 g 3 2.0`, in which `g` repeats a delta.
fn parse_deltas(list: &str, count: usize) -> Vec<f64> {
    let mut deltas = Vec::new();
    let mut words = list.split_whitespace();
    while let Some(word) = words.next() {
        let (times, delta) = match word {
            "g" => (
                words.next().and_then(parse_number).unwrap_or(0.0) as usize,
                words.next().unwrap_or(""),
            ),
            _ => (1, word),
        };
        deltas.extend(std::iter::repeat_n(
            parse_number(delta).unwrap_or(0.0),
            times.min(count - deltas.len()),
        ));
    }
    deltas
}

/// In ems. Chinese fonts give punctuation half an em, and no gap may open within a number.
fn estimate_width(c: char, before: Option<char>) -> f64 {
    match c {
        '.' | ',' | ':' | '-' | '/' if before.is_none_or(|before| before.is_ascii_digit()) => 0.5,
        'i' | 'j' | 'l' | 'I' | '.' | ',' | ':' | ';' | '\'' | '!' | ' ' => 0.3,
        'f' | 'r' | 't' | '-' | '/' | '(' | ')' => 0.36,
        'm' | 'w' | 'M' | 'W' | '%' | '@' => 0.85,
        'A'..='Z' => 0.68,
        ..'\u{2000}' => 0.54,
        _ => 1.0,
    }
}
