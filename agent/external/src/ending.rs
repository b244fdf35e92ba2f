//! Tells an agent how its worker's engine has ended, in the reason that operators read.

use izar_common::wire::external::Kind;

/// How an engine has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Failed,
    /// It may have failed, or somebody may have ended it.
    Vanished,
    /// By a signal that people send.
    Signalled,
}

const VANISHED: &str = "the engine is gone";
const SIGNALLED: &str = "the engine got a signal";

impl Ending {
    /// Reads the reason that a worker has given.
    pub fn of(reason: &str) -> Self {
        if reason.starts_with(SIGNALLED) {
            Self::Signalled
        } else if reason.contains(VANISHED) {
            Self::Vanished
        } else {
            Self::Failed
        }
    }

    /// SGLang kills itself when one of its processes fails.
    pub(crate) fn by_signal(kind: Kind) -> Self {
        match kind {
            Kind::Sglang => Self::Vanished,
            Kind::Vllm | Kind::LlamaCpp => Self::Signalled,
        }
    }

    pub(crate) fn explain(self, error: anyhow::Error) -> anyhow::Error {
        match self {
            Self::Failed => error,
            Self::Vanished => error.context(VANISHED),
            Self::Signalled => error.context(SIGNALLED),
        }
    }
}
