//! The table of which checks apply to each use of a text. Pure.

use crate::models::ResolvedModel;

/// What a text is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextPurpose {
    /// A chat or a completion, with its passages and stored turns.
    Chat(ModelLocation),
    /// Items that are added to a conversation without an answer.
    ConversationEntry,
    /// A client's inputs for embeddings or rankings.
    Vectors,
    /// The query of a knowledge base. The search stays on site; the location is that of the chat's model.
    Search(ModelLocation),
    /// What a knowledge base sends to its own models: scans, passages, and queries that have passed the gate.
    Indexing,
    /// The hint for a transcription.
    Transcription,
    Training,
    Moderation,
}

/// Where the answering model runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelLocation {
    /// Exact values stay as they are, and `pseudonymize` does nothing.
    Local,
    Provider,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct GateRules {
    pub word_list: WordListRule,
    pub guard: GuardCheckScope,
    pub location: ModelLocation,
    /// A refused text can be stored together with the word list's reply.
    pub stores_refusals: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WordListRule {
    Off,
    /// Only what the guard reads is masked. A mask would spoil a vector or a search.
    GuardCopyOnly,
    Enforced,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GuardCheckScope {
    Off,
    Prompt,
    /// The answer is checked only if the project wants that.
    PromptAndAnswer,
}

impl TextPurpose {
    pub(super) fn rules(self) -> GateRules {
        let (word_list, guard, location) = match self {
            Self::Chat(location) => (
                WordListRule::Enforced,
                GuardCheckScope::PromptAndAnswer,
                location,
            ),
            Self::ConversationEntry | Self::Moderation => (
                WordListRule::Enforced,
                GuardCheckScope::PromptAndAnswer,
                ModelLocation::Local,
            ),
            Self::Vectors | Self::Transcription => (
                WordListRule::GuardCopyOnly,
                GuardCheckScope::Prompt,
                ModelLocation::Local,
            ),
            Self::Search(location) => (
                WordListRule::GuardCopyOnly,
                GuardCheckScope::Prompt,
                location,
            ),
            // A passage is checked when it enters a prompt.
            Self::Indexing => (
                WordListRule::Off,
                GuardCheckScope::Off,
                ModelLocation::Local,
            ),
            Self::Training => (
                WordListRule::Enforced,
                GuardCheckScope::Off,
                ModelLocation::Local,
            ),
        };
        GateRules {
            word_list,
            guard,
            location,
            stores_refusals: matches!(self, Self::Chat(_)),
        }
    }
}

impl ModelLocation {
    pub fn of(model: &ResolvedModel) -> Self {
        match model.hosted {
            Some(_) => Self::Provider,
            None => Self::Local,
        }
    }
}
