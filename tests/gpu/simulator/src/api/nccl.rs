//! NCCL: groups of cards in one process, which gather and exchange bytes.

use std::cell::RefCell;
use std::collections::VecDeque;

use super::{CURRENT, Out, Status, create, note, require, submit, take, wait_while};
use crate::accounts::{communicator_bytes, recorded_call_bytes};
use crate::server::{Group, Message, Part, Server, Work};

const CUDA_ERROR: i32 = 1;
const INVALID_ARGUMENT: i32 = 4;
const INVALID_USAGE: i32 = 5;
const UINT8: i32 = 1;

/// A communicator is its group times this, plus its rank.
const RANKS: usize = 256;

/// `ncclUniqueId`.
#[repr(C)]
struct Id {
    group: usize,
    _rest: [u8; 120],
}

thread_local! {
    /// The calls since `ncclGroupStart`, which form one part, and their stream.
    static GROUPED: RefCell<Option<(Part, usize)>> = const { RefCell::new(None) };
}

export! {
    fn ncclGetVersion(_, out: Out<i32>) { out.write(22_105) }
    fn ncclGetUniqueId(mut server, out: Out<Id>) {
        out.write(Id { group: create(&mut server.groups, Group::default()), _rest: [0; 120] })
    }
    fn ncclCommInitRank(mut server, out: Out<usize>, ranks: u32, id: Id, rank: u32) {
        let setting = |name| std::env::var(name).unwrap_or_else(|_| "unset".into());
        note(format_args!("join {} {}", setting("NCCL_SOCKET_IFNAME"), setting("NCCL_P2P_DIRECT_DISABLE")));
        take(&mut server, communicator_bytes(ranks)).map_err(|_| CUDA_ERROR)?;
        server.groups[id.group].parts.resize(ranks as usize, VecDeque::new());
        server.groups[id.group].joined += 1;
        drop(wait_while(server, |server| server.groups[id.group].joined < ranks as usize));
        out.write(id.group * RANKS + rank as usize)
    }
    fn ncclCommDestroy(_) {}
    fn ncclAllGather(mut server, from: u64, to: u64, bytes: usize, kind: i32, communicator: usize, stream: usize) {
        require(kind == UINT8, INVALID_ARGUMENT)?;
        let (group, rank) = (communicator / RANKS, communicator % RANKS);
        let peers = 0..server.groups[group].joined;
        let sends = peers.clone().map(|peer| Message { peer, address: from, bytes }).collect();
        let receives = peers.map(|peer| Message { peer, address: to + (peer * bytes) as u64, bytes }).collect();
        note(format_args!("gather {bytes}"));
        start(&mut server, Part { group, rank, sends, receives, is_replayed: false }, stream)?
    }
    fn ncclGroupStart(_) { GROUPED.set(Some(Default::default())) }
    fn ncclSend(server, address: u64, bytes: usize, kind: i32, peer: u32, communicator: usize, stream: usize) {
        let message = Message { peer: peer as usize, address, bytes };
        add_to_group(&server, message, kind, communicator, stream, |part| &mut part.sends)?
    }
    fn ncclRecv(server, address: u64, bytes: usize, kind: i32, peer: u32, communicator: usize, stream: usize) {
        let message = Message { peer: peer as usize, address, bytes };
        add_to_group(&server, message, kind, communicator, stream, |part| &mut part.receives)?
    }
    fn ncclGroupEnd(mut server) {
        let (part, stream) = GROUPED.take().ok_or(INVALID_USAGE)?;
        note(format_args!("exchange {} {}", part.sends.len(), part.receives.len()));
        start(&mut server, part, stream)?
    }
}

fn add_to_group(
    server: &Server,
    message: Message,
    kind: i32,
    communicator: usize,
    stream: usize,
    list: fn(&mut Part) -> &mut Vec<Message>,
) -> Status {
    let (group, rank) = (communicator / RANKS, communicator % RANKS);
    let is_valid = kind == UINT8 && message.peer < server.groups[group].joined;
    require(is_valid, INVALID_ARGUMENT)?;
    GROUPED.with_borrow_mut(|grouped| {
        let (part, own_stream) = grouped.as_mut().ok_or(INVALID_USAGE)?;
        (part.group, part.rank, *own_stream) = (group, rank, stream);
        list(part).push(message);
        Ok(())
    })
}

fn start(server: &mut Server, part: Part, stream: usize) -> Status {
    if server.streams[stream].recording.is_some() {
        take(server, recorded_call_bytes()).map_err(|_| CUDA_ERROR)?;
    }
    server.totals.collectives += u64::from(CURRENT.get() == 0);
    submit(server, stream, Work::Collective(part)).map_err(|_| CUDA_ERROR)
}
