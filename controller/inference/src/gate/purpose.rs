//! The table of what applies to each use of a text. Pure.

use crate::models::Served;

/// What a text is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A chat or a completion, with its passages and stored turns.
    Chat(Reach),
    /// Items that are added to a conversation without an answer.
    Entry,
    /// A client's inputs for embeddings or rankings.
    Vectors,
    /// The query of a knowledge base. The search stays on site; the reach is that of the chat that it is for.
    Search(Reach),
    /// What a knowledge base has its own models read: scans, passages, and queries that have passed the gate.
    Indexing,
    /// The hint for a transcription.
    Transcription,
    Training,
    Moderation,
}

/// Where the answering model runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Exact values stay as they are, and `pseudonymize` does nothing.
    Site,
    Provider,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    pub list: ListRule,
    pub guard: GuardRule,
    pub reach: Reach,
    /// A refused text can be stored with the list's reply.
    pub stores_refusals: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListRule {
    Off,
    /// Only what the guard reads is masked. A mask would spoil a vector or a search.
    GuardCopy,
    Enforced,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GuardRule {
    Off,
    Prompt,
    /// The answer only if the project wants that.
    PromptAndAnswer,
}

impl Purpose {
    pub(super) fn rules(self) -> Rules {
        let (list, guard, reach) = match self {
            Self::Chat(reach) => (ListRule::Enforced, GuardRule::PromptAndAnswer, reach),
            Self::Entry | Self::Moderation => {
                (ListRule::Enforced, GuardRule::PromptAndAnswer, Reach::Site)
            }
            Self::Vectors | Self::Transcription => {
                (ListRule::GuardCopy, GuardRule::Prompt, Reach::Site)
            }
            Self::Search(reach) => (ListRule::GuardCopy, GuardRule::Prompt, reach),
            // A passage is checked when it enters a prompt.
            Self::Indexing => (ListRule::Off, GuardRule::Off, Reach::Site),
            Self::Training => (ListRule::Enforced, GuardRule::Off, Reach::Site),
        };
        Rules {
            list,
            guard,
            reach,
            stores_refusals: matches!(self, Self::Chat(_)),
        }
    }
}

impl Reach {
    pub fn of(served: &Served) -> Self {
        match served.hosted {
            Some(_) => Self::Provider,
            None => Self::Site,
        }
    }
}
