//! Messages between controllers and agents, and between an agent and its workers.

use std::path::PathBuf;

use izar_common::chat::{
    EmbeddingInputs, FinishReason, JobEvent, JobTask, OutputGrammar, SamplingOptions,
    TokenLogprobs, WorkerJob,
};
use izar_common::draft::{DraftMethod, DraftModel, DraftTokenCounts};
use izar_common::health::gpu::{
    GpuRepairAction, GpuRepairOrder, GpuRepairOutcome, GpuRepairReport, GpuState, GpuStatus,
    RequiredGpuRepair, ServerGpuHealth, UnhealthyGpuPolicy,
};
use izar_common::health::{
    AgentReport, AssignmentGeneration, MachineStatus, WorkerLoad, WorkerReport, WorkerState,
};
use izar_common::id::{ItemId, TurnId};
use izar_common::id::{NumericsId, WorkerId};
use izar_common::image::{ImageSize, PreprocessedImage};
use izar_common::manifest::ModelFormat;
use izar_common::seal::DataKey;
use izar_common::tune::{
    FineTuningWorkerRequest, FineTuningWorkerResponse, LossEvaluationBatch, TrainingExample,
    TrainingMemoryFit, TrainingMemoryQuery, TrainingStepRequest, TuningUploadKind,
};
use izar_common::wire::Extensible;
use izar_common::wire::agent::{
    ActivationPrecision, AgentAssignment, AgentIncidents, AgentToController, ComputeDevice,
    ControllerToAgent, CudaDeviceDescription, CudaInventory, EngineOptions,
    FetchSealedRequestResponse, KernelBackend, KernelFallbacks, KvCacheDtype, ModelDiskUsage,
    ModelKeyRequest, ModelKeyResponse, PruneModelFiles, ResumeJobRequest, ResumeJobResponse,
    SealedRequestLookup, SubmitJob, ThreadAllotmentsByWorker, WeightQuantization, WorkerSpec,
    WorkerThreadAllotment, WorkersUsedSinceReport,
};
use izar_common::wire::computed_tokens::{
    self, ComputedTokensRequest, ComputedTokensResponse, TurnGeneratedTokenCounts,
};
use izar_common::wire::external::{
    self, ExternalEngineOffer, ExternalEngineOffers, ExternalEngineSpec, MultiNodeGroup,
};
use izar_common::wire::loading::{AgentLoadingReport, LoadingStatus};
use izar_common::wire::logs::{
    AgentSupportBundle, SupportBundleOptions, SupportBundleRequest, SupportBundleResponse,
    WorkerLogLines, WorkerLogQuery, WorkerLogRequest, WorkerLogResponse,
};
use izar_common::wire::pixels::{MissingImages, PixelChunk};
use izar_common::wire::work::{
    AgentWorkReport, ExpectedCacheHit, JobProgress, JobStage, PendingPrefill, WorkerProgress,
    WorkerWork,
};
use izar_common::wire::worker::{
    AgentToWorker, CalibrationFile, CalibrationProgress, ModelQualityWarning, WorkerToAgent,
};

use super::Frames;
use super::samples::{engine, hash, hold, job, manifest, name, revocation, sketch, usage};

