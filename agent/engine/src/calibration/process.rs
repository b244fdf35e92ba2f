//! Calibrates in a child process, for a model that is split over processes.
//!
//! The kernels of a process have one pool of threads for life, and that of a rank has only its share of the cores. The
//! child has those of all ranks, and ends before they start. The matrix comes back over the socket, not through a file.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use anyhow::{Context, bail};
use izar_common::chat::TokenId;
use izar_common::wire::WireMessage;
use izar_common::wire::worker::CalibrationProgress;
use izar_kernels::cpu::pool::ThreadPoolConfig;
use izar_kernels::startup::{self, ModelStartupEvent};
use izar_models::Error;
use izar_models::calibration::ImportanceMatrix;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use super::progress;
use crate::child::{self, receive, receive_bytes, send};
use crate::split::ModelLoadSpec;

/// A message between a worker and the process that calibrates for it.
#[derive(Debug, Serialize, Deserialize)]
enum CalibrationProcessMessage {
    Start {
        spec: Box<ModelLoadSpec>,
        passages: Vec<Vec<TokenId>>,
    },
    Progress(CalibrationProgress),
    /// The matrix follows.
    Finished {
        matrix_bytes: usize,
    },
    Failed(String),
}

impl WireMessage for CalibrationProcessMessage {
    const MESSAGE_TYPE: u16 = 35;
    const MAX_PAYLOAD_BYTES: usize = 32 << 20;
}

/// Starts the child, passes its progress on, and returns its result once it has ended.
pub fn calibrate_in_child(
    spec: &ModelLoadSpec,
    passages: Vec<Vec<TokenId>>,
) -> anyhow::Result<ImportanceMatrix> {
    let (mut process, socket) = child::spawn("calibrate", Stdio::null())?;
    let start = CalibrationProcessMessage::Start {
        spec: spec.clone().into(),
        passages,
    };
    let reply = exchange(&socket, &start);
    // An error means that it has ended already.
    let _ = process.kill();
    let status = process.wait()?;
    match reply.with_context(|| format!("its process died ({status})"))? {
        Ok(bytes) => Ok(ImportanceMatrix::from_bytes(&bytes)?),
        Err(reason) => bail!(reason),
    }
}

/// Runs the child.
pub fn run_child(socket: UnixStream) -> anyhow::Result<()> {
    // Nothing reads the socket while it calibrates.
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    let CalibrationProcessMessage::Start { spec, passages } = receive(&socket)? else {
        bail!("the first message does not start a calibration");
    };
    child::start_threads(threads_of_all_ranks(&spec))?;

    let worker = socket.try_clone()?;
    startup::set_listener(move |event| {
        if let ModelStartupEvent::Calibrating(progress) = event {
            // If the worker has ended, so does this process.
            let _ = send(&worker, &CalibrationProcessMessage::Progress(progress));
        }
    });
    match progress::calibrate_and_report(&spec, &passages) {
        Ok(matrix) => {
            let bytes = matrix.to_bytes();
            drop(matrix);
            let matrix_bytes = bytes.len();
            send(
                &socket,
                &CalibrationProcessMessage::Finished { matrix_bytes },
            )?;
            (&socket).write_all(&bytes)?;
        }
        Err(error) => {
            let reason = match error {
                Error::Calibration(reason) => reason,
                other => format!("{:#}", anyhow::Error::new(other)),
            };
            send(&socket, &CalibrationProcessMessage::Failed(reason))?;
        }
    }
    Ok(())
}

/// Returns the bytes of the matrix, or the child's reason for having none. Fails if the child dies.
fn exchange(
    socket: &UnixStream,
    start: &CalibrationProcessMessage,
) -> anyhow::Result<Result<Vec<u8>, String>> {
    send(socket, start)?;
    loop {
        match receive(socket)? {
            CalibrationProcessMessage::Progress(progress) => {
                startup::report(ModelStartupEvent::Calibrating(progress))
            }
            CalibrationProcessMessage::Finished { matrix_bytes } => {
                return Ok(Ok(receive_bytes(socket, matrix_bytes)?));
            }
            CalibrationProcessMessage::Failed(reason) => return Ok(Err(reason)),
            CalibrationProcessMessage::Start { .. } => bail!("only a worker starts a calibration"),
        }
    }
}

fn threads_of_all_ranks(spec: &ModelLoadSpec) -> ThreadPoolConfig {
    let of_one_rank = spec.thread_config(0);
    ThreadPoolConfig {
        count: of_one_rank.count * spec.process_count(),
        cpus: spec.cpus.clone(),
        shares_cpus: of_one_rank.shares_cpus,
    }
}
