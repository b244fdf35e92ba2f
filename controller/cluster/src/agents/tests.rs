//! Jobs over real QUIC, with an agent that the test plays.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use izar_common::chat::{
    FinishReason, JobEvent, JobTask, PriorityClass, SamplingOptions, TokenUsage, WorkerJob,
};
use izar_common::health::{AgentReport, WorkerState};
use izar_common::id::{ClusterId, Hash, NodeId, NodeIdentity, NodeRole, TurnId};
use izar_common::manifest::ModelFormat;
use izar_common::prefix::{PrefixBlockHasher, PrefixCacheSketch};
use izar_common::quic::{
    self, ConnectionProfile, PeerConnection, QuicEndpoint, StreamReceiver, StreamSender,
};
use izar_common::tls::{Files, NodeTls, pki};
use izar_common::wire::agent::SubmitJob;
use izar_common::wire::handshake::StreamKind;
use izar_scheduler::fixture::{config, fleet};
use izar_scheduler::routing::RoutingError;
use izar_state::ReplicatedConfig;
use tokio::sync::watch;

use super::job::JobLostError;
use super::registry::{AgentRegistry, MAX_JOB_TOKENS};

const LIMIT: Duration = Duration::from_secs(180);

async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(LIMIT, future)
        .await
        .unwrap_or_else(|_| panic!("not reached: {what}"))
}

fn bind(dir: &Path, role: NodeRole, node: &str) -> QuicEndpoint {
    let cluster = ClusterId::new("test").unwrap();
    if !dir.join("ca.pem").exists() {
        pki::init(dir, &cluster).unwrap();
    }
    let identity = NodeIdentity {
        cluster,
        site: "east".parse().unwrap(),
        role,
        node: node.parse().unwrap(),
    };
    pki::issue(dir, &identity, &["127.0.0.1".to_owned()], dir).unwrap();
    let cert = dir.join(format!("{node}.pem"));
    let key = dir.join(format!("{node}.key"));
    let tls = NodeTls::load(&Files {
        ca: dir.join("ca.pem"),
        cert,
        key,
    })
    .unwrap();
    QuicEndpoint::bind("127.0.0.1:0".parse().unwrap(), &tls).unwrap()
}

/// A controller's roster, with agent `a1` that runs `m.0`. The test holds the agent's side of the
/// connection.
struct Pair {
    roster: Arc<AgentRegistry>,
    controller: QuicEndpoint,
    agent: QuicEndpoint,
    /// The agent's side and the controller's side.
    agent_side: PeerConnection,
    controller_side: PeerConnection,
    _config: watch::Sender<Arc<ReplicatedConfig>>,
    _dir: tempfile::TempDir,
}

fn a1() -> NodeId {
    "a1".parse().unwrap()
}

async fn pair() -> Pair {
    pair_of(ModelFormat::Echo {
        first_token_us: 0,
        next_token_us: 0,
    })
    .await
}

/// `kind` is the kind of model that the worker runs.
async fn pair_of(kind: ModelFormat) -> Pair {
    let dir = tempfile::tempdir().unwrap();
    let controller = bind(dir.path(), NodeRole::Controller, "c1");
    let agent = bind(dir.path(), NodeRole::Agent, "a1");
    let (agent_side, controller_side) = dial(&controller, &agent).await;
    let mut config = config("m 1", "m.0@a1");
    config
        .models
        .values_mut()
        .for_each(|model| model.manifest.kind = kind.clone());
    let config_tx = watch::Sender::new(Arc::new(config));
    let registry = Arc::new(AgentRegistry::new(config_tx.subscribe()));
    assert!(registry.add_session(&a1(), &controller_side));
    registry.handle_report(&a1(), &controller_side, report());
    Pair {
        roster: registry,
        controller,
        agent,
        agent_side,
        controller_side,
        _config: config_tx,
        _dir: dir,
    }
}

async fn dial(controller: &QuicEndpoint, agent: &QuicEndpoint) -> (PeerConnection, PeerConnection) {
    let dialled = agent.connect(
        controller.local_addr(),
        NodeRole::Controller,
        None,
        ConnectionProfile::Requests,
    );
    let (dialled, accepted) = within("a connection", async {
        tokio::join!(dialled, controller.accept())
    })
    .await;
    (dialled.unwrap(), accepted.unwrap())
}

fn report() -> AgentReport {
    fleet("a1 m.0 ready 0 0 0", 0).agents[&a1()]
        .report
        .as_deref()
        .cloned()
        .unwrap()
}

