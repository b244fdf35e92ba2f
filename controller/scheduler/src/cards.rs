//! The NVIDIA cards that an agent offers. CUDA knows whether a worker can open a card, and NVML knows
//! its health and what other programs use. Either may be missing, so this joins what there is.

use izar_common::health::gpu::{GPUS, Mode};
use izar_common::wire::level;

use crate::fleet::AgentView;

/// What the driver reserves on an idle card, at most.
const RESERVED_BYTES: u64 = 1 << 30;

/// That, and a worker's CUDA context: the part of a card that a worker does not find free.
pub const DRIVER_BYTES: u64 = RESERVED_BYTES + (512 << 20);

/// A card that workers can open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Card<'a> {
    /// As in `cuda:0`.
    pub number: u16,
    pub name: &'a str,
    pub memory_bytes: Option<u64>,
    pub used_bytes: u64,
    /// The percentage of the normal work that its health allows.
    pub share: u8,
}

/// Why an agent offers no card.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Lack {
    #[error("has no GPU")]
    NoGpu,
    #[error("is still checking its GPUs")]
    Unchecked,
    #[error("cannot use its GPUs ({0})")]
    Unusable(String),
}

impl Card<'_> {
    /// The memory for workers, if those that run on the card now account for `own_bytes` of its use.
    pub fn usable_bytes(&self, own_bytes: u64) -> Option<u64> {
        let others = self
            .used_bytes
            .saturating_sub(own_bytes)
            .saturating_sub(RESERVED_BYTES);
        Some(
            self.memory_bytes?
                .saturating_sub(DRIVER_BYTES)
                .saturating_sub(others),
        )
    }
}

/// Whether a connected agent has yet to say what CUDA offers. One of the first release never does.
pub fn is_unchecked(view: &AgentView) -> bool {
    view.level >= level::SECOND && view.cards.is_none()
}

/// Returns an agent's cards by number. `needs_cuda` is false for workers without our kernels.
pub fn of(view: &AgentView, needs_cuda: bool) -> Result<Vec<Card<'_>>, Lack> {
    let report = view
        .report
        .as_ref()
        .filter(|_| !is_unchecked(view))
        .ok_or(Lack::Unchecked)?;
    let health = &report.health;
    let checked = view.cards.as_ref().map(|checked| &checked.cards[..]);
    let card = |number: u16| {
        let gpu = health.cuda(number);
        let opened = checked.and_then(|cards| cards.get(usize::from(number))?.as_ref().ok());
        let exists = gpu.is_some() || (health.gpus.is_empty() && u32::from(number) < report.gpus);
        let is_offered = opened.is_some() || (exists && (checked.is_none() || !needs_cuda));
        is_offered.then(|| Card {
            number,
            name: opened
                .map(|card| &card.name[..])
                .or(gpu.map(|gpu| &gpu.name[..]))
                .unwrap_or_default(),
            memory_bytes: gpu
                .and_then(|gpu| gpu.memory_bytes)
                .or(opened.map(|card| card.memory_bytes)),
            used_bytes: gpu.and_then(|gpu| gpu.memory_used_bytes).unwrap_or(0),
            share: gpu
                .filter(|_| health.mode != Mode::Observe)
                .map_or(100, |gpu| gpu.state.share()),
        })
    };
    let cards: Vec<Card<'_>> = (0..GPUS as u16).filter_map(card).collect();
    match checked.and_then(<[_]>::first) {
        _ if !cards.is_empty() => Ok(cards),
        Some(Err(reason))
            if report.gpus > 0 || view.cards.as_ref().is_some_and(|cards| cards.has_driver) =>
        {
            Err(Lack::Unusable(reason.clone()))
        }
        _ => Err(Lack::NoGpu),
    }
}
