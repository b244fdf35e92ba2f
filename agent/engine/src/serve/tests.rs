//! Workers on one end of a socket pair, the agent's part played on the other.

use std::path::{Path, PathBuf};
use std::time::Duration;

use izar_common::chat::{FinishReason, JobEvent, OutputGrammar, TokenId, TokenUsage};
use izar_common::id::Hash;
use izar_common::manifest::{self, ModelFormat, ModelManifest};
use izar_common::prefix::{PrefixBlockHasher, PromptBlocks};
use izar_common::wire::agent::{ComputeDevice, EngineOptions, KvCacheDtype, WeightQuantization};

use super::*;
use crate::sequence::tests::job;

/// How long a test waits for anything.
const LIMIT: Duration = Duration::from_secs(180);

/// The agent's side of a worker that runs on a thread.
struct Agent {
    stream: UnixStream,
    buffer: BytesMut,
    worker: std::thread::JoinHandle<anyhow::Result<()>>,
}

impl Agent {
    fn start() -> Self {
        let (stream, worker) = UnixStream::pair().unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        Self {
            stream,
            buffer: BytesMut::new(),
            worker: std::thread::spawn(move || run(worker)),
        }
    }
    /// A worker with the echo model that is ready.
    fn echo(first_token_us: u64, next_token_us: u64) -> Self {
        let mut agent = Self::start();
        let manifest = manifest(
            ModelFormat::Echo {
                first_token_us,
                next_token_us,
            },
            "echo",
            &[],
        );
        agent.send(&AgentToWorker::Load {
            key: None,
            manifest,
            files: Vec::new(),
            text_bundle: None,
            engine_options: EngineOptions::default(),
            cpus: Vec::new(),
        });
        assert!(matches!(agent.next(), WorkerToAgent::Ready { .. }));
        agent
    }
    fn send(&mut self, message: &AgentToWorker) {
        self.stream.write_all(&wire::to_bytes(message)).unwrap();
    }
    fn submit(&mut self, id: u64, prompt: &[TokenId], max_tokens: u32) {
        self.send(&AgentToWorker::Submit {
            id,
            job: job(prompt, &[], max_tokens),
        });
    }
    /// Returns the next frame, without the reports of starting up and of progress, whose number depends on timing.
    fn next(&mut self) -> WorkerToAgent {
        loop {
            match self.read_frame() {
                WorkerToAgent::Starting { .. }
                | WorkerToAgent::Calibrating(_)
                | WorkerToAgent::FellBack { .. }
                | WorkerToAgent::Warning(_)
                | WorkerToAgent::Progress(_) => {}
                frame => return frame,
            }
        }
    }
    fn read_frame(&mut self) -> WorkerToAgent {
        loop {
            if let Ok((frame, length)) = wire::decode(&self.buffer) {
                self.buffer.advance(length);
                return frame;
            }
            let mut chunk = [0; 4096];
            let bytes = self
                .stream
                .read(&mut chunk)
                .expect("a frame within the limit");
            assert!(bytes > 0, "the worker closed");
            self.buffer.extend_from_slice(&chunk[..bytes]);
        }
    }
    /// Returns all events of a job, up to its end.
    fn answer(&mut self, id: u64) -> Vec<JobEvent> {
        let mut all = Vec::new();
        loop {
            let events = match self.next() {
                WorkerToAgent::Step { events, .. } => events,
                WorkerToAgent::Sketch(_) => continue,
                other => panic!("not a step: {other:?}"),
            };
            all.extend(events.into_iter().filter(|(n, _)| *n == id).map(|(_, e)| e));
            if matches!(
                all.last(),
                Some(JobEvent::Done { .. } | JobEvent::Failed { .. })
            ) {
                return all;
            }
        }
    }
    /// Closes the agent's side, and returns the worker's result.
    fn leave(self) -> anyhow::Result<()> {
        drop(self.stream);
        self.worker.join().unwrap()
    }
}

