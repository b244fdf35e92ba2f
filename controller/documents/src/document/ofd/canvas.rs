//! Records the characters, straight lines and pictures of a page, without the text that nobody sees.

use std::collections::HashMap;

use roxmltree::Node;

use super::{number, numbers, rectangle, text};
use crate::document::Error;
use crate::document::gaps::{Gap, Gaps};
use crate::document::package::Xml;
use crate::document::pdf::Drawing;
use crate::document::pdf::kurbo::{Affine, Point, Rect, Size};

/// Groups of objects can use each other, so a small file can draw without end.
const DEPTH: usize = 32;
const STEPS: usize = 1_000_000;

/// A shape that is thinner than this is a line, in points.
const THIN: f64 = 3.2;

/// White or invisible text is only compared with this many areas, the last ones that were drawn.
const BACKGROUNDS: usize = 1000;

type Resources<'a> = HashMap<&'a str, Node<'a, 'a>>;

pub(super) struct Canvas<'a> {
    pub gaps: &'a mut Gaps,
    /// Those of the page, and those of its document.
    resources: [&'a Resources<'a>; 2],
    drawing: Drawing,
    depth: usize,
    /// The elements, characters and pieces of paths so far.
    steps: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ink {
    None,
    White,
    /// Light or translucent, as that of a watermark is.
    Pale,
    Dark,
}

impl<'a> Canvas<'a> {
    pub fn new(size: Size, resources: [&'a Resources<'a>; 2], gaps: &'a mut Gaps) -> Self {
        Self {
            gaps,
            resources,
            drawing: Drawing {
                page: size.to_rect(),
                ..Drawing::default()
            },
            depth: 0,
            steps: 0,
        }
    }

    /// Draws the objects within an element. `transform` leads from its coordinates to points on the page.
    pub fn draw(&mut self, parent: Node<'_, '_>, transform: Affine) -> Result<(), Error> {
        if self.depth == DEPTH {
            return Err(Error::TooLarge("32 levels of nested objects"));
        }
        self.depth += 1;
        for node in parent.children() {
            self.steps += 1;
            self.object(node, transform)?;
            if self.steps > STEPS {
                return Err(Error::TooLarge(
                    "1,000,000 objects and characters on a page",
                ));
            }
        }
        self.depth -= 1;
        Ok(())
    }

    pub fn finish(self) -> Drawing {
        self.drawing
    }

    fn object(&mut self, node: Node<'_, '_>, outer: Affine) -> Result<(), Error> {
        let boundary = node
            .attr("Boundary")
            .and_then(rectangle)
            .unwrap_or_default();
        let own = node
            .attr("CTM")
            .and_then(numbers)
            .map_or(Affine::IDENTITY, Affine::new);
        let transform = outer * Affine::translate(boundary.origin().to_vec2()) * own;
        let area = outer
            .transform_rect_bbox(boundary)
            .intersect(self.drawing.page);
        let is_shown = node.attr("Visible") != Some("false") && node.attr("Alpha") != Some("0");
        match node.name() {
            "TextObject" => self.text(node, transform, is_shown),
            _ if !is_shown => {}
            "PathObject" => self.path(node, transform, area),
            "ImageObject" => self.drawing.pictures.push(area),
            "CompositeObject" => match self.resource(node, "ResourceID") {
                Some(group) => self.draw(group, transform)?,
                None => self.gaps.add_page(Gap::DamagedPages),
            },
            "Annot" => {
                let remark = node.child("Remark").and_then(|remark| remark.text());
                self.gaps.add(
                    Gap::Comments,
                    remark.is_some_and(|text| !text.trim().is_empty()).into(),
                );
                self.draw(node, transform)?;
            }
            "Content" | "Layer" | "PageBlock" | "Appearance" => self.draw(node, transform)?,
            _ => {}
        }
        Ok(())
    }

