//! Sample responses of a dialect, which the dialect itself writes: an answer with text and one with tool calls, whole
//! and as a stream.

use bytes::BytesMut;
use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::draft::DraftTokenCounts;
use izar_common::id::{ContextId, DeploymentId, TurnId};
use izar_gateway::dialect::ApiDialect;
use izar_inference::generation::{TokenWithLogprobs, TopLogprob};
use izar_inference::output::{
    AnswerChoice, AnswerMetadata, AnswerToolCall, ChoiceEnding, CompleteAnswer, EventIdPlacement,
    UnansweredBackgroundStatus,
};
use izar_state::conversations::background::BackgroundRequestStopReason;
use serde_json::Value;

const SAMPLE_TOKEN_USAGE: TokenUsage = TokenUsage {
    prompt_tokens: 14,
    cached_tokens: 0,
    completion_tokens: 3,
    reasoning_tokens: 0,
    drafted: DraftTokenCounts::NONE,
    is_estimate: false,
};

/// Minimal requests, of which each dialect can parse at least one. Some dialects echo parts of the request.
const MINIMAL_SAMPLE_REQUESTS: [&str; 3] = [
    r#"{"model": "m", "input": "Hello!"}"#,
    r#"{"model": "m", "prompt": "Hello!"}"#,
    r#"{"model": "m", "max_tokens": 5, "messages": [{"role": "user", "content": "Hello!"}]}"#,
];

/// Requests that set every field that a response can echo.
const ECHOED_FIELDS_SAMPLE_REQUESTS: [&str; 1] = [
    r#"{"model": "m", "input": "Hello!", "instructions": "Be brief.", "max_output_tokens": 50,
        "previous_response_id": "resp_1", "top_logprobs": 1,
        "frequency_penalty": 0.5, "presence_penalty": 0.5, "metadata": {}, "prompt_cache_key": "a",
        "safety_identifier": "b", "reasoning": {"effort": "low", "summary": "auto"},
        "text": {"format": {"type": "json_schema", "name": "a", "description": "b", "schema": {}, "strict": true}},
        "tools": [{"type": "function", "name": "weather", "description": "a", "parameters": {}, "strict": true}],
        "tool_choice": {"type": "function", "name": "weather"}}"#,
];

/// The metadata of a dialect's answer to the first of these requests that it can parse.
fn sample_metadata(dialect: &dyn ApiDialect, requests: &[&str]) -> Option<AnswerMetadata> {
    let mut requests = requests.iter();
    let request = requests.find_map(|body| dialect.parse_request(body.as_bytes()).ok());
    let options = request?.options;
    Some(AnswerMetadata {
        turn: TurnId(0x0197_3a5c_0f2e_4b6d_8c1a_7e5f_3d2b_1c09),
        context: None,
        background: false,
        created: 1_766_000_000,
        model: DeploymentId::new("smollm2-135m").expect("a valid name"),
        prompt_tokens: SAMPLE_TOKEN_USAGE.prompt_tokens,
        include_usage: true,
        event_ids: EventIdPlacement::Field,
        temperature: 1.0,
        top_p: 1.0,
        reasoning: options.reasoning,
        echoed_fields: options.echoed_fields,
        passages: None,
    })
}

fn minimal_metadata(dialect: &dyn ApiDialect) -> AnswerMetadata {
    sample_metadata(dialect, &MINIMAL_SAMPLE_REQUESTS).expect("a dialect reads one of them")
}

/// A short text, as most answers are.
fn text_choice() -> AnswerChoice {
    AnswerChoice {
        text: "Hello!".to_owned(),
        ending: FinishReason::Stop.into(),
        ..AnswerChoice::default()
    }
}

/// An answer with everything that a request can ask for.
fn full_choice() -> AnswerChoice {
    let scored = |text: &str| TokenWithLogprobs {
        token: text.into(),
        logprob: Some(-0.25),
        top_logprobs: vec![TopLogprob {
            token: text.into(),
            logprob: -0.25,
        }],
        char_offset: 0,
    };
    AnswerChoice {
        text: "Let me look.".to_owned(),
        reasoning: "The user wants the weather.".to_owned(),
        tool_calls: vec![AnswerToolCall {
            name: "weather".to_owned(),
            arguments: r#"{"city":"Paris"}"#.to_owned(),
        }],
        scored_tokens: vec![scored("Let"), scored(" me look.")],
        vectors: Vec::new(),
        transcript_tokens: Vec::new(),
        ending: ChoiceEnding {
            has_tool_calls: true,
            ..FinishReason::Stop.into()
        },
    }
}

/// Sample responses that are not streamed. The first is the document's example.
pub fn json_responses(dialect: &dyn ApiDialect) -> Vec<Value> {
    // The first token of an echoed prompt has no log-probability.
    let mut echoed_prompt = full_choice();
    echoed_prompt.scored_tokens[0].logprob = None;
    echoed_prompt.scored_tokens[0].top_logprobs.clear();
    let to_json = |metadata: &AnswerMetadata, choice| {
        let answer = CompleteAnswer {
            choices: vec![choice],
            usage: SAMPLE_TOKEN_USAGE,
            numerics: None,
        };
        let json = dialect.write_answer(metadata, &answer);
        serde_json::from_slice(&json).expect("answers are JSON")
    };
    let truncated = AnswerChoice {
        ending: FinishReason::Length.into(),
        ..text_choice()
    };
    let base_metadata = minimal_metadata(dialect);
    let mut responses: Vec<_> = [text_choice(), full_choice(), echoed_prompt, truncated]
        .map(|choice| to_json(&base_metadata, choice))
        .into();
    let stored_metadata = AnswerMetadata {
        context: Some(ContextId(base_metadata.turn)),
        ..base_metadata.clone()
    };
    responses.push(to_json(&stored_metadata, text_choice()));
    responses.extend(
        sample_metadata(dialect, &ECHOED_FIELDS_SAMPLE_REQUESTS)
            .map(|metadata| to_json(&metadata, text_choice())),
    );
    let failed = UnansweredBackgroundStatus::Stopped(BackgroundRequestStopReason::Failed {
        reason: "the worker stopped".into(),
    });
    responses.extend(
        serde_json::from_slice::<Value>(&dialect.write_background_status(&base_metadata, &failed))
            .ok(),
    );
    responses
}

/// A streamed answer.
pub fn streamed_response(dialect: &dyn ApiDialect) -> String {
    let mut events = dialect.event_writer(&minimal_metadata(dialect));
    let mut out = BytesMut::new();
    events.begin_choice(0, &mut out);
    for piece in text_choice().pieces() {
        events.write_piece(0, None, piece, &mut out);
    }
    events.end_choice(0, None, &text_choice().ending, &mut out);
    events.finish(SAMPLE_TOKEN_USAGE, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}
