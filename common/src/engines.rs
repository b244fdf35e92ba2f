//! The kinds of engines that a worker can run, and what each can do.
//!
//! Controllers refuse requests and deployments by this table, and `izar_engine::registry` starts each
//! kind. Nothing here is stored: a model's kind follows from its manifest.

/// What computes a model's jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelEngineKind {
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
pub struct EngineCapabilities {
    /// What its models are called in errors.
    pub model_label: &'static str,
    /// The engine answers prompts.
    pub generates: bool,
    /// The engine makes embeddings or rankings.
    pub embeds: bool,
    pub transcribes: bool,
    /// One replica can use several processes or GPUs.
    pub splits: bool,
    /// The engine verifies draft tokens, or can propose them for another model.
    pub drafts: bool,
}

impl ModelEngineKind {
    pub fn capabilities(self) -> EngineCapabilities {
        let none = |model_label| EngineCapabilities {
            model_label,
            generates: false,
            embeds: false,
            transcribes: false,
            splits: false,
            drafts: false,
        };
        match self {
            Self::Echo => EngineCapabilities {
                generates: true,
                embeds: true,
                ..none("echo models")
            },
            Self::Decoder => EngineCapabilities {
                generates: true,
                splits: true,
                drafts: true,
                ..none("language models")
            },
            Self::External => EngineCapabilities {
                model_label: "models for external engines",
                drafts: false,
                ..Self::Decoder.capabilities()
            },
            Self::Encoder => EngineCapabilities {
                embeds: true,
                ..none("encoders")
            },
            Self::Speech => EngineCapabilities {
                transcribes: true,
                ..none("speech models")
            },
        }
    }
}
