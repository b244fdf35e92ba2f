//! The table of which checks apply to each use of a text. Pure.

/// What a text is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatedTextPurpose {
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
    /// The passages that a direct search returns.
    SearchResults,
    /// What a stored response repeats from its request. The guard has seen it then.
    StoredEcho,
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
    /// With `hides_numbers`, personal numbers get placeholders even if no word list says so.
    Provider { hides_numbers: bool },
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ContentCheckModes {
    pub word_list: WordListEnforcementMode,
    pub guard: GuardCheckScope,
    pub location: ModelLocation,
    /// A refused text can be stored together with the word list's reply.
    pub stores_refusals: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WordListEnforcementMode {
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

impl GatedTextPurpose {
    pub(super) fn rules(self) -> ContentCheckModes {
        let (word_list, guard, location) = match self {
            Self::Chat(location) => (
                WordListEnforcementMode::Enforced,
                GuardCheckScope::PromptAndAnswer,
                location,
            ),
            Self::ConversationEntry | Self::Moderation | Self::SearchResults => (
                WordListEnforcementMode::Enforced,
                GuardCheckScope::PromptAndAnswer,
                ModelLocation::Local,
            ),
            Self::Vectors | Self::Transcription => (
                WordListEnforcementMode::GuardCopyOnly,
                GuardCheckScope::Prompt,
                ModelLocation::Local,
            ),
            Self::Search(location) => (
                WordListEnforcementMode::GuardCopyOnly,
                GuardCheckScope::Prompt,
                location,
            ),
            // A passage is checked when it enters a prompt.
            Self::Indexing => (
                WordListEnforcementMode::Off,
                GuardCheckScope::Off,
                ModelLocation::Local,
            ),
            Self::Training | Self::StoredEcho => (
                WordListEnforcementMode::Enforced,
                GuardCheckScope::Off,
                ModelLocation::Local,
            ),
        };
        ContentCheckModes {
            word_list,
            guard,
            location,
            stores_refusals: matches!(self, Self::Chat(_)),
        }
    }
}

impl ModelLocation {
    pub(super) fn hides_numbers(self) -> bool {
        matches!(self, Self::Provider { hides_numbers } if hides_numbers)
    }
}
