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

use super::check_boxes::{self, CheckBoxShape};
use super::fonts::{self, PdfFontCache};
use super::rulings::PageRulings;
use super::spans::PageGlyph;
use super::{forms, gbk};
use crate::document::warnings::{WarningCollector, WarningKind};

/// The size of an em in glyph space.
const GLYPH_UNITS_PER_EM: f64 = 1000.0;

/// A filled shape that is thinner than this is a line.
const MAX_LINE_THICKNESS_POINTS: f64 = 3.2;

/// Ink is pale if it leaves more than this share of white paper's brightness.
const MIN_PALE_INK_BRIGHTNESS: f32 = 0.58;

#[derive(Default)]
pub(in crate::document) struct RecordedPageContent {
    pub page_area: Rect,
    pub glyphs: Vec<PageGlyph>,
    /// The horizontal and vertical lines.
    pub lines: Vec<Rect>,
    pub pictures: Vec<Rect>,
    /// The areas that are filled with a colour.
    pub shaded_areas: Vec<Rect>,
    pub curve_count: usize,
}

struct PdfPageRecorder<'a, 'pdf> {
    drawing: RecordedPageContent,
    fonts: &'a mut PdfFontCache<'pdf>,
    clips: Vec<Rect>,
    /// The opacity of each open transparency group, including that of the groups around it.
    group_opacities: Vec<f32>,
    signs: Vec<CheckBoxShape>,
    /// Where white text can be seen.
    coloured_areas: Vec<Rect>,
    covers: Vec<OpaqueCover>,
    /// The marked-content sequences that are open.
    marked_content: Vec<MarkedContentSequence>,
}

/// An opaque rectangle, which hides what was drawn before it.
struct OpaqueCover {
    area: Rect,
    glyphs_before: usize,
}

struct MarkedContentSequence {
    first_glyph: usize,
    /// Its `ActualText`.
    actual_text: Option<String>,
}

pub(super) fn record_page<'a>(
    page: &Page<'a>,
    cache: &InterpreterCache<'a>,
    fonts: &mut PdfFontCache<'_>,
    warnings: &mut WarningCollector,
) -> RecordedPageContent {
    let (width, height) = page.render_dimensions();
    let area = Rect::new(0.0, 0.0, width.into(), height.into());
    let transform = page.initial_transform(true).to_kurbo();
    let mut recorder = PdfPageRecorder {
        drawing: RecordedPageContent {
            page_area: area,
            ..RecordedPageContent::default()
        },
        fonts,
        clips: Vec::new(),
        group_opacities: Vec::new(),
        signs: Vec::new(),
        coloured_areas: Vec::new(),
        covers: Vec::new(),
        marked_content: Vec::new(),
    };
    let is_damaged = Arc::new(AtomicBool::new(has_undecodable_content(page)));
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
            &mut recorder,
        );
        recorder.drawing.glyphs.len()
    };
    let page_glyph_count = interpret(RenderContent::PAGE);
    interpret(RenderContent::ANNOTATIONS);
    warnings.add(
        WarningKind::DamagedPages,
        is_damaged.load(Ordering::Relaxed).into(),
    );

    recorder.mark_hidden_glyphs();
    let mut drawing = recorder.drawing;
    forms::apply_annotations(page, transform, page_glyph_count, &mut drawing, warnings);
    warnings.add(
        WarningKind::HiddenText,
        drawing
            .glyphs
            .iter()
            .filter(|glyph| glyph.is_removed && glyph.c != ' ')
            .count(),
    );
    drawing.glyphs.retain(|glyph| !glyph.is_removed);
    gbk::decode(&mut drawing.glyphs, recorder.fonts);
    check_boxes::insert_glyphs(&recorder.signs, &mut drawing.glyphs, &mut drawing.lines);
    drawing
}

