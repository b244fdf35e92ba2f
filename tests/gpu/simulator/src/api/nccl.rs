//! NCCL: groups of cards in one process, sums of f32 and bf16, and transfers within pairs, with which 0.2.0 gathers.

use std::collections::VecDeque;

use super::{CURRENT, Out, Status, create, note, require, submit, take, wait_while};
use crate::accounts::{COMMUNICATOR_BYTES, recorded_call_bytes};
use crate::server::{Group, Part, Server, Work};

const CUDA_ERROR: i32 = 1;
const INVALID_ARGUMENT: i32 = 4;
const FLOAT32: i32 = 7;
const BFLOAT16: i32 = 9;
const SUM: i32 = 0;

/// A communicator is its group times this, plus its rank.
const RANKS: usize = 256;

/// `ncclUniqueId`.
#[repr(C)]
struct Id {
    group: usize,
    _rest: [u8; 120],
}

export! {
    fn ncclGetVersion(_, out: Out<i32>) { out.write(22_105) }
    fn ncclGetUniqueId(mut server, out: Out<Id>) {
        out.write(Id { group: create(&mut server.groups, Group::default()), _rest: [0; 120] })
    }
    fn ncclCommInitRank(mut server, out: Out<usize>, ranks: u32, id: Id, rank: u32) {
        let setting = |name| std::env::var(name).unwrap_or_else(|_| "unset".into());
        note(format_args!("join {} {}", setting("NCCL_SOCKET_IFNAME"), setting("NCCL_P2P_DIRECT_DISABLE")));
        take(&mut server, COMMUNICATOR_BYTES).map_err(|_| CUDA_ERROR)?;
        server.groups[id.group].parts.resize(ranks as usize, VecDeque::new());
        server.groups[id.group].joined += 1;
        drop(wait_while(server, |server| server.groups[id.group].joined < ranks as usize));
        out.write(id.group * RANKS + rank as usize)
    }
    fn ncclCommDestroy(_) {}
    fn ncclAllReduce(
        mut server, from: u64, to: u64, numbers: usize, kind: i32, operation: i32, communicator: usize, stream: usize
    ) {
        require(operation == SUM, INVALID_ARGUMENT)?;
        note(format_args!("sum {numbers} {}", if kind == BFLOAT16 { "bf16" } else { "f32" }));
        start(&mut server, [Some(from), Some(to)], numbers, kind, communicator, stream)?
    }
    fn ncclSend(mut server, from: u64, numbers: usize, kind: i32, peer: u32, communicator: usize, stream: usize) {
        require_pair(&server, communicator, peer)?;
        note(format_args!("send {numbers}"));
        start(&mut server, [Some(from), None], numbers, kind, communicator, stream)?
    }
    fn ncclRecv(mut server, to: u64, numbers: usize, kind: i32, peer: u32, communicator: usize, stream: usize) {
        require_pair(&server, communicator, peer)?;
        note(format_args!("receive {numbers}"));
        start(&mut server, [None, Some(to)], numbers, kind, communicator, stream)?
    }
}

fn start(
    server: &mut Server,
    [from, to]: [Option<u64>; 2],
    numbers: usize,
    kind: i32,
    communicator: usize,
    stream: usize,
) -> Status {
    require(kind == FLOAT32 || kind == BFLOAT16, INVALID_ARGUMENT)?;
    let part = Part {
        group: communicator / RANKS,
        rank: communicator % RANKS,
        from,
        to,
        numbers,
        is_bf16: kind == BFLOAT16,
        is_replayed: false,
    };
    if server.streams[stream].recording.is_some() {
        take(server, recorded_call_bytes()).map_err(|_| CUDA_ERROR)?;
    }
    server.totals.sums += u64::from(CURRENT.get() == 0);
    submit(server, stream, Work::Sum(part)).map_err(|_| CUDA_ERROR)
}

fn require_pair(server: &Server, communicator: usize, peer: u32) -> Status {
    let is_pair = server.groups[communicator / RANKS].joined == 2;
    require(
        is_pair && communicator % RANKS + peer as usize == 1,
        INVALID_ARGUMENT,
    )
}
