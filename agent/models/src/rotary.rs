//! The rotary positions of a step's rows.
//!
//! In most families, a token's position is its index. In Qwen's with vision, the tokens of an image share
//! one position, to which some pairs of channels add the token's row and others its column. The text
//! after the image continues behind the largest of those.
//!
//! Source: Bai et al. 2025 (interleaved M-RoPE).

use izar_formats::model::vision::Vision;
use izar_kernels::{Ops, Plan};

use super::images::Place;
use super::layers::Loading;
use super::{Batch, Error};

/// How a decoder rotates queries and keys.
pub struct Rotary {
    /// Radians per position, for each pair of channels.
    frequencies: Vec<f32>,
    magnitude: f32,
    grid: Option<Grid>,
}

/// How the tokens of an image get their positions.
struct Grid {
    /// The side of a token's square, in pixels.
    cell: usize,
    /// For each pair, its index into [`Grid::positions`].
    axes: Vec<usize>,
}

impl Rotary {
    pub fn load(loading: &Loading<'_>) -> Result<Self, Error> {
        let Loading { config, source, .. } = *loading;
        let mut frequencies = config.rope_frequencies();
        if let Some(divisors) = source.rope_divisors(config.rotary_dim() / 2)? {
            frequencies
                .iter_mut()
                .zip(divisors)
                .for_each(|(f, d)| *f /= d);
        }
        let grid = match source.check_vision()? {
            Some(Vision::Qwen(qwen)) => {
                let axis = |pair: usize| match pair % 3 {
                    axis @ 1.. if pair / 3 < qwen.sections[axis - 1] => axis,
                    _ => 0,
                };
                Some(Grid {
                    cell: qwen.patch * qwen.merge,
                    axes: (0..frequencies.len()).map(axis).collect(),
                })
            }
            _ => None,
        };
        Ok(Self {
            frequencies,
            magnitude: config.rope_magnitude(),
            grid,
        })
    }

    pub fn plan(&self, ops: &Ops, batch: &Batch) -> Plan {
        let Some(grid) = &self.grid else {
            return ops.plan(batch.spans(), &self.frequencies, self.magnitude);
        };
        let mut angles = Vec::new();
        for chunk in &batch.chunks {
            for index in chunk.start..chunk.start + chunk.tokens {
                let positions = grid.positions(&chunk.images.places, index);
                let pairs = grid.axes.iter().zip(&self.frequencies);
                angles.extend(pairs.map(|(axis, f)| positions[*axis] as f32 * f));
            }
        }
        ops.plan_with(
            batch.spans(),
            &angles,
            self.frequencies.len(),
            self.magnitude,
        )
    }
}

impl Grid {
    /// The position of a sequence's token: plain, with its row, and with its column.
    fn positions(&self, places: &[Place], index: usize) -> [usize; 3] {
        let mut saved = 0;
        for place in places.iter().take_while(|place| place.start <= index) {
            // The tower refuses an image with other views, but possibly only after this step was planned.
            let tokens = place.end - place.start;
            let width = place.views.first().map_or(0, |view| view.width as usize);
            let columns = (width / self.cell).min(tokens).max(1);
            if index < place.end {
                let (first, inner) = (place.start - saved, index - place.start);
                return [first, first + inner / columns, first + inner % columns];
            }
            saved += tokens.saturating_sub(columns.max(tokens / columns));
        }
        [index - saved; 3]
    }
}
