//! The messages with which model files spread in pieces.

use izar_common::wire::Extensible;
use izar_spread::protocol::{AgentSharedFiles, PieceRequest, PieceResponse, SwarmPeer};

use super::Frames;
use super::samples::{hash, name};

pub(super) fn messages(frames: &mut Frames) {
    let offer = AgentSharedFiles {
        port: 7402,
        files: vec![1, 1 << 60],
    };
    for (variant, message) in [
        ("offer", PieceRequest::Offer(Extensible(offer))),
        ("locate", PieceRequest::Locate(hash(7))),
        ("list", PieceRequest::List(hash(7))),
        ("want", PieceRequest::Want(hash(7), vec![0, 70_000])),
        ("take", PieceRequest::Take(vec![1, 70_000])),
        ("damaged", PieceRequest::Damaged(hash(7))),
    ] {
        frames.check("pieces-request", variant, &message);
    }
    let peer = SwarmPeer {
        node: name("a2"),
        address: ([10, 0, 0, 22], 7402).into(),
    };
    for (variant, message) in [
        ("noted", PieceResponse::Noted),
        ("peers", PieceResponse::Peers(vec![Extensible(peer)])),
        ("list", PieceResponse::List([hash(7).0, hash(8).0].concat())),
        ("hashing", PieceResponse::Hashing(300)),
        ("turn", PieceResponse::Turn),
        ("piece", PieceResponse::Piece(70_000)),
        ("not-yet", PieceResponse::NotYet),
        ("missing", PieceResponse::Missing),
        (
            "failed",
            PieceResponse::Failed("its copy is damaged".into()),
        ),
    ] {
        frames.check("pieces-answer", variant, &message);
    }
}
