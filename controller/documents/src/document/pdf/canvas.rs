//! Records the glyphs, straight lines and pictures that a page draws, without the text that nobody sees.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hayro_interpret::font::{self, GlyphRun, PositionedGlyph};
use hayro_interpret::hayro_cmap::WritingMode;
use hayro_interpret::hayro_syntax::object::{Array, Dict, Stream};
use hayro_interpret::hayro_syntax::page::Page;
use hayro_interpret::kurbo::{Affine, BezPath, PathSeg, Point, Rect, Shape, Vec2};
use hayro_interpret::{
    BlendMode, ClipPath, Context, Device, DrawMode, DrawProps, Image, ImageDrawProps,
    InterpreterCache, InterpreterSettings, InterpreterWarning, Paint, RenderContent, SoftMask,
    TransformExt, interpret_page,
};

use super::fonts::{self, Fonts};
use super::rules::Rules;
use super::spans::Glyph;
use super::ticks::{self, Sign};
use super::{forms, gbk};
use crate::document::gaps::{Gap, Gaps};

/// The size of a font in the coordinates of its glyphs.
const EM: f64 = 1000.0;

/// A filled shape that is thinner than this is a line.
const THIN: f64 = 3.2;

/// Ink that leaves more of white paper's brightness than this is pale.
const PALE: f32 = 0.58;

#[derive(Default)]
pub(in crate::document) struct Drawing {
    pub page: Rect,
    pub glyphs: Vec<Glyph>,
    /// Horizontal and vertical ones.
    pub lines: Vec<Rect>,
    pub pictures: Vec<Rect>,
    /// The areas that are filled with a colour.
    pub shades: Vec<Rect>,
    pub curves: usize,
    /// Whether it has the invisible text that OCR adds to a scan.
    pub is_recognized: bool,
}

struct Canvas<'a, 'pdf> {
    drawing: Drawing,
    fonts: &'a mut Fonts<'pdf>,
    clips: Vec<Rect>,
    /// The opacity of each open group, including that of the groups around it.
    groups: Vec<f32>,
    signs: Vec<Sign>,
    /// Where white text can be seen.
    coloured: Vec<Rect>,
    /// Opaque rectangles, each with the number of glyphs that were drawn before it.
    covers: Vec<(Rect, usize)>,
    /// For each open section, its first glyph and the text that the file says it shows.
    sections: Vec<(usize, Option<String>)>,
}

pub(super) fn draw<'a>(
    page: &Page<'a>,
    cache: &InterpreterCache<'a>,
    fonts: &mut Fonts<'_>,
    gaps: &mut Gaps,
) -> Drawing {
    let (width, height) = page.render_dimensions();
    let area = Rect::new(0.0, 0.0, width.into(), height.into());
    let transform = page.initial_transform(true).to_kurbo();
    let mut canvas = Canvas {
        drawing: Drawing {
            page: area,
            ..Drawing::default()
        },
        fonts,
        clips: Vec::new(),
        groups: Vec::new(),
        signs: Vec::new(),
        coloured: Vec::new(),
        covers: Vec::new(),
        sections: Vec::new(),
    };
    let is_damaged = Arc::new(AtomicBool::new(lacks_content(page)));
    let mut interpret = |render_content| {
        let is_damaged = is_damaged.clone();
        let warning_sink = Arc::new(move |warning| {
            is_damaged.fetch_or(
                matches!(warning, InterpreterWarning::UnsupportedFont),
                Ordering::Relaxed,
            );
        });
        let settings = InterpreterSettings {
            warning_sink,
            render_content,
            ..InterpreterSettings::default()
        };
        interpret_page(
            page,
            &mut Context::new(transform, area, cache, page.xref(), settings),
            &mut canvas,
        );
        canvas.drawing.glyphs.len()
    };
    let printed = interpret(RenderContent::PAGE);
    interpret(RenderContent::ANNOTATIONS);
    gaps.add(Gap::DamagedPages, is_damaged.load(Ordering::Relaxed).into());

    canvas.hide_unseen();
    let mut drawing = canvas.drawing;
    forms::fill(page, transform, printed, &mut drawing, gaps);
    gaps.add(
        Gap::Hidden,
        drawing
            .glyphs
            .iter()
            .filter(|glyph| glyph.is_hidden && glyph.c != ' ')
            .count(),
    );
    drawing.glyphs.retain(|glyph| !glyph.is_hidden);
    gbk::decode(&mut drawing.glyphs, canvas.fonts);
    ticks::write(&canvas.signs, &mut drawing.glyphs, &mut drawing.lines);
    drawing
}

