//! What the audit trail learns of a request beyond its usage: its parameters, digests of its body and its
//! answer, the full texts if the project keeps them, and calls that open no turn.

use std::fmt::Write;

use axum::body::Body;
use axum::http::{Method, Response, Uri};
use bytes::Bytes;
use izar_common::blob::{self, Hasher};
use izar_common::chat::Sampling;
use izar_common::id::{Hash, KeyId, ProjectId, TenantId, TurnId};
use serde_json::{Value, json};

use super::Gateway;
use super::auth::Caller;
use super::dialect::Choice;
use super::error::Error;
use super::front::{Arrival, REQUEST_ID};
use super::generation::Piece;
use crate::audit::texts::Owner;
use crate::state::audit::Call;

/// The body of a request.
#[derive(Debug, Clone)]
pub struct Asked {
    pub digest: Hash,
    /// Set if the project keeps full texts.
    pub text: Option<Bytes>,
}

/// One choice of an answer, as it is shown to the client.
pub struct Answered {
    hasher: Hasher,
    text: Option<Box<Choice>>,
}

/// A call while it is being answered.
pub struct Visit {
    method: Method,
    uri: Uri,
    arrival: Arrival,
    tenant: Option<TenantId>,
    caller: Option<(ProjectId, KeyId)>,
    code: Option<&'static str>,
}

impl Asked {
    pub fn new(gateway: &Gateway, caller: &Caller, body: &Bytes) -> Self {
        Self {
            digest: gateway.audit.key().digest(&caller.tenant, blob::hash(body)),
            text: caller.project.audit_texts.then(|| body.clone()),
        }
    }
}

impl Answered {
    pub fn new(caller: &Caller) -> Self {
        Self {
            hasher: Hasher::default(),
            text: caller.project.audit_texts.then(Box::default),
        }
    }

    pub fn push(&mut self, piece: Piece<'_>) {
        self.hasher.update(piece.text.as_bytes());
        if let Some(text) = &mut self.text {
            text.push(Piece {
                scored: &[],
                ..piece
            });
        }
    }

    pub fn digest(&self, gateway: &Gateway, caller: &Caller) -> Hash {
        let sha256 = self.hasher.clone().finish();
        gateway.audit.key().digest(&caller.tenant, sha256)
    }

    /// The choice, if the project keeps full texts.
    pub fn text(&self) -> Option<Value> {
        let choice = self.text.as_ref()?;
        let calls = choice.calls.iter();
        let calls: Vec<_> = calls
            .map(|call| json!({"name": call.name, "arguments": call.arguments}))
            .collect();
        Some(json!({"reasoning": choice.reasoning, "content": choice.text, "tool_calls": calls}))
    }
}

impl Visit {
    pub fn new(method: &Method, uri: &Uri, arrival: Arrival) -> Self {
        Self {
            method: method.clone(),
            uri: uri.clone(),
            arrival,
            tenant: None,
            caller: None,
            code: None,
        }
    }

    pub fn identify(&mut self, caller: &Caller) {
        self.tenant = Some(caller.tenant.clone());
        self.caller = Some((caller.key.project.clone(), caller.key.id.clone()));
    }

    pub fn fail(&mut self, error: &Error) {
        self.code = Some(error.row().code);
    }

    /// Records the call, unless it has opened a turn. If that turn is only noted on this controller's disk
    /// so far, the response says so.
    pub fn end(self, gateway: &Gateway, response: &mut Response<Body>) {
        let Arrival {
            turn,
            address,
            label,
            ..
        } = self.arrival;
        if gateway.provisional.holds(turn) {
            let deferred = "deferred".try_into().expect("it is plain ASCII");
            response.headers_mut().insert("x-izar-audit", deferred);
            return;
        }
        if gateway
            .raft
            .state()
            .read(|state| state.turn(&turn).is_some())
        {
            return;
        }
        // A path that was not understood can hold anything, and that of a stream lets others read it.
        let path = match response.status().is_success() && !label.route.starts_with("/v1/streams") {
            true => self.uri.path(),
            false => label.route,
        };
        let earlier = response.headers().get(REQUEST_ID);
        let (project, key) = self.caller.unzip();
        gateway.audit.note(
            self.tenant,
            Call {
                turn: earlier
                    .and_then(|id| id.to_str().ok()?.parse().ok())
                    .unwrap_or(turn),
                address: address.to_canonical(),
                project,
                key,
                request: format!("{} {path:.200}", self.method),
                status: response.status().as_u16(),
                code: self.code.map(str::to_owned),
            },
        );
    }
}

/// Returns once a request's body, or its answer, is in the trail.
pub async fn record_text(
    gateway: &Gateway,
    caller: &Caller,
    turn: TurnId,
    is_answer: bool,
    text: &[u8],
) -> Result<(), Error> {
    let owner = Owner {
        tenant: &caller.tenant,
        project: &caller.project.id,
        turn,
    };
    let recorded = Box::pin(gateway.audit.record_text(owner, is_answer, text)).await;
    recorded.map_err(|error| Error::Unavailable {
        reason: format!("{error:#}"),
    })
}

/// Lists the temperature and every other parameter that has an effect. Of those that can hold a client's
/// words, it has only the number.
pub fn parameters(sampling: &Sampling, turn: TurnId, choices: u32, stops: usize) -> String {
    let mut text = format!("temperature={}", sampling.temperature);
    let numbers = [
        ("top_p", sampling.top_p, 1.0),
        ("top_k", sampling.top_k as f32, 0.0),
        ("min_p", sampling.min_p, 0.0),
        ("repetition_penalty", sampling.repetition_penalty, 1.0),
        ("frequency_penalty", sampling.frequency_penalty, 0.0),
        ("presence_penalty", sampling.presence_penalty, 0.0),
        ("min_tokens", sampling.min_tokens as f32, 0.0),
        ("n", choices as f32, 1.0),
        ("stops", (stops + sampling.stop_tokens.len()) as f32, 0.0),
        ("biases", sampling.logit_bias.len() as f32, 0.0),
        ("bad_words", sampling.bad_words.len() as f32, 0.0),
        ("grammars", sampling.grammar.iter().len() as f32, 0.0),
    ];
    for (name, value, _) in numbers
        .iter()
        .filter(|(_, value, neutral)| value != neutral)
    {
        write!(text, " {name}={value}").expect("writing to a string succeeds");
    }
    if sampling.seed != turn.seed() {
        write!(text, " seed={}", sampling.seed).expect("writing to a string succeeds");
    }
    text
}
