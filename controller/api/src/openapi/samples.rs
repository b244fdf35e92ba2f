//! What a dialect writes, found out by letting it write: an answer with text and one with tool
//! calls, whole and as a stream.

use bytes::BytesMut;
use izar_common::chat::{Finish, Usage};
use izar_common::draft::Drafted;
use izar_common::id::{ContextId, DeploymentId, TurnId};
use izar_gateway::dialect::Dialect;
use izar_inference::generation::Scored;
use izar_inference::output::{Answer, Call, Choice, Ending, EventIds, Head, Progress};
use izar_state::conversations::background::Stop;
use serde_json::Value;

const USAGE: Usage = Usage {
    prompt_tokens: 14,
    cached_tokens: 0,
    completion_tokens: 3,
    reasoning_tokens: 0,
    drafted: Drafted::NONE,
    is_estimate: false,
};

/// A request that each dialect reads in one of these forms. Some repeat parts of it.
const REQUESTS: [&str; 3] = [
    r#"{"model": "m", "input": "Hello!"}"#,
    r#"{"model": "m", "prompt": "Hello!"}"#,
    r#"{"model": "m", "max_tokens": 5, "messages": [{"role": "user", "content": "Hello!"}]}"#,
];

/// Requests whose answers repeat all that can be repeated.
const REPEATED: [&str; 1] = [
    r#"{"model": "m", "input": "Hello!", "instructions": "Be brief.", "max_output_tokens": 50,
        "previous_response_id": "resp_1", "top_logprobs": 1,
        "frequency_penalty": 0.5, "presence_penalty": 0.5, "metadata": {}, "prompt_cache_key": "a",
        "safety_identifier": "b", "reasoning": {"effort": "low", "summary": "auto"},
        "text": {"format": {"type": "json_schema", "name": "a", "description": "b", "schema": {}, "strict": true}},
        "tools": [{"type": "function", "name": "weather", "description": "a", "parameters": {}, "strict": true}],
        "tool_choice": {"type": "function", "name": "weather"}}"#,
];

/// What a dialect knows when it answers the first of these requests that it can read.
fn head(dialect: &dyn Dialect, requests: &[&str]) -> Option<Head> {
    let mut requests = requests.iter();
    let request = requests.find_map(|body| dialect.parse(body.as_bytes()).ok());
    let options = request?.options;
    Some(Head {
        turn: TurnId(0x0197_3a5c_0f2e_4b6d_8c1a_7e5f_3d2b_1c09),
        context: None,
        background: false,
        created: 1_766_000_000,
        model: DeploymentId::new("smollm2-135m").expect("a valid name"),
        prompt_tokens: USAGE.prompt_tokens,
        include_usage: true,
        event_ids: EventIds::Field,
        temperature: 1.0,
        top_p: 1.0,
        reasoning: options.reasoning,
        repeated: options.repeated,
        grounds: None,
    })
}

fn usual(dialect: &dyn Dialect) -> Head {
    head(dialect, &REQUESTS).expect("a dialect reads one of them")
}

/// A short text, as most answers are.
fn text() -> Choice {
    Choice {
        text: "Hello!".to_owned(),
        ending: Finish::Stop.into(),
        ..Choice::default()
    }
}

/// An answer with everything that a request can ask for.
fn all() -> Choice {
    let scored = |text: &str| Scored {
        token: text.into(),
        logprob: Some(-0.25),
        top: vec![(text.into(), -0.25)],
        offset: 0,
    };
    Choice {
        text: "Let me look.".to_owned(),
        reasoning: "The user wants the weather.".to_owned(),
        calls: vec![Call {
            name: "weather".to_owned(),
            arguments: r#"{"city":"Paris"}"#.to_owned(),
        }],
        scored: vec![scored("Let"), scored(" me look.")],
        vectors: Vec::new(),
        tokens: Vec::new(),
        ending: Ending {
            calls: true,
            ..Finish::Stop.into()
        },
    }
}

/// Whole answers; the first is the example.
pub fn answers(dialect: &dyn Dialect) -> Vec<Value> {
    // The first token of a repeated prompt has no log-probability.
    let mut first = all();
    first.scored[0].logprob = None;
    first.scored[0].top.clear();
    let write = |head: &Head, choice| {
        let answer = Answer {
            choices: vec![choice],
            usage: USAGE,
            numerics: None,
        };
        let json = dialect.answer(head, &answer);
        serde_json::from_slice(&json).expect("answers are JSON")
    };
    let cut = Choice {
        ending: Finish::Length.into(),
        ..text()
    };
    let usual = usual(dialect);
    let mut answers: Vec<_> = [text(), all(), first, cut]
        .map(|choice| write(&usual, choice))
        .into();
    let stored = Head {
        context: Some(ContextId(usual.turn)),
        ..usual.clone()
    };
    answers.push(write(&stored, text()));
    answers.extend(head(dialect, &REPEATED).map(|head| write(&head, text())));
    let failed = Progress::Stopped(Stop::Failed {
        reason: "the worker stopped".into(),
    });
    answers.extend(serde_json::from_slice::<Value>(&dialect.unanswered(&usual, &failed)).ok());
    answers
}

/// A streamed answer.
pub fn stream(dialect: &dyn Dialect) -> String {
    let (mut events, mut out) = (dialect.events(&usual(dialect)), BytesMut::new());
    events.begin(0, &mut out);
    for piece in text().pieces() {
        events.text(0, None, piece, &mut out);
    }
    events.end(0, None, &text().ending, &mut out);
    events.finish(USAGE, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}
