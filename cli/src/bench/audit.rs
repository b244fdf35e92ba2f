//! `izar bench audit`: writes a large audit trail to a temporary folder with the controller's own code, and
//! measures searches, exports and their verification.

use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::Args;
use izar_admin_types::audit::MAX_AUDIT_PAGE_RECORDS;
use izar_cluster::audit::export::AuditExportFilter;
use izar_cluster::audit::index::AuditIndexStore;
use izar_cluster::audit::search::{self, AuditScanStart, AuditSearchQuery};
use izar_cluster::audit::{export, rows, verify};
use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::clock::{Hlc, wall_ms};
use izar_common::id::{ApiKeyId, Hash, ProjectId, SiteId, TurnId};
use izar_common::seal::MasterKey;
use izar_common::seal::audit::AuditKey;
use izar_consensus::store::{StateStore, StateWriteBatch, StoreReader};
use izar_state::audit::{
    AuditCheckpoint, AuditEvent, AuditFrameBuffer, AuditRecord, AuditTrailPosition,
};
use izar_state::base::merkle::{self, MerkleFrontier};
use izar_state::command::ControllerIncarnation;
use izar_state::turns::{
    TurnAnswerAuditDetails, TurnClosing, TurnOpening, TurnOutcome, TurnQuotaCheckInputs,
    TurnRequestAuditDetails,
};
use serde_json::{Map, json};

use crate::show;

/// Turns between two checkpoints. One of them belongs to a rare key, and one fails.
const BENCH_TURNS_PER_AUDIT_CHECKPOINT: u64 = 5_000;
const AUDIT_BENCH_API_KEY_COUNT: u64 = 1_000;
const AUDIT_BENCH_SEARCH_PAGE_RECORDS: usize = 100;
const AUDIT_BENCH_PROJECT: &str = "project-7";
const DAY_MS: u64 = 86_400_000;

#[derive(Debug, Args)]
pub struct AuditBenchArgs {
    /// Number of records; each needs about 900 bytes of disk space
    #[arg(long, default_value_t = 1_000_000)]
    records: u64,
    /// Where to put the temporary folder [default: the system's]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub fn run(args: &AuditBenchArgs, as_json: bool) -> anyhow::Result<()> {
    let parent = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let folder =
        tempfile::tempdir_in(&parent).with_context(|| format!("use {}", parent.display()))?;
    let site: SiteId = "a".parse()?;
    let key = AuditKey::new(&MasterKey::generate());
    let (store_reader, middle_turn) = write_trail(folder.path(), &site, &key, args.records)?;
    let indexes = AuditIndexStore::new(folder.path());
    let mut report = Map::new();
    let rate =
        |started: Instant| json!((args.records as f64 / started.elapsed().as_secs_f64()) as u64);

    let started = Instant::now();
    while indexes.build_missing(&store_reader)? > 0 {}
    report.insert("indexed_per_s".into(), rate(started));

    for (name, query) in benchmark_queries(middle_turn)? {
        let started = Instant::now();
        let page = search::find_page(
            &store_reader,
            &indexes,
            &query,
            AuditScanStart::FROM_NEWEST,
            AUDIT_BENCH_SEARCH_PAGE_RECORDS,
        )?;
        let ms = started.elapsed().as_millis() as u64;
        report.insert(
            format!("search_{name}"),
            json!({"ms": ms, "found": page.records.len()}),
        );
    }

    // The trail has a record for each millisecond, so up to 86 million are all of this day.
    let day = AuditExportFilter {
        since_ms: Some(wall_ms() - DAY_MS),
        until_ms: Some(wall_ms() + DAY_MS),
        tenant: None,
        project: Some(AUDIT_BENCH_PROJECT.to_owned()),
    };
    report.extend(measure_listings(&store_reader, &indexes, &day)?);

    for (prefix, filter) in [("", AuditExportFilter::default()), ("day_", day)] {
        let exported = tempfile::tempdir_in(folder.path())?;
        let started = Instant::now();
        let (reader, writer) = std::io::pipe()?;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                export::send(
                    &store_reader,
                    &indexes,
                    &site,
                    &filter,
                    &key,
                    Vec::new(),
                    writer,
                )
            });
            export::receive(
                BufReader::with_capacity(1 << 20, reader),
                exported.path(),
                false,
            )
        })?;
        report.insert(format!("{prefix}exported_per_s"), rate(started));

        let started = Instant::now();
        let verified = verify::verify_export(exported.path(), Some(key.public_key()))?;
        ensure!(
            verified.trails.iter().all(|trail| trail.faults.is_empty()),
            "{verified:?}"
        );
        report.insert(format!("{prefix}verified_per_s"), rate(started));
    }
    show::print(as_json, &report, |report| {
        report
            .iter()
            .map(|(name, value)| format!("{name}: {value}\n"))
            .collect()
    })
}

/// Lists all records that an export would have, and then all their rows, in pages like those of a CSV file.
fn measure_listings(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    filter: &AuditExportFilter,
) -> anyhow::Result<Map<String, serde_json::Value>> {
    let query = AuditSearchQuery {
        since_ms: filter.since_ms,
        until_ms: filter.until_ms,
        project: filter.project.clone(),
        ..AuditSearchQuery::default()
    };
    let limit = MAX_AUDIT_PAGE_RECORDS as usize;
    let mut report = Map::new();
    for listed in ["records", "rows"] {
        let started = Instant::now();
        let mut found = 0;
        let mut next = Some(AuditTrailPosition::END);
        while let Some(before) = next {
            if listed == "rows" {
                let page = rows::find_page(disk, indexes, &query, before, limit)?;
                found += page.rows.len();
                next = page.next;
            } else {
                let start = AuditScanStart::Before(before);
                let page = search::find_page(disk, indexes, &query, start, limit)?;
                found += page.records.len();
                next = page.next_position();
            }
        }
        let ms = started.elapsed().as_millis() as u64;
        report.insert(format!("day_{listed}"), json!({"ms": ms, "found": found}));
    }
    Ok(report)
}

