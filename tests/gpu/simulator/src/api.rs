//! The C functions of the driver and of NCCL. One lock guards the whole server.
//!
//! Like the real libraries, they trust the caller's pointers and handles.
#![allow(non_snake_case)]

/// Exports functions. Each gets the locked server, and may return a status with `?`.
macro_rules! export {
    ($(fn $name:ident($server:pat $(, $argument:ident: $type:ty)*) $body:block)+) => {$(
        #[unsafe(no_mangle)]
        extern "C" fn $name($($argument: $type),*) -> i32 {
            $crate::api::call(|$server| {
                $body;
                Ok(())
            })
        }
    )+};
}

/// Exports functions that need no server and never fail. CubeCL calls some of them at every launch.
macro_rules! export_plain {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $body:block)+) => {$(
        #[unsafe(no_mangle)]
        extern "C" fn $name($($argument: $type),*) -> i32 {
            $body;
            0
        }
    )+};
}

pub mod clock;
mod devices;
mod graphs;
mod launches;
mod nccl;
mod transfers;

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Condvar, LazyLock, Mutex, MutexGuard};

use crate::accounts;
use crate::server::{Card, Node, Position, Server, Stream, Work};
use crate::settings::SETTINGS;
use graphs::require_no_recording;

const INVALID: i32 = 1;
const NO_MEMORY: i32 = 2;
const NO_BINARY: i32 = 209;
const INVALID_PTX: i32 = 218;
const ILLEGAL_ADDRESS: i32 = 700;
const CAPTURING: i32 = 900;

type Status = Result<(), i32>;
type Locked = MutexGuard<'static, Server>;

/// A place for a result.
type Out<'a, T> = &'a mut std::mem::MaybeUninit<T>;

/// Stream 0, the default stream, belongs to the first card.
static SERVER: LazyLock<Mutex<Server>> = LazyLock::new(|| {
    let cards = SETTINGS.cards.iter().map(|_| Card::default()).collect();
    Mutex::new(Server {
        cards,
        streams: vec![Stream::default()],
        ..Server::default()
    })
});

/// Signals threads that wait for another card.
static CHANGED: Condvar = Condvar::new();
static WAITING: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// The card of this thread's context.
    static CURRENT: Cell<usize> = const { Cell::new(0) };
}

fn call(body: impl FnOnce(Locked) -> Status) -> i32 {
    accounts::timed(|| {
        let status = body(SERVER.lock().expect("a panic ends the process"));
        // It is a system call, which would slow down every launch.
        if WAITING.load(SeqCst) > 0 {
            CHANGED.notify_all();
        }
        status.err().unwrap_or(0)
    })
}

fn require(condition: bool, status: i32) -> Status {
    if condition { Ok(()) } else { Err(status) }
}

/// Adds an object, and returns its handle.
fn create<T>(objects: &mut Vec<T>, object: T) -> usize {
    objects.push(object);
    objects.len() - 1
}

/// Records a call of the current card in the report. A dry run has too many.
fn note(call: std::fmt::Arguments<'_>) {
    if !SETTINGS.is_dry {
        SETTINGS.record("calls", format_args!("{} {call}", CURRENT.get()));
    }
}

/// Charges the current card for memory.
fn take(server: &mut Server, bytes: usize) -> Status {
    let card = CURRENT.get();
    if server.cards[card].account.take(card, bytes) {
        return Ok(());
    }
    note(format_args!("refused {bytes}"));
    Err(NO_MEMORY)
}

fn submit(server: &mut Server, stream: usize, work: Work) -> Status {
    let Stream {
        card, recording, ..
    } = server.streams[stream];
    require(!server.cards[card].has_failed, ILLEGAL_ADDRESS)?;
    match (recording, work) {
        (Some(graph), Work::Launch(launch)) => {
            server.graphs[graph].push((stream, Node::Launch(launch)))
        }
        (Some(graph), Work::Collective(part)) => {
            server.graphs[graph].push((stream, Node::Collective(part)))
        }
        (Some(_), _) => return Err(CAPTURING),
        (None, work) => {
            if let Work::Collective(part) = &work {
                let before = server.end(stream);
                server.groups[part.group].parts[part.rank].push_back((before, part.clone()));
            }
            server.streams[stream].queue.push_back(work);
        }
    }
    Ok(())
}

fn wait(server: Locked, until: Position) -> Result<Locked, i32> {
    require_no_recording(&server)?;
    let card = server.streams[until.stream].card;
    let is_pending = |server: &mut Server| !server.run(until) && !server.cards[card].has_failed;
    let server = wait_while(server, is_pending);
    require(!server.cards[card].has_failed, ILLEGAL_ADDRESS)?;
    Ok(server)
}

fn wait_while(server: Locked, is_pending: impl FnMut(&mut Server) -> bool) -> Locked {
    WAITING.fetch_add(1, SeqCst);
    let server = CHANGED.wait_while(server, is_pending);
    WAITING.fetch_sub(1, SeqCst);
    server.expect("a panic ends the process")
}
