//! How providers differ, in one table. `docs/reference/engines.md` has the source of each entry.
//!
//! What depends on the model is not here: such a request is sent, and the provider's refusal decides.

use izar_config::providers::ProviderFlavor;

/// What a provider expects of a request.
#[derive(Debug, Clone, Copy)]
pub struct ProviderRequestQuirks {
    /// The field for the answer's token limit.
    pub max_tokens_field: &'static str,
    /// The provider refuses a limit that exceeds the rest of the context.
    pub max_tokens_must_fit: bool,
    pub thinking_switch: ThinkingSwitchStyle,
    pub supports_reasoning_effort: bool,
    pub reasoning_history: ReasoningHistoryPolicy,
    pub schema_support: JsonSchemaSupport,
    /// JSON mode needs the word "json" in the prompt.
    pub needs_json_word: bool,
    /// The fields that the provider refuses while the model thinks.
    pub refused_while_thinking: &'static [&'static str],
    /// The fields that it ignores while the model thinks.
    pub ignored_while_thinking: &'static [&'static str],
    /// Some of its models refuse a request that is no stream, unless it turns thinking off.
    pub thinking_needs_stream: bool,
    /// The sampling fields that it has beyond OpenAI's.
    pub extra_sampling_fields: &'static [&'static str],
    /// The most stop strings.
    pub max_stop_strings: usize,
    /// The server's prefix cache can be divided by a `cache_salt`, so it gets one for each project.
    pub shares_prefix_cache: bool,
    /// A code that means a rate limit here, and something else at other providers.
    pub rate_limit_code: Option<&'static str>,
    /// The name of the header for the key.
    pub key_header: &'static str,
    /// What stands before the key in that header.
    pub key_prefix: &'static str,
}

/// How thinking is turned on and off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThinkingSwitchStyle {
    ReasoningEffort,
    ThinkingType,
    EnableThinking,
    TemplateVariables,
}

/// Whether the assistant's earlier messages have `reasoning_content`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReasoningHistoryPolicy {
    Never,
    IfKnown,
    /// With tools, each needs the field, although another model may have written the message.
    Required,
}

/// How a schema reaches the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonSchemaSupport {
    Any,
    /// `strict` is refused unless every object requires all its properties, and allows no others.
    StrictIfClosed,
    /// Only JSON mode is certain, so the prompt describes the schema.
    InPrompt,
}

const OPENAI_REQUEST_QUIRKS: ProviderRequestQuirks = ProviderRequestQuirks {
    max_tokens_field: "max_completion_tokens",
    max_tokens_must_fit: false,
    thinking_switch: ThinkingSwitchStyle::ReasoningEffort,
    supports_reasoning_effort: true,
    reasoning_history: ReasoningHistoryPolicy::Never,
    schema_support: JsonSchemaSupport::StrictIfClosed,
    needs_json_word: true,
    refused_while_thinking: &[],
    ignored_while_thinking: &[],
    thinking_needs_stream: false,
    extra_sampling_fields: &[],
    max_stop_strings: usize::MAX,
    shares_prefix_cache: false,
    rate_limit_code: None,
    key_header: "authorization",
    key_prefix: "Bearer ",
};

const OPENAI_COMPATIBLE_REQUEST_QUIRKS: ProviderRequestQuirks = ProviderRequestQuirks {
    max_tokens_field: "max_tokens",
    reasoning_history: ReasoningHistoryPolicy::IfKnown,
    ..OPENAI_REQUEST_QUIRKS
};

impl ProviderRequestQuirks {
    pub fn for_flavor(flavor: ProviderFlavor) -> Self {
        match flavor {
            ProviderFlavor::Openai => OPENAI_REQUEST_QUIRKS,
            ProviderFlavor::Azure => Self {
                max_stop_strings: 4,
                key_header: "api-key",
                key_prefix: "",
                ..OPENAI_REQUEST_QUIRKS
            },
            ProviderFlavor::Deepseek => Self {
                thinking_switch: ThinkingSwitchStyle::ThinkingType,
                reasoning_history: ReasoningHistoryPolicy::Required,
                schema_support: JsonSchemaSupport::InPrompt,
                refused_while_thinking: &["tool_choice"],
                ignored_while_thinking: &["temperature", "top_p"],
                max_stop_strings: 16,
                ..OPENAI_COMPATIBLE_REQUEST_QUIRKS
            },
            ProviderFlavor::Bailian => Self {
                thinking_switch: ThinkingSwitchStyle::EnableThinking,
                supports_reasoning_effort: false,
                schema_support: JsonSchemaSupport::InPrompt,
                refused_while_thinking: &["tool_choice", "response_format"],
                thinking_needs_stream: true,
                rate_limit_code: Some("insufficient_quota"),
                extra_sampling_fields: &["top_k"],
                ..OPENAI_COMPATIBLE_REQUEST_QUIRKS
            },
            ProviderFlavor::Volcengine => Self {
                thinking_switch: ThinkingSwitchStyle::ThinkingType,
                ..OPENAI_COMPATIBLE_REQUEST_QUIRKS
            },
            ProviderFlavor::Siliconflow => Self {
                max_tokens_must_fit: true,
                thinking_switch: ThinkingSwitchStyle::EnableThinking,
                schema_support: JsonSchemaSupport::InPrompt,
                extra_sampling_fields: &["top_k"],
                max_stop_strings: 4,
                ..OPENAI_COMPATIBLE_REQUEST_QUIRKS
            },
            ProviderFlavor::Vllm => Self {
                max_tokens_must_fit: true,
                thinking_switch: ThinkingSwitchStyle::TemplateVariables,
                schema_support: JsonSchemaSupport::Any,
                needs_json_word: false,
                extra_sampling_fields: &["top_k", "min_p", "repetition_penalty"],
                shares_prefix_cache: true,
                ..OPENAI_COMPATIBLE_REQUEST_QUIRKS
            },
        }
    }
}
