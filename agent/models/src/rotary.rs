//! The rotary positions of a step's rows.

use izar_kernels::{Ops, Plan};

use super::layers::Loading;
use super::{Batch, Error};

/// How a decoder rotates queries and keys.
pub struct Rotary {
    /// Radians per position, for each pair of channels.
    frequencies: Vec<f32>,
    magnitude: f32,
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
        Ok(Self {
            frequencies,
            magnitude: config.rope_magnitude(),
        })
    }

    pub fn plan(&self, ops: &Ops, batch: &Batch) -> Plan {
        ops.plan(batch.spans(), &self.frequencies, self.magnitude)
    }
}