pub fn agent(frames: &mut Frames) {
    let state = |state: WorkerState| match state {
        WorkerState::Fetching => "fetching",
        WorkerState::Loading => "loading",
        WorkerState::Ready => "ready",
        WorkerState::Backoff => "backoff",
        WorkerState::Fenced => "fenced",
    };
    let worker = |state: WorkerState| WorkerReport {
        worker: name::<WorkerId>("echo.0"),
        deployment: name("echo"),
        revision: hash(5),
        state,
        pid: (state == WorkerState::Ready).then_some(70_000),
        load: WorkerLoad {
            running: 3,
            waiting: 300,
            blocks_used: 1000,
            blocks: 70_000,
        },
        max_batch: 32,
        restarts: 1,
        numerics: (state == WorkerState::Ready).then_some(NumericsId(17)),
        detail: "why not, ä".into(),
        share: 50,
    };
    let generation = AssignmentGeneration {
        life_number: 2,
        applied: 1 << 40,
    };
    for s in [
        WorkerState::Fetching,
        WorkerState::Loading,
        WorkerState::Ready,
        WorkerState::Backoff,
        WorkerState::Fenced,
    ] {
        let version = "0.1.0".to_owned();
        let report = AgentReport {
            generation,
            pid: 9,
            version,
            cores: 128,
            memory_bytes: 1 << 37,
            gpus: 8,
            labels: [("rack".to_owned(), "r7".to_owned())].into(),
            workers: vec![worker(s)],
            health: health(),
        };
        let up = AgentToController::Report(Box::new(report));
        frames.check("up", &format!("report-{}", state(s)), &up);
    }
    let measured_work = WorkerWork {
        prefills: Some(vec![PendingPrefill {
            turn: TurnId(1 << 100),
            tokens: 60_000,
        }]),
        prefill_tokens_per_s: Some(2_200),
        mean_answer_ms: Some(1_800_000),
        ..WorkerWork::default()
    };
    let workers = [(name("echo.1"), Extensible(measured_work))].into();
    let message = AgentToController::Work(Extensible(AgentWorkReport { workers }));
    frames.check("up", "work-measured", &message);
    let cache_hit = ExpectedCacheHit { tokens: 100_000 };
    frames.check("cache-hit", "plain", &cache_hit);
    let up = |message: &AgentToController| match message {
        AgentToController::Report(_) => "report",
        AgentToController::Sketch { .. } => "sketch",
        AgentToController::Machine(_) => "machine",
        AgentToController::FellBack(_) => "fell-back",
        AgentToController::Cards(_) => "cards",
        AgentToController::Used(_) => "used",
        AgentToController::Engines(_) => "engines",
        AgentToController::Troubles(_) => "troubles",
        AgentToController::ModelDisk(_) => "model-disk",
        AgentToController::Faults(_) => "faults",
        AgentToController::Threads(_) => "threads",
        AgentToController::Work(_) => "work",
        AgentToController::Loading(_) => "loading",
    };
    let machine = MachineStatus {
        certificate_expires: 1_800_000_000,
        disk_free_bytes: 1 << 38,
        disk_bytes: 1 << 40,
    };
    for message in [
        AgentToController::Sketch {
            worker: name("echo.1"),
            sketch: sketch(),
        },
        AgentToController::Machine(machine),
        AgentToController::ModelDisk(Extensible(ModelDiskUsage {
            spare_bytes: Some(1 << 38),
            files: [(300, 1 << 32)].into(),
        })),
        AgentToController::Troubles(Extensible(AgentIncidents {
            panics: vec!["the task scrub panicked".into()],
            damage: vec!["a file is damaged".into()],
        })),
        AgentToController::Engines(Extensible(ExternalEngineOffers {
            engines: [(
                "fork".into(),
                Extensible(ExternalEngineOffer {
                    kind: external::ExternalEngineKind::LlamaCpp,
                    attached: false,
                    options: ["mlock".into()].into(),
                    address: Some([10, 0, 0, 1].into()),
                    port: 29_500,
                }),
            )]
            .into(),
        })),
        AgentToController::Cards(Extensible(CudaInventory {
            has_driver: true,
            cards: vec![
                Ok(CudaDeviceDescription {
                    name: "A100".into(),
                    memory_bytes: 80 << 30,
                }),
                Err("too old".into()),
            ],
            split_problem: Some("no NCCL".into()),
        })),
        AgentToController::Threads(Extensible(ThreadAllotmentsByWorker {
            workers: [(
                name("echo.1"),
                WorkerThreadAllotment {
                    count: 16,
                    shared: true,
                },
            )]
            .into(),
        })),
        AgentToController::Work(Extensible(AgentWorkReport {
            workers: [(
                name("echo.1"),
                Extensible(WorkerWork {
                    requests: 3,
                    structured_requests: 2,
                    read_tokens: 1 << 33,
                    written_tokens: 300,
                    unread_tokens: 100_000,
                    reading_tokens: 60_000,
                    baseline_probe_us: Some(250_000),
                    ..WorkerWork::default()
                }),
            )]
            .into(),
        })),
        AgentToController::Loading(Extensible(AgentLoadingReport {
            workers: [(
                name("echo.1"),
                Extensible(LoadingStatus {
                    loading_ms: 2_700_000,
                    stalled_ms: 600_000,
                    last_load_ms: Some(900_000),
                }),
            )]
            .into(),
        })),
        AgentToController::Used(Extensible(WorkersUsedSinceReport {
            workers: vec![name("echo.1")],
        })),
        AgentToController::FellBack(Extensible(KernelFallbacks {
            worker: name("echo.1"),
            reasons: vec!["tensor cores are off".into()],
        })),
    ] {
        frames.check("up", up(&message), &message);
    }
    let kinds = [
        ModelFormat::Echo {
            first_token_us: 5000,
            next_token_us: 1,
        },
        ModelFormat::Gguf,
        ModelFormat::Safetensors,
    ];
    let workers = kinds.map(|kind| WorkerSpec {
        worker: name("echo.1"),
        deployment: name("echo"),
        revision: hash(6),
        manifest: manifest(kind),
        engine: engine(),
    });
    let mut member = workers[2].clone();
    member.engine.kernels = izar_common::wire::agent::KernelBackend::Auto;
    member.engine.external = Some(Box::new(ExternalEngineSpec {
        name: "fork".into(),
        kind: external::ExternalEngineKind::Vllm,
        attached: false,
        options: [("dtype".into(), "half".into())].into(),
        nodes: 2,
        group: Some(Extensible(MultiNodeGroup {
            head: ([10, 0, 0, 1], 29_500).into(),
            members: vec![(name("a2"), Some(4))],
            rank: 1,
        })),
    }));
    let assignment = AgentAssignment {
        generation,
        workers: vec![member],
        holds: Vec::new(),
        order: None,
        files: Vec::new(),
    };
    frames.check(
        "down",
        "assignment-external",
        &ControllerToAgent::Assignment(assignment),
    );
    let model = |manifest| DraftMethod::Model {
        revision: hash(7),
        manifest,
    };
    let drafts = [
        DraftMethod::Ngram,
        DraftMethod::Mtp,
        model(None),
        model(Some(manifest(ModelFormat::Gguf).into())),
    ];
    let drafting = drafts.map(|draft| {
        let mut worker = workers[2].clone();
        worker.engine.draft = Some(draft);
        worker
    });
    let assignment = AgentAssignment {
        generation,
        workers: drafting.into(),
        holds: Vec::new(),
        order: None,
        files: Vec::new(),
    };
    frames.check(
        "down",
        "assignment-drafts",
        &ControllerToAgent::Assignment(assignment),
    );
    let down = |down: &ControllerToAgent| match down {
        ControllerToAgent::Assignment(_) => "assignment",
        ControllerToAgent::Tripwire(_) => "tripwire",
        ControllerToAgent::Revoked(_) => "revoked",
        ControllerToAgent::Controllers(_) => "controllers",
        ControllerToAgent::Prune(_) => "prune",
    };
    let assignment = ControllerToAgent::Assignment(AgentAssignment {
        generation,
        workers: workers.into(),
        holds: vec![hold()],
        order: Some(GpuRepairOrder {
            id: 300,
            action: GpuRepairAction::Restart,
            gpus: vec![hold().gpu],
            begin_by_ms: 1 << 40,
        }),
        files: vec![300, 1 << 60],
    });
    let tripwire = ControllerToAgent::Tripwire(std::array::from_fn(|i| i as u8));
    let controllers = ControllerToAgent::Controllers(super::members::published());
    for message in [
        assignment,
        tripwire,
        controllers,
        ControllerToAgent::Revoked(vec![revocation()]),
        ControllerToAgent::Prune(Extensible(PruneModelFiles { keep: [300].into() })),
    ] {
        frames.check("down", down(&message), &message);
    }
    frames.check(
        "key-request",
        "plain",
        &ModelKeyRequest { revision: hash(9) },
    );
    frames.check("key-reply", "key", &ModelKeyResponse(Ok(DataKey([7; 32]))));
    frames.check(
        "key-reply",
        "refused",
        &ModelKeyResponse(Err("no KMS".into())),
    );
    frames.check(
        "resume",
        "plain",
        &ResumeJobRequest {
            turn: job().turn,
            choice: 7,
        },
    );
    let resumed = |resumed: &ResumeJobResponse| match resumed {
        ResumeJobResponse::Found { .. } => "found",
        ResumeJobResponse::Missing => "missing",
    };
    let found = ResumeJobResponse::Found {
        worker: name("echo.1"),
        numerics: Some(NumericsId(7)),
    };
    for message in [found, ResumeJobResponse::Missing] {
        frames.check("resumed", resumed(&message), &message);
    }
    let worker = name("echo.1");
    frames.check(
        "log-request",
        "plain",
        &WorkerLogRequest(Extensible(WorkerLogQuery { worker })),
    );
    frames.check(
        "log-lines",
        "plain",
        &WorkerLogResponse(vec!["ready".into()]),
    );
    let request = SupportBundleRequest(Extensible(SupportBundleOptions {
        with_engine_output: false,
    }));
    frames.check("support-request", "plain", &request);
    let reply = SupportBundleResponse(Extensible(AgentSupportBundle {
        workers: vec![WorkerLogLines {
            worker: name("echo.1"),
            lines: vec!["ready".into()],
        }],
        more_workers: 1,
        kernel_report: Ok("passed".into()),
    }));
    frames.check("support-reply", "plain", &reply);
    let turns = vec![job().turn];
    let reply = ComputedTokensResponse(Extensible(TurnGeneratedTokenCounts {
        remembers_ms: 90_000,
        active: turns.clone(),
        ended: vec![(job().turn, 1, 300)],
    }));
    frames.check("computed-reply", "plain", &reply);
    let request =
        ComputedTokensRequest(Extensible(computed_tokens::GeneratedTokensQuery { turns }));
    frames.check("computed-request", "plain", &request);
    frames.check("recall", "plain", &SealedRequestLookup { turn: job().turn });
    for (variant, sealed_request) in [("found", Some(b"sealed".to_vec())), ("missing", None)] {
        frames.check(
            "recalled",
            variant,
            &FetchSealedRequestResponse { sealed_request },
        );
    }
    frames.check(
        "submit",
        "plain",
        &SubmitJob {
            worker: name("echo.1"),
            job: job(),
        },
    );
    let variant = |grammar: &OutputGrammar| match grammar {
        OutputGrammar::JsonObject => "json-object",
        OutputGrammar::JsonSchema(_) => "json-schema",
        OutputGrammar::Regex(_) => "regex",
        OutputGrammar::Choice(_) => "choice",
        OutputGrammar::Lark(_) => "lark",
    };
    for grammar in [
        OutputGrammar::JsonObject,
        OutputGrammar::JsonSchema("{}".into()),
        OutputGrammar::Regex("ä+".into()),
        OutputGrammar::Choice(vec!["ja".into(), "nö".into()]),
        OutputGrammar::Lark("start: \"ä\"".into()),
    ] {
        let variant = variant(&grammar);
        let mut job = job();
        job.sampling.grammar = Some(grammar);
        frames.check(
            "submit",
            variant,
            &SubmitJob {
                worker: name("echo.1"),
                job,
            },
        );
    }
    let plain = WorkerJob {
        sampling: SamplingOptions::default(),
        numerics: None,
        sealed_request: Vec::new(),
        ..job()
    };
    frames.check(
        "submit",
        "default",
        &SubmitJob {
            worker: name("echo.1"),
            job: plain,
        },
    );
    let task = JobTask::Embed(EmbeddingInputs {
        lengths: vec![2, 300],
        delivered: 1,
    });
    let run = ItemId(TurnId(9));
    let content = TuningUploadKind::Checkpoint;
    let examples = vec![TrainingExample {
        tokens: vec![1, 300],
        prompt: 1,
    }];
    let demand = TrainingMemoryQuery {
        rank: 8,
        tokens: 300,
        has_begun: false,
    };
    let evaluation = LossEvaluationBatch {
        run: Some(run),
        examples: examples.clone(),
    };
    let step = TrainingStepRequest {
        run,
        number: 2,
        rank: 8,
        learning_rate: 0.25,
        examples,
    };
    let put = FineTuningWorkerRequest::Put {
        name: run,
        content,
        offset: 1,
        total: 3,
        bytes: vec![1, 255],
    };
    let size = ImageSize {
        width: 300,
        height: 1,
    };
    let image = PreprocessedImage::new(vec![size], 64, Default::default());
    frames.check("images", "lacking", &MissingImages(vec![0, 300]));
    frames.check("images", "part", &PixelChunk(vec![1, 255]));
    for (kind, task) in [
        ("embed", task),
        ("adapted", JobTask::Adapted(run)),
        ("transcribe", JobTask::Transcribe(vec![1, 255])),
        ("put", JobTask::Tune(put)),
        (
            "get",
            JobTask::Tune(FineTuningWorkerRequest::Get { run, offset: 300 }),
        ),
        ("train", JobTask::Tune(FineTuningWorkerRequest::Train(step))),
        (
            "check",
            JobTask::Tune(FineTuningWorkerRequest::Check(Extensible(demand))),
        ),
        (
            "evaluate",
            JobTask::Tune(FineTuningWorkerRequest::Evaluate(Extensible(evaluation))),
        ),
        ("illustrated", JobTask::answer(Some(run), vec![image])),
    ] {
        let worker = name("echo.1");
        let job = WorkerJob { task, ..job() };
        frames.check("submit", kind, &SubmitJob { worker, job });
    }
    options(frames);
    int4_experts(frames);
    calibrated(frames);
}

