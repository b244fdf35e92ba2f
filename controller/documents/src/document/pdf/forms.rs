//! Puts the values of a form's fields on its page, beside their labels, and applies other annotations.
//!
//! What a field draws is not used: programs that fill in forms often leave it empty or out of date.

use hayro_interpret::hayro_syntax::object::{Array, Dict, Name, Object};
use hayro_interpret::hayro_syntax::page::Page;
use hayro_interpret::kurbo::{Affine, Rect};

use super::canvas::Drawing;
use super::spans::Glyph;
use crate::document::gaps::{Gap, Gaps};
use crate::document::symbols;

/// Flags of annotations and of fields (ISO 32000-1, sections 12.5.3 and 12.7.4).
const NOT_SHOWN: i32 = 1 << 1 | 1 << 5;
const PASSWORD: i32 = 1 << 13;
const PUSH_BUTTON: i32 = 1 << 16;

/// Ends a cycle of fields that inherit from each other.
const ANCESTORS: usize = 20;

/// PDFDocEncoding from 0x80, up to where it equals Latin-1.
const SIGNS: &str = "•†‡…—–ƒ⁄‹›−‰„“”‘’‚™ﬁﬂŁŒŠŸŽıłœšž\u{fffd}€";

/// The first `printed` glyphs are the page's own.
pub(super) fn fill(
    page: &Page<'_>,
    transform: Affine,
    printed: usize,
    drawing: &mut Drawing,
    gaps: &mut Gaps,
) {
    let Some(annotations) = page.raw().get::<Array<'_>>("Annots") else {
        return;
    };
    let mut drawn = drawing.glyphs.split_off(printed.min(drawing.glyphs.len()));
    let on_page = |[x0, y0, x1, y1]: [f32; 4]| {
        transform.transform_rect_bbox(Rect::new(x0.into(), y0.into(), x1.into(), y1.into()))
    };
    for annotation in annotations
        .iter::<Object<'_>>()
        .filter_map(Object::into_dict)
    {
        let area = on_page(annotation.get("Rect").unwrap_or_default());
        let contents = annotation
            .get("Contents")
            .map(text)
            .filter(|text| !text.is_empty());
        match annotation.get::<Name<'_>>("Subtype").as_deref() {
            _ if annotation.get::<i32>("F").unwrap_or(0) & NOT_SHOWN != 0 => {}
            Some(b"Widget") => {
                if lineage(&annotation).nth(ANCESTORS).is_some() {
                    gaps.add_page(Gap::DamagedPages);
                }
                if let Some(value) = value(&annotation) {
                    drawn.retain(|glyph| !area.contains(glyph.centre));
                    write(&value, area, drawing);
                }
            }
            Some(b"FreeText") if !annotation.contains_key("AP") => {
                write(&contents.unwrap_or_default(), area, drawing)
            }
            Some(b"StrikeOut") => {
                for corners in annotation
                    .get::<Vec<f32>>("QuadPoints")
                    .unwrap_or_default()
                    .chunks_exact(8)
                {
                    let middle = (corners[1] + corners[5]) / 2.0;
                    drawing
                        .lines
                        .push(on_page([corners[0], middle, corners[2], middle]));
                }
            }
            Some(b"FileAttachment") => gaps.add(Gap::Objects, 1),
            Some(b"FreeText" | b"Link" | b"Popup") => {}
            _ => gaps.add(Gap::Comments, contents.is_some().into()),
        }
    }
    drawing.glyphs.extend(drawn);
}

/// The text of a string outside of a page's content, or of a list of them.
pub(super) fn text(object: Object<'_>) -> String {
    let decode = |bytes: &[u8]| match encoding_rs::Encoding::for_bom(bytes) {
        Some((encoding, _)) => encoding.decode(bytes).0.into_owned(),
        None => bytes
            .iter()
            .map(|byte| {
                SIGNS
                    .chars()
                    .nth(byte.wrapping_sub(0x80).into())
                    .unwrap_or(char::from(*byte))
            })
            .collect(),
    };
    match object {
        Object::String(string) => decode(&string),
        Object::Stream(stream) => decode(&stream.decoded().unwrap_or_default()),
        Object::Name(name) => name.as_str().to_owned(),
        Object::Number(number) => number.as_f64().to_string(),
        Object::Array(list) => {
            let strings = list.iter::<Object<'_>>().filter_map(Object::into_string);
            strings
                .map(|string| decode(&string))
                .collect::<Vec<_>>()
                .join(", ")
        }
        _ => String::new(),
    }
}

/// A field, and then those that it inherits from.
fn lineage<'a>(widget: &Dict<'a>) -> impl Iterator<Item = Dict<'a>> {
    std::iter::successors(Some(widget.clone()), |field| field.get("Parent"))
}

fn value(widget: &Dict<'_>) -> Option<String> {
    let inherited = |key: &str| {
        lineage(widget)
            .take(ANCESTORS)
            .find_map(|field| field.get::<Object<'_>>(key))
    };
    let flags = inherited("Ff").and_then(Object::into_i32).unwrap_or(0);
    let value = inherited("V").map(text);
    match &*text(inherited("FT")?) {
        _ if flags & (PASSWORD | PUSH_BUTTON) != 0 => None,
        "Btn" => {
            let state = widget.get("AS").map(text).or(value);
            Some(
                symbols::check_box(!matches!(state.as_deref(), None | Some("" | "Off"))).to_owned(),
            )
        }
        "Ch" => {
            // An option may be a pair of a code and what is shown for it.
            let options = inherited("Opt")
                .and_then(Object::into_array)
                .unwrap_or_default();
            let mut pairs = options
                .iter::<Object<'_>>()
                .filter_map(Object::into_array)
                .map(|pair| pair.iter::<Object<'_>>().map(text).collect::<Vec<_>>());
            pairs
                .find(|pair| pair.first() == value.as_ref())
                .and_then(|mut pair| pair.pop())
                .or(value)
        }
        "Tx" => value,
        _ => None,
    }
}

/// Writes on the baseline of the nearest label, so that the value is not taken for a superscript.
fn write(value: &str, area: Rect, drawing: &mut Drawing) {
    let beside = drawing
        .glyphs
        .iter()
        .filter(|glyph| glyph.degrees == 0 && (area.y0..area.y1).contains(&glyph.centre.y));
    let distance = |glyph: &&Glyph| glyph.centre.distance(area.origin());
    let label = beside.min_by(|a, b| distance(a).total_cmp(&distance(b)));
    let (y, size) = label.map_or((area.center().y + 3.0, 10.0), |label| (label.y, label.size));
    let value = format!(" {} ", value.replace(char::is_whitespace, " "));
    let width = area.width().min(size * value.len() as f64 / 2.0);
    let place = Glyph {
        x0: area.x0,
        x1: area.x0 + width,
        y,
        size,
        centre: area.center(),
        ..Glyph::default()
    };
    drawing.glyphs.extend(place.spread(&value));
}