fn job() -> WorkerJob {
    let sampling = SamplingOptions {
        temperature: 0.0,
        seed: 1,
        max_tokens: 9,
        ..SamplingOptions::default()
    };
    WorkerJob {
        turn: TurnId(1),
        choice: 0,
        attempt: 0,
        deployment: "m".parse().unwrap(),
        revision: Hash([1; 32]),
        task: JobTask::Answer,
        prompt: vec![1, 2],
        delivered: Vec::new(),
        sampling,
        cache_salt: [0; 16],
        numerics: None,
        class: PriorityClass::default(),
        sealed_request: Vec::new(),
    }
}

fn tokens(position: u32) -> JobEvent {
    JobEvent::Tokens {
        position,
        tokens: vec![7],
        logprobs: Vec::new(),
    }
}

fn done() -> JobEvent {
    JobEvent::Done {
        finish: FinishReason::Length,
        usage: TokenUsage::default(),
    }
}

impl Pair {
    async fn accept_job(&self) -> (SubmitJob, StreamSender, StreamReceiver) {
        let (stream_kind, tx, mut rx) = within("a job", self.agent_side.accept_bi()).await.unwrap();
        assert_eq!(stream_kind, StreamKind::Job);
        (
            within("a submission", rx.expect::<SubmitJob>())
                .await
                .unwrap(),
            tx,
            rx,
        )
    }
    fn in_flight(&self) -> u32 {
        self.roster.fleet().agents[&a1()].jobs_in_flight()
    }
}

#[tokio::test]
async fn events_come_back_and_a_job_is_counted_until_its_last() {
    let pair = pair().await;
    let mut stream = pair.roster.submit(job(), &[], None).await.unwrap();
    let (submit, mut tx, _rx) = pair.accept_job().await;
    assert_eq!((submit.worker.as_str(), &submit.job), ("m.0", &job()));
    assert_eq!(pair.in_flight(), 1);
    for event in [tokens(0), tokens(1), done()] {
        tx.enqueue(&event);
    }
    tx.flush().await.unwrap();
    quic::finish(&mut tx);
    for event in [tokens(0), tokens(1), done()] {
        assert_eq!(within("an event", stream.next()).await, Ok(event));
    }
    assert_eq!(pair.in_flight(), 0);
    assert!(
        matches!(
            stream.next().await,
            Ok(JobEvent::Failed {
                retryable: false,
                ..
            })
        ),
        "nothing follows the last"
    );
}

#[tokio::test]
async fn a_stream_that_ends_early_or_is_lost_is_a_failure_that_may_be_retried() {
    for how in ["finish", "reset", "close"] {
        let pair = pair().await;
        let mut stream = pair.roster.submit(job(), &[], None).await.unwrap();
        let (_, mut tx, _rx) = pair.accept_job().await;
        tx.send(&tokens(0)).await.unwrap();
        assert_eq!(within("an event", stream.next()).await, Ok(tokens(0)));
        match how {
            "finish" => quic::finish(&mut tx),
            "reset" => quic::reset(&mut tx),
            _ => pair.agent_side.close("test"),
        }
        let last = within("the end", stream.next()).await;
        match how {
            "finish" => assert!(
                matches!(
                    last,
                    Ok(JobEvent::Failed {
                        retryable: true,
                        ..
                    })
                ),
                "{last:?}"
            ),
            _ => assert!(matches!(last, Err(JobLostError(_))), "{how}: {last:?}"),
        }
        assert_eq!(pair.in_flight(), 0, "{how}");
    }
}

#[tokio::test]
async fn the_agent_tells_a_dropped_stream_from_a_detached_one() {
    let pair = pair().await;
    for departure in [
        quic::ReaderDeparture::Released,
        quic::ReaderDeparture::Detached,
    ] {
        let mut stream = pair.roster.submit(job(), &[], None).await.unwrap();
        let (_, mut tx, _rx) = pair.accept_job().await;
        if departure == quic::ReaderDeparture::Detached {
            stream.detach();
        }
        drop(stream);
        let seen = within("the departure", quic::reader_departure(&mut tx)).await;
        assert_eq!((seen, pair.in_flight()), (departure, 0));
    }
}