    fn text(&mut self, node: Node<'_, '_>, transform: Affine, is_shown: bool) {
        let ink = match (node.attr("Fill"), node.is_set("Stroke")) {
            _ if !is_shown => Ink::None,
            (Some("false"), true) => self.ink(node, "StrokeColor"),
            (Some("false"), false) => Ink::None,
            _ => self.ink(node, "FillColor"),
        };
        let glyphs = text::glyphs(
            node,
            self.resource(node, "Font"),
            transform,
            STEPS.saturating_sub(self.steps),
        );
        self.steps += glyphs.len();
        for mut glyph in glyphs {
            let is_on = |areas: &[Rect]| {
                areas
                    .iter()
                    .rev()
                    .take(BACKGROUNDS)
                    .any(|area| area.contains(glyph.centre))
            };
            let is_seen = match ink {
                // OCR adds invisible text to a scan.
                Ink::None => is_on(&self.drawing.pictures),
                Ink::White => is_on(&self.drawing.shades) || is_on(&self.drawing.pictures),
                Ink::Pale | Ink::Dark => true,
            };
            if is_seen && self.drawing.page.contains(glyph.centre) {
                self.drawing.is_recognized |= ink == Ink::None;
                glyph.is_pale = ink == Ink::Pale;
                self.drawing.glyphs.push(glyph);
            } else {
                self.gaps.add(Gap::Hidden, (glyph.c != ' ').into());
            }
        }
    }

    /// A path is a list of commands, each a letter and its numbers. Its last two are where it ends.
    fn path(&mut self, node: Node<'_, '_>, transform: Affine, boundary: Rect) {
        let is_stroked =
            node.attr("Stroke") != Some("false") && self.ink(node, "StrokeColor") != Ink::None;
        let fill = if node.is_set("Fill") {
            self.ink(node, "FillColor")
        } else {
            Ink::None
        };
        let data = node.child("AbbreviatedData").and_then(|data| data.text());
        let words: Vec<_> = data.unwrap_or("").split_whitespace().collect();
        self.steps += words.len() / 3;

        let mut lines = Vec::new();
        // The parts of the path, each with whether it is straight.
        let mut shapes: Vec<(Rect, bool)> = Vec::new();
        let (mut first, mut last) = (Point::ZERO, Point::ZERO);
        for command in words.chunk_by(|_, next| !next.starts_with(char::is_alphabetic)) {
            let end = match command {
                [_, .., x, y] => number(x)
                    .zip(number(y))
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
                    (*shape, *is_straight) = (shape.union_pt(end), false);
                    self.drawing.curves += usize::from(fill != Ink::None);
                }
            }
            last = end;
        }

        for (shape, is_straight) in shapes
            .into_iter()
            .filter(|_| matches!(fill, Ink::Pale | Ink::Dark))
        {
            if shape.size().min_side() >= THIN {
                self.drawing.shades.push(shape);
            } else if is_straight {
                lines.push(shape);
            }
        }
        let clip = boundary.inflate(1.0, 1.0);
        lines.retain(|line| line.size().min_side() < THIN && line.overlaps(clip));
        self.drawing
            .lines
            .extend(lines.iter().map(|line| line.intersect(clip)));
    }

    /// An object has its own colour, or that of its or its layer's drawing parameters.
    fn ink(&self, node: Node<'_, '_>, name: &str) -> Ink {
        let alpha = |node: Node<'_, '_>| node.number::<u8>("Alpha").unwrap_or(u8::MAX);
        let judge = |colour: Node<'_, '_>| {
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
        let shared = || {
            let mut parameters = node
                .ancestors()
                .filter_map(|outer| self.resource(outer, "DrawParam"));
            parameters.find_map(|parameters| parameters.child(name).map(judge))
        };
        let (lightness, opacity) = node
            .child(name)
            .map(judge)
            .or_else(shared)
            .unwrap_or((0, u8::MAX));
        match (lightness, opacity.min(alpha(node))) {
            (_, 0) => Ink::None,
            (251.., _) => Ink::White,
            (150.., _) | (_, ..=128) => Ink::Pale,
            _ => Ink::Dark,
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
