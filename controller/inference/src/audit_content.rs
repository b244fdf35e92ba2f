//! What the audit trail records about a request besides its usage: its sampling parameters, digests of its body and its
//! answer, and the full texts if the project keeps them.

use std::fmt::Write;

use bytes::Bytes;
use izar_cluster::audit::texts::AuditedTextTurnRef;
use izar_common::blob::{self, Sha256Hasher};
use izar_common::chat::SamplingOptions;
use izar_common::id::{Hash, TenantId, TurnId};
use izar_common::secret_scan;
use izar_consensus::raft::disk_space::DISK_RESERVATION_THRESHOLD_BYTES;
use serde_json::{Value, json};

use crate::InferenceService;
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::generation::StreamEventContent;
use crate::offload::offload_if_large;
use crate::output::AnswerChoice;

/// A request's body as the audit trail records it.
#[derive(Debug, Clone)]
pub struct AuditedRequestBody {
    pub digest: Hash,
    /// Set if the project keeps full texts.
    pub text: Option<Bytes>,
}

/// One choice of an answer as the audit trail records it: a running hash of what the client gets, and the full text if
/// the project keeps it.
pub struct AuditedAnswer {
    hasher: Sha256Hasher,
    full_text: Option<Box<AnswerChoice>>,
}

impl InferenceService {
    /// What the audit trail may keep of a request's body.
    pub fn audited_body(&self, caller: &ApiCaller, body: &Bytes) -> AuditedRequestBody {
        AuditedRequestBody {
            digest: self.audit.key().digest(&caller.tenant, blob::hash(body)),
            text: caller.project.audit_texts.then(|| body.clone()),
        }
    }
}

impl AuditedAnswer {
    pub fn new(caller: &ApiCaller) -> Self {
        Self {
            hasher: Sha256Hasher::default(),
            full_text: caller.project.audit_texts.then(Box::default),
        }
    }

    pub fn push(&mut self, piece: StreamEventContent<'_>) {
        self.hasher.update(piece.text.as_bytes());
        if let Some(text) = &mut self.full_text {
            text.push(StreamEventContent {
                scored_tokens: &[],
                ..piece
            });
        }
    }

    pub(crate) fn digest(&self, inference: &InferenceService, caller: &ApiCaller) -> Hash {
        let sha256 = self.hasher.clone().finish();
        inference.audit.key().digest(&caller.tenant, sha256)
    }

    /// The choice, if the project keeps full texts.
    pub fn to_json(&self) -> Option<Value> {
        let choice = self.full_text.as_ref()?;
        let calls = choice.tool_calls.iter();
        let calls: Vec<_> = calls
            .map(|call| json!({"name": call.name, "arguments": call.arguments}))
            .collect();
        Some(json!({"reasoning": choice.reasoning, "content": choice.text, "tool_calls": calls}))
    }
}

/// The keyed digest of an image's file, as an upload of it would have.
pub(crate) fn file_digest(inference: &InferenceService, tenant: &TenantId, file: &[u8]) -> Hash {
    let sha256 = offload_if_large(file.len(), || blob::hash(file));
    inference.audit.key().digest(tenant, sha256)
}

/// Records the text of a request's body, or with `is_answer` that of its answer, and returns once it is in the audit
/// trail.
pub(crate) async fn record_audit_text(
    inference: &InferenceService,
    caller: &ApiCaller,
    turn: TurnId,
    is_answer: bool,
    text: &[u8],
) -> Result<(), Error> {
    let owner = AuditedTextTurnRef {
        tenant: &caller.tenant,
        project: &caller.project.id,
        turn,
    };
    // A body with images is as large as an upload, so it waits for a permit of the same pool.
    let _permit = if text.len() > inference.limits.body_bytes {
        Some(
            inference
                .budget
                .pools
                .upload_parts
                .acquire(&caller.tenant)
                .await?,
        )
    } else {
        None
    };
    // Auditors can read these texts, and must not get a key from them.
    let redacted = offload_if_large(text.len(), || {
        secret_scan::has_secret(text)
            .then(|| secret_scan::redact(&String::from_utf8_lossy(text)).into_owned())
    });
    let text = redacted.as_ref().map_or(text, String::as_bytes);
    // Every controller stores the text, so a large body must reserve space. The answer to an admitted request is always
    // recorded.
    let _storage_reservation = if !is_answer && text.len() > DISK_RESERVATION_THRESHOLD_BYTES {
        Some(Box::pin(inference.raft.reserve_disk_space(None, text.len())).await?)
    } else {
        None
    };
    let recorded = Box::pin(inference.audit.record_text(owner, is_answer, text)).await;
    recorded.map_err(|error| Error::Unavailable {
        reason: format!("{error:#}"),
    })
}

/// Lists the temperature and every other parameter that has an effect. Parameters that can hold a client's words appear
/// only as a count, and images as their digests.
pub fn format_parameters(
    sampling: &SamplingOptions,
    turn: TurnId,
    choices: u32,
    stop_count: usize,
    image_digests: &[Hash],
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
        (
            "stops",
            (stop_count + sampling.stop_tokens.len()) as f32,
            0.0,
        ),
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
    for digest in image_digests {
        write!(text, " image={digest}").expect("writing to a string succeeds");
    }
    text
}
