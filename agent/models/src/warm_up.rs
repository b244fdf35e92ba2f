//! The steps that a model computes before its first request. On a card they compile kernels, check
//! them, and record graphs, so they have the sizes that the deployment can meet.
//! On any device, a model whose results are not finite never becomes ready.

use izar_common::chat::Token;
use izar_common::wire::agent::Device;
use izar_kernels::startup::{self, WARMING_UP};
use izar_kernels::{CacheFormat, Format, TOKENS, cuda};
use izar_sizing::{CARD_CHUNK, GRAPHS};

use super::{Batch, CausalLm, Error, Options, Wants, draft};

/// Chunks of prompts, up to the largest that the planner makes.
const CHUNKS: [usize; 10] = [4, 8, 16, 32, 64, 128, 256, 512, 1024, CARD_CHUNK];

/// A prime that spreads a step's tokens over the vocabulary, whose first ones are often untrained.
const TOKEN_STRIDE: usize = 7919;

#[derive(Debug)]
pub struct WarmUp {
    device: Device,
    remedy: &'static str,
    is_split: bool,
    has_draft_layers: bool,
    /// The rows of each step. In decoding, all of them have logits.
    steps: Vec<(usize, Wants)>,
}

impl WarmUp {
    pub const NONE: Self = Self {
        device: Device::Cpu,
        remedy: "",
        is_split: false,
        has_draft_layers: false,
        steps: Vec::new(),
    };

    pub fn new(options: &Options, context: usize) -> Self {
        let most = match options.drafts {
            true => draft::MOST_ROWS.min(options.max_batch * (1 + draft::MOST_TOKENS)),
            false => options.max_batch,
        };
        let graphs = GRAPHS.partition_point(|rows| *rows < most) + 1;
        let (decoding, chunks): (&[usize], &[usize]) = match options.device {
            Device::Cpu => (&[2], &[TOKENS]),
            Device::Wgpu => (&[1, 2], &[]),
            Device::Cuda(_) | Device::AnyCuda => (&GRAPHS[..graphs.min(GRAPHS.len())], &CHUNKS),
        };
        let decoding = decoding.iter().map(|rows| (context.min(*rows), Wants::All));
        let chunks = chunks.iter().map(|rows| (context.min(*rows), Wants::Last));
        let mut steps: Vec<_> = decoding.chain(chunks).collect();
        steps.dedup_by(|(next, _), (kept, _)| next <= kept);
        Self {
            device: options.device,
            remedy: remedy(options, Some(options.cache)),
            is_split: !options.group.is_alone(),
            has_draft_layers: options.draft_layers && context > 2,
            steps,
        }
    }

    pub fn run(&self, model: &mut dyn CausalLm, vocabulary: usize) -> Result<(), Error> {
        let sums = if self.is_split {
            " and sums over NCCL"
        } else {
            ""
        };
        for &(rows, wants) in &self.steps {
            let action = format!("{WARMING_UP} with a step of size {rows}{sums}");
            let _step = startup::step(self.device, &action);
            let table: Vec<u32> = (0..rows.div_ceil(TOKENS) as u32).collect();
            let tokens: Vec<_> = (0..rows)
                .map(|row| (row * TOKEN_STRIDE % vocabulary) as Token)
                .collect();
            let mut batch = Batch {
                cleared: table.clone(),
                ..Batch::default()
            };
            batch.push(0, &tokens, wants, &table);
            let step = || {
                model
                    .forward(&batch)
                    .rows()
                    .flatten()
                    .all(|x| x.is_finite())
            };
            if !cuda::checked(step).map_err(Error::Device)? {
                return Err(Error::NotFinite(self.remedy));
            }
            cuda::save_kernels();
        }
        if self.has_draft_layers {
            once(
                self.device,
                self.remedy,
                "warming up the draft layers",
                || {
                    let (mut prompt, mut round) = (Batch::default(), Batch::default());
                    prompt.cleared.push(0);
                    prompt.push(0, &[0], Wants::Last, &[0]);
                    model.forward(&prompt);
                    round.draft = Some(0);
                    round.push(1, &[0], Wants::Last, &[0]);
                    model.forward(&round).rows().flatten().copied().collect()
                },
            )?;
        }
        Ok(())
    }
}

/// Runs a first step of an encoder, of Whisper or of draft layers, in which a card checks its products.
pub(crate) fn once(
    device: Device,
    remedy: &'static str,
    action: &str,
    step: impl FnOnce() -> Vec<f32>,
) -> Result<(), Error> {
    let _step = startup::step(device, action);
    let numbers = cuda::checked(step).map_err(Error::Device)?;
    if !numbers.iter().all(|x| x.is_finite()) {
        return Err(Error::NotFinite(remedy));
    }
    cuda::save_kernels();
    Ok(())
}

/// Names the options that give a model's numbers a wider range.
pub(crate) fn remedy(options: &Options, cache: Option<CacheFormat>) -> &'static str {
    let is_cache_narrow = cache == Some(CacheFormat::F16);
    let are_weights_narrow = options.format != Format::F32;
    match (
        is_cache_narrow,
        options.device.is_cuda(),
        are_weights_narrow,
    ) {
        (true, true, _) => {
            "deploy it with --cache-type bf16, and if that is not enough, with --quant native or f32"
        }
        (true, false, _) => {
            "deploy it with --cache-type f32, and if that is not enough, with --quant f32"
        }
        (false, true, true) if !options.is_native => "deploy it with --quant native or f32",
        (false, _, true) => "deploy it with --quant f32",
        (false, _, false) => "no format has a wider range, so check its files",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_card_warms_up_with_the_sizes_that_its_deployment_can_meet() {
        let rows = |max_batch, context| -> Vec<usize> {
            let options = Options {
                device: Device::Cuda(0),
                max_batch,
                ..Options::default()
            };
            let steps = WarmUp::new(&options, context).steps;
            steps.into_iter().map(|(rows, _)| rows).collect()
        };
        assert_eq!(rows(2, 50), [1, 2, 4, 8, 16, 32, 50]);
        assert_eq!(rows(32, 3), [1, 2, 3]);
        assert_eq!(rows(20, 600)[15..], [16, 24, 32, 64, 128, 256, 512, 600]);
        assert_eq!(rows(1000, 8192)[20..], [96, 128, 256, 512, 1024, 2048]);
    }
}
