//! Measures the history of a week with 1,000 projects and ten models.
//!
//! `cargo run -p izar-history --example week [REQUESTS]`. Requests are spread evenly, so that hardly
//! any two share a counter, which is the worst case. Each measurement has a process of its own.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use izar_common::blob;
use izar_common::clock::Hlc;
use izar_common::id::Hash;
use izar_disk::{AuditSegment, SealedAuditSegment};
use izar_history::{HISTORY_RETENTION_MS, TrafficHistory, TrafficQuery};
use izar_state::audit::{self, AuditEvent, AuditRecord};
use izar_state::command::Command;
use izar_state::fixture::{self, name};
use izar_state::turns::{TurnClosing, TurnOutcome};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const SIMULATED_NOW_MS: u64 = 1_800_000_000_000;
const AUDIT_SEGMENT_BYTES: usize = 16 << 20;

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let requests: u64 = arguments.first().map_or(Ok(1_000_000), |it| it.parse())?;
    if let Some(dir) = arguments.get(1) {
        return measure(Path::new(dir), requests);
    }

    let dir = tempfile::tempdir()?;
    write_trail(dir.path(), requests)?;
    for title in ["from the trail alone", "after a restart"] {
        println!("{title}:");
        let mut process = std::process::Command::new(std::env::current_exe()?);
        process.arg(requests.to_string()).arg(dir.path());
        ensure!(process.status()?.success(), "the measurement failed");
    }
    Ok(())
}

fn measure(dir: &Path, requests: u64) -> anyhow::Result<()> {
    let store = blob::BlobStore::open(dir.join("audit"))?;
    let listed: Vec<SealedAuditSegment> = serde_json::from_slice(&fs::read(dir.join("list"))?)?;
    let segment = |sealed: SealedAuditSegment| AuditSegment::Sealed {
        path: store.path(&sealed.hash),
        sealed,
    };
    let trail: Vec<AuditSegment> = listed.into_iter().map(segment).collect();
    let file = dir.join("history");

    let mut history = timed("start", || {
        let saved = TrafficHistory::load(name("east"), &file, &trail);
        let mut history = saved.unwrap_or_else(|_| TrafficHistory::new(name("east")));
        while history.advance(&trail, SIMULATED_NOW_MS) {}
        history
    })?;
    for (title, project) in [
        ("the whole week", None),
        ("one project's week", Some("project-7")),
    ] {
        let query = TrafficQuery {
            since_ms: 0,
            until_ms: SIMULATED_NOW_MS,
            model: None,
            project: project.map(str::to_owned),
            steps: 300,
        };
        let report = timed(title, || history.report(&query, SIMULATED_NOW_MS))?;
        if project.is_none() {
            ensure!(report.total.requests == requests, "requests are missing");
            println!(
                "  {} projects, folded: {}",
                report.projects.total, report.is_folded
            );
        }
    }
    history.save(&file, SIMULATED_NOW_MS)?;

    let status = fs::read_to_string("/proc/self/status")?;
    let peak_kib = first_number(status.split("VmHWM:").nth(1).unwrap_or_default())?;
    println!("  file: {} MiB", fs::metadata(file)?.len() >> 20);
    println!("  peak memory of the process: {} MiB", peak_kib >> 10);
    Ok(())
}

fn timed<T>(title: &str, work: impl FnOnce() -> T) -> anyhow::Result<T> {
    let cpu_ns = || first_number(&fs::read_to_string("/proc/self/schedstat")?);
    let started = Instant::now();
    let before_ns = cpu_ns()?;
    let result = work();
    let cpu_ms = (cpu_ns()? - before_ns) / 1_000_000;
    println!(
        "  {title}: {cpu_ms} ms of CPU, {:.2?} in all",
        started.elapsed()
    );
    Ok(result)
}

fn first_number(text: &str) -> anyhow::Result<u64> {
    Ok(text
        .split_whitespace()
        .next()
        .context("read /proc")?
        .parse()?)
}

fn write_trail(dir: &Path, requests: u64) -> anyhow::Result<()> {
    let store = blob::BlobStore::open(dir.join("audit"))?;
    let mut random = SmallRng::seed_from_u64(1);
    let mut frames = Vec::new();
    let mut listed = Vec::new();
    for i in 0..requests {
        let arrived_ms =
            SIMULATED_NOW_MS - HISTORY_RETENTION_MS + i * HISTORY_RETENTION_MS / requests;
        for (seq, (after_ms, what)) in (2 * i + 1..).zip(turn_events(arrived_ms, &mut random)) {
            let at = Hlc::from_ms(arrived_ms + u64::from(after_ms));
            audit::encode(
                &AuditRecord {
                    site: name("east"),
                    seq,
                    at,
                    what,
                },
                &mut frames,
            );
        }
        if frames.len() >= AUDIT_SEGMENT_BYTES || i + 1 == requests {
            listed.push(izar_disk::seal_segment(
                listed.len() as u64 + 1,
                &frames,
                &store,
            )?);
            frames.clear();
        }
    }
    Ok(fs::write(dir.join("list"), serde_json::to_vec(&listed)?)?)
}

/// The two events of a turn, each with its time since the arrival.
fn turn_events(arrived_ms: u64, random: &mut SmallRng) -> [(u32, AuditEvent); 2] {
    let id = u128::from(arrived_ms) << 80 | u128::from(random.random::<u64>());
    let (Command::OpenTurn(mut opening), Command::CloseTurn { turn, mut outcome }) = (
        fixture::open_turn(id, "key-0123456789abcdef", 1),
        fixture::close_turn(id),
    ) else {
        unreachable!("these fixtures open and close a turn")
    };
    opening.project = name(&format!("project-{}", random.random_range(0..1_000)));
    opening.deployment = name(&format!("model-{}", random.random_range(0..10)));
    opening.details.request_digest = Some(Hash(random.random()));

    let waited_ms: u32 = random.random_range(0..2_000);
    let first_token_ms = waited_ms + random.random_range(30..5_000u32);
    let total_ms = first_token_ms + random.random_range(1_000..60_000u32);
    if let TurnOutcome::Finished {
        usage,
        details: answer_details,
        ..
    } = &mut outcome
    {
        usage.prompt_tokens = random.random_range(100..10_000);
        usage.cached_tokens = random.random_range(0..usage.prompt_tokens);
        usage.completion_tokens = random.random_range(2..2_000);
        answer_details.agents = vec![name("a1")];
        answer_details.answer_digests = vec![Hash(random.random())];
        answer_details.first_token_ms = Some(first_token_ms);
        answer_details.total_ms = total_ms;
    }
    let closing = TurnClosing {
        turn,
        project: opening.project.clone(),
        key: opening.key.clone(),
        status: outcome.status(),
        outcome,
    };
    [
        (waited_ms, AuditEvent::TurnOpened { opening }),
        (total_ms, AuditEvent::TurnClosed(closing)),
    ]
}