/// hayro takes content that it cannot decode for an empty page.
fn lacks_content(page: &Page<'_>) -> bool {
    match page.raw().get::<Array<'_>>("Contents") {
        Some(parts) => {
            parts
                .iter::<Stream<'_>>()
                .filter(|part| part.decoded().is_ok())
                .count()
                < parts.raw_iter().count()
        }
        None => page.raw().contains_key("Contents") && page.page_stream().is_none(),
    }
}

impl Drawing {
    /// Separates the glyphs by the direction of their text, the main one first. A slanted watermark then
    /// cannot get between the words below it.
    pub(super) fn into_layers(self) -> Vec<(Vec<Glyph>, Rules)> {
        let mut by_angle: BTreeMap<i16, Vec<Glyph>> = BTreeMap::new();
        for glyph in self.glyphs {
            by_angle.entry(glyph.degrees).or_default().push(glyph);
        }
        let mut layers = Vec::new();
        for (degrees, glyphs) in by_angle {
            let lines = self.lines.iter().filter(|_| degrees % 90 == 0);
            let turned = |area: &Rect| upright(degrees).transform_rect_bbox(*area);
            let shades = self.shades.iter().filter(|_| degrees % 90 == 0);
            layers.push((
                glyphs,
                Rules::new(lines.map(turned), shades.map(turned).collect()),
            ));
        }
        layers.sort_by_key(|(glyphs, _)| (glyphs[0].degrees % 90 != 0, Reverse(glyphs.len())));
        layers
    }
}

impl Canvas<'_, '_> {
    fn clip(&self) -> Rect {
        self.clips.last().copied().unwrap_or(self.drawing.page)
    }

    fn hide_unseen(&mut self) {
        let Drawing {
            glyphs,
            pictures,
            is_recognized,
            page,
            ..
        } = &mut self.drawing;
        for (cover, earlier) in &self.covers {
            for glyph in glyphs.iter_mut().take(*earlier) {
                glyph.is_hidden |=
                    cover.contains(glyph.centre) && cover.size().min_side() > 0.7 * glyph.size;
            }
        }
        for glyph in glyphs {
            let is_on_scan = |picture: &Rect| picture.contains(glyph.centre);
            if glyph.is_hidden && glyph.is_invisible && pictures.iter().any(is_on_scan) {
                glyph.is_hidden = false;
                *is_recognized = true;
            }
            glyph.is_hidden |= !page.contains(glyph.centre);
        }
    }

    fn add_lines(&mut self, path: &BezPath, is_filled: bool) {
        let clip = self.clip().inflate(1.0, 1.0);
        let mut add = |line: Rect| {
            if line.size().min_side() < THIN && line.overlaps(clip) {
                self.drawing.lines.push(line.intersect(clip));
            }
        };
        for part in path.subpaths() {
            let curves = part
                .path_segments(0.1)
                .filter(|segment| !matches!(segment, PathSeg::Line(_)))
                .count();
            self.drawing.curves += if is_filled { curves } else { 0 };
            if is_filled && curves == 0 {
                add(part.bounding_box());
            } else if !is_filled {
                part.path_segments(0.1)
                    .filter(|segment| matches!(segment, PathSeg::Line(_)))
                    .for_each(|line| add(Shape::bounding_box(&line)));
            }
        }
    }
}

