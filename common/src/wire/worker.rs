//! Messages between an agent and its worker processes, over a Unix socket pair.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::agent::EngineOptions;
use super::pixels::PixelChunk;
use super::work::WorkerProgress;
use super::{Extensible, WireMessage};
use crate::chat::{JobEvent, WorkerJob};
use crate::draft::DraftModel;
use crate::health::WorkerLoad;
use crate::id::NumericsId;
use crate::manifest::ModelManifest;
use crate::prefix::PrefixCacheSketch;
use crate::seal::DataKey;

/// The most characters of a reason that are sent, far below the frames' limits.
pub const MAX_FAILURE_REASON_CHARS: usize = 1000;

/// Why jobs fail when their agent stops a worker that has not failed. Controllers recognize this text, also from
/// released agents, so it must not change.
pub const WORKER_STOPPED_REASON: &str = "the worker was stopped";

/// The detail of a worker's report while it loads, unless it names a step of that.
pub const LOADING_STEP: &str = "loading the model";

/// How the detail of a worker's report begins while it calibrates. Controllers recognize this text, so it must not
/// change.
pub const CALIBRATING_STEP: &str = "calibrating";

/// The same while it loads n-gram tables. The worker repeats this step in `Starting` whenever it has advanced.
pub const LOADING_TABLES_STEP: &str = "loading the n-gram tables";

/// From the agent. The first frame is `Load`; the worker exits when the stream ends.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AgentToWorker {
    /// `files`: the paths of the manifest's `files`, in the same order. `text_bundle`: the path of its text bundle
    /// (tokenizer and chat template), if it has one. `cpus`: the CPU that each thread is pinned to, or none to let them
    /// run anywhere. `key`: set if the files are encrypted.
    Load {
        manifest: ModelManifest,
        files: Vec<PathBuf>,
        #[serde(rename = "text")]
        text_bundle: Option<PathBuf>,
        #[serde(rename = "engine")]
        engine_options: EngineOptions,
        cpus: Vec<u32>,
        key: Option<DataKey>,
    },
    /// `id` is the agent's own number for the job.
    Submit {
        id: u64,
        job: WorkerJob,
    },
    Cancel {
        id: u64,
    },
    /// A part of the images of the next job.
    Pixels(PixelChunk),
    /// Comes before `Load`, if its options name a draft model.
    DraftModel(Extensible<DraftModel>),
    /// Comes before `Load`, if its options ask for calibrated rounding.
    CalibrationFile(Extensible<CalibrationFile>),
}
impl WireMessage for AgentToWorker {
    const MESSAGE_TYPE: u16 = 32;
    const MAX_PAYLOAD_BYTES: usize = 8 << 20;
}

/// From the worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum WorkerToAgent {
    /// The model is loaded and warmed up; `numerics` identifies how it computes.
    Ready { numerics: NumericsId },
    /// The model cannot be loaded, and the process exits. The reason has at most [`MAX_FAILURE_REASON_CHARS`]
    /// characters.
    Unloadable { reason: String },
    /// The results of one step for all jobs, and the load after it.
    Step {
        events: Vec<(u64, JobEvent)>,
        load: WorkerLoad,
    },
    /// Which prompt prefixes the KV cache holds, sent when that changes.
    Sketch(PrefixCacheSketch),
    /// A step of starting up has begun.
    Starting { step: String },
    /// A fast path has failed its check, and a slower one replaces it.
    FellBack { reason: String },
    /// Comes before `Ready`.
    Warning(Extensible<ModelQualityWarning>),
    /// Which jobs wait, and which prompts are being read.
    Progress(Extensible<WorkerProgress>),
    /// The calibration has begun or advanced, perhaps within a layer. The next `Starting` ends it.
    Calibrating(Extensible<CalibrationProgress>),
}
impl WireMessage for WorkerToAgent {
    const MESSAGE_TYPE: u16 = 33;
    const MAX_PAYLOAD_BYTES: usize = 4 << 20;
}

/// Where a worker keeps the result of calibrating.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CalibrationFile {
    pub path: PathBuf,
    /// The most that it may write; `None` if the file system reports no size.
    pub spare_bytes: Option<u64>,
}

/// How far a calibration has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CalibrationProgress {
    pub done_layers: u32,
    pub layers: u32,
}

impl CalibrationProgress {
    /// The detail of the worker's report.
    pub fn describe(self) -> String {
        let Self {
            done_layers,
            layers,
        } = self;
        format!("{CALIBRATING_STEP}: {done_layers} of {layers} layers")
    }
}

/// Why a model that can be served may answer worse than it should.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ModelQualityWarning {
    pub reason: String,
}
