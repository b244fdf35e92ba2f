//! Golden bytes of every wire message: every build must read what an earlier one wrote.
//!
//! `tests/golden/wire/<message>-<variant>.bin` contains a whole frame. `IZAR_BLESS=1` writes the
//! file once, when a message or variant is new. After a release it never changes and is never
//! deleted: a changed form is a new variant. The `match` that names the variants does not compile
//! if a new variant is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::PathBuf;

use izar_cluster::kms::KmsEnvelopeHeader;
use izar_common::id::ClusterId;
use izar_common::seal::WrappedKey;
use izar_common::wire::handshake::{HandshakeHello, HandshakeResponse, StreamKind};
use izar_common::wire::peer::{
    BlobRequest, BlobResponse, ControllerCountersResponse, ControllerLifecycle,
    ControllerSelfReport, ExplainTurnRequest, ExplainTurnResponse, ForwardedProposal, RaftEntry,
    RaftMessage, RaftMessageBatch, RejoinRequest, RejoinResponse,
};
use izar_common::wire::{self, WireMessage};
use izar_tests::binaries::repository;

use samples::{hash, job, name};

pub mod ageing;
mod agent;
pub mod bills;
pub mod commands;
pub mod concurrent;
pub mod erasures;
mod faults;
pub mod histories;
pub mod joining;
pub mod leaving;
pub mod members;
pub mod objects;
pub mod rollouts;
pub mod routes;
pub mod samples;
pub mod scaling;
pub mod share_facts;
pub mod sites;
mod spread;
pub mod survival;
pub mod trail_return;

fn folder() -> PathBuf {
    repository().join("tests/golden/wire")
}

/// The frames that were checked, and the problems found.
#[derive(Default)]
struct Frames {
    seen: BTreeSet<String>,
    types: BTreeMap<u16, &'static str>,
    problems: Vec<String>,
}

