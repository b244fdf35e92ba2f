//! Messages between an agent and its worker processes, over a Unix socket pair.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::agent::EngineOptions;
use super::pixels::Part;
use super::{Tagged, Wire};
use crate::chat::{Job, JobEvent};
use crate::draft::DraftModel;
use crate::health::Load;
use crate::id::NumericsId;
use crate::manifest::Manifest;
use crate::prefix::Sketch;
use crate::seal::DataKey;

/// The most characters of a reason that are sent, far below the frames' limits.
pub const REASON: usize = 1000;

/// An agent sets this environment variable if it understands `Starting` and `FellBack`. After an
/// upgrade, an older agent can start a newer worker.
pub const REPORTS: &str = "IZAR_WORKER_REPORTS";

/// The same for `Warning`.
pub const WARNINGS: &str = "IZAR_WORKER_WARNINGS";

/// From the agent. The first frame is `Load`; the worker exits when the stream ends.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ToWorker {
    /// `files`: the paths of the manifest's `files`, in the same order. `text`: the path of its
    /// text bundle, if it has one. `cpus`: the CPU that each thread is pinned to, or none to let
    /// them run anywhere. `key`: set if the files are encrypted.
    Load {
        manifest: Manifest,
        files: Vec<PathBuf>,
        text: Option<PathBuf>,
        engine: EngineOptions,
        cpus: Vec<u32>,
        key: Option<DataKey>,
    },
    /// `id` is the agent's own number for the job.
    Submit {
        id: u64,
        job: Job,
    },
    Cancel {
        id: u64,
    },
    /// A part of the images of the next job.
    Pixels(Part),
    /// Comes before `Load`, if its options name a draft model.
    DraftModel(Tagged<DraftModel>),
}
impl Wire for ToWorker {
    const TYPE: u16 = 32;
    const LIMIT: usize = 8 << 20;
}

/// From the worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FromWorker {
    /// The model is loaded and warmed up; `numerics` identifies how it computes.
    Ready { numerics: NumericsId },
    /// The model cannot be loaded, and the process exits. The reason has at most [`REASON`]
    /// characters.
    Unloadable { reason: String },
    /// The results of one step for all jobs, and the load after it.
    Step {
        events: Vec<(u64, JobEvent)>,
        load: Load,
    },
    /// Which prompt prefixes the cache holds, sent when that changes.
    Sketch(Sketch),
    /// A step of starting up on a card has begun. See [`REPORTS`].
    Starting { step: String },
    /// A fast path has failed its check, and a slower one replaces it. See [`REPORTS`].
    FellBack { reason: String },
    /// Comes before `Ready`. See [`WARNINGS`].
    Warning(Tagged<Warning>),
}
impl Wire for FromWorker {
    const TYPE: u16 = 33;
    const LIMIT: usize = 4 << 20;
}

/// Why a model that can be served may answer worse than it should.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Warning {
    pub reason: String,
}
