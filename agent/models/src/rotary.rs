//! The rotary positions (RoPE) of a step's rows.
//!
//! In most families, a token's position is its index. In Qwen's with vision, the tokens of an image share
//! one position, to which some pairs of channels add the token's row and others its column. The text
//! after the image continues behind the largest of those.
//!
//! Source: Bai et al. 2025 (interleaved M-RoPE).

use izar_formats::model::vision::VisionConfig;
use izar_kernels::{AttentionMetadata, DeviceOps};

use super::images::ImagePlaceholderRange;
use super::layers::LayerLoader;
use super::{Error, ForwardBatch};

/// How a decoder rotates queries and keys.
pub struct RotaryEmbedding {
    /// Radians per position, for each pair of channels.
    frequencies: Vec<f32>,
    attention_factor: f32,
    mrope: Option<MropeLayout>,
}

/// How the tokens of an image get their positions.
struct MropeLayout {
    /// The side of a token's square, in pixels.
    token_side_pixels: usize,
    /// For each pair of channels, its index into [`MropeLayout::positions`].
    axes: Vec<usize>,
}

impl RotaryEmbedding {
    pub fn load(loader: &LayerLoader<'_>) -> Result<Self, Error> {
        let LayerLoader { config, source, .. } = *loader;
        let mut frequencies = config.rope_frequencies();
        if let Some(divisors) = source.rope_divisors(config.rotary_dim() / 2)? {
            frequencies
                .iter_mut()
                .zip(divisors)
                .for_each(|(f, d)| *f /= d);
        }
        let mrope = match source.check_vision()? {
            Some(VisionConfig::Qwen(qwen)) => {
                let axis = |pair: usize| match pair % 3 {
                    axis @ 1.. if pair / 3 < qwen.mrope_sections[axis - 1] => axis,
                    _ => 0,
                };
                Some(MropeLayout {
                    token_side_pixels: qwen.patch_size * qwen.merge_size,
                    axes: (0..frequencies.len()).map(axis).collect(),
                })
            }
            _ => None,
        };
        Ok(Self {
            frequencies,
            attention_factor: config.rope_attention_factor(),
            mrope,
        })
    }

    pub fn attention_metadata(&self, ops: &DeviceOps, batch: &ForwardBatch) -> AttentionMetadata {
        let Some(mrope) = &self.mrope else {
            return ops.attention_metadata(batch.spans(), &self.frequencies, self.attention_factor);
        };
        let mut angles = Vec::new();
        for chunk in &batch.chunks {
            for index in chunk.start..chunk.start + chunk.token_count {
                let positions = mrope.positions(&chunk.images.places, index);
                let pairs = mrope.axes.iter().zip(&self.frequencies);
                angles.extend(pairs.map(|(axis, f)| positions[*axis] as f32 * f));
            }
        }
        ops.attention_metadata_with_angles(
            batch.spans(),
            &angles,
            self.frequencies.len(),
            self.attention_factor,
        )
    }
}

impl MropeLayout {
    /// The position of a sequence's token: plain, with its row, and with its column.
    fn positions(&self, images: &[ImagePlaceholderRange], index: usize) -> [usize; 3] {
        let mut skipped_positions = 0;
        for image in images.iter().take_while(|image| image.start <= index) {
            // The tower refuses an image with other views, but possibly only after this step was planned.
            let tokens = image.end - image.start;
            let width = image.views.first().map_or(0, |view| view.width as usize);
            let columns = (width / self.token_side_pixels).min(tokens).max(1);
            if index < image.end {
                let first = image.start - skipped_positions;
                let offset = index - image.start;
                return [first, first + offset / columns, first + offset % columns];
            }
            skipped_positions += tokens.saturating_sub(columns.max(tokens / columns));
        }
        [index - skipped_positions; 3]
    }
}