/// One GPU in every state, with every repair.
fn health() -> ServerGpuHealth {
    let repairs = [
        RequiredGpuRepair::None,
        RequiredGpuRepair::Reset,
        RequiredGpuRepair::Restart,
        RequiredGpuRepair::Replace,
    ];
    let gpu = |(index, state): (u32, GpuState)| GpuStatus {
        id: name(&format!("gpu-{index}")),
        index,
        cuda: (index > 0).then_some(index as u16),
        name: "H100".into(),
        bus: "00000000:3b:00.0".into(),
        nvlink: vec![index ^ 1],
        state,
        reason: "why, ä".into(),
        repair: repairs[index as usize % repairs.len()],
        standing: index % 2 == 1,
        since_ms: 1 << 40,
        temperature_c: Some(91),
        memory_used_bytes: Some(1 << 35),
        memory_bytes: Some(1 << 36),
        utilization_percent: Some(50),
        power_mw: Some(300_000),
        corrected_errors: Some(7),
        uncorrected_errors: None,
        pcie_replays: Some(300),
        recovery_action: Some(1),
        last_xid: Some(95),
        xids: 2,
        fell_ms: Some(1 << 41),
    };
    ServerGpuHealth {
        mode: UnhealthyGpuPolicy::Advise,
        fault: "2 GPUs of 4".into(),
        boot: "b7".into(),
        driver: "570.1".into(),
        gpus: (0..).zip(GpuState::ALL).map(gpu).collect(),
        last_repair: Some(GpuRepairReport {
            id: 300,
            outcome: GpuRepairOutcome::Unknown,
            reason: "begun, ä".into(),
        }),
    }
}

