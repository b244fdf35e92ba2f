//! Places the characters of a text object.
//!
//! The file says where each one begins, but only its font knows where it ends. Most files name a font
//! without including it, so widths are estimated.

use roxmltree::Node;

use super::number;
use crate::document::package::Xml;
use crate::document::pdf::Glyph;
use crate::document::pdf::kurbo::{Affine, Point, Vec2};
use crate::document::symbols;

/// Up to this step to the next character, in ems, there is no room for a space after any character.
const TIGHT: f64 = 0.66;

/// Places at most `limit` characters and one more.
pub(super) fn glyphs(
    object: Node<'_, '_>,
    font: Option<Node<'_, '_>>,
    transform: Affine,
    limit: usize,
) -> Vec<Glyph> {
    let attribute = |name| object.attr(name).and_then(number);
    let size = attribute("Size").unwrap_or(0.0);
    let em = size * attribute("HScale").unwrap_or(1.0);
    let direction = |name| Vec2::from_angle(attribute(name).unwrap_or(0.0).to_radians());
    let (along, onwards) = (direction("CharDirection"), direction("ReadDirection"));
    let name = font.and_then(|font| font.attr("FontName")).unwrap_or("");
    let is_bold = attribute("Weight").is_some_and(|weight| weight >= 700.0)
        || font.is_some_and(|font| font.is_set("Bold"))
        || name.contains("Bold");

    let mut glyphs = Vec::new();
    let mut start = Point::ZERO;
    for code in object.all("TextCode") {
        start.x = code.attr("X").and_then(number).unwrap_or(start.x);
        start.y = code.attr("Y").and_then(number).unwrap_or(start.y);
        let text = characters(code.text().unwrap_or(""));
        let [across, down] =
            ["DeltaX", "DeltaY"].map(|name| steps(code.attr(name).unwrap_or(""), text.len()));

        let mut origin = start;
        for (index, c) in text
            .iter()
            .enumerate()
            .take((limit + 1).saturating_sub(glyphs.len()))
        {
            let usual = usual_width(*c, index.checked_sub(1).map(|before| text[before]));
            let step = match (across.get(index), down.get(index)) {
                (None, None) if across.is_empty() && !down.is_empty() => Vec2::new(0.0, size),
                (None, None) => onwards * usual * em,
                (x, y) => Vec2::new(x.copied().unwrap_or(0.0), y.copied().unwrap_or(0.0)),
            };
            let advance = step.dot(along) / em;
            let is_tight = advance > 0.0
                && advance <= TIGHT.max(usual + 0.15)
                && step.cross(along).abs() < 0.1 * size;
            let width = if is_tight && index + 1 < text.len() {
                advance
            } else {
                usual
            };

            let placed = place(
                transform,
                origin,
                along * width * em,
                along.turn_90() * size,
            );
            glyphs.extend(placed.map(|glyph| Glyph {
                c: *c,
                is_bold,
                ..glyph
            }));
            origin += step;
        }
    }
    glyphs
}

/// `width` leads from a character's origin along its baseline, and `height` is its size across that.
fn place(transform: Affine, origin: Point, width: Vec2, height: Vec2) -> Option<Glyph> {
    let start = transform * origin;
    let (width, height) = (
        transform * (origin + width) - start,
        transform * (origin + height) - start,
    );
    let size = width.cross(height).abs() / width.length();
    let degrees = (width.atan2().to_degrees().round() as i16).rem_euclid(360);
    let upright = Affine::rotate(-f64::from(degrees).to_radians());
    let Point { x, y } = upright * start;
    let centre = upright.inverse() * Point::new(x + width.length() / 2.0, y - 0.3 * size);
    (size.is_normal() && centre.is_finite()).then(|| Glyph {
        x0: x,
        x1: x + width.length(),
        y,
        size,
        degrees,
        centre,
        ..Glyph::default()
    })
}

/// A character may be written as `\` and four hexadecimal digits. Line breaks only format the XML.
fn characters(text: &str) -> Vec<char> {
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
            c if c == '¤' || symbols::is_private(c) => symbols::UNKNOWN,
            c if c.is_whitespace() => ' ',
            c => c,
        });
    }
    characters
}

/// The first `count` steps of a list such as `1.5 g 3 2.0`, in which `g` repeats a step.
fn steps(list: &str, count: usize) -> Vec<f64> {
    let mut steps = Vec::new();
    let mut words = list.split_whitespace();
    while let Some(word) = words.next() {
        let (times, step) = match word {
            "g" => (
                words.next().and_then(number).unwrap_or(0.0) as usize,
                words.next().unwrap_or(""),
            ),
            _ => (1, word),
        };
        steps.extend(std::iter::repeat_n(
            number(step).unwrap_or(0.0),
            times.min(count - steps.len()),
        ));
    }
    steps
}

/// In ems. Chinese fonts give signs half an em, and no gap may open within a number.
fn usual_width(c: char, before: Option<char>) -> f64 {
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