impl Frames {
    /// Compares one message with its golden bytes, encoding and decoding it.
    fn check<M: WireMessage + PartialEq + Debug>(
        &mut self,
        name: &'static str,
        variant: &str,
        message: &M,
    ) {
        let other = self
            .types
            .insert(M::MESSAGE_TYPE, name)
            .filter(|other| *other != name);
        if let Some(other) = other {
            self.problems.push(format!(
                "{name} and {other} have the same type {}",
                M::MESSAGE_TYPE
            ));
        }
        let file = format!("{name}-{variant}.bin");
        let path = folder().join(&file);
        let bytes = wire::to_bytes(message).to_vec();
        assert!(self.seen.insert(file.clone()), "{file} stands twice");
        if !path.exists() && std::env::var("IZAR_BLESS").is_ok_and(|v| v == "1") {
            std::fs::create_dir_all(folder()).expect("the folder can be made");
            std::fs::write(&path, &bytes).expect("a golden file can be written");
        }
        let Ok(golden) = std::fs::read(&path) else {
            self.problems.push(format!(
                "{file} is missing; if the variant is new, run once with IZAR_BLESS=1"
            ));
            return;
        };
        if golden != bytes {
            self.problems.push(format!(
                "{file}: this build writes other bytes: {}",
                hex(&bytes)
            ));
        }
        match wire::decode::<M>(&golden) {
            Ok((decoded, length)) if decoded == *message && length == golden.len() => {}
            Ok((decoded, _)) => self
                .problems
                .push(format!("{file}: decodes to {decoded:?}")),
            Err(error) => self.problems.push(format!("{file}: {error}")),
        }
    }
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

#[test]
fn every_message_matches_its_golden_bytes() {
    let mut frames = Frames::default();
    handshake(&mut frames);
    agent::agent(&mut frames);
    agent::job_events(&mut frames);
    agent::worker(&mut frames);
    faults::messages(&mut frames);
    peer(&mut frames);
    commands::commands(&mut frames);
    sites::messages(&mut frames);
    trail_return::messages(&mut frames);
    spread::messages(&mut frames);
    for entry in std::fs::read_dir(folder())
        .expect("the golden folder")
        .flatten()
    {
        let file = entry.file_name().to_string_lossy().into_owned();
        if !frames.seen.contains(&file) {
            frames.problems.push(format!(
                "{file} is read by nothing: golden bytes are kept for ever"
            ));
        }
    }
    assert!(frames.problems.is_empty(), "{}", frames.problems.join("\n"));
}

/// Every `impl WireMessage` in the daemons' sources, except in tests, is checked above. The exceptions are
/// frames that stay on a controller's own disk; rows have their golden bytes in `golden_rows`.
#[test]
fn no_message_is_without_golden_bytes() {
    let known = [
        "HandshakeHello",
        "HandshakeResponse",
        "StreamKind",
        "AgentToController",
        "ControllerToAgent",
        "ModelKeyRequest",
        "ModelKeyResponse",
        "SubmitJob",
        "JobRequestIdentity",
        "ExpectedCacheHit",
        "WorkerFaultCommand",
        "MissingImages",
        "PixelChunk",
        "JobEvent",
        "ResumeJobRequest",
        "ResumeJobResponse",
        "SealedRequestLookup",
        "FetchSealedRequestResponse",
        "WorkerLogRequest",
        "WorkerLogResponse",
        "SupportBundleRequest",
        "SupportBundleResponse",
        "ComputedTokensRequest",
        "ComputedTokensResponse",
        "AgentToWorker",
        "WorkerToAgent",
        "RaftMessageBatch",
        "ForwardedProposal",
        "BlobRequest",
        "ExplainTurnRequest",
        "ExplainTurnResponse",
        "RejoinRequest",
        "RejoinResponse",
        "SealedRaftMemberList",
        "ControllerSelfReport",
        "ControllerCountersResponse",
        "PeerReportFrame",
        "BlobResponse",
        "CommandBatch",
        "PieceRequest",
        "PartnerRequest",
        "PieceResponse",
        "PartnerResponse",
        // On disk: rows of the state, the store's head, sealed audit segments, and Raft's log.
        "StoreHeader",
        "SealedAuditSegment",
        "StoredLogEntry",
        "StoredHardState",
        "LogPosition",
        "StoredIncarnation",
        // On disk: turns that will be recorded once there is a quorum again.
        "NoQuorumTurnEntry",
        "KmsEnvelopeHeader",
        "ProhibitionBatch",
        // On disk, but made again if it cannot be read.
        "AuditSegmentIndex",
        "HistoryFileHeader",
    ];
    let mut found = BTreeSet::new();
    let mut folders: Vec<PathBuf> = ["common", "controller", "agent"]
        .map(|f| repository().join(f))
        .into();
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder)
            .expect("a source folder")
            .flatten()
        {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            let text = text.split("#[cfg(test)]").next().unwrap_or_default();
            for line in text
                .lines()
                .filter(|_| path.file_name().is_some_and(|name| name != "tests.rs"))
            {
                let Some(rest) = line.strip_prefix("impl WireMessage for ") else {
                    continue;
                };
                let message = rest.split([' ', '{']).next().unwrap_or_default();
                let is_row = text.contains(&format!("impl ReplicatedRow for {message} "));
                // A worker and its children are always the same program.
                let is_within_worker = path.ends_with("agent/engine/src/split.rs")
                    || path.ends_with("agent/engine/src/calibration/process.rs");
                if !is_row && !is_within_worker {
                    found.insert(message.to_owned());
                }
            }
        }
    }
    let known = BTreeSet::from(known.map(str::to_owned));
    let differing: Vec<_> = found.symmetric_difference(&known).collect();
    assert!(
        differing.is_empty(),
        "messages without golden bytes, or that no longer exist: {differing:?}"
    );
}

fn handshake(frames: &mut Frames) {
    let hello = HandshakeHello {
        schema_min: 1,
        schema_max: 300,
        cluster: name::<ClusterId>("bank"),
        version: "0.1.0".into(),
    };
    frames.check("hello", "plain", &hello);
    let response = |message: &HandshakeResponse| match message {
        HandshakeResponse::Accepted { .. } => "accepted",
        HandshakeResponse::Refused { .. } => "refused",
    };
    for message in [
        HandshakeResponse::Accepted {
            schema: 1,
            version: "0.1.0".into(),
        },
        HandshakeResponse::Refused {
            reason: "cluster lab".into(),
        },
    ] {
        frames.check("welcome", response(&message), &message);
    }
    let stream_kind = |message: &StreamKind| match message {
        StreamKind::Session => "session",
        StreamKind::Job => "job",
        StreamKind::WatchedJob => "watched-job",
        StreamKind::Remedy => "remedy",
        StreamKind::Blob => "blob",
        StreamKind::RaftUrgent => "raft-urgent",
        StreamKind::RaftBulk => "raft-bulk",
        StreamKind::Propose => "propose",
        StreamKind::Resume => "resume",
        StreamKind::Recall => "recall",
        StreamKind::Explain => "explain",
        StreamKind::Rejoin => "rejoin",
        StreamKind::About => "about",
        StreamKind::Partner => "partner",
        StreamKind::Reading => "reading",
        StreamKind::ModelKey => "model-key",
        StreamKind::Logs => "logs",
        StreamKind::Support => "support",
        StreamKind::Computed => "computed",
        StreamKind::Pieces => "pieces",
        StreamKind::Members => "members",
        StreamKind::Report => "report",
    };
    let jobs = [StreamKind::Job, StreamKind::Resume, StreamKind::Recall];
    let peers = [
        StreamKind::RaftUrgent,
        StreamKind::RaftBulk,
        StreamKind::Propose,
    ];
    for message in [
        StreamKind::Session,
        StreamKind::WatchedJob,
        StreamKind::Remedy,
        StreamKind::Blob,
        StreamKind::Explain,
        StreamKind::Rejoin,
        StreamKind::About,
        StreamKind::Partner,
        StreamKind::Reading,
        StreamKind::ModelKey,
        StreamKind::Logs,
        StreamKind::Support,
        StreamKind::Computed,
        StreamKind::Pieces,
        StreamKind::Members,
        StreamKind::Report,
    ]
    .into_iter()
    .chain(jobs)
    .chain(peers)
    {
        frames.check("open", stream_kind(&message), &message);
    }
}