fn int4_experts(frames: &mut Frames) {
    let engine = EngineOptions {
        quant: WeightQuantization::Int4Experts,
        ..engine()
    };
    let message = assignment_of(vec![worker_with(engine)]);
    frames.check("down", "int4-experts", &message);
}

fn calibrated(frames: &mut Frames) {
    let engine = EngineOptions {
        quant: WeightQuantization::Int4Experts,
        draft: Some(DraftMethod::Ngram),
        is_calibrated: true,
        ..engine()
    };
    let message = assignment_of(vec![worker_with(engine)]);
    frames.check("down", "calibrated", &message);

    let engine = EngineOptions {
        is_calibrated: true,
        limits_rounding_loss: true,
        ..super::samples::engine()
    };
    let message = assignment_of(vec![worker_with(engine)]);
    frames.check("down", "loss-limited", &message);
}

fn worker_with(engine: EngineOptions) -> WorkerSpec {
    WorkerSpec {
        worker: name("echo.1"),
        deployment: name("echo"),
        revision: hash(6),
        manifest: manifest(ModelFormat::Gguf),
        engine,
    }
}

fn assignment_of(workers: Vec<WorkerSpec>) -> ControllerToAgent {
    let generation = AssignmentGeneration {
        life_number: 1,
        applied: 1,
    };
    ControllerToAgent::Assignment(AgentAssignment {
        generation,
        workers,
        holds: Vec::new(),
        order: None,
        files: Vec::new(),
    })
}

