//! Messages between controllers and agents, and between an agent and its workers.

use std::path::PathBuf;

use izar_common::chat::{Finish, Grammar, Inputs, Job, JobEvent, Logprobs, Sampling, Task};
use izar_common::draft::{Draft, DraftModel, Drafted};
use izar_common::health::gpu::{
    Action, Health, Mode, Repair, RepairOrder, RepairOutcome, RepairReport, State, View,
};
use izar_common::health::{Generation, Load, Machine, Report, WorkerReport, WorkerState};
use izar_common::id::{ItemId, TurnId};
use izar_common::id::{NumericsId, WorkerId};
use izar_common::image::{Image, Size};
use izar_common::manifest::Kind;
use izar_common::seal::DataKey;
use izar_common::tune::{Content, Demand, Evaluation, Example, Order, Reply, Step, Verdict};
use izar_common::wire::Tagged;
use izar_common::wire::agent::{
    Activations, Assignment, CacheType, Card, Cards, Device, Down, EngineOptions, FellBack,
    Kernels, KeyReply, KeyRequest, ModelDisk, Prune, Quant, Recall, Recalled, Resume, Resumed,
    Submit, Threads, Troubles, Up, Used, WorkerSpec, WorkerThreads,
};
use izar_common::wire::computed::{self, Computed, ComputedReply, ComputedRequest};
use izar_common::wire::external::{self, External, Group, Offer, Offers};
use izar_common::wire::logs::{
    Collect, Collected, LogLines, LogRequest, SupportReply, SupportRequest, Wanted, WorkerLines,
};
use izar_common::wire::pixels::{Lacking, Part};
use izar_common::wire::worker::{FromWorker, ToWorker, Warning};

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
        load: Load {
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
    let generation = Generation {
        incarnation: 2,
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
        let report = Report {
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
        let up = Up::Report(Box::new(report));
        frames.check("up", &format!("report-{}", state(s)), &up);
    }
    let up = |message: &Up| match message {
        Up::Report(_) => "report",
        Up::Sketch { .. } => "sketch",
        Up::Machine(_) => "machine",
        Up::FellBack(_) => "fell-back",
        Up::Cards(_) => "cards",
        Up::Used(_) => "used",
        Up::Engines(_) => "engines",
        Up::Troubles(_) => "troubles",
        Up::ModelDisk(_) => "model-disk",
        Up::Faults(_) => "faults",
        Up::Threads(_) => "threads",
    };
    let machine = Machine {
        certificate_expires: 1_800_000_000,
        disk_free_bytes: 1 << 38,
        disk_bytes: 1 << 40,
    };
    for message in [
        Up::Sketch {
            worker: name("echo.1"),
            sketch: sketch(),
        },
        Up::Machine(machine),
        Up::ModelDisk(Tagged(ModelDisk {
            spare_bytes: Some(1 << 38),
            files: [(300, 1 << 32)].into(),
        })),
        Up::Troubles(Tagged(Troubles {
            panics: vec!["the task scrub panicked".into()],
            damage: vec!["a file is damaged".into()],
        })),
        Up::Engines(Tagged(Offers {
            engines: [(
                "fork".into(),
                Tagged(Offer {
                    kind: external::Kind::LlamaCpp,
                    attached: false,
                    options: ["mlock".into()].into(),
                    address: Some([10, 0, 0, 1].into()),
                    port: 29_500,
                }),
            )]
            .into(),
        })),
        Up::Cards(Tagged(Cards {
            has_driver: true,
            cards: vec![
                Ok(Card {
                    name: "A100".into(),
                    memory_bytes: 80 << 30,
                }),
                Err("too old".into()),
            ],
            split_problem: Some("no NCCL".into()),
        })),
        Up::Threads(Tagged(WorkerThreads {
            workers: [(
                name("echo.1"),
                Threads {
                    count: 16,
                    shared: true,
                },
            )]
            .into(),
        })),
        Up::Used(Tagged(Used {
            workers: vec![name("echo.1")],
        })),
        Up::FellBack(Tagged(FellBack {
            worker: name("echo.1"),
            reasons: vec!["tensor cores are off".into()],
        })),
    ] {
        frames.check("up", up(&message), &message);
    }
    let kinds = [
        Kind::Echo {
            first_token_us: 5000,
            next_token_us: 1,
        },
        Kind::Gguf,
        Kind::Safetensors,
    ];
    let workers = kinds.map(|kind| WorkerSpec {
        worker: name("echo.1"),
        deployment: name("echo"),
        revision: hash(6),
        manifest: manifest(kind),
        engine: engine(),
    });
    let mut member = workers[2].clone();
    member.engine.kernels = izar_common::wire::agent::Kernels::Auto;
    member.engine.external = Some(Box::new(External {
        name: "fork".into(),
        kind: external::Kind::Vllm,
        attached: false,
        options: [("dtype".into(), "half".into())].into(),
        nodes: 2,
        group: Some(Tagged(Group {
            head: ([10, 0, 0, 1], 29_500).into(),
            members: vec![(name("a2"), Some(4))],
            rank: 1,
        })),
    }));
    let assignment = Assignment {
        generation,
        workers: vec![member],
        holds: Vec::new(),
        order: None,
        files: Vec::new(),
    };
    frames.check("down", "assignment-external", &Down::Assignment(assignment));
    let model = |manifest| Draft::Model {
        revision: hash(7),
        manifest,
    };
    let drafts = [
        Draft::Ngram,
        Draft::Mtp,
        model(None),
        model(Some(manifest(Kind::Gguf).into())),
    ];
    let drafting = drafts.map(|draft| {
        let mut worker = workers[2].clone();
        worker.engine.draft = Some(draft);
        worker
    });
    let assignment = Assignment {
        generation,
        workers: drafting.into(),
        holds: Vec::new(),
        order: None,
        files: Vec::new(),
    };
    frames.check("down", "assignment-drafts", &Down::Assignment(assignment));
    let down = |down: &Down| match down {
        Down::Assignment(_) => "assignment",
        Down::Tripwire(_) => "tripwire",
        Down::Revoked(_) => "revoked",
        Down::Controllers(_) => "controllers",
        Down::Prune(_) => "prune",
    };
    let assignment = Down::Assignment(Assignment {
        generation,
        workers: workers.into(),
        holds: vec![hold()],
        order: Some(RepairOrder {
            id: 300,
            action: Action::Restart,
            gpus: vec![hold().gpu],
            begin_by_ms: 1 << 40,
        }),
        files: vec![300, 1 << 60],
    });
    let tripwire = Down::Tripwire(std::array::from_fn(|i| i as u8));
    let controllers = Down::Controllers(super::members::published());
    for message in [
        assignment,
        tripwire,
        controllers,
        Down::Revoked(vec![revocation()]),
        Down::Prune(Tagged(Prune { keep: [300].into() })),
    ] {
        frames.check("down", down(&message), &message);
    }
    frames.check("key-request", "plain", &KeyRequest { revision: hash(9) });
    frames.check("key-reply", "key", &KeyReply(Ok(DataKey([7; 32]))));
    frames.check("key-reply", "refused", &KeyReply(Err("no KMS".into())));
    frames.check(
        "resume",
        "plain",
        &Resume {
            turn: job().turn,
            choice: 7,
        },
    );
    let resumed = |resumed: &Resumed| match resumed {
        Resumed::Found { .. } => "found",
        Resumed::Missing => "missing",
    };
    let found = Resumed::Found {
        worker: name("echo.1"),
        numerics: Some(NumericsId(7)),
    };
    for message in [found, Resumed::Missing] {
        frames.check("resumed", resumed(&message), &message);
    }
    let worker = name("echo.1");
    frames.check(
        "log-request",
        "plain",
        &LogRequest(Tagged(Wanted { worker })),
    );
    frames.check("log-lines", "plain", &LogLines(vec!["ready".into()]));
    let request = SupportRequest(Tagged(Collect {
        with_engine_output: false,
    }));
    frames.check("support-request", "plain", &request);
    let reply = SupportReply(Tagged(Collected {
        workers: vec![WorkerLines {
            worker: name("echo.1"),
            lines: vec!["ready".into()],
        }],
        more_workers: 1,
        kernel_report: Ok("passed".into()),
    }));
    frames.check("support-reply", "plain", &reply);
    let turns = vec![job().turn];
    let reply = ComputedReply(Tagged(Computed {
        remembers_ms: 90_000,
        active: turns.clone(),
        ended: vec![(job().turn, 1, 300)],
    }));
    frames.check("computed-reply", "plain", &reply);
    let request = ComputedRequest(Tagged(computed::Wanted { turns }));
    frames.check("computed-request", "plain", &request);
    frames.check("recall", "plain", &Recall { turn: job().turn });
    for (variant, capsule) in [("found", Some(b"sealed".to_vec())), ("missing", None)] {
        frames.check("recalled", variant, &Recalled { capsule });
    }
    frames.check(
        "submit",
        "plain",
        &Submit {
            worker: name("echo.1"),
            job: job(),
        },
    );
    let variant = |grammar: &Grammar| match grammar {
        Grammar::JsonObject => "json-object",
        Grammar::JsonSchema(_) => "json-schema",
        Grammar::Regex(_) => "regex",
        Grammar::Choice(_) => "choice",
        Grammar::Lark(_) => "lark",
    };
    for grammar in [
        Grammar::JsonObject,
        Grammar::JsonSchema("{}".into()),
        Grammar::Regex("ä+".into()),
        Grammar::Choice(vec!["ja".into(), "nö".into()]),
        Grammar::Lark("start: \"ä\"".into()),
    ] {
        let (variant, mut job) = (variant(&grammar), job());
        job.sampling.grammar = Some(grammar);
        frames.check(
            "submit",
            variant,
            &Submit {
                worker: name("echo.1"),
                job,
            },
        );
    }
    let plain = Job {
        sampling: Sampling::default(),
        numerics: None,
        capsule: Vec::new(),
        ..job()
    };
    frames.check(
        "submit",
        "default",
        &Submit {
            worker: name("echo.1"),
            job: plain,
        },
    );
    let task = Task::Embed(Inputs {
        lengths: vec![2, 300],
        delivered: 1,
    });
    let (run, content) = (ItemId(TurnId(9)), Content::Checkpoint);
    let examples = vec![Example {
        tokens: vec![1, 300],
        prompt: 1,
    }];
    let demand = Demand {
        rank: 8,
        tokens: 300,
        has_begun: false,
    };
    let evaluation = Evaluation {
        run: Some(run),
        examples: examples.clone(),
    };
    let step = Step {
        run,
        number: 2,
        rank: 8,
        learning_rate: 0.25,
        examples,
    };
    let put = Order::Put {
        name: run,
        content,
        offset: 1,
        total: 3,
        bytes: vec![1, 255],
    };
    let size = Size {
        width: 300,
        height: 1,
    };
    let image = Image::new(vec![size], 64, Default::default());
    frames.check("images", "lacking", &Lacking(vec![0, 300]));
    frames.check("images", "part", &Part(vec![1, 255]));
    for (kind, task) in [
        ("embed", task),
        ("adapted", Task::Adapted(run)),
        ("transcribe", Task::Transcribe(vec![1, 255])),
        ("put", Task::Tune(put)),
        ("get", Task::Tune(Order::Get { run, offset: 300 })),
        ("train", Task::Tune(Order::Train(step))),
        ("check", Task::Tune(Order::Check(Tagged(demand)))),
        ("evaluate", Task::Tune(Order::Evaluate(Tagged(evaluation)))),
        ("illustrated", Task::answer(Some(run), vec![image])),
    ] {
        let (worker, job) = (name("echo.1"), Job { task, ..job() });
        frames.check("submit", kind, &Submit { worker, job });
    }
    options(frames);
    int4_experts(frames);
}

/// One GPU in every state, with every repair.
fn health() -> Health {
    let repairs = [
        Repair::None,
        Repair::Reset,
        Repair::Restart,
        Repair::Replace,
    ];
    let gpu = |(index, state): (u32, State)| View {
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
    Health {
        mode: Mode::Advise,
        fault: "2 GPUs of 4".into(),
        boot: "b7".into(),
        driver: "570.1".into(),
        gpus: (0..).zip(State::ALL).map(gpu).collect(),
        last_repair: Some(RepairReport {
            id: 300,
            outcome: RepairOutcome::Unknown,
            reason: "begun, ä".into(),
        }),
    }
}

/// The format of level 3.
fn int4_experts(frames: &mut Frames) {
    let engine = EngineOptions {
        quant: Quant::Int4Experts,
        ..engine()
    };
    assert_eq!(engine.level(), izar_common::wire::level::THIRD);
    let message = assignment_of(vec![worker_with(engine)]);
    frames.check("down", "int4-experts", &message);
}

fn worker_with(engine: EngineOptions) -> WorkerSpec {
    WorkerSpec {
        worker: name("echo.1"),
        deployment: name("echo"),
        revision: hash(6),
        manifest: manifest(Kind::Gguf),
        engine,
    }
}

fn assignment_of(workers: Vec<WorkerSpec>) -> Down {
    let generation = Generation {
        incarnation: 1,
        applied: 1,
    };
    Down::Assignment(Assignment {
        generation,
        workers,
        holds: Vec::new(),
        order: None,
        files: Vec::new(),
    })
}

/// Every word of every option, in one assignment.
fn options(frames: &mut Frames) {
    let quants = [Quant::F32, Quant::F16, Quant::Int8, Quant::Int4];
    let kernels = [
        Kernels::Auto,
        Kernels::Reference,
        Kernels::Portable,
        Kernels::Avx2,
        Kernels::Avx512,
    ];
    let caches = [CacheType::F16, CacheType::F32];
    let quants = quants.map(|quant| worker_with(EngineOptions { quant, ..engine() }));
    let kernels = kernels.map(|kernels| {
        worker_with(EngineOptions {
            kernels,
            ..engine()
        })
    });
    let caches = caches.map(|cache| worker_with(EngineOptions { cache, ..engine() }));
    let devices = [Device::Cpu, Device::Cuda(1)]
        .map(|device| worker_with(EngineOptions { device, ..engine() }));
    let activations = [Activations::Auto, Activations::Int8, Activations::Int16];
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
    let to = |message: &ToWorker| match message {
        ToWorker::Load { .. } => "load",
        ToWorker::Submit { .. } => "submit",
        ToWorker::Cancel { .. } => "cancel",
        ToWorker::DraftModel(_) => "draft-model",
        ToWorker::Pixels(_) => "pixels",
    };
    let files = vec![PathBuf::from("/var/lib/izar/a"), PathBuf::from("b")];
    for message in [
        ToWorker::Load {
            key: Some(DataKey([7; 32])),
            manifest: manifest(Kind::Gguf),
            files,
            text: Some("/t.json".into()),
            engine: engine(),
            cpus: vec![4, 5],
        },
        ToWorker::Submit {
            id: 300,
            job: job(),
        },
        ToWorker::Cancel { id: u64::MAX },
        ToWorker::DraftModel(Tagged(DraftModel {
            manifest: manifest(Kind::Gguf),
            files: vec!["/var/lib/izar/c".into()],
            key: Some(DataKey([8; 32])),
        })),
        ToWorker::Pixels(Part(vec![1, 255])),
    ] {
        frames.check("to-worker", to(&message), &message);
    }
    let from = |message: &FromWorker| match message {
        FromWorker::Ready { .. } => "ready",
        FromWorker::Unloadable { .. } => "unloadable",
        FromWorker::Step { .. } => "step",
        FromWorker::Sketch(_) => "sketch",
        FromWorker::Starting { .. } => "starting",
        FromWorker::FellBack { .. } => "fell-back",
        FromWorker::Warning(_) => "warning",
    };
    let events = all_job_events()
        .into_iter()
        .zip(1..)
        .map(|(event, id)| (id, event))
        .collect();
    for message in [
        FromWorker::Ready {
            numerics: NumericsId(u64::MAX),
        },
        FromWorker::Unloadable {
            reason: "no tensor output.weight".into(),
        },
        FromWorker::Step {
            events,
            load: Load {
                running: 4,
                waiting: 1,
                blocks_used: 6,
                blocks: 9,
            },
        },
        FromWorker::Sketch(sketch()),
        FromWorker::Starting {
            step: "opening cuda:0".into(),
        },
        FromWorker::FellBack {
            reason: "graphs are off".into(),
        },
        FromWorker::Warning(Tagged(Warning {
            reason: "rounding".into(),
        })),
    ] {
        frames.check("from-worker", from(&message), &message);
    }
}

pub fn job_events(frames: &mut Frames) {
    let drafted = JobEvent::Drafted(Tagged(Drafted {
        accepted: 300,
        rejected: 2,
    }));
    let checked = JobEvent::Tuned(Reply::Checked(Tagged(Verdict {
        checkpoint_bytes: 300,
        shortage: Some("why".into()),
    })));
    for event in all_job_events().into_iter().chain([drafted, checked]) {
        frames.check("job-event", job_event(&event), &event);
    }
}

fn job_event(event: &JobEvent) -> &'static str {
    match event {
        JobEvent::Tokens { logprobs, .. } if logprobs.is_empty() => "tokens",
        JobEvent::Tokens { .. } => "tokens-logprobs",
        JobEvent::Embeddings { .. } => "embeddings",
        JobEvent::Done {
            finish: Finish::Stop,
            ..
        } => "done-stop",
        JobEvent::Done {
            finish: Finish::Length,
            ..
        } => "done-length",
        JobEvent::Failed { .. } => "failed",
        JobEvent::Refused { .. } => "refused",
        JobEvent::Drafted(_) => "drafted",
        JobEvent::Lost(_) => "lost",
        JobEvent::Tuned(Reply::Missing) => "missing",
        JobEvent::Tuned(Reply::Stored { .. }) => "stored",
        JobEvent::Tuned(Reply::Part { .. }) => "part",
        JobEvent::Tuned(Reply::Trained { .. }) => "trained",
        JobEvent::Tuned(Reply::Checked(_)) => "checked",
    }
}

fn all_job_events() -> [JobEvent; 11] {
    [
        JobEvent::Tuned(Reply::Missing),
        JobEvent::Tuned(Reply::Stored { base: None }),
        JobEvent::Tuned(Reply::Part {
            total: 300,
            bytes: vec![1, 255],
        }),
        JobEvent::Tuned(Reply::Trained { loss: 0.5 }),
        JobEvent::Tokens {
            position: 1000,
            tokens: vec![0, 250, 251, 100_000],
            logprobs: Vec::new(),
        },
        JobEvent::Tokens {
            position: 3,
            tokens: vec![5],
            logprobs: vec![Logprobs {
                logprob: -0.5,
                top: vec![(9, -0.25), (70_000, f32::NEG_INFINITY)],
            }],
        },
        JobEvent::Embeddings {
            first: 300,
            vectors: vec![vec![0.5, -0.25], vec![1.0, 0.0]],
        },
        JobEvent::Done {
            finish: Finish::Stop,
            usage: usage(),
        },
        JobEvent::Done {
            finish: Finish::Length,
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
