//! Rasterizes a scanned page: its images, however they are rotated, cut into strips or layered, and what is drawn over
//! them, such as a stamp or a black bar.
//!
//! It is no general renderer. Patterns, shadings and shapes under a soft mask are left out.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hayro_interpret::font::{Glyph, GlyphRun};
use hayro_interpret::hayro_syntax::page::Page;
use hayro_interpret::kurbo::{Affine, BezPath, PathEl, Rect, Shape, Vec2};
use hayro_interpret::{
    BlendMode, ClipPath, Context, Device, DrawMode, DrawProps, FillRule, Image, ImageData,
    ImageDrawProps, InterpreterCache, InterpreterSettings, InterpreterWarning, LumaData, Paint,
    SoftMask, TransformExt, interpret_page,
};
use izar_common::image::ImageSize;
use tiny_skia as skia;

use super::image_integrity::is_complete;
use super::recorder::is_pale;
use crate::image::DecodedPicture;

/// The highest resolution, which a small page gets: 300 dpi.
const MAX_PIXELS_PER_POINT: f64 = 300.0 / 72.0;

/// What happens to text in pale ink, such as a watermark.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PaleText {
    Draw,
    Omit,
}

struct PageRasterizer {
    pale_text: PaleText,
    pixmap: skia::Pixmap,
    clips: Vec<skia::Mask>,
    /// The opacity and blend mode of each open transparency group, combined with those of the groups around it. They
    /// are applied to the group's objects one by one.
    groups: Vec<OpacityAndBlendMode>,
    is_damaged: bool,
}

/// How something is combined with what lies below it.
#[derive(Clone, Copy)]
struct OpacityAndBlendMode {
    opacity: f32,
    blend: BlendMode,
}

/// `None` if the page has no size, or a picture on it cannot be decoded.
pub(super) fn rasterize_page<'a>(
    page: &Page<'a>,
    cache: &InterpreterCache<'a>,
    max_pixels: f64,
    pale_text: PaleText,
) -> Option<DecodedPicture> {
    let (width, height) = page.render_dimensions();
    let width = f64::from(width);
    let height = f64::from(height);
    let scale = (max_pixels / (width * height))
        .sqrt()
        .min(MAX_PIXELS_PER_POINT);
    let size = ImageSize {
        width: (scale * width + 0.01) as u32,
        height: (scale * height + 0.01) as u32,
    };
    let mut rasterizer = PageRasterizer {
        pale_text,
        pixmap: skia::Pixmap::new(size.width, size.height)?,
        clips: Vec::new(),
        groups: Vec::new(),
        is_damaged: false,
    };
    rasterizer.pixmap.fill(skia::Color::WHITE);

    let has_failed = Arc::new(AtomicBool::new(false));
    let failed = has_failed.clone();
    let settings = InterpreterSettings {
        warning_sink: Arc::new(move |warning| {
            let is_picture = matches!(warning, InterpreterWarning::ImageDecodeFailure);
            failed.fetch_or(is_picture, Ordering::Relaxed);
        }),
        ..InterpreterSettings::default()
    };
    let transform = Affine::scale(scale) * page.initial_transform(true).to_kurbo();
    let area = Rect::new(0.0, 0.0, size.width.into(), size.height.into());
    let mut context = Context::new(transform, area, cache, page.xref(), settings);
    interpret_page(page, &mut context, &mut rasterizer);
    if rasterizer.is_damaged || has_failed.load(Ordering::Relaxed) {
        return None;
    }

    let mut rgb = Vec::with_capacity(3 * size.pixels());
    for [red, green, blue, _] in rasterizer.pixmap.data().as_chunks::<4>().0 {
        rgb.extend_from_slice(&[*red, *green, *blue]);
    }
    Some(DecodedPicture { size, rgb })
}

impl PageRasterizer {
    /// The opacity and blending of something that is drawn in the open groups.
    fn apply_groups(&self, opacity: f32, blend: BlendMode) -> OpacityAndBlendMode {
        let outer = self.groups.last().unwrap_or(&OpacityAndBlendMode {
            opacity: 1.0,
            blend: BlendMode::Normal,
        });
        let blend = match blend {
            BlendMode::Normal => outer.blend,
            mode => mode,
        };
        OpacityAndBlendMode {
            opacity: opacity * outer.opacity,
            blend,
        }
    }