impl<'a> Device<'a> for Canvas<'_, '_> {
    fn draw_glyph_run(&mut self, run: &GlyphRun<'_, 'a>, props: DrawProps<'a>, mode: &DrawMode) {
        let Some(first) = run.glyphs().first() else {
            return;
        };
        let font = self.fonts.of(first);
        let frame = Frame::of(run, props.transform);
        let colour = colour(&props.paint);
        let is_invisible = matches!(mode, DrawMode::Invisible) || colour[3] == 0;
        let is_bold = self.fonts.is_bold(&font, run) || matches!(mode, DrawMode::Stroke(_));
        let opacity = f32::from(colour[3]) / 255.0 * self.groups.last().unwrap_or(&1.0);
        // White text is meant for a dark background.
        let is_pale =
            !is_invisible && !is_white(colour) && 1.0 - opacity * (1.0 - brightness(colour)) > PALE;
        let clip = self.clip();
        let mut text = String::new();
        for drawn in run.glyphs() {
            let mut glyph = frame.place(drawn);
            if !glyph.centre.is_finite() || !glyph.size.is_normal() {
                continue;
            }
            let is_blank = is_white(colour)
                && !self
                    .coloured
                    .iter()
                    .rev()
                    .any(|area| area.contains(glyph.centre));
            // Only a whole line counts as clipped. A narrow cell must not cut digits off a number.
            let is_clipped = glyph.degrees == 0 && !(clip.y0..=clip.y1).contains(&glyph.centre.y);
            glyph.is_hidden = is_invisible || is_blank || is_clipped;
            glyph.is_invisible = is_invisible;
            glyph.is_bold = is_bold;
            glyph.is_pale = is_pale;
            glyph.code = drawn.char_code().try_into().unwrap_or(0);

            text.clear();
            self.fonts.write(&font, drawn, &mut text);
            self.drawing.glyphs.extend(glyph.spread(&text));
        }
    }

    fn draw_path(&mut self, path: &BezPath, props: DrawProps<'a>, mode: &DrawMode) {
        let path = props.transform * path;
        let colour = colour(&props.paint);
        let area = path.bounding_box().intersect(self.clip());
        if colour[3] == 0 || !path.is_finite() {
            return;
        }
        self.add_lines(&path, matches!(mode, DrawMode::Fill(_)));
        let is_stroke = matches!(mode, DrawMode::Stroke(_));
        if !is_white(colour) {
            let signs = path
                .subpaths()
                .filter_map(|part| Sign::of(part, !is_stroke));
            self.signs.extend(signs);
        }
        if is_stroke || area.size().min_side() < THIN {
            return;
        }
        if !is_white(colour) {
            self.coloured.push(area);
            self.drawing.shades.push(area);
        }
        let is_opaque = colour[3] == u8::MAX
            && self.groups.is_empty()
            && props.blend_mode == BlendMode::Normal
            && props.soft_mask.is_none();
        let is_rectangle =
            path.elements().len() <= 6 && path.area().abs() > 0.99 * path.bounding_box().area();
        // Borders are often painted as a rectangle through a clip of their shape.
        if is_opaque && is_rectangle && self.clip().area() > 1.5 * area.area() {
            self.covers.push((area, self.drawing.glyphs.len()));
        }
    }

    fn draw_image(&mut self, image: Image<'a, '_>, props: ImageDrawProps<'a>) {
        let pixels = Rect::new(0.0, 0.0, image.width().into(), image.height().into());
        let area = props
            .transform
            .transform_rect_bbox(pixels)
            .intersect(self.clip());
        self.drawing.pictures.push(area);
        self.coloured.push(area);
    }

    fn push_clip_path(&mut self, clip: &ClipPath) {
        self.clips
            .push(clip.path.bounding_box().intersect(self.clip()));
    }

    fn pop_clip(&mut self) {
        self.clips.pop();
    }

    fn push_transparency_group(&mut self, opacity: f32, _: Option<SoftMask<'a>>, _: BlendMode) {
        self.groups
            .push(opacity * self.groups.last().unwrap_or(&1.0));
    }

    fn pop_transparency_group(&mut self) {
        self.groups.pop();
    }

    fn begin_marked_content(&mut self, _: &[u8], properties: Option<&Dict<'_>>) {
        let text = properties
            .and_then(|properties| properties.get("ActualText"))
            .map(forms::text);
        self.sections.push((self.drawing.glyphs.len(), text));
    }