/// Every word of every option, in one assignment.
fn options(frames: &mut Frames) {
    let quants = [
        WeightQuantization::F32,
        WeightQuantization::F16,
        WeightQuantization::Int8,
        WeightQuantization::Int4,
    ];
    let kernels = [
        KernelBackend::Auto,
        KernelBackend::Reference,
        KernelBackend::Portable,
        KernelBackend::Avx2,
        KernelBackend::Avx512,
    ];
    let caches = [KvCacheDtype::F16, KvCacheDtype::F32];
    let quants = quants.map(|quant| worker_with(EngineOptions { quant, ..engine() }));
    let kernels = kernels.map(|kernels| {
        worker_with(EngineOptions {
            kernels,
            ..engine()
        })
    });
    let caches = caches.map(|cache| worker_with(EngineOptions { cache, ..engine() }));
    let devices = [ComputeDevice::Cpu, ComputeDevice::Cuda(1)]
        .map(|device| worker_with(EngineOptions { device, ..engine() }));
    let activations = [
        ActivationPrecision::Auto,
        ActivationPrecision::Int8,
        ActivationPrecision::Int16,
    ];
    let activations = activations.map(|activations| {
        worker_with(EngineOptions {
            activations,
            ..engine()
        })
    });
    let workers = quants
        .into_iter()
        .chain(kernels)
        .chain(caches)
        .chain(devices)
        .chain(activations)
        .collect();
    frames.check("down", "options", &assignment_of(workers));
}

