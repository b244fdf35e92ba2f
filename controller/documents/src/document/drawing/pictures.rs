//! Tells the pictures that may hold text from logos, seals and icons.

use roxmltree::Node;

use crate::document::package::Xml;

/// DrawingML's units in a centimetre.
const CENTIMETRE: f64 = 360_000.0;

/// A seal has about 18 cm², and a letterhead up to 50.
const AREA_CM2: f64 = 20.0;
const MARGIN_AREA_CM2: f64 = 50.0;

/// A strip of this size holds a line of text or a formula, and is too high for a rule.
const STRIP_CM: (f64, f64) = (7.0, 0.5);

/// Judges a `pic` of DrawingML, or an `imagedata` of the older VML, by its size.
pub fn may_hold_text(picture: Node<'_, '_>) -> bool {
    let is_in_margin = matches!(picture.document().root_element().name(), "hdr" | "ftr");
    match size_cm(picture) {
        None => true,
        Some((width, height)) if is_in_margin => width * height > MARGIN_AREA_CM2,
        Some((width, height)) => {
            width * height > AREA_CM2 || (width > STRIP_CM.0 && height > STRIP_CM.1)
        }
    }
}

/// Whether it takes a character's place in its line, rather than floating.
pub fn is_inline(picture: Node<'_, '_>) -> bool {
    let floats = |node: Node<'_, '_>| {
        node.name() == "anchor" || property(node, "position") == Some("absolute")
    };
    !picture.ancestors().any(floats)
}

fn size_cm(picture: Node<'_, '_>) -> Option<(f64, f64)> {
    let extent = |node: Node<'_, '_>| {
        Some((
            node.number::<f64>("cx")? / CENTIMETRE,
            node.number::<f64>("cy")? / CENTIMETRE,
        ))
    };
    // The shapes of a group have no units, so the group's size counts.
    let styled = |shape| {
        Some((
            length_cm(property(shape, "width")?)?,
            length_cm(property(shape, "height")?)?,
        ))
    };
    picture
        .descendants()
        .find_map(extent)
        .or_else(|| picture.ancestors().find_map(styled))
}

fn property<'a>(shape: Node<'a, '_>, name: &str) -> Option<&'a str> {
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
