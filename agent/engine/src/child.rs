//! The processes that a worker starts: how they begin, and what both ends send over their socket.
//!
//! Both ends are the same program, so the messages can change freely. They are length-prefixed, so that a reader never
//! consumes all-reduce bytes on the same socket.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use anyhow::Context;
use izar_common::wire::{self, WireMessage};
use izar_kernels::cpu::pool::{self, ThreadPoolConfig};

/// Starts this program with a subcommand. Returns the process, and the other end of its standard input.
pub fn spawn(subcommand: &str, stdout: Stdio) -> anyhow::Result<(Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    // This path is the running program even after an upgrade has replaced its file.
    let child = Command::new("/proc/self/exe")
        .arg0("izar-agent")
        .arg(subcommand)
        .stdin(OwnedFd::from(theirs))
        .stdout(stdout)
        .spawn();
    Ok((child.context("start a process")?, ours))
}

/// Starts the thread pools of a child process. The calling thread belongs to them.
pub fn start_threads(threads: ThreadPoolConfig) -> anyhow::Result<()> {
    pool::start(&threads);
    threads.bind(0);
    let pool = rayon::ThreadPoolBuilder::new()
        .num_threads(threads.count)
        .use_current_thread();
    pool.start_handler(move |index| threads.bind(index))
        .build_global()?;
    Ok(())
}

pub fn send(mut socket: &UnixStream, message: &impl WireMessage) -> io::Result<()> {
    let frame = wire::to_bytes(message);
    socket.write_all(&[&frame.len().to_ne_bytes(), &frame[..]].concat())
}

pub fn receive<M: WireMessage>(mut socket: &UnixStream) -> anyhow::Result<M> {
    let mut length = [0; size_of::<usize>()];
    socket.read_exact(&mut length)?;
    let frame = receive_bytes(
        socket,
        usize::from_ne_bytes(length).min(M::MAX_PAYLOAD_BYTES),
    )?;
    Ok(wire::decode(&frame)?.0)
}

/// Reads data that is too large for a message. The message before it has announced its length.
pub fn receive_bytes(mut socket: &UnixStream, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    socket.read_exact(&mut bytes)?;
    Ok(bytes)
}
