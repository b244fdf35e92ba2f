//! Messages from other controllers, agents, workers and the other site.

use izar_common::chat::JobEvent;
use izar_common::wire::{self, FrameReader, WireMessage};
use izar_common::wire::{agent, computed_tokens, handshake, logs, peer, pixels, worker};
use izar_spread::protocol as spread;
use izar_state::audit;
use izar_state::command::CommandBatch;

use crate::borrowed::{raft_message, sites};
use crate::stream::{Stream, now};

const HEADER_BYTES: usize = 16;

/// A frame, as in `tests/golden/wire`, or audit records, one on each line.
///
/// A frame is tried as it is, and with its length and checksum put right: no mutation would get past them.
pub fn peers(input: &[u8]) {
    if input.starts_with(b"{") {
        return trail(&audit_frames(input));
    }
    dispatch(input);
    if let Some((header, payload)) = input.split_at_checked(HEADER_BYTES) {
        let sealed = [&header[..8], &length_and_checksum(payload), payload].concat();
        if sealed != input {
            dispatch(&sealed);
        }
    }
}

fn dispatch(frame: &[u8]) {
    macro_rules! check {
        ($($message:ty),* $(,)?) => { $(message::<$message>(frame);)* };
    }
    check!(
        agent::AgentToController,
        agent::ControllerToAgent,
        agent::ModelKeyRequest,
        agent::ModelKeyResponse
    );
    check!(
        agent::SubmitJob,
        JobEvent,
        pixels::MissingImages,
        pixels::PixelChunk
    );
    check!(
        agent::ResumeJobRequest,
        agent::ResumeJobResponse,
        agent::SealedRequestLookup,
        agent::FetchSealedRequestResponse
    );
    check!(
        handshake::HandshakeHello,
        handshake::HandshakeResponse,
        handshake::StreamKind
    );
    check!(
        computed_tokens::ComputedTokensRequest,
        computed_tokens::ComputedTokensResponse
    );
    check!(logs::WorkerLogRequest, logs::WorkerLogResponse);
    check!(
        peer::ForwardedProposal,
        peer::BlobRequest,
        peer::BlobResponse
    );
    check!(peer::ExplainTurnRequest, peer::ExplainTurnResponse);
    check!(
        peer::RejoinRequest,
        peer::RejoinResponse,
        peer::SealedRaftMemberList
    );
    check!(peer::ControllerSelfReport, peer::ControllerCountersResponse);
    check!(worker::AgentToWorker, worker::WorkerToAgent);
    check!(
        spread::PieceRequest,
        spread::PieceResponse,
        sites::PartnerResponse,
        CommandBatch
    );

    if let Some(peer::RaftMessageBatch(messages)) = message(frame) {
        messages.into_iter().for_each(raft);
    }
    if let Some(sites::PartnerRequest::Merge(shipment)) = message(frame)
        && let Ok(frames) = audit::decompress_frames(&shipment.trail)
    {
        trail(&frames);
    }
}

/// A stream gives the same message however it is cut, and what was accepted can be passed on.
fn message<M: WireMessage>(frame: &[u8]) -> Option<M> {
    if wire::type_of(frame).ok()? != M::MESSAGE_TYPE {
        return None;
    }
    let mut unused = Vec::new();
    let mut reader = FrameReader::new(Stream {
        incoming: frame,
        outgoing: &mut unused,
        step: 1 + frame.len() % 23,
    });
    match (wire::decode::<M>(frame), now(reader.expect::<M>())) {
        (Ok((message, _)), Ok(streamed)) => {
            let encoded = wire::to_bytes(&message);
            assert_eq!(wire::to_bytes(&streamed), encoded);
            let (again, length) = wire::decode::<M>(&encoded).expect("we read what we write");
            assert_eq!((length, wire::to_bytes(&again)), (encoded.len(), encoded));
            Some(message)
        }
        (Err(error), Err(streamed)) => {
            assert_eq!(error.to_string(), streamed.to_string());
            None
        }
        _ => panic!("a buffer and a stream disagree about a frame"),
    }
}

fn raft(message: peer::RaftMessage) {
    if let Ok(checked) = raft_message::from_wire(message.clone(), message.from, message.to) {
        assert_eq!(raft_message::to_wire(checked), message);
    }
}

/// Audit records that the other site has shipped.
fn trail(frames: &[u8]) {
    audit::flattened_frames(frames).for_each(drop);
    let _ = audit::first_and_last_location(frames);
    let Ok(records) = audit::decode(frames) else {
        return;
    };
    let encode = |records: &[audit::AuditRecord]| {
        let mut frames = Vec::new();
        for record in records {
            audit::encode(record, &mut frames);
        }
        frames
    };
    let encoded = encode(&records);
    let again = audit::decode(&encoded).expect("we read what we write");
    assert_eq!(encode(&again), encoded);
}

fn audit_frames(lines: &[u8]) -> Vec<u8> {
    let frame = |json: &[u8]| [&length_and_checksum(json), json].concat();
    lines.split(|byte| *byte == b'\n').flat_map(frame).collect()
}

fn length_and_checksum(payload: &[u8]) -> Vec<u8> {
    [payload.len() as u32, wire::checksum(payload)]
        .map(u32::to_be_bytes)
        .concat()
}