fn manifest(kind: ModelFormat, architecture: &str, files: &[&str]) -> ModelManifest {
    let file = |name: &str| manifest::ManifestFileEntry {
        name: name.into(),
        hash: Hash([0; 32]),
        bytes: 0,
    };
    ModelManifest {
        name: "m".into(),
        kind,
        files: files.iter().map(|name| file(name)).collect(),
        text: file("text"),
        context: 512,
        vocabulary: 512,
        architecture: architecture.into(),
        encryption: None,
    }
}

/// Loads `golden/llama`.
fn load_llama() -> AgentToWorker {
    let folder = PathBuf::from(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/golden/llama"
    ));
    let names = ["config.json", "generation_config.json", "model.safetensors"];
    AgentToWorker::Load {
        key: None,
        manifest: manifest(ModelFormat::Safetensors, "llama", &names),
        files: names.iter().map(|name| folder.join(name)).collect(),
        text_bundle: None,
        // The options with which the golden answers were computed.
        engine_options: EngineOptions {
            max_batch: 2,
            threads: 1,
            quant: WeightQuantization::F32,
            cache: KvCacheDtype::F32,
            ..EngineOptions::default()
        },
        cpus: Vec::new(),
    }
}

#[test]
fn a_job_is_answered_token_by_token_and_ends() {
    let mut agent = Agent::echo(0, 0);
    agent.submit(7, &[1, 2], 3);
    let events = agent.answer(7);
    for (at, event) in (0..).zip(&events[..3]) {
        assert!(
            matches!(event, JobEvent::Tokens { position, tokens, .. } if *position == at && tokens.len() == 1)
        );
    }
    let usage = TokenUsage {
        prompt_tokens: 2,
        cached_tokens: 0,
        completion_tokens: 3,
        ..TokenUsage::default()
    };
    assert_eq!(
        events[3],
        JobEvent::Done {
            finish: FinishReason::Length,
            usage
        }
    );
    agent.leave().unwrap();
}

#[test]
fn many_jobs_run_at_once_and_every_one_ends() {
    let mut agent = Agent::echo(2000, 100);
    (0..500).for_each(|id| agent.submit(id, &[id as TokenId % 250], 5));
    let mut tokens = 0;
    let mut ends = 0;
    while ends < 500 {
        let WorkerToAgent::Step { events, .. } = agent.next() else {
            panic!("not a step")
        };
        tokens += events
            .iter()
            .filter(|(_, e)| matches!(e, JobEvent::Tokens { .. }))
            .count();
        ends += events
            .iter()
            .filter(|(_, e)| matches!(e, JobEvent::Done { .. }))
            .count();
    }
    assert_eq!(tokens, 2500);
    agent.leave().unwrap();
}

#[test]
fn a_cancelled_job_sends_no_more_events_and_leaves_the_load() {
    let mut agent = Agent::echo(0, 1_000_000);
    agent.submit(1, &[1], 100);
    assert!(matches!(
        agent.next(),
        WorkerToAgent::Step {
            load: WorkerLoad { running: 1, .. },
            ..
        }
    ));
    agent.send(&AgentToWorker::Cancel { id: 1 });
    assert_eq!(
        agent.next(),
        WorkerToAgent::Step {
            events: Vec::new(),
            load: WorkerLoad::default()
        }
    );
    agent.leave().unwrap();
}

#[test]
fn the_worker_ends_with_the_agent_whatever_it_is_doing() {
    Agent::start().leave().unwrap();
    let mut agent = Agent::echo(0, 1_000_000);
    agent.submit(1, &[1], 100);
    agent.leave().unwrap();
    let mut agent = Agent::start();
    agent.send(&load_llama());
    agent.leave().unwrap();
}

#[test]
fn invalid_frames_end_the_worker_with_an_error() {
    let mut agent = Agent::start();
    agent.stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    assert!(agent.leave().is_err());
    let mut agent = Agent::start();
    agent.submit(1, &[1], 1);
    assert_eq!(
        agent.leave().unwrap_err().to_string(),
        "the first frame is not a load"
    );
}

