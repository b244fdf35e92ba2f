//! NCCL: groups of cards in one process, and sums of f32.

use std::collections::VecDeque;

use super::{CHANGED, Out, create, note, require, submit};
use crate::server::{Group, Part, Work};

const CUDA_ERROR: i32 = 1;
const INVALID_ARGUMENT: i32 = 4;
const FLOAT32: i32 = 7;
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
    fn ncclGetVersion(_, out: Out<i32>) { out.write(22_705) }
    fn ncclGetUniqueId(mut server, out: Out<Id>) {
        out.write(Id { group: create(&mut server.groups, Group::default()), _rest: [0; 120] })
    }
    fn ncclCommInitRank(mut server, out: Out<usize>, ranks: u32, id: Id, rank: u32) {
        let setting = |name| std::env::var(name).unwrap_or_else(|_| "unset".into());
        note(format_args!("join {} {}", setting("NCCL_SOCKET_IFNAME"), setting("NCCL_P2P_DIRECT_DISABLE")));
        server.groups[id.group].parts.resize(ranks as usize, VecDeque::new());
        server.groups[id.group].joined += 1;
        drop(CHANGED.wait_while(server, |server| server.groups[id.group].joined < ranks as usize));
        out.write(id.group * RANKS + rank as usize)
    }
    fn ncclCommDestroy(_) {}
    fn ncclAllReduce(
        mut server, from: u64, to: u64, numbers: usize, kind: i32, operation: i32, communicator: usize, stream: usize
    ) {
        require(kind == FLOAT32 && operation == SUM, INVALID_ARGUMENT)?;
        note(format_args!("sum {numbers}"));
        let (group, part) = (communicator / RANKS, Part { before: server.end(stream), from, to, numbers });
        submit(&mut server, stream, Work::Sum(group)).map_err(|_| CUDA_ERROR)?;
        server.groups[group].parts[communicator % RANKS].push_back(part)
    }
}