    fn end_marked_content(&mut self) {
        let Some((start, Some(actual))) = self.sections.pop() else {
            return;
        };
        let glyphs = &mut self.drawing.glyphs;
        let (Some(&first), Some(&last)) = (glyphs.get(start), glyphs.last()) else {
            return;
        };
        if (first.y - last.y).abs() < 0.1 * first.size && !actual.trim().is_empty() {
            let mut text = String::new();
            actual.chars().for_each(|c| fonts::push_plain(c, &mut text));
            glyphs.truncate(start);
            glyphs.extend(
                Glyph {
                    x1: last.x1.max(first.x1),
                    ..first
                }
                .spread(&text),
            );
        }
    }
}

/// The geometry that the glyphs of a run share.
struct Frame {
    transform: Affine,
    degrees: i16,
    upright: Affine,
    size: f64,
    /// The width of an em.
    width: f64,
    is_vertical: bool,
}

impl Frame {
    fn of(run: &GlyphRun<'_, '_>, transform: Affine) -> Self {
        let glyphs = run.glyphs();
        let [a, b, c, d, ..] = (transform * glyphs[0].transform()).as_coeffs();
        let (right, up) = (Vec2::new(a, b) * EM, Vec2::new(c, d) * EM);
        let is_vertical = run.writing_mode() == WritingMode::Vertical;
        let degrees = if is_vertical { -up } else { right }.atan2().to_degrees();
        // The lines of a scan are slightly askew.
        let square = (degrees / 90.0).round() * 90.0;
        let degrees = (if (degrees - square).abs() < 5.0 {
            square
        } else {
            degrees.round()
        } as i16)
            .rem_euclid(360);
        let size = right.cross(up).abs() / right.length();
        // hayro stretches each glyph of a substituted font differently, which does not change its advance.
        let scale = |glyph: &PositionedGlyph<'_>| glyph.transform().determinant();
        let is_uniform = glyphs.iter().all(|glyph| scale(glyph) == scale(&glyphs[0]));
        let is_varied = glyphs
            .iter()
            .any(|glyph| glyph.char_code() != glyphs[0].char_code());
        let width = if is_uniform && is_varied {
            right.length()
        } else {
            size
        };
        Self {
            transform,
            degrees,
            upright: upright(degrees),
            size,
            width,
            is_vertical,
        }
    }

    fn place(&self, drawn: &PositionedGlyph<'_>) -> Glyph {
        let advance = match &**drawn {
            _ if self.is_vertical => None,
            font::Glyph::Outline(glyph) => glyph.advance_width(),
            font::Glyph::Type3(glyph) => glyph.advance_width(),
        };
        let width = advance.map_or(self.size, |advance| {
            f64::from(advance.abs()) / EM * self.width
        });
        // A font of bitmaps can have any scale, so its nominal size may be far too small.
        let size = if width > 4.0 * self.size {
            10.0
        } else {
            self.size
        };
        let Point { x, y } =
            self.upright * (self.transform * drawn.transform().translation().to_point());
        let centre = self.upright.inverse() * Point::new(x + width / 2.0, y - 0.3 * size);
        Glyph {
            x0: x,
            x1: x + width,
            y,
            size,
            degrees: self.degrees,
            centre,
            ..Glyph::default()
        }
    }
}

/// Turns the page so that text in this direction runs from left to right.
pub(super) fn upright(degrees: i16) -> Affine {
    Affine::rotate(-f64::from(degrees).to_radians())
}

/// Red, green, blue and opacity. A pattern counts as translucent grey.
fn colour(paint: &Paint<'_>) -> [u8; 4] {
    match paint {
        Paint::Color(colour) => colour.to_rgba().to_rgba8(),
        Paint::Pattern(_) => [128; 4],
    }
}

fn brightness([red, green, blue, _]: [u8; 4]) -> f32 {
    (0.3 * f32::from(red) + 0.59 * f32::from(green) + 0.11 * f32::from(blue)) / 255.0
}

fn is_white(colour: [u8; 4]) -> bool {
    colour[..3].iter().all(|part| *part > 250)
}
