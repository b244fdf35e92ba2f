//! Records the characters, straight lines and pictures of a page, without the text that nobody sees.

use std::collections::HashMap;

use roxmltree::Node;

use super::{parse_box, parse_number, parse_numbers, text};
use crate::document::Error;
use crate::document::package::XmlNodeExt;
use crate::document::pdf::RecordedPageContent;
use crate::document::pdf::kurbo::{Affine, Point, Rect, Size};
use crate::document::warnings::{WarningCollector, WarningKind};

/// Composite objects can refer to each other, so a small file could draw without end.
const MAX_OFD_OBJECT_DEPTH: usize = 32;
const MAX_OFD_DRAW_STEPS: usize = 1_000_000;

/// A shape that is thinner than this is a line, in points.
const MAX_LINE_THICKNESS_POINTS: f64 = 3.2;

/// White or invisible text is only compared with this many areas, the last ones that were drawn.
const MAX_CHECKED_BACKGROUND_AREAS: usize = 1000;

type OfdResourceMap<'a> = HashMap<&'a str, Node<'a, 'a>>;

pub(super) struct OfdPageRecorder<'a> {
    pub warnings: &'a mut WarningCollector,
    /// The resources of the page, and those of its document.
    resources: [&'a OfdResourceMap<'a>; 2],
    drawing: RecordedPageContent,
    depth: usize,
    /// The number of elements, characters and path segments so far.
    steps: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OfdInkShade {
    None,
    White,
    /// Light or translucent, like the ink of a watermark.
    Pale,
    Dark,
}

impl<'a> OfdPageRecorder<'a> {
    pub fn new(
        size: Size,
        resources: [&'a OfdResourceMap<'a>; 2],
        warnings: &'a mut WarningCollector,
    ) -> Self {
        Self {
            warnings,
            resources,
            drawing: RecordedPageContent {
                page_area: size.to_rect(),
                ..RecordedPageContent::default()
            },
            depth: 0,
            steps: 0,
        }
    }

    /// Draws the objects within an element. `transform` maps its coordinates to points on the page.
    pub fn draw(&mut self, parent: Node<'_, '_>, transform: Affine) -> Result<(), Error> {
        if self.depth == MAX_OFD_OBJECT_DEPTH {
            return Err(Error::TooLarge("32 levels of nested objects"));
        }
        self.depth += 1;
        for node in parent.children() {
            self.steps += 1;
            self.draw_object(node, transform)?;
            if self.steps > MAX_OFD_DRAW_STEPS {
                return Err(Error::TooLarge(
                    "1,000,000 objects and characters on a page",
                ));
            }
        }
        self.depth -= 1;
        Ok(())
    }

    pub fn finish(self) -> RecordedPageContent {
        self.drawing
    }

    fn draw_object(&mut self, node: Node<'_, '_>, outer: Affine) -> Result<(), Error> {
        let boundary = node
            .attr("Boundary")
            .and_then(parse_box)
            .unwrap_or_default();
        let ctm = node
            .attr("CTM")
            .and_then(parse_numbers)
            .map_or(Affine::IDENTITY, Affine::new);
        let transform = outer * Affine::translate(boundary.origin().to_vec2()) * ctm;
        let area = outer
            .transform_rect_bbox(boundary)
            .intersect(self.drawing.page_area);
        let is_shown = node.attr("Visible") != Some("false") && node.attr("Alpha") != Some("0");
        match node.name() {
            "TextObject" => self.draw_text(node, transform, is_shown),
            _ if !is_shown => {}
            "PathObject" => self.draw_path(node, transform, area),
            "ImageObject" => self.drawing.pictures.push(area),
            "CompositeObject" => match self.resource(node, "ResourceID") {
                Some(group) => self.draw(group, transform)?,
                None => self.warnings.add_page(WarningKind::DamagedPages),
            },
            "Annot" => {
                let remark = node.child("Remark").and_then(|remark| remark.text());
                self.warnings.add(
                    WarningKind::Comments,
                    remark.is_some_and(|text| !text.trim().is_empty()).into(),
                );
                self.draw(node, transform)?;
            }
            "Content" | "Layer" | "PageBlock" | "Appearance" => self.draw(node, transform)?,
            _ => {}
        }
        Ok(())
    }

    fn draw_text(&mut self, node: Node<'_, '_>, transform: Affine, is_shown: bool) {
        let ink = match (node.attr("Fill"), node.is_set("Stroke")) {
            _ if !is_shown => OfdInkShade::None,
            (Some("false"), true) => self.ink_shade(node, "StrokeColor"),
            (Some("false"), false) => OfdInkShade::None,
            _ => self.ink_shade(node, "FillColor"),
        };
        let glyphs = text::place_glyphs(
            node,
            self.resource(node, "Font"),
            transform,
            MAX_OFD_DRAW_STEPS.saturating_sub(self.steps),
        );
        self.steps += glyphs.len();
        for mut glyph in glyphs {
            let is_on = |areas: &[Rect]| {
                areas
                    .iter()
                    .rev()
                    .take(MAX_CHECKED_BACKGROUND_AREAS)
                    .any(|area| area.contains(glyph.centre))
            };
            let is_visible = match ink {
                // OCR adds invisible text to a scan.
                OfdInkShade::None => is_on(&self.drawing.pictures),
                OfdInkShade::White => {
                    is_on(&self.drawing.shaded_areas) || is_on(&self.drawing.pictures)
                }
                OfdInkShade::Pale | OfdInkShade::Dark => true,
            };
            if is_visible && self.drawing.page_area.contains(glyph.centre) {
                glyph.is_invisible = ink == OfdInkShade::None;
                glyph.is_pale = ink == OfdInkShade::Pale;
                self.drawing.glyphs.push(glyph);
            } else {
                self.warnings
                    .add(WarningKind::HiddenText, (glyph.c != ' ').into());
            }
        }
    }