    fn brush<'s>(&self, mut shader: skia::Shader<'s>, blend: BlendMode) -> skia::Paint<'s> {
        let OpacityAndBlendMode { opacity, blend } = self.apply_groups(1.0, blend);
        shader.apply_opacity(opacity);
        skia::Paint {
            shader,
            // Highlights and watermarks use the other modes, and leave the text below them visible.
            blend_mode: match blend {
                BlendMode::Normal => skia::BlendMode::SourceOver,
                _ => skia::BlendMode::Multiply,
            },
            ..skia::Paint::default()
        }
    }

    fn draw_pixels(&mut self, pixels: &skia::Pixmap, area: Rect, props: &ImageDrawProps<'_>) {
        let stretch = Affine::scale_non_uniform(
            area.width() / f64::from(pixels.width()),
            area.height() / f64::from(pixels.height()),
        );
        let shader = skia::Pattern::new(
            pixels.as_ref(),
            skia::SpreadMode::Pad,
            skia::FilterQuality::Bilinear,
            1.0,
            to_skia_transform(stretch),
        );
        let mut brush = self.brush(shader, props.blend_mode);
        // Soft edges would leave light seams between strips.
        brush.anti_alias = false;
        if let Some(outline) = to_skia_path(&area.to_path(0.1)) {
            let to_device = to_skia_transform(props.transform);
            let clip = self.clips.last();
            self.pixmap
                .fill_path(&outline, &brush, skia::FillRule::Winding, to_device, clip);
        }
    }
}

impl<'a> Device<'a> for PageRasterizer {
    fn draw_image(&mut self, image: Image<'a, '_>, props: ImageDrawProps<'a>) {
        let area = Rect::new(0.0, 0.0, image.width().into(), image.height().into());
        let [a, b, c, d, ..] = props.transform.as_coeffs();
        let shown_size = (
            Vec2::new(a, b).length() * area.width(),
            Vec2::new(c, d).length() * area.height(),
        );
        let hint = Some((shown_size.0.ceil() as u32, shown_size.1.ceil() as u32));
        let mut pixels = None;
        match image {
            Image::Raster(raster) if !is_complete(raster.stream()) => {}
            Image::Stencil(stencil) if !is_complete(stencil.stream()) => {}
            Image::Raster(raster) => raster.with_rgba(
                |colours, alpha| pixels = combine_with_mask(to_picture(colours), alpha, shown_size),
                hint,
            ),
            Image::Stencil(stencil) => stencil.with_stencil(
                |alpha, paint| {
                    let colour = DecodedPicture {
                        size: ImageSize {
                            width: 1,
                            height: 1,
                        },
                        rgb: solid_colour(paint).unwrap_or_default()[..3].to_vec(),
                    };
                    pixels = combine_with_mask(colour, Some(alpha), shown_size);
                },
                hint,
            ),
        }
        match pixels {
            Some(pixels) => self.draw_pixels(&pixels, area, &props),
            None => self.is_damaged = true,
        }
    }

    fn draw_path(&mut self, path: &BezPath, props: DrawProps<'a>, mode: &DrawMode) {
        let (Some(path), Some([red, green, blue, alpha]), None) = (
            to_skia_path(path),
            solid_colour(&props.paint),
            &props.soft_mask,
        ) else {
            return;
        };
        let colour = skia::Color::from_rgba8(red, green, blue, alpha);
        let brush = self.brush(skia::Shader::SolidColor(colour), props.blend_mode);
        let to_device = to_skia_transform(props.transform);
        let clip = self.clips.last();
        if let DrawMode::Fill(rule) | DrawMode::FillAndStroke(rule, _) = mode {
            self.pixmap
                .fill_path(&path, &brush, to_skia_fill_rule(*rule), to_device, clip);
        }
        if let DrawMode::Stroke(line) | DrawMode::FillAndStroke(_, line) = mode {
            let stroke = skia::Stroke {
                width: line.line_width,
                ..skia::Stroke::default()
            };
            self.pixmap
                .stroke_path(&path, &brush, &stroke, to_device, clip);
        }
    }

    fn draw_glyph_run(&mut self, run: &GlyphRun<'_, 'a>, props: DrawProps<'a>, mode: &DrawMode) {
        let group_opacity = self.groups.last().map_or(1.0, |group| group.opacity);
        let is_omitted = self.pale_text == PaleText::Omit && is_pale(&props.paint, group_opacity);
        if is_omitted || matches!(mode, DrawMode::Invisible) {
            return;
        }
        for placed in run.glyphs() {
            match &**placed {
                Glyph::Outline(glyph) => {
                    self.draw_path(&(placed.transform() * glyph.outline()), props.clone(), mode);
                }
                Glyph::Type3(glyph) => {
                    glyph.interpret(self, props.transform, placed.transform(), &props.paint);
                }
            }
        }
    }

