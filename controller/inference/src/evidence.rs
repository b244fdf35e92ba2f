//! What the audit trail learns of a request beyond its usage: its parameters, digests of its body and its
//! answer, and the full texts if the project keeps them.

use std::fmt::Write;

use bytes::Bytes;
use izar_cluster::audit::texts::Owner;
use izar_common::blob::{self, Hasher};
use izar_common::chat::Sampling;
use izar_common::id::{Hash, TenantId, TurnId};
use izar_common::key_text;
use izar_consensus::raft::room::SMALL_BYTES;
use serde_json::{Value, json};

use crate::Inference;
use crate::aside::at_length;
use crate::auth::Caller;
use crate::error::Error;
use crate::generation::Piece;
use crate::output::Choice;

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

impl Inference {
    /// What the audit trail may keep of a request's body.
    pub fn asked(&self, caller: &Caller, body: &Bytes) -> Asked {
        Asked {
            digest: self.audit.key().digest(&caller.tenant, blob::hash(body)),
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

    pub(crate) fn digest(&self, inference: &Inference, caller: &Caller) -> Hash {
        let sha256 = self.hasher.clone().finish();
        inference.audit.key().digest(&caller.tenant, sha256)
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

/// The keyed digest of an image's file, as an upload of it would have.
pub(crate) fn file_digest(inference: &Inference, tenant: &TenantId, file: &[u8]) -> Hash {
    let sha256 = at_length(file.len(), || blob::hash(file));
    inference.audit.key().digest(tenant, sha256)
}

/// Returns once a request's body, or its answer, is in the trail.
pub(crate) async fn record_text(
    inference: &Inference,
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
    // A body with images is as large as an upload, and takes its turn like one.
    let _place = match text.len() > inference.limits.body_bytes {
        true => Some(inference.budget.shares.parts.enter(&caller.tenant).await?),
        false => None,
    };
    // Auditors can read these texts, and must not get a key from them.
    let redacted = at_length(text.len(), || {
        key_text::has_secret(text)
            .then(|| key_text::redact(&String::from_utf8_lossy(text)).into_owned())
    });
    let text = redacted.as_ref().map_or(text, String::as_bytes);
    // Every controller stores it. An answer that was admitted is always recorded.
    let _room = match !is_answer && text.len() > SMALL_BYTES {
        true => Some(Box::pin(inference.raft.reserve(None, text.len())).await?),
        false => None,
    };
    let recorded = Box::pin(inference.audit.record_text(owner, is_answer, text)).await;
    recorded.map_err(|error| Error::Unavailable {
        reason: format!("{error:#}"),
    })
}

/// Lists the temperature and every other parameter that has an effect. Of those that can hold a client's
/// words, it has only the number, and of images their digests.
pub fn parameters(
    sampling: &Sampling,
    turn: TurnId,
    choices: u32,
    stops: usize,
    images: &[Hash],
) -> String {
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
    for digest in images {
        write!(text, " image={digest}").expect("writing to a string succeeds");
    }
    text
}