    /// A path is a list of commands, each a letter and its numbers. A command's last two numbers are its end point.
    fn draw_path(&mut self, node: Node<'_, '_>, transform: Affine, boundary: Rect) {
        let is_stroked = node.attr("Stroke") != Some("false")
            && self.ink_shade(node, "StrokeColor") != OfdInkShade::None;
        let fill = if node.is_set("Fill") {
            self.ink_shade(node, "FillColor")
        } else {
            OfdInkShade::None
        };
        let data = node.child("AbbreviatedData").and_then(|data| data.text());
        let words: Vec<_> = data.unwrap_or("").split_whitespace().collect();
        self.steps += words.len() / 3;

        let mut lines = Vec::new();
        // The bounding box of each subpath, and whether it is straight.
        let mut shapes: Vec<(Rect, bool)> = Vec::new();
        let mut first = Point::ZERO;
        let mut last = Point::ZERO;
        for command in words.chunk_by(|_, next| !next.starts_with(char::is_alphabetic)) {
            let end = match command {
                [_, .., x, y] => parse_number(x)
                    .zip(parse_number(y))
                    .map(|point| transform * Point::from(point)),
                _ => Some(first),
            };
            let Some(end) = end else { continue };
            match (command[0], shapes.last_mut()) {
                ("S" | "M", _) | (_, None) => {
                    first = end;
                    shapes.push((Rect::from_points(end, end), true));
                }
                ("L" | "C", Some((shape, _))) => {
                    *shape = shape.union_pt(end);
                    lines.extend(is_stroked.then(|| Rect::from_points(last, end)));
                }
                (_, Some((shape, is_straight))) => {
                    *shape = shape.union_pt(end);
                    *is_straight = false;
                    self.drawing.curve_count += usize::from(fill != OfdInkShade::None);
                }
            }
            last = end;
        }

        for (shape, is_straight) in shapes
            .into_iter()
            .filter(|_| matches!(fill, OfdInkShade::Pale | OfdInkShade::Dark))
        {
            if shape.size().min_side() >= MAX_LINE_THICKNESS_POINTS {
                self.drawing.shaded_areas.push(shape);
            } else if is_straight {
                lines.push(shape);
            }
        }
        let clip = boundary.inflate(1.0, 1.0);
        lines.retain(|line| {
            line.size().min_side() < MAX_LINE_THICKNESS_POINTS && line.overlaps(clip)
        });
        self.drawing
            .lines
            .extend(lines.iter().map(|line| line.intersect(clip)));
    }

    /// An object has its own colour, or that of its or its layer's drawing parameters.
    fn ink_shade(&self, node: Node<'_, '_>, name: &str) -> OfdInkShade {
        let alpha = |node: Node<'_, '_>| node.parse_attr::<u8>("Alpha").unwrap_or(u8::MAX);
        let lightness_and_alpha = |colour: Node<'_, '_>| {
            let channel = |word: &str| match word.strip_prefix('#') {
                Some(digits) => u8::from_str_radix(digits, 16).ok(),
                None => word.parse().ok(),
            };
            let channels: Vec<_> = colour
                .attr("Value")
                .unwrap_or("")
                .split_whitespace()
                .filter_map(channel)
                .collect();
            let lightness = match channels[..] {
                [grey] => grey,
                [red, green, blue] => red.min(green).min(blue),
                [cyan, magenta, yellow, black] => {
                    u8::MAX - cyan.max(magenta).max(yellow).max(black)
                }
                _ => 0,
            };
            (lightness, alpha(colour))
        };
        let from_draw_params = || {
            let mut parameters = node
                .ancestors()
                .filter_map(|outer| self.resource(outer, "DrawParam"));
            parameters.find_map(|parameters| parameters.child(name).map(lightness_and_alpha))
        };
        let (lightness, opacity) = node
            .child(name)
            .map(lightness_and_alpha)
            .or_else(from_draw_params)
            .unwrap_or((0, u8::MAX));
        match (lightness, opacity.min(alpha(node))) {
            (_, 0) => OfdInkShade::None,
            (251.., _) => OfdInkShade::White,
            (150.., _) | (_, ..=128) => OfdInkShade::Pale,
            _ => OfdInkShade::Dark,
        }
    }

    fn resource(&self, node: Node<'_, '_>, attribute: &str) -> Option<Node<'a, 'a>> {
        let id = node.attr(attribute)?;
        self.resources
            .iter()
            .find_map(|resources| resources.get(id))
            .copied()
    }
}
