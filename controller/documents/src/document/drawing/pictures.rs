//! Distinguishes the pictures that may hold text from logos, stamps and icons.

use roxmltree::Node;

use crate::document::package::XmlNodeExt;

/// DrawingML measures in English Metric Units.
const EMU_PER_CM: f64 = 360_000.0;

/// A company's stamp has about 18 cm², and a letterhead up to 50.
const MAX_LOGO_AREA_CM2: f64 = 20.0;
const MAX_LETTERHEAD_AREA_CM2: f64 = 50.0;

/// A picture of this width and height can hold a line of text or a formula, and is too high for a horizontal rule.
const MIN_TEXT_PICTURE_SIZE_CM: (f64, f64) = (7.0, 0.5);

/// Judges a `pic` of DrawingML, or an `imagedata` of the older VML, by its size.
pub fn may_hold_text(picture: Node<'_, '_>) -> bool {
    let is_in_header_or_footer = matches!(picture.document().root_element().name(), "hdr" | "ftr");
    match size_cm(picture) {
        None => true,
        Some((width, height)) if is_in_header_or_footer => width * height > MAX_LETTERHEAD_AREA_CM2,
        Some((width, height)) => {
            width * height > MAX_LOGO_AREA_CM2
                || (width > MIN_TEXT_PICTURE_SIZE_CM.0 && height > MIN_TEXT_PICTURE_SIZE_CM.1)
        }
    }
}

/// Whether a picture is inline with its text, rather than floating.
pub fn is_inline(picture: Node<'_, '_>) -> bool {
    let floats = |node: Node<'_, '_>| {
        node.name() == "anchor" || style_property(node, "position") == Some("absolute")
    };
    !picture.ancestors().any(floats)
}

fn size_cm(picture: Node<'_, '_>) -> Option<(f64, f64)> {
    let extent = |node: Node<'_, '_>| {
        Some((
            node.parse_attr::<f64>("cx")? / EMU_PER_CM,
            node.parse_attr::<f64>("cy")? / EMU_PER_CM,
        ))
    };
    // The shapes of a group have no units, so the group's size counts.
    let vml_size = |shape| {
        Some((
            length_cm(style_property(shape, "width")?)?,
            length_cm(style_property(shape, "height")?)?,
        ))
    };
    picture
        .descendants()
        .find_map(extent)
        .or_else(|| picture.ancestors().find_map(vml_size))
}

fn style_property<'a>(shape: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let mut properties = shape
        .attr("style")?
        .split(';')
        .filter_map(|one| one.split_once(':'));
    properties
        .find(|(property, _)| property.trim() == name)
        .map(|(_, value)| value.trim())
}

fn length_cm(length: &str) -> Option<f64> {
    let units = [
        ("pt", 2.54 / 72.0),
        ("px", 2.54 / 96.0),
        ("in", 2.54),
        ("cm", 1.0),
        ("mm", 0.1),
    ];
    units
        .iter()
        .find_map(|(unit, cm)| Some(length.strip_suffix(unit)?.parse::<f64>().ok()? * cm))
}