/// Writes the trail. Returns its reader, and a turn in its middle.
fn write_trail(
    folder: &Path,
    site: &SiteId,
    key: &AuditKey,
    records: u64,
) -> anyhow::Result<(StoreReader, TurnId)> {
    let mut store =
        StateStore::open(&folder.join("state"), &folder.join("audit"), site, &[1])?.store;
    let mut written = MerkleFrontier::default();
    let first_ms = wall_ms() - records;
    let mut middle_turn = TurnId(0);
    let mut signed = MerkleFrontier::default();
    while written.size < records {
        let mut audit = AuditFrameBuffer::default();
        let mut push = |written: &mut MerkleFrontier, what| {
            let seq = written.size + 1;
            let at = Hlc::from_ms(first_ms + written.size);
            written.push(merkle::leaf_hash(
                audit
                    .push(&AuditRecord {
                        site: site.clone(),
                        seq,
                        at,
                        what,
                    })
                    .payload(),
            ));
        };
        for number in 0..BENCH_TURNS_PER_AUDIT_CHECKPOINT {
            let turn = TurnId::random(first_ms + written.size);
            if written.size <= records / 2 {
                middle_turn = turn;
            }
            for event in turn_events(turn, number)? {
                push(&mut written, event);
            }
        }
        let checkpoint = AuditCheckpoint::new(
            site,
            std::mem::replace(&mut signed, written.clone()),
            &written,
            key,
        );
        push(&mut written, AuditEvent::Checkpoint(checkpoint));
        store.put(StateWriteBatch {
            applied_index: written.size,
            changes: Vec::new(),
            audit,
        });
        store.flush()?;
    }
    Ok((store.reader(), middle_turn))
}

fn turn_events(turn: TurnId, number: u64) -> anyhow::Result<[AuditEvent; 2]> {
    let owner = rand::random_range(0..AUDIT_BENCH_API_KEY_COUNT);
    let key: ApiKeyId = if number == 0 {
        "rare".parse()?
    } else {
        format!("key-{owner}").parse()?
    };
    let project: ProjectId = format!("project-{}", owner % 50).parse()?;
    let node = "c1".parse()?;
    let usage = TokenUsage::default();
    let opening = TurnOpening {
        turn,
        tenant: "default".parse()?,
        project: project.clone(),
        key: key.clone(),
        deployment: "deepseek".parse()?,
        revision: Hash([7; 32]),
        prompt_tokens: rand::random_range(1..4_000),
        max_tokens: 1_000,
        stream: true,
        origin: ControllerIncarnation {
            node,
            incarnation: 1,
        },
        idempotency: None,
        provisional: false,
        admission_terms: TurnQuotaCheckInputs::default(),
        details: Box::new(TurnRequestAuditDetails {
            address: Some([192, 0, 2, owner as u8].into()),
            route: "/v1/chat/completions".to_owned(),
            parameters: "temperature=0.7".to_owned(),
            request_digest: Some(Hash(rand::random())),
            ..TurnRequestAuditDetails::default()
        }),
    };
    let answer_details = Box::new(TurnAnswerAuditDetails {
        answer_digests: vec![Hash(rand::random())],
        total_ms: rand::random_range(1..9_000),
        agents: vec!["a1".parse()?],
        ..TurnAnswerAuditDetails::default()
    });
    let outcome = match number {
        1 => TurnOutcome::Abandoned,
        _ => TurnOutcome::Finished {
            finish: FinishReason::Stop,
            usage,
            inexact: false,
            numerics: None,
            details: answer_details,
        },
    };
    let closing = TurnClosing {
        turn,
        project,
        key,
        status: outcome.status(),
        outcome,
    };
    Ok([
        AuditEvent::TurnOpened { opening },
        AuditEvent::TurnClosed(closing),
    ])
}

fn benchmark_queries(middle_turn: TurnId) -> anyhow::Result<[(&'static str, AuditSearchQuery); 6]> {
    let all = AuditSearchQuery::default;
    let failed = Some("5xx".parse().map_err(anyhow::Error::msg)?);
    let rare = AuditSearchQuery {
        key: Some("rare".to_owned()),
        ..all()
    };
    Ok([
        (
            "request",
            AuditSearchQuery {
                requests: [middle_turn].into(),
                ..all()
            },
        ),
        (
            "time",
            AuditSearchQuery {
                until_ms: Some(middle_turn.ms()),
                ..all()
            },
        ),
        (
            "project",
            AuditSearchQuery {
                project: Some(AUDIT_BENCH_PROJECT.to_owned()),
                ..all()
            },
        ),
        (
            "rare_status",
            AuditSearchQuery {
                status: failed,
                ..all()
            },
        ),
        ("rare_key", rare.clone()),
        // Every segment has the rare key and a failure, but never in the same record.
        (
            "nothing",
            AuditSearchQuery {
                status: failed,
                ..rare
            },
        ),
    ])
}