#[test]
fn a_model_that_cannot_be_loaded_is_reported_and_the_worker_ends() {
    let mut agent = Agent::start();
    let manifest = manifest(ModelFormat::Gguf, "llama", &["gone.gguf"]);
    let engine_options = EngineOptions::default();
    agent.send(&AgentToWorker::Load {
        key: None,
        manifest,
        files: vec!["/nonexistent".into()],
        text_bundle: None,
        engine_options,
        cpus: Vec::new(),
    });
    let WorkerToAgent::Unloadable { reason } = agent.next() else {
        panic!("it was loaded")
    };
    assert!(reason.contains("gone.gguf"), "{reason}");
    agent.worker.join().unwrap().unwrap();
}

#[test]
fn an_unusable_gpu_is_refused_before_any_file_is_read() {
    let mut agent = Agent::start();
    let mut load = load_llama();
    let AgentToWorker::Load {
        files,
        engine_options,
        ..
    } = &mut load
    else {
        unreachable!()
    };
    // No machine has that many GPUs.
    engine_options.device = ComputeDevice::Cuda(999);
    files[2] = "/nonexistent".into();
    agent.send(&load);
    let WorkerToAgent::Unloadable { reason } = agent.next() else {
        panic!("it was loaded")
    };
    assert!(reason.starts_with("device cuda:999: "), "{reason}");
    agent.worker.join().unwrap().unwrap();
}

#[test]
fn a_long_reason_is_cut_to_fit_its_frame() {
    let mut agent = Agent::start();
    let name = "x".repeat(5 << 20);
    let manifest = manifest(ModelFormat::Gguf, "llama", &[&name]);
    let files = vec!["/nonexistent".into()];
    let text_bundle = None;
    let engine_options = EngineOptions::default();
    agent.send(&AgentToWorker::Load {
        key: None,
        manifest,
        files,
        text_bundle,
        engine_options,
        cpus: Vec::new(),
    });
    let WorkerToAgent::Unloadable { reason } = agent.next() else {
        panic!("it was loaded")
    };
    assert_eq!(reason.len(), MAX_FAILURE_REASON_CHARS);
    agent.worker.join().unwrap().unwrap();
}

#[test]
fn a_structured_answer_ends_where_its_grammar_does() {
    let folder = PathBuf::from(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/golden/llama"
    ));
    let bundle = izar_text::TokenizerBundle::from_folder(&folder).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("text.json");
    let mut load = load_llama();
    let AgentToWorker::Load { text_bundle, .. } = &mut load else {
        unreachable!()
    };
    *text_bundle = Some(path.clone());
    std::fs::write(&path, serde_json::to_vec(&bundle).unwrap()).unwrap();
    let mut agent = Agent::start();
    agent.send(&load);
    assert!(matches!(agent.next(), WorkerToAgent::Ready { .. }));
    let mut structured = job(&[413], &[], 40);
    structured.sampling.temperature = 1.0;
    structured.sampling.grammar = Some(OutputGrammar::Regex("(yes|no), [a-c]{3}".into()));
    agent.send(&AgentToWorker::Submit {
        id: 1,
        job: structured,
    });
    let events = agent.answer(1);
    let mut decoder =
        std::sync::Arc::new(izar_text::ModelTokenizer::new(&bundle).unwrap()).detokenizer();
    let mut answer = String::new();
    for event in &events {
        if let JobEvent::Tokens { tokens, .. } = event {
            tokens
                .iter()
                .for_each(|token| decoder.push_to(*token, &mut answer));
        }
    }
    let (word, letters) = answer
        .split_once(", ")
        .unwrap_or_else(|| panic!("{answer:?}"));
    assert!(
        ["yes", "no"].contains(&word) && letters.len() == 3,
        "{answer:?}"
    );
    assert!(
        letters.bytes().all(|b| (b'a'..=b'c').contains(&b)),
        "{answer:?}"
    );
    assert!(
        matches!(
            events.last(),
            Some(JobEvent::Done {
                finish: FinishReason::Stop,
                ..
            })
        ),
        "{events:?}"
    );
    agent.leave().unwrap();
}