    fn push_clip_path(&mut self, clip: &ClipPath) {
        let mut mask = skia::Mask::new(self.pixmap.width(), self.pixmap.height())
            .expect("the page has this size");
        if let Some(path) = to_skia_path(&clip.path) {
            let rule = to_skia_fill_rule(clip.fill);
            let to_device = skia::Transform::identity();
            match self.clips.last() {
                None => mask.fill_path(&path, rule, false, to_device),
                Some(outer) => {
                    mask.clone_from(outer);
                    mask.intersect_path(&path, rule, false, to_device);
                }
            }
        }
        self.clips.push(mask);
    }

    fn pop_clip(&mut self) {
        self.clips.pop();
    }

    fn push_transparency_group(
        &mut self,
        opacity: f32,
        _: Option<SoftMask<'a>>,
        blend: BlendMode,
        _isolated: bool,
        _knockout: bool,
    ) {
        self.groups.push(self.apply_groups(opacity, blend));
    }

    fn pop_transparency_group(&mut self) {
        self.groups.pop();
    }
}

/// Joins colours with their mask, which may be finer or coarser, in no more pixels than are shown. Painting would
/// skip pixels of a larger image, and with them thin strokes.
fn combine_with_mask(
    colours: DecodedPicture,
    alpha: Option<LumaData>,
    (shown_width, shown_height): (f64, f64),
) -> Option<skia::Pixmap> {
    let shrink =
        |picture: DecodedPicture| picture.shrink(shown_width.ceil(), shown_height.ceil()).ok();
    let mut colours = shrink(colours)?;
    let mut mask = None;
    if let Some(alpha) = alpha {
        let alpha = shrink(to_picture(ImageData::Luma(alpha)))?;
        let size = ImageSize {
            width: colours.size.width.max(alpha.size.width),
            height: colours.size.height.max(alpha.size.height),
        };
        colours = colours.stretch(size);
        mask = Some(alpha.stretch(size).rgb);
    }

    let mut pixmap = skia::Pixmap::new(colours.size.width, colours.size.height)?;
    let (colours, _) = colours.rgb.as_chunks::<3>();
    for (index, pixel) in pixmap.pixels_mut().iter_mut().enumerate() {
        let [red, green, blue] = colours[index];
        let alpha = mask.as_ref().map_or(u8::MAX, |mask| mask[3 * index]);
        *pixel = skia::ColorU8::from_rgba(red, green, blue, alpha).premultiply();
    }
    Some(pixmap)
}

fn to_picture(data: ImageData) -> DecodedPicture {
    let size = ImageSize {
        width: data.width(),
        height: data.height(),
    };
    let rgb = match data {
        ImageData::Rgb(colours) => colours.data,
        ImageData::Luma(grey) => {
            let pixels: Vec<_> = grey.data.iter().map(|level| [*level; 3]).collect();
            pixels.into_flattened()
        }
    };
    DecodedPicture { size, rgb }
}

fn solid_colour(paint: &Paint<'_>) -> Option<[u8; 4]> {
    match paint {
        Paint::Color(colour) => Some(colour.to_rgba().to_rgba8()),
        Paint::Pattern(_) => None,
    }
}

fn to_skia_path(path: &BezPath) -> Option<skia::Path> {
    let mut builder = skia::PathBuilder::new();
    for element in path.elements() {
        match *element {
            PathEl::MoveTo(to) => builder.move_to(to.x as f32, to.y as f32),
            PathEl::LineTo(to) => builder.line_to(to.x as f32, to.y as f32),
            PathEl::QuadTo(by, to) => {
                builder.quad_to(by.x as f32, by.y as f32, to.x as f32, to.y as f32);
            }
            PathEl::CurveTo(a, b, to) => {
                let [ax, ay, bx, by, x, y] = [a.x, a.y, b.x, b.y, to.x, to.y].map(|v| v as f32);
                builder.cubic_to(ax, ay, bx, by, x, y);
            }
            PathEl::ClosePath => builder.close(),
        }
    }
    builder.finish()
}

fn to_skia_transform(affine: Affine) -> skia::Transform {
    let [a, b, c, d, e, f] = affine.as_coeffs().map(|value| value as f32);
    skia::Transform::from_row(a, b, c, d, e, f)
}

fn to_skia_fill_rule(rule: FillRule) -> skia::FillRule {
    match rule {
        FillRule::NonZero => skia::FillRule::Winding,
        FillRule::EvenOdd => skia::FillRule::EvenOdd,
    }
}
