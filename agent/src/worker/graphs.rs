//! Decides whether a worker's next process captures CUDA graphs. Pure.
//!
//! A graph that hangs would hang at every start, each time after minutes of loading. So the process after a hang does
//! without graphs. If that one hangs too, graphs were not the cause, and they are enabled again.

use izar_kernels::startup;

use super::process::GPU_HANG_REASON_SUFFIXES;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CudaGraphMode {
    On,
    /// Disabled by the operator.
    Off,
    /// Disabled, because the last process hung with graphs.
    Suspected,
}

impl CudaGraphMode {
    pub fn new(are_allowed: bool) -> Self {
        if are_allowed { Self::On } else { Self::Off }
    }

    /// Returns the mode for the next process, given why the last one has ended.
    pub fn after_failure(self, failure: &str) -> Self {
        let hung_serving = GPU_HANG_REASON_SUFFIXES
            .iter()
            .any(|hang| failure.contains(hang));
        let hung_starting = failure.contains(startup::STAGE_TIMEOUT_MESSAGE);
        let steps = [startup::GRAPH_CHECK_STAGE_NAME, startup::WARMUP_STAGE_NAME];
        let had_graphs = steps.iter().any(|step| failure.contains(step));
        match self {
            Self::On if hung_serving || hung_starting && had_graphs => Self::Suspected,
            Self::Suspected if hung_serving || hung_starting => Self::On,
            same => same,
        }
    }

    /// Returns the reason to show to the operator, if graphs are disabled after a hang.
    pub fn fallback_reason(self) -> Option<&'static str> {
        (self == Self::Suspected).then_some(
            "plain launches replace graphs, because the worker hung with them; restart the agent to try them \
             again, or set engine.card_graphs = false",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn late(step: &str) -> String {
        format!("cuda:0: {step} {} 50 s", startup::STAGE_TIMEOUT_MESSAGE)
    }

    #[test]
    fn only_a_hang_that_graphs_can_explain_turns_them_off() {
        let starting = [startup::GRAPH_CHECK_STAGE_NAME, startup::WARMUP_STAGE_NAME].map(late);
        for hang in starting
            .iter()
            .map(String::as_str)
            .chain(GPU_HANG_REASON_SUFFIXES)
        {
            let next = CudaGraphMode::On.after_failure(hang);
            assert_eq!(next, CudaGraphMode::Suspected, "{hang}");
            assert_eq!(next.after_failure("the worker died"), next);
            assert_eq!(next.after_failure(hang), CudaGraphMode::On);
            assert_eq!(CudaGraphMode::Off.after_failure(hang), CudaGraphMode::Off);
        }
        for other in [&late("reading the weights"), "the worker died"] {
            assert_eq!(CudaGraphMode::On.after_failure(other), CudaGraphMode::On);
        }
    }
}
