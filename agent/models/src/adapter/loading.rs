//! Turns an adapter's file, as it arrives, into a share for each member of a split model.
//!
//! A member that computes some outputs of a layer gets all of A, and those rows of B. One that reads some
//! inputs gets those columns of A, and all of B. The product is linear, so the sum that joins the members'
//! results also completes the adapter's, and adapters need no communication of their own.

use std::collections::BTreeMap;
use std::ops::Range;

use half::f16;
use izar_formats::adapter::Pair;
use izar_formats::adapter::arriving::{Arriving, Shape};
use izar_formats::model::config::Config;
use izar_kernels::LowRank;

use super::{Base, Lora, Share, Site};
use crate::Error;
use crate::group::{Group, scaled};

/// An adapter that fits its model, and whose weights are arriving.
pub struct Loading {
    file: Arriving,
    /// For each adapted layer, the cut of each member.
    cuts: BTreeMap<String, Vec<Cut>>,
    shares: Vec<Share>,
    share_bytes: usize,
}

/// What a member computes of a layer.
struct Cut {
    /// The product's index in a [`Share`].
    product: usize,
    inputs: Range<usize>,
    outputs: Range<usize>,
    /// Where these outputs begin in the member's product.
    start: usize,
}

impl Loading {
    /// Checks the header in the `beginning` of a file of `total` bytes. Push the beginning afterwards.
    pub fn new(base: &Base, split: usize, beginning: &[u8], total: usize) -> Result<Self, String> {
        let file = Arriving::new(beginning, total).map_err(|error| error.to_string())?;
        let shapes = file.shapes.iter();
        let shapes = shapes.map(|(name, shape)| (&name[..], [shape.outputs, shape.inputs]));
        base.check_shapes(file.base, shapes.collect())?;

        let mut cuts: BTreeMap<String, Vec<Cut>> = BTreeMap::new();
        let mut share_bytes = 0;
        for member in Group::members(split) {
            let mut bytes = 0;
            for (name, cut) in cuts_of(&base.config, &member).map_err(|error| error.to_string())? {
                if let Some(Shape { rank, .. }) = file.shapes.get(&name) {
                    bytes += size_of::<f16>() * rank * (cut.inputs.len() + cut.outputs.len());
                    cuts.entry(name).or_default().push(cut);
                }
            }
            share_bytes = share_bytes.max(bytes);
        }
        Ok(Self {
            file,
            cuts,
            shares: (0..split).map(|_| Share::default()).collect(),
            share_bytes,
        })
    }

    /// The memory that the largest share will take.
    pub fn share_bytes(&self) -> usize {
        self.share_bytes
    }

    /// How many bytes of the file were pushed.
    pub fn received(&self) -> usize {
        self.file.received()
    }

    /// Takes the file's next bytes. Returns the adapter after the last one.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Option<Lora>, String> {
        for (name, pair) in self.file.push(bytes).map_err(|error| error.to_string())? {
            let most = f16::MAX.to_f32();
            if pair.a.iter().chain(&pair.b).any(|x| x.abs() > most) {
                return Err(
                    "the adapter has weights beyond 65504, so its training has diverged".to_owned(),
                );
            }
            for (share, cut) in self.shares.iter_mut().zip(&self.cuts[&name]) {
                share.add(cut.product, cut.apply(&pair));
            }
        }
        let is_whole = self.file.is_whole();
        Ok(is_whole.then(|| Lora::of((0..).zip(self.shares.drain(..)))))
    }
}

impl Cut {
    fn apply(&self, pair: &Pair) -> LowRank {
        let rows = pair.a.chunks_exact(pair.inputs());
        let a: Vec<&[f32]> = rows.map(|row| &row[self.inputs.clone()]).collect();
        let b = &pair.b[scaled(&self.outputs, pair.rank)];
        LowRank::new(self.start..self.start + self.outputs.len(), &a.concat(), b)
    }
}

/// The cuts with which a member has loaded the model's own weights, by the names of layers.
fn cuts_of(config: &Config, member: &Group) -> Result<Vec<(String, Cut)>, Error> {
    let mut cuts = Vec::new();
    for (layer, spec) in config.layers.iter().enumerate() {
        let own = member.heads(spec.kv_heads(), spec.heads)?;
        let heads = &scaled(&own.heads, spec.head_dim());
        let kv = &scaled(&own.groups, spec.head_dim());
        let inner = &member.channels(spec.intermediate())?;
        let hidden = &(0..config.hidden);
        for site in Site::ALL {
            let (inputs, parts) = match site {
                Site::Qkv => (hidden, vec![heads, kv, kv]),
                Site::Output => (heads, vec![hidden]),
                Site::GateUp => (hidden, vec![inner, inner]),
                Site::Down => (inner, vec![hidden]),
            };
            let mut start = 0;
            for ((name, _), outputs) in site.shape(config, layer).1.into_iter().zip(parts) {
                let cut = Cut {
                    product: site.product(layer),
                    inputs: inputs.clone(),
                    outputs: outputs.clone(),
                    start,
                };
                cuts.push((name, cut));
                start += outputs.len();
            }
        }
    }
    Ok(cuts)
}
