//! How providers differ, in one table. `docs/reference/providers.md` has the source of each entry.
//!
//! What depends on the model is not here: such a request is sent, and the provider's refusal decides.

use izar_config::providers::Flavor;

/// What a provider expects of a request.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The field for the answer's limit.
    pub limit: &'static str,
    /// It refuses a limit that exceeds the rest of the context.
    pub limit_must_fit: bool,
    pub switch: Switch,
    pub has_effort: bool,
    pub earlier_thoughts: Thoughts,
    pub schemas: Schemas,
    /// JSON mode needs the word "json" in the prompt.
    pub needs_json_word: bool,
    /// What it refuses while the model thinks.
    pub refused_while_thinking: &'static [&'static str],
    /// What it ignores then.
    pub ignored_while_thinking: &'static [&'static str],
    /// The sampling fields that it has beyond OpenAI's.
    pub sampling: &'static [&'static str],
    /// The most stop strings.
    pub stops: usize,
    /// A code that means a rate limit here, and something else at other providers.
    pub rate_limit_code: Option<&'static str>,
    /// The header for the key, and what stands before the key in it.
    pub key_header: (&'static str, &'static str),
}

/// How thinking is turned on and off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Switch {
    ReasoningEffort,
    ThinkingType,
    EnableThinking,
    TemplateVariables,
}

/// Whether the assistant's earlier messages have `reasoning_content`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Thoughts {
    Never,
    IfKnown,
    /// With tools, each needs the field, although another model may have written the message.
    Required,
}

/// How a schema reaches the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Schemas {
    Any,
    /// `strict` is refused unless every object requires all its properties, and allows no others.
    StrictIfClosed,
    /// Only JSON mode is certain, so the prompt describes the schema.
    InPrompt,
}

const OPENAI: Rules = Rules {
    limit: "max_completion_tokens",
    limit_must_fit: false,
    switch: Switch::ReasoningEffort,
    has_effort: true,
    earlier_thoughts: Thoughts::Never,
    schemas: Schemas::StrictIfClosed,
    needs_json_word: true,
    refused_while_thinking: &[],
    ignored_while_thinking: &[],
    sampling: &[],
    stops: usize::MAX,
    rate_limit_code: None,
    key_header: ("authorization", "Bearer "),
};

const COMPATIBLE: Rules = Rules {
    limit: "max_tokens",
    earlier_thoughts: Thoughts::IfKnown,
    ..OPENAI
};

impl Rules {
    pub fn of(flavor: Flavor) -> Self {
        match flavor {
            Flavor::Openai => OPENAI,
            Flavor::Azure => Self {
                stops: 4,
                key_header: ("api-key", ""),
                ..OPENAI
            },
            Flavor::Deepseek => Self {
                switch: Switch::ThinkingType,
                earlier_thoughts: Thoughts::Required,
                schemas: Schemas::InPrompt,
                refused_while_thinking: &["tool_choice"],
                ignored_while_thinking: &["temperature", "top_p"],
                stops: 16,
                ..COMPATIBLE
            },
            Flavor::Bailian => Self {
                switch: Switch::EnableThinking,
                has_effort: false,
                schemas: Schemas::InPrompt,
                refused_while_thinking: &["tool_choice", "response_format"],
                rate_limit_code: Some("insufficient_quota"),
                sampling: &["top_k"],
                ..COMPATIBLE
            },
            Flavor::Volcengine => Self {
                switch: Switch::ThinkingType,
                ..COMPATIBLE
            },
            Flavor::Siliconflow => Self {
                limit_must_fit: true,
                switch: Switch::EnableThinking,
                schemas: Schemas::InPrompt,
                sampling: &["top_k"],
                stops: 4,
                ..COMPATIBLE
            },
            Flavor::Vllm => Self {
                limit_must_fit: true,
                switch: Switch::TemplateVariables,
                schemas: Schemas::Any,
                needs_json_word: false,
                sampling: &["top_k", "min_p", "repetition_penalty"],
                ..COMPATIBLE
            },
        }
    }
}