/// Whether a content stream cannot be decoded. hayro would treat that as an empty page.
fn has_undecodable_content(page: &Page<'_>) -> bool {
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

impl RecordedPageContent {
    /// Separates the glyphs by the direction of their text, the main one first. A slanted watermark then
    /// cannot get between the words below it.
    pub(super) fn into_layers(self) -> Vec<(Vec<PageGlyph>, PageRulings)> {
        let mut by_angle: BTreeMap<i16, Vec<PageGlyph>> = BTreeMap::new();
        for glyph in self.glyphs {
            by_angle.entry(glyph.degrees).or_default().push(glyph);
        }
        let mut layers = Vec::new();
        for (degrees, glyphs) in by_angle {
            let lines = self.lines.iter().filter(|_| degrees % 90 == 0);
            let rotated = |area: &Rect| upright_transform(degrees).transform_rect_bbox(*area);
            let shades = self.shaded_areas.iter().filter(|_| degrees % 90 == 0);
            layers.push((
                glyphs,
                PageRulings::new(lines.map(rotated), shades.map(rotated).collect()),
            ));
        }
        layers.sort_by_key(|(glyphs, _)| (glyphs[0].degrees % 90 != 0, Reverse(glyphs.len())));
        layers
    }
}

impl PdfPageRecorder<'_, '_> {
    fn clip(&self) -> Rect {
        self.clips.last().copied().unwrap_or(self.drawing.page_area)
    }

    fn mark_hidden_glyphs(&mut self) {
        let RecordedPageContent {
            glyphs,
            pictures,
            page_area,
            ..
        } = &mut self.drawing;
        for cover in &self.covers {
            for glyph in glyphs.iter_mut().take(cover.glyphs_before) {
                glyph.is_removed |= cover.area.contains(glyph.centre)
                    && cover.area.size().min_side() > 0.7 * glyph.size;
            }
        }
        for glyph in glyphs {
            let is_on_scan = |picture: &Rect| picture.contains(glyph.centre);
            if glyph.is_removed && glyph.is_invisible && pictures.iter().any(is_on_scan) {
                glyph.is_removed = false;
            }
            glyph.is_removed |= !page_area.contains(glyph.centre);
        }
    }

    fn add_lines(&mut self, path: &BezPath, is_filled: bool) {
        let clip = self.clip().inflate(1.0, 1.0);
        let mut add = |line: Rect| {
            if line.size().min_side() < MAX_LINE_THICKNESS_POINTS && line.overlaps(clip) {
                self.drawing.lines.push(line.intersect(clip));
            }
        };
        for part in path.subpaths() {
            let curves = part
                .path_segments(0.1)
                .filter(|segment| !matches!(segment, PathSeg::Line(_)))
                .count();
            self.drawing.curve_count += if is_filled { curves } else { 0 };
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

impl<'a> Device<'a> for PdfPageRecorder<'_, '_> {
    fn draw_glyph_run(&mut self, run: &GlyphRun<'_, 'a>, props: DrawProps<'a>, mode: &DrawMode) {
        let Some(first) = run.glyphs().first() else {
            return;
        };
        let font = self.fonts.font_of(first);
        let geometry = GlyphRunGeometry::of(run, props.transform);
        let colour = to_rgba(&props.paint);
        let is_invisible = matches!(mode, DrawMode::Invisible) || colour[3] == 0;
        let is_bold = self.fonts.is_bold(&font, run) || matches!(mode, DrawMode::Stroke(_));
        let group_opacity = *self.group_opacities.last().unwrap_or(&1.0);
        let is_pale = !is_invisible && is_pale(&props.paint, group_opacity);
        let clip = self.clip();
        let mut text = String::new();
        for positioned in run.glyphs() {
            let mut glyph = geometry.place_glyph(positioned);
            if !glyph.centre.is_finite() || !glyph.size.is_normal() {
                continue;
            }
            let is_white_on_white = is_white(colour)
                && !self
                    .coloured_areas
                    .iter()
                    .rev()
                    .any(|area| area.contains(glyph.centre));
            // Only a whole line counts as clipped. A narrow cell must not cut digits off a number.
            let is_clipped = glyph.degrees == 0 && !(clip.y0..=clip.y1).contains(&glyph.centre.y);
            glyph.is_removed = is_invisible || is_white_on_white || is_clipped;
            glyph.is_invisible = is_invisible;
            glyph.has_shape = font.has_shape(positioned);
            glyph.is_bold = is_bold;
            glyph.is_pale = is_pale;
            glyph.code = positioned.char_code().try_into().unwrap_or(0);

            text.clear();
            self.fonts.push_characters(&font, positioned, &mut text);
            self.drawing.glyphs.extend(glyph.spread(&text));
        }
    }

    fn draw_path(&mut self, path: &BezPath, props: DrawProps<'a>, mode: &DrawMode) {
        let path = props.transform * path;
        let colour = to_rgba(&props.paint);
        let area = path.bounding_box().intersect(self.clip());
        if colour[3] == 0 || !path.is_finite() {
            return;
        }
        self.add_lines(&path, matches!(mode, DrawMode::Fill(_)));
        let is_stroke = matches!(mode, DrawMode::Stroke(_));
        if !is_white(colour) {
            let signs = path
                .subpaths()
                .filter_map(|part| CheckBoxShape::classify(part, !is_stroke));
            self.signs.extend(signs);
        }
        if is_stroke || area.size().min_side() < MAX_LINE_THICKNESS_POINTS {
            return;
        }
        if !is_white(colour) {
            self.coloured_areas.push(area);
            self.drawing.shaded_areas.push(area);
        }
        let is_opaque = colour[3] == u8::MAX
            && self.group_opacities.is_empty()
            && props.blend_mode == BlendMode::Normal
            && props.soft_mask.is_none();
        let is_rectangle =
            path.elements().len() <= 6 && path.area().abs() > 0.99 * path.bounding_box().area();
        // Borders are often painted as a rectangle through a clip of their shape.
        if is_opaque && is_rectangle && self.clip().area() > 1.5 * area.area() {
            self.covers.push(OpaqueCover {
                area,
                glyphs_before: self.drawing.glyphs.len(),
            });
        }
    }

    fn draw_image(&mut self, image: Image<'a, '_>, props: ImageDrawProps<'a>) {
        let pixels = Rect::new(0.0, 0.0, image.width().into(), image.height().into());
        let area = props
            .transform
            .transform_rect_bbox(pixels)
            .intersect(self.clip());
        self.drawing.pictures.push(area);
        self.coloured_areas.push(area);
    }

    fn push_clip_path(&mut self, clip: &ClipPath) {
        self.clips
            .push(clip.path.bounding_box().intersect(self.clip()));
    }

    fn pop_clip(&mut self) {
        self.clips.pop();
    }

    fn push_transparency_group(
        &mut self,
        opacity: f32,
        _: Option<SoftMask<'a>>,
        _: BlendMode,
        _isolated: bool,
        _knockout: bool,
    ) {
        self.group_opacities
            .push(opacity * self.group_opacities.last().unwrap_or(&1.0));
    }

    fn pop_transparency_group(&mut self) {
        self.group_opacities.pop();
    }

    fn begin_marked_content(&mut self, _: &[u8], properties: Option<&Dict<'_>>) {
        let text = properties
            .and_then(|properties| properties.get("ActualText"))
            .map(forms::decode_text);
        self.marked_content.push(MarkedContentSequence {
            first_glyph: self.drawing.glyphs.len(),
            actual_text: text,
        });
    }

    fn end_marked_content(&mut self) {
        let Some(MarkedContentSequence {
            first_glyph: start,
            actual_text: Some(actual),
        }) = self.marked_content.pop()
        else {
            return;
        };
        let glyphs = &mut self.drawing.glyphs;
        let (Some(&first), Some(&last)) = (glyphs.get(start), glyphs.last()) else {
            return;
        };
        if (first.y - last.y).abs() < 0.1 * first.size && !actual.trim().is_empty() {
            let mut text = String::new();
            actual
                .chars()
                .for_each(|c| fonts::push_normalized(c, &mut text));
            glyphs.truncate(start);
            glyphs.extend(
                PageGlyph {
                    x1: last.x1.max(first.x1),
                    ..first
                }
                .spread(&text),
            );
        }
    }
}

/// The geometry that the glyphs of a run share.
struct GlyphRunGeometry {
    transform: Affine,
    degrees: i16,
    upright: Affine,
    size: f64,
    em_width: f64,
    is_vertical: bool,
}

impl GlyphRunGeometry {
    fn of(run: &GlyphRun<'_, '_>, transform: Affine) -> Self {
        let glyphs = run.glyphs();
        let [a, b, c, d, ..] = (transform * glyphs[0].transform()).as_coeffs();
        let right = Vec2::new(a, b) * GLYPH_UNITS_PER_EM;
        let up = Vec2::new(c, d) * GLYPH_UNITS_PER_EM;
        let is_vertical = run.writing_mode() == WritingMode::Vertical;
        let degrees = if is_vertical { -up } else { right }.atan2().to_degrees();
        // The lines of a scan are slightly askew.
        let right_angle = (degrees / 90.0).round() * 90.0;
        let degrees = (if (degrees - right_angle).abs() < 5.0 {
            right_angle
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
        let em_width = if is_uniform && is_varied {
            right.length()
        } else {
            size
        };
        Self {
            transform,
            degrees,
            upright: upright_transform(degrees),
            size,
            em_width,
            is_vertical,
        }
    }

    fn place_glyph(&self, positioned: &PositionedGlyph<'_>) -> PageGlyph {
        let advance = match &**positioned {
            _ if self.is_vertical => None,
            font::Glyph::Outline(glyph) => glyph.advance_width(),
            font::Glyph::Type3(glyph) => glyph.advance_width(),
        };
        let width = advance.map_or(self.size, |advance| {
            f64::from(advance.abs()) / GLYPH_UNITS_PER_EM * self.em_width
        });
        // A font of bitmaps can have any scale, so its nominal size may be far too small.
        let size = if width > 4.0 * self.size {
            10.0
        } else {
            self.size
        };
        let Point { x, y } =
            self.upright * (self.transform * positioned.transform().translation().to_point());
        let centre = self.upright.inverse() * Point::new(x + width / 2.0, y - 0.3 * size);
        PageGlyph {
            x0: x,
            x1: x + width,
            y,
            size,
            degrees: self.degrees,
            centre,
            ..PageGlyph::default()
        }
    }
}

/// Rotates the page so that text in this direction runs from left to right.
pub(super) fn upright_transform(degrees: i16) -> Affine {
    Affine::rotate(-f64::from(degrees).to_radians())
}

/// Whether ink is light or translucent. White text is meant for a dark background, so it is not pale.
pub(super) fn is_pale(paint: &Paint<'_>, group_opacity: f32) -> bool {
    let colour = to_rgba(paint);
    let opacity = f32::from(colour[3]) / 255.0 * group_opacity;
    !is_white(colour) && 1.0 - opacity * (1.0 - brightness(colour)) > MIN_PALE_INK_BRIGHTNESS
}

/// Red, green, blue and opacity. A pattern counts as translucent grey.
fn to_rgba(paint: &Paint<'_>) -> [u8; 4] {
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
