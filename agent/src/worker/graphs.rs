//! Decides whether a worker's next process records graphs. Pure.
//!
//! A graph that hangs would hang at every start, each time after minutes of loading. So the process after a hang
//! does without graphs. If that one hangs too, they were not the cause, and they come back.

use izar_kernels::startup;

use super::process::CARD_HANGS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Graphs {
    On,
    /// By the operator.
    Off,
    Suspected,
}

impl Graphs {
    pub fn new(are_allowed: bool) -> Self {
        if are_allowed { Self::On } else { Self::Off }
    }

    /// Takes the reason why a process has ended.
    pub fn after(self, failure: &str) -> Self {
        let hung_serving = CARD_HANGS.iter().any(|hang| failure.contains(hang));
        let hung_starting = failure.contains(startup::LATE);
        let steps = [startup::TRYING_GRAPHS, startup::WARMING_UP];
        let had_graphs = steps.iter().any(|step| failure.contains(step));
        match self {
            Self::On if hung_serving || hung_starting && had_graphs => Self::Suspected,
            Self::Suspected if hung_serving || hung_starting => Self::On,
            same => same,
        }
    }

    /// What to tell the operator.
    pub fn fall_back(self) -> Option<&'static str> {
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
        format!("cuda:0: {step} {} 50 s", startup::LATE)
    }

    #[test]
    fn only_a_hang_that_graphs_can_explain_turns_them_off() {
        let starting = [startup::TRYING_GRAPHS, startup::WARMING_UP].map(late);
        for hang in starting.iter().map(String::as_str).chain(CARD_HANGS) {
            let next = Graphs::On.after(hang);
            assert_eq!(next, Graphs::Suspected, "{hang}");
            assert_eq!(next.after("the worker died"), next);
            assert_eq!(next.after(hang), Graphs::On);
            assert_eq!(Graphs::Off.after(hang), Graphs::Off);
        }
        for other in [&late("reading the weights"), "the worker died"] {
            assert_eq!(Graphs::On.after(other), Graphs::On);
        }
    }
}