#[test]
fn the_end_tokens_of_the_text_bundle_count_too() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("text.json");
    // The second token of the answer of golden/llama's first case.
    let bundle = izar_text::TokenizerBundle {
        eos: vec![377],
        ..izar_text::TokenizerBundle::echo()
    };
    std::fs::write(&path, serde_json::to_vec(&bundle).unwrap()).unwrap();
    let load = |path: &Path| {
        let mut load = load_llama();
        let AgentToWorker::Load { text_bundle, .. } = &mut load else {
            unreachable!()
        };
        *text_bundle = Some(path.to_owned());
        load
    };
    let mut agent = Agent::start();
    agent.send(&load(&path));
    assert!(matches!(agent.next(), WorkerToAgent::Ready { .. }));
    agent.submit(1, &[413], 4);
    let usage = TokenUsage {
        prompt_tokens: 1,
        cached_tokens: 0,
        completion_tokens: 1,
        ..TokenUsage::default()
    };
    assert_eq!(
        agent.answer(1).last(),
        Some(&JobEvent::Done {
            finish: FinishReason::Stop,
            usage
        })
    );
    agent.leave().unwrap();
    let mut agent = Agent::start();
    agent.send(&load(&dir.path().join("gone.json")));
    let WorkerToAgent::Unloadable { reason } = agent.next() else {
        panic!("it was loaded")
    };
    assert!(reason.contains("gone.json"), "{reason}");
}

#[test]
fn a_real_model_answers_and_refuses_impossible_jobs() {
    let mut agent = Agent::start();
    agent.send(&load_llama());
    assert!(matches!(agent.next(), WorkerToAgent::Ready { .. }));
    agent.submit(1, &[413], 4);
    // From golden/llama, the first case.
    let tokens: Vec<TokenId> = agent
        .answer(1)
        .into_iter()
        .flat_map(|e| {
            if let JobEvent::Tokens { tokens, .. } = e {
                tokens
            } else {
                Vec::new()
            }
        })
        .collect();
    assert_eq!(tokens, [352, 377, 498, 28]);
    agent.submit(2, &[600], 4);
    assert!(matches!(
        &agent.answer(2)[..],
        [JobEvent::Failed {
            retryable: false,
            ..
        }]
    ));
    agent.leave().unwrap();
}

#[test]
fn a_changed_cache_is_reported() {
    let mut agent = Agent::start();
    agent.send(&load_llama());
    assert!(matches!(agent.next(), WorkerToAgent::Ready { .. }));
    let prompt: Vec<TokenId> = (10..50).collect();
    let mut cached_blocks_after = |id, prompt: &[TokenId]| {
        agent.submit(id, prompt, 1);
        loop {
            if let WorkerToAgent::Sketch(sketch) = agent.next() {
                let blocks = PromptBlocks::new(&PrefixBlockHasher::new([0; 16]), prompt);
                return blocks.cached_blocks(|hash| sketch.may_contain(hash));
            }
        }
    };
    assert_eq!(cached_blocks_after(1, &prompt), 2);
    let longer: Vec<TokenId> = (10..70).collect();
    assert_eq!(cached_blocks_after(2, &longer), 3);
    agent.leave().unwrap();
}

#[test]
fn files_that_do_not_match_the_manifest_are_refused() {
    let check = |change: fn(&mut ModelManifest), words: &str| {
        let mut load = load_llama();
        let AgentToWorker::Load { manifest, .. } = &mut load else {
            unreachable!()
        };
        change(manifest);
        let mut agent = Agent::start();
        agent.send(&load);
        let WorkerToAgent::Unloadable { reason } = agent.next() else {
            panic!("it was loaded")
        };
        assert!(reason.contains(words), "{reason}");
    };
    check(
        |m| m.architecture = "qwen2".into(),
        "architecture is qwen2 in the model's manifest, but llama in its files",
    );
    check(
        |m| m.vocabulary = 513,
        "vocabulary is 513 in the model's manifest, but 512 in its files",
    );
}