pub fn worker(frames: &mut Frames) {
    let to = |message: &AgentToWorker| match message {
        AgentToWorker::Load { .. } => "load",
        AgentToWorker::Submit { .. } => "submit",
        AgentToWorker::Cancel { .. } => "cancel",
        AgentToWorker::DraftModel(_) => "draft-model",
        AgentToWorker::Pixels(_) => "pixels",
        AgentToWorker::CalibrationFile(_) => "calibration-file",
    };
    let files = vec![PathBuf::from("/var/lib/izar/a"), PathBuf::from("b")];
    for message in [
        AgentToWorker::Load {
            key: Some(DataKey([7; 32])),
            manifest: manifest(ModelFormat::Gguf),
            files,
            text_bundle: Some("/t.json".into()),
            engine_options: engine(),
            cpus: vec![4, 5],
        },
        AgentToWorker::Submit {
            id: 300,
            job: job(),
        },
        AgentToWorker::Cancel { id: u64::MAX },
        AgentToWorker::DraftModel(Extensible(DraftModel {
            manifest: manifest(ModelFormat::Gguf),
            files: vec!["/var/lib/izar/c".into()],
            key: Some(DataKey([8; 32])),
        })),
        AgentToWorker::Pixels(PixelChunk(vec![1, 255])),
        AgentToWorker::CalibrationFile(Extensible(CalibrationFile {
            path: "/var/lib/izar/d".into(),
            spare_bytes: Some(300),
        })),
    ] {
        frames.check("to-worker", to(&message), &message);
    }
    let from = |message: &WorkerToAgent| match message {
        WorkerToAgent::Ready { .. } => "ready",
        WorkerToAgent::Unloadable { .. } => "unloadable",
        WorkerToAgent::Step { .. } => "step",
        WorkerToAgent::Sketch(_) => "sketch",
        WorkerToAgent::Starting { .. } => "starting",
        WorkerToAgent::FellBack { .. } => "fell-back",
        WorkerToAgent::Warning(_) => "warning",
        WorkerToAgent::Progress(_) => "progress",
        WorkerToAgent::Calibrating(_) => "calibrating",
    };
    let events = all_job_events()
        .into_iter()
        .zip(1..)
        .map(|(event, id)| (id, event))
        .collect();
    for message in [
        WorkerToAgent::Ready {
            numerics: NumericsId(u64::MAX),
        },
        WorkerToAgent::Unloadable {
            reason: "no tensor output.weight".into(),
        },
        WorkerToAgent::Step {
            events,
            load: WorkerLoad {
                running: 4,
                waiting: 1,
                blocks_used: 6,
                blocks: 9,
            },
        },
        WorkerToAgent::Sketch(sketch()),
        WorkerToAgent::Progress(Extensible(WorkerProgress {
            jobs: Vec::from(
                [JobStage::Waiting, JobStage::Reading].map(|stage| JobProgress {
                    job_id: 300,
                    stage,
                    unread_tokens: 100_000,
                }),
            ),
        })),
        WorkerToAgent::Starting {
            step: "opening cuda:0".into(),
        },
        WorkerToAgent::FellBack {
            reason: "graphs are off".into(),
        },
        WorkerToAgent::Warning(Extensible(ModelQualityWarning {
            reason: "rounding".into(),
        })),
        WorkerToAgent::Calibrating(Extensible(CalibrationProgress {
            done_layers: 12,
            layers: 61,
        })),
    ] {
        frames.check("from-worker", from(&message), &message);
    }
}