fn peer(frames: &mut Frames) {
    frames.check(
        "sealed-members",
        "plain",
        &wire::peer::SealedRaftMemberList(vec![7; 40]),
    );
    let reading = ControllerCountersResponse(r#"{"running":3}"#.into());
    frames.check("reading-answer", "plain", &reading);
    let report = izar_consensus::raft::reports::PeerReportFrame(r#"{"applied":3}"#.into());
    frames.check("report-frame", "plain", &report);
    let wrapped = WrappedKey {
        kms_key: Some("ward".into()),
        bytes: vec![1, 2, 3],
    };
    frames.check("envelope", "plain", &KmsEnvelopeHeader(wrapped));
    let entry = RaftEntry {
        entry_type: 0,
        term: 5,
        index: 1 << 33,
        data: vec![1, 2, 255],
        context: vec![9],
    };
    let message = RaftMessage {
        msg_type: 3,
        to: 1,
        from: 2,
        term: 5,
        log_term: 4,
        index: 300,
        entries: vec![
            entry.clone(),
            RaftEntry {
                entry_type: 2,
                ..entry
            },
        ],
        commit: 299,
        commit_term: 5,
        request_snapshot: 1,
        reject: true,
        reject_hint: 250,
        context: vec![8, 7],
        priority: -1,
    };
    frames.check(
        "raft-batch",
        "plain",
        &RaftMessageBatch(vec![RaftMessage::default(), message]),
    );
    frames.check(
        "proposal",
        "plain",
        &ForwardedProposal(vec![0, 1, 254, 255]),
    );
    frames.check(
        "about",
        "plain",
        &ControllerSelfReport {
            version: "0.1.0".into(),
            presence: ControllerLifecycle::Drains,
            now_ms: 1 << 40,
        },
    );
    frames.check(
        "explain-request",
        "plain",
        &ExplainTurnRequest { turn: job().turn },
    );
    for (variant, trace) in [("known", Some("{}".to_owned())), ("unknown", None)] {
        frames.check("explain-answer", variant, &ExplainTurnResponse { trace });
    }
    let request = |message: &RejoinRequest| match message {
        RejoinRequest::Standing => "standing",
        RejoinRequest::Snapshot => "snapshot",
        RejoinRequest::State => "state",
    };
    for message in [
        RejoinRequest::Standing,
        RejoinRequest::Snapshot,
        RejoinRequest::State,
    ] {
        frames.check("rejoin-request", request(&message), &message);
    }
    let answer = |message: &RejoinResponse| match message {
        RejoinResponse::Standing { .. } => "standing",
        RejoinResponse::Snapshot { .. } => "snapshot",
        RejoinResponse::Refused { .. } => "refused",
        RejoinResponse::State { .. } => "state",
    };
    for message in [
        RejoinResponse::Standing {
            term: 1 << 33,
            leader: Some(name("c1")),
            known: true,
        },
        RejoinResponse::Snapshot { term: 300 },
        RejoinResponse::Refused {
            reason: "it does not lead".into(),
        },
        RejoinResponse::State {
            applied: 1 << 34,
            term: 300,
        },
    ] {
        frames.check("rejoin-answer", answer(&message), &message);
    }
    frames.check(
        "blob-request",
        "plain",
        &BlobRequest {
            hash: hash(7),
            offset: 1 << 34,
        },
    );
    let answer = |message: &BlobResponse| match message {
        BlobResponse::Found { .. } => "found",
        BlobResponse::Missing => "missing",
    };
    for message in [
        BlobResponse::Found { bytes: 1 << 35 },
        BlobResponse::Missing,
    ] {
        frames.check("blob-answer", answer(&message), &message);
    }
}