#[tokio::test]
async fn tokens_that_have_piled_up_come_in_order_and_let_other_tasks_run() {
    let pair = pair().await;
    let mut stream = pair.roster.submit(job(), &[], None).await.unwrap();
    let (_, mut tx, _rx) = pair.accept_job().await;
    let mut sent = 0;
    for count in (1..300).chain([4000, 1]) {
        tx.enqueue(&JobEvent::Tokens {
            position: sent,
            tokens: Vec::from_iter(sent..sent + count),
            logprobs: Vec::new(),
        });
        sent += count;
    }
    tx.send(&done()).await.unwrap();

    let mut received = Vec::new();
    let mut tokens_without_yield = 0;
    loop {
        let Some(event) = futures_util::FutureExt::now_or_never(stream.next()) else {
            tokens_without_yield = 0;
            tokio::task::yield_now().await;
            continue;
        };
        let Ok(JobEvent::Tokens {
            position, tokens, ..
        }) = event
        else {
            assert_eq!(event, Ok(done()));
            break;
        };
        assert_eq!(position as usize, received.len());
        tokens_without_yield += tokens.len();
        assert!(tokens_without_yield <= 64);
        received.extend(tokens);
    }
    assert_eq!(received, Vec::from_iter(0..sent));
}

#[tokio::test]
async fn a_job_that_cannot_be_sent_fails_as_its_first_event() {
    let pair = pair().await;
    let long = WorkerJob {
        prompt: vec![0; MAX_JOB_TOKENS + 1],
        ..job()
    };
    let mut stream = pair.roster.submit(long, &[], None).await.unwrap();
    assert!(matches!(
        stream.next().await,
        Ok(JobEvent::Failed {
            retryable: false,
            ..
        })
    ));
    pair.controller_side.close("test");
    let mut stream = pair.roster.submit(job(), &[], None).await.unwrap();
    assert!(matches!(stream.next().await, Err(JobLostError(_))));
    assert_eq!(pair.in_flight(), 0);
}

#[tokio::test]
async fn an_agent_without_a_session_gets_no_jobs_and_a_newer_session_replaces_the_older() {
    let pair = pair().await;
    let (newer_agent, newer) = dial(&pair.controller, &pair.agent).await;
    assert!(pair.roster.add_session(&a1(), &newer));
    within("the older one's end", pair.agent_side.closed()).await;
    assert!(
        !pair.roster.remove_session(&a1(), &pair.controller_side),
        "the older one no longer counts"
    );
    pair.roster
        .handle_report(&a1(), &pair.controller_side, report());
    let error = pair.roster.submit(job(), &[], None).await.err().unwrap();
    assert!(
        matches!(error, RoutingError::NoReplicaReady { .. }),
        "a report of the older session is ignored"
    );
    pair.roster.handle_report(&a1(), &newer, report());
    assert!(pair.roster.submit(job(), &[], None).await.is_ok());
    assert!(pair.roster.remove_session(&a1(), &newer));
    let view = pair.roster.fleet().agents.remove(&a1()).unwrap();
    assert!(
        !view.connected && view.workers()[0].state == WorkerState::Ready,
        "its last report is kept"
    );
    assert!(pair.roster.submit(job(), &[], None).await.is_err());
    drop(newer_agent);
}

#[tokio::test]
async fn a_job_comes_with_the_reasons_for_its_place_and_cached_prefixes_count() {
    let pair = pair_of(ModelFormat::Gguf).await;
    let prompt: Vec<u32> = (0..40).collect();
    let ask = WorkerJob {
        prompt: prompt.clone(),
        ..job()
    };
    let first = pair.roster.submit(ask.clone(), &[], None).await.unwrap();
    assert_eq!(first.decision.as_ref().unwrap().chosen.cached_tokens, 0);
    let second = pair.roster.submit(ask.clone(), &[], None).await.unwrap();
    assert_eq!(
        second.decision.as_ref().unwrap().chosen.cached_tokens,
        32,
        "the same prompt was just sent there"
    );
    // After a new session, nothing counts as cached until the worker has reported.
    let (_newer_agent, newer) = dial(&pair.controller, &pair.agent).await;
    assert!(pair.roster.add_session(&a1(), &newer));
    pair.roster.handle_report(&a1(), &newer, report());
    let names = PrefixBlockHasher::new([0; 16]).hash_blocks(&prompt, 9);
    pair.roster.update_prefix_sketch(
        &a1(),
        &pair.controller_side,
        &"m.0".parse().unwrap(),
        PrefixCacheSketch::of(names.iter()),
    );
    pair.roster.update_prefix_sketch(
        &a1(),
        &newer,
        &"m.0".parse().unwrap(),
        PrefixCacheSketch::of(names[..1].iter()),
    );
    let third = pair.roster.submit(ask, &[], None).await.unwrap();
    assert_eq!(
        third.decision.as_ref().unwrap().chosen.cached_tokens,
        16,
        "the older session no longer counts"
    );
}

