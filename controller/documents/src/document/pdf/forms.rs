//! Puts the values of AcroForm fields on their page, beside their labels, and applies other annotations.
//!
//! A field's appearance stream is not used: programs that fill in forms often leave it empty or out of date.

use hayro_interpret::hayro_syntax::object::{Array, Dict, Name, Object};
use hayro_interpret::hayro_syntax::page::Page;
use hayro_interpret::kurbo::{Affine, Rect};

use super::recorder::RecordedPageContent;
use super::spans::PageGlyph;
use crate::document::symbols;
use crate::document::warnings::{WarningCollector, WarningKind};

/// Flags of annotations and of fields (ISO 32000-1, sections 12.5.3 and 12.7.4).
const HIDDEN_ANNOTATION_FLAGS: i32 = 1 << 1 | 1 << 5;
const PDF_PASSWORD_FIELD_FLAG: i32 = 1 << 13;
const PDF_PUSH_BUTTON_FIELD_FLAG: i32 = 1 << 16;

/// Ends a cycle of fields that inherit from each other.
const MAX_FORM_FIELD_ANCESTORS: usize = 20;

/// PDFDocEncoding from 0x80, up to where it equals Latin-1.
const PDF_DOC_ENCODING_CHARS: &str = "•†‡…—–ƒ⁄‹›−‰„“”‘’‚™ﬁﬂŁŒŠŸŽıłœšž\u{fffd}€";

/// The first `page_glyph_count` glyphs are the page's own. The others were drawn by its annotations.
pub(super) fn apply_annotations(
    page: &Page<'_>,
    transform: Affine,
    page_glyph_count: usize,
    drawing: &mut RecordedPageContent,
    warnings: &mut WarningCollector,
) {
    let Some(annotations) = page.raw().get::<Array<'_>>("Annots") else {
        return;
    };
    let mut annotation_glyphs = drawing
        .glyphs
        .split_off(page_glyph_count.min(drawing.glyphs.len()));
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
            .map(decode_text)
            .filter(|text| !text.is_empty());
        match annotation.get::<Name<'_>>("Subtype").as_deref() {
            _ if annotation.get::<i32>("F").unwrap_or(0) & HIDDEN_ANNOTATION_FLAGS != 0 => {}
            Some(b"Widget") => {
                if inheritance_chain(&annotation)
                    .nth(MAX_FORM_FIELD_ANCESTORS)
                    .is_some()
                {
                    warnings.add_page(WarningKind::DamagedPages);
                }
                if let Some(value) = field_value(&annotation) {
                    annotation_glyphs.retain(|glyph| !area.contains(glyph.centre));
                    place_value(&value, area, drawing);
                }
            }
            Some(b"FreeText") if !annotation.contains_key("AP") => {
                place_value(&contents.unwrap_or_default(), area, drawing)
            }
            Some(b"StrikeOut") => {
                for corners in annotation
                    .get::<Vec<f32>>("QuadPoints")
                    .unwrap_or_default()
                    .as_chunks::<8>()
                    .0
                    .iter()
                {
                    let middle = (corners[1] + corners[5]) / 2.0;
                    drawing
                        .lines
                        .push(on_page([corners[0], middle, corners[2], middle]));
                }
            }
            Some(b"FileAttachment") => warnings.add(WarningKind::EmbeddedObjects, 1),
            Some(b"FreeText" | b"Link" | b"Popup") => {}
            _ => warnings.add(WarningKind::Comments, contents.is_some().into()),
        }
    }
    drawing.glyphs.extend(annotation_glyphs);
}

/// Decodes a text string outside of a page's content, or an array of them.
pub(super) fn decode_text(object: Object<'_>) -> String {
    let decode = |bytes: &[u8]| match encoding_rs::Encoding::for_bom(bytes) {
        Some((encoding, _)) => encoding.decode(bytes).0.into_owned(),
        None => bytes
            .iter()
            .map(|byte| {
                PDF_DOC_ENCODING_CHARS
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
fn inheritance_chain<'a>(widget: &Dict<'a>) -> impl Iterator<Item = Dict<'a>> {
    std::iter::successors(Some(widget.clone()), |field| field.get("Parent"))
}

fn field_value(widget: &Dict<'_>) -> Option<String> {
    let inherited = |key: &str| {
        inheritance_chain(widget)
            .take(MAX_FORM_FIELD_ANCESTORS)
            .find_map(|field| field.get::<Object<'_>>(key))
    };
    let flags = inherited("Ff").and_then(Object::into_i32).unwrap_or(0);
    let value = inherited("V").map(decode_text);
    match &*decode_text(inherited("FT")?) {
        _ if flags & (PDF_PASSWORD_FIELD_FLAG | PDF_PUSH_BUTTON_FIELD_FLAG) != 0 => None,
        "Btn" => {
            let state = widget.get("AS").map(decode_text).or(value);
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
                .map(|pair| {
                    pair.iter::<Object<'_>>()
                        .map(decode_text)
                        .collect::<Vec<_>>()
                });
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
fn place_value(value: &str, area: Rect, drawing: &mut RecordedPageContent) {
    let beside = drawing
        .glyphs
        .iter()
        .filter(|glyph| glyph.degrees == 0 && (area.y0..area.y1).contains(&glyph.centre.y));
    let distance = |glyph: &&PageGlyph| glyph.centre.distance(area.origin());
    let label = beside.min_by(|a, b| distance(a).total_cmp(&distance(b)));
    let (y, size) = label.map_or((area.center().y + 3.0, 10.0), |label| (label.y, label.size));
    let value = format!(" {} ", value.replace(char::is_whitespace, " "));
    let width = area.width().min(size * value.len() as f64 / 2.0);
    let template = PageGlyph {
        x0: area.x0,
        x1: area.x0 + width,
        y,
        size,
        centre: area.center(),
        ..PageGlyph::default()
    };
    drawing.glyphs.extend(template.spread(&value));
}
