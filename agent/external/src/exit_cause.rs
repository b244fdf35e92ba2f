//! Tells an agent how its worker's engine has ended, in the reason that operators read.

use izar_common::wire::external::ExternalEngineKind;

/// How an engine has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineExitCause {
    Failed,
    /// It may have failed, or somebody may have ended it.
    Vanished,
    /// By a signal that people send.
    Signalled,
}

const ENGINE_VANISHED_MESSAGE: &str = "the engine is gone";
const ENGINE_SIGNALLED_MESSAGE: &str = "the engine got a signal";

impl EngineExitCause {
    /// Reads the reason that a worker has given.
    pub fn from_reason(reason: &str) -> Self {
        if reason.starts_with(ENGINE_SIGNALLED_MESSAGE) {
            Self::Signalled
        } else if reason.contains(ENGINE_VANISHED_MESSAGE) {
            Self::Vanished
        } else {
            Self::Failed
        }
    }

    /// SGLang kills itself when one of its processes fails.
    pub(crate) fn for_signal(kind: ExternalEngineKind) -> Self {
        match kind {
            ExternalEngineKind::Sglang => Self::Vanished,
            ExternalEngineKind::Vllm | ExternalEngineKind::LlamaCpp => Self::Signalled,
        }
    }

    pub(crate) fn add_to_error(self, error: anyhow::Error) -> anyhow::Error {
        match self {
            Self::Failed => error,
            Self::Vanished => error.context(ENGINE_VANISHED_MESSAGE),
            Self::Signalled => error.context(ENGINE_SIGNALLED_MESSAGE),
        }
    }
}