/// Two agents, one of which produces fifty tokens while the other produces one. The test measures
/// real time, so it has to wait.
#[tokio::test]
async fn a_job_moves_away_from_a_worker_that_is_far_slower_than_its_peers() {
    let pair = pair().await;
    let two = {
        let mut config = config("m 2", "m.0@a1 m.1@a2");
        config
            .models
            .values_mut()
            .for_each(|model| model.manifest.kind = ModelFormat::Gguf);
        config
    };
    pair._config.send_replace(Arc::new(two));
    let second = bind(pair._dir.path(), NodeRole::Agent, "a2");
    let (second_agent, second_controller) = dial(&pair.controller, &second).await;
    let a2: NodeId = "a2".parse().unwrap();
    assert!(pair.roster.add_session(&a2, &second_controller));
    let other = fleet("a2 m.1 ready 0 0 0", 0).agents[&a2]
        .report
        .as_deref()
        .cloned()
        .unwrap();
    pair.roster
        .handle_report(&a2, &second_controller, other.clone());

    // Each computes one job until the difference is noticed.
    let long = || WorkerJob {
        sampling: SamplingOptions {
            max_tokens: 100_000,
            ..job().sampling
        },
        ..job()
    };
    let mut slow = pair
        .roster
        .submit(long(), &["m.1".parse().unwrap()], None)
        .await
        .unwrap();
    let mut fast = pair
        .roster
        .submit(long(), &["m.0".parse().unwrap()], None)
        .await
        .unwrap();
    assert_eq!((slow.worker.as_str(), fast.worker.as_str()), ("m.0", "m.1"));
    let give = |agent: PeerConnection, every: Duration| {
        tokio::spawn(async move {
            let (_, mut tx, mut rx) = agent.accept_bi().await.unwrap();
            rx.expect::<SubmitJob>().await.unwrap();
            let mut tick = tokio::time::interval(every);
            for position in 0.. {
                tick.tick().await;
                if tx.send(&tokens(position)).await.is_err() {
                    return position;
                }
            }
            0
        })
    };
    let giving = give(pair.agent_side.clone(), Duration::from_millis(500));
    let _other = give(second_agent.clone(), Duration::from_millis(10));
    let reason = within("the slow worker to be noticed", async {
        loop {
            tokio::select! {
                event = slow.next() => if let Err(JobLostError(reason)) = event { return reason },
                event = fast.next() => assert!(matches!(event, Ok(JobEvent::Tokens { .. })), "{event:?}"),
            }
        }
    })
    .await;
    assert!(
        reason.starts_with("worker m.0 is slow: it produces "),
        "{reason}"
    );
    assert!(
        within("the slow worker's job to be cancelled", giving)
            .await
            .unwrap()
            >= 8
    );
    assert!(
        pair.roster.fleet().agents[&a1()]
            .slow_workers
            .contains_key("m.0")
    );
    // A job that found no other place stays there even if a better one appears.
    assert!(pair.roster.remove_session(&a2, &second_controller));
    let giving = give(pair.agent_side.clone(), Duration::from_millis(300));
    pair.roster
        .handle_report(&a1(), &pair.controller_side, report());
    let mut content = pair.roster.submit(long(), &[], None).await.unwrap();
    assert_eq!(content.worker.as_str(), "m.0");
    assert!(pair.roster.add_session(&a2, &second_controller));
    pair.roster
        .handle_report(&a2, &second_controller, other.clone());
    for position in 0..5 {
        assert_eq!(
            within("a token", content.next()).await,
            Ok(tokens(position))
        );
    }
    drop(content);
    assert!(within("its end", giving).await.unwrap() >= 5);
    // Both agents have reported again, so that they only differ in their pace.
    pair.roster
        .handle_report(&a1(), &pair.controller_side, report());
    pair.roster.handle_report(&a2, &second_controller, other);
    for _ in 0..20 {
        let next = pair.roster.submit(job(), &[], None).await.unwrap();
        assert_eq!(
            next.worker.as_str(),
            "m.1",
            "it gets none while another can take them"
        );
    }
}
