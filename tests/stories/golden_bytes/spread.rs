//! The messages with which model files spread in pieces.

use izar_common::wire::Tagged;
use izar_spread::protocol::{Answer, Offer, Peer, Request};

use super::Frames;
use super::samples::{hash, name};

pub(super) fn messages(frames: &mut Frames) {
    let offer = Offer {
        port: 7402,
        files: vec![1, 1 << 60],
    };
    for (variant, message) in [
        ("offer", Request::Offer(Tagged(offer))),
        ("locate", Request::Locate(hash(7))),
        ("list", Request::List(hash(7))),
        ("want", Request::Want(hash(7), vec![0, 70_000])),
        ("take", Request::Take(vec![1, 70_000])),
        ("damaged", Request::Damaged(hash(7))),
    ] {
        frames.check("pieces-request", variant, &message);
    }
    let peer = Peer {
        node: name("a2"),
        address: ([10, 0, 0, 22], 7402).into(),
    };
    for (variant, message) in [
        ("noted", Answer::Noted),
        ("peers", Answer::Peers(vec![Tagged(peer)])),
        ("list", Answer::List([hash(7).0, hash(8).0].concat())),
        ("hashing", Answer::Hashing(300)),
        ("turn", Answer::Turn),
        ("piece", Answer::Piece(70_000)),
        ("not-yet", Answer::NotYet),
        ("missing", Answer::Missing),
        ("failed", Answer::Failed("its copy is damaged".into())),
    ] {
        frames.check("pieces-answer", variant, &message);
    }
}