pub fn job_events(frames: &mut Frames) {
    let drafted = JobEvent::Drafted(Extensible(DraftTokenCounts {
        accepted: 300,
        rejected: 2,
    }));
    let checked = JobEvent::Tuned(FineTuningWorkerResponse::Checked(Extensible(
        TrainingMemoryFit {
            checkpoint_bytes: 300,
            shortage: Some("why".into()),
        },
    )));
    let progress = [JobStage::Waiting, JobStage::Reading].map(JobEvent::Progress);
    for event in all_job_events()
        .into_iter()
        .chain([drafted, checked])
        .chain(progress)
        .chain(JobEvent::cache_hit(300))
    {
        frames.check("job-event", job_event(&event), &event);
    }
}

fn job_event(event: &JobEvent) -> &'static str {
    match event {
        JobEvent::Tokens { logprobs, .. } if logprobs.is_empty() => "tokens",
        JobEvent::Tokens { .. } => "tokens-logprobs",
        JobEvent::Embeddings { .. } => "embeddings",
        JobEvent::Done {
            finish: FinishReason::Stop,
            ..
        } => "done-stop",
        JobEvent::Done {
            finish: FinishReason::Length,
            ..
        } => "done-length",
        JobEvent::Failed { .. } => "failed",
        JobEvent::Refused { .. } => "refused",
        JobEvent::Drafted(_) => "drafted",
        JobEvent::CacheHit(_) => "cache-hit",
        JobEvent::Lost(_) => "lost",
        JobEvent::Progress(JobStage::Waiting) => "waiting",
        JobEvent::Progress(JobStage::Reading) => "reading",
        JobEvent::Tuned(FineTuningWorkerResponse::Missing) => "missing",
        JobEvent::Tuned(FineTuningWorkerResponse::Stored { .. }) => "stored",
        JobEvent::Tuned(FineTuningWorkerResponse::Part { .. }) => "part",
        JobEvent::Tuned(FineTuningWorkerResponse::Trained { .. }) => "trained",
        JobEvent::Tuned(FineTuningWorkerResponse::Checked(_)) => "checked",
    }
}

fn all_job_events() -> [JobEvent; 11] {
    [
        JobEvent::Tuned(FineTuningWorkerResponse::Missing),
        JobEvent::Tuned(FineTuningWorkerResponse::Stored { base: None }),
        JobEvent::Tuned(FineTuningWorkerResponse::Part {
            total: 300,
            bytes: vec![1, 255],
        }),
        JobEvent::Tuned(FineTuningWorkerResponse::Trained { loss: 0.5 }),
        JobEvent::Tokens {
            position: 1000,
            tokens: vec![0, 250, 251, 100_000],
            logprobs: Vec::new(),
        },
        JobEvent::Tokens {
            position: 3,
            tokens: vec![5],
            logprobs: vec![TokenLogprobs {
                logprob: -0.5,
                top: vec![(9, -0.25), (70_000, f32::NEG_INFINITY)],
            }],
        },
        JobEvent::Embeddings {
            first: 300,
            vectors: vec![vec![0.5, -0.25], vec![1.0, 0.0]],
        },
        JobEvent::Done {
            finish: FinishReason::Stop,
            usage: usage(),
        },
        JobEvent::Done {
            finish: FinishReason::Length,
            usage: usage(),
        },
        JobEvent::Failed {
            reason: "worker ended".into(),
            retryable: true,
        },
        JobEvent::Refused {
            reason: "no token fits".into(),
        },
    ]
}
