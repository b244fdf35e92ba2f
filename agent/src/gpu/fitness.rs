//! Derives from the GPUs' health how much work each worker may get, and why not more. Pure.

use std::ops::Range;
use std::sync::Arc;

use izar_common::health::gpu::{Health, Mode};

use super::Guards;

/// The health at one moment, applied to single workers.
#[derive(Debug, Clone)]
pub struct Fitness {
    health: Arc<Health>,
    guards: Guards,
}

/// How much work a worker may get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fit {
    /// Percent of its normal work. At 0 its running jobs move to other workers.
    pub share: u8,
    /// Why it is less than 100; else empty.
    pub reason: String,
}

impl Fit {
    /// No restriction.
    pub const WHOLE: Self = Self {
        share: 100,
        reason: String::new(),
    };
}

impl Fitness {
    pub fn new(health: Arc<Health>, guards: Guards) -> Self {
        Self { health, guards }
    }

    /// Returns how much work a worker on these cards may get; see `EngineOptions::cards`.
    pub fn of(&self, cards: Range<u16>) -> Fit {
        let health = &self.health;
        if health.mode == Mode::Observe {
            return Fit::WHOLE;
        }
        if !health.fault.is_empty() {
            return Fit {
                share: 0,
                reason: health.fault.clone(),
            };
        }
        let guards = |cuda: Option<u16>| match self.guards {
            Guards::All => true,
            Guards::Own => cuda.is_some_and(|number| cards.contains(&number)),
        };
        let worst = health
            .gpus
            .iter()
            .filter(|gpu| guards(gpu.cuda))
            .min_by_key(|gpu| gpu.state.share());
        match worst {
            Some(gpu) if gpu.state.share() < 100 => Fit {
                share: gpu.state.share(),
                reason: format!("GPU {} is {}: {}", gpu.index, gpu.state, gpu.reason),
            },
            // If no GPU matches the device, the worker itself reports that it cannot open it.
            _ => Fit::WHOLE,
        }
    }
}

/// Returns CUDA's number for a GPU, by which workers name it. `CUDA_VISIBLE_DEVICES` changes the
/// numbers; without it, workers count in the order of the PCI bus, as NVML does.
pub fn cuda_number(visible: Option<&str>, index: u32, uuid: &str) -> Option<u16> {
    let Some(visible) = visible else {
        return u16::try_from(index).ok();
    };
    let mine = |word: &str| match word.parse::<u32>() {
        Ok(number) => number == index,
        // CUDA also accepts the first characters of a UUID.
        Err(_) => {
            !word.is_empty()
                && uuid
                    .to_ascii_lowercase()
                    .starts_with(&word.to_ascii_lowercase())
        }
    };
    let at = visible.split(',').map(str::trim).position(mine)?;
    u16::try_from(at).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use izar_common::health::gpu::{State, View};

    fn view(index: u32, state: State) -> View {
        let id = format!("gpu-{index}").parse().unwrap();
        View {
            cuda: Some(index as u16),
            reason: "Xid 95".into(),
            ..View::new(id, index, state)
        }
    }

    fn fit(
        mode: Mode,
        guards: Guards,
        fault: &str,
        states: [State; 2],
        cards: Range<u16>,
    ) -> (u8, String) {
        let gpus = vec![view(0, states[0]), view(1, states[1])];
        let health = Health {
            mode,
            fault: fault.into(),
            gpus,
            ..Health::default()
        };
        let Fit { share, reason } = Fitness::new(health.into(), guards).of(cards);
        (share, reason)
    }

    #[test]
    fn a_gpus_health_affects_the_workers_on_it() {
        let states = [State::Cordoned, State::Degraded];
        let of = |cards| fit(Mode::Advise, Guards::Own, "", states, cards);
        assert_eq!(of(0..1), (0, "GPU 0 is cordoned: Xid 95".into()));
        assert_eq!(of(1..2).0, 50);
        assert_eq!(of(1..3).0, 50, "the worst of a split model's cards counts");
        assert_eq!(of(0..0), (100, String::new()));
        assert_eq!(of(7..8), (100, String::new()));
    }

    #[test]
    fn or_all_workers_if_configured() {
        let states = [State::Probation, State::Degraded];
        assert_eq!(fit(Mode::Advise, Guards::All, "", states, 0..0).0, 25);
    }

    #[test]
    fn a_fault_of_the_server_stops_every_worker_unless_health_is_only_observed() {
        let states = [State::Healthy, State::Cordoned];
        assert_eq!(
            fit(Mode::Advise, Guards::Own, "hangs", states, 0..0),
            (0, "hangs".into())
        );
        assert_eq!(
            fit(Mode::Observe, Guards::All, "hangs", states, 1..2).0,
            100
        );
    }

    #[test]
    fn cuda_numbers_only_visible_gpus() {
        assert_eq!(cuda_number(None, 3, "GPU-aa"), Some(3));
        assert_eq!(cuda_number(Some("2,0"), 0, "GPU-aa"), Some(1));
        assert_eq!(cuda_number(Some("2,0"), 1, "GPU-aa"), None);
        assert_eq!(cuda_number(Some("GPU-bb, GPU-aa"), 5, "gpu-aa12"), Some(1));
        assert_eq!(cuda_number(Some(""), 0, "GPU-aa"), None);
    }
}
