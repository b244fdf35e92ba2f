//! The kinds of engines that a worker can run, and what each can do.
//!
//! Controllers refuse requests and deployments by this table, and `izar_engine::registry` starts each
//! kind. Nothing here is stored: a model's kind follows from its manifest.

/// What computes a model's jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineKind {
    /// Made-up words and vectors, without weights.
    Echo,
    Decoder,
    Encoder,
    Speech,
    /// Another program, which `izar_external` supervises.
    External,
}

/// What an engine can do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities {
    /// What its models are called in errors.
    pub models: &'static str,
    /// It answers prompts.
    pub generates: bool,
    /// It makes embeddings or rankings.
    pub embeds: bool,
    pub transcribes: bool,
    /// One replica can use several processes or cards.
    pub splits: bool,
    /// It checks proposed tokens, or can propose them for another model.
    pub drafts: bool,
}

impl EngineKind {
    pub fn capabilities(self) -> Capabilities {
        let none = |models| Capabilities {
            models,
            generates: false,
            embeds: false,
            transcribes: false,
            splits: false,
            drafts: false,
        };
        match self {
            Self::Echo => Capabilities {
                generates: true,
                embeds: true,
                ..none("echo models")
            },
            Self::Decoder => Capabilities {
                generates: true,
                splits: true,
                drafts: true,
                ..none("language models")
            },
            Self::External => Capabilities {
                models: "models for external engines",
                drafts: false,
                ..Self::Decoder.capabilities()
            },
            Self::Encoder => Capabilities {
                embeds: true,
                ..none("encoders")
            },
            Self::Speech => Capabilities {
                transcribes: true,
                ..none("speech models")
            },
        }
    }
}
