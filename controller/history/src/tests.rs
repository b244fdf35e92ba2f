//! Histories of real segments: what they count, how they are saved, and their limits.

use std::fs;

use izar_admin_types::history::{OTHER_TRAFFIC_GROUP_NAME, TrafficReport};
use izar_common::blob;
use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::clock::Hlc;
use izar_common::id::TurnId;
use izar_disk::AuditSegment;
use izar_state::audit::acts::{AdminCallActorAndRequest, AdminCallAuditRecord};
use izar_state::audit::refusals::{RefusalCounts, RefusalGroup, RefusalGroupCount};
use izar_state::audit::{self, AuditEvent, AuditRecord};
use izar_state::command::Command;
use izar_state::fixture::{self, name};
use izar_state::turns::{TurnAnswerAuditDetails, TurnClosing, TurnOpening, TurnOutcome};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::aggregator::{MAX_SERVING_CHANGES, TrafficAggregator};
use crate::changes::project_of;
use crate::fields::{TurnClosedFields, TurnOpenedFields, bypasses_prefix_cache};
use crate::hour::HOUR_MS;
use crate::{HISTORY_RETENTION_MS, TrafficHistory, TrafficQuery};

const NOW_MS: u64 = 500_000 * HOUR_MS + 1_000;
const ALL: TrafficQuery = TrafficQuery {
    since_ms: 0,
    until_ms: u64::MAX,
    model: None,
    project: None,
    steps: 168,
};

type TurnEdit = fn(&mut TurnOpening, &mut TurnOutcome);

/// The records of a segment.
#[derive(Default)]
struct Records(Vec<u8>);

impl Records {
    fn push(&mut self, ms: u64, what: AuditEvent) {
        let record = AuditRecord {
            site: name("east"),
            seq: 1,
            at: Hlc::from_ms(ms),
            what,
        };
        audit::encode(&record, &mut self.0);
    }

    /// A turn that waits for 10 ms, has its first token after 30, and its second one 20 later.
    fn turn(&mut self, ms: u64, project: &str) {
        let id = u128::from(ms) << 80 | self.0.len() as u128;
        let opening = TurnOpening {
            project: name(project),
            ..opening(id)
        };
        let Command::CloseTurn { mut outcome, .. } = fixture::close_turn(id) else {
            unreachable!()
        };
        if let TurnOutcome::Finished {
            details: answer_details,
            ..
        } = &mut outcome
        {
            answer_details.first_token_ms = Some(30);
            answer_details.total_ms = 50;
        }
        let end = closing(&opening, outcome);
        self.push(ms + 10, AuditEvent::TurnOpened { opening });
        self.push(ms + 50, end);
    }

    /// A turn that `edit` may change before it is recorded.
    fn edited_turn(&mut self, ms: u64, mut outcome: TurnOutcome, edit: TurnEdit) {
        let mut opening = opening(u128::from(ms) << 80 | self.0.len() as u128);
        edit(&mut opening, &mut outcome);
        let end = closing(&opening, outcome);
        self.push(ms, AuditEvent::TurnOpened { opening });
        self.push(ms, end);
    }

    fn book(&self, site: &str, now_ms: u64) -> TrafficAggregator {
        let mut aggregator = TrafficAggregator::default();
        for frame in audit::flattened_frames(&self.0) {
            aggregator.add(site, &frame.unwrap());
        }
        aggregator.flush(now_ms);
        aggregator
    }
}

fn opening(id: u128) -> TurnOpening {
    let Command::OpenTurn(opening) = fixture::open_turn(id, "k", 1) else {
        unreachable!()
    };
    opening
}

fn closing(opening: &TurnOpening, outcome: TurnOutcome) -> AuditEvent {
    AuditEvent::TurnClosed(TurnClosing {
        turn: opening.turn,
        project: opening.project.clone(),
        key: opening.key.clone(),
        status: outcome.status(),
        outcome,
    })
}

/// An answer that a worker has finished.
fn worker_answer(prompt_tokens: u32, cached_tokens: u32) -> TurnOutcome {
    TurnOutcome::Finished {
        finish: FinishReason::Stop,
        usage: TokenUsage {
            prompt_tokens,
            cached_tokens,
            completion_tokens: 2,
            ..TokenUsage::default()
        },
        inexact: false,
        numerics: None,
        details: Box::new(TurnAnswerAuditDetails {
            agents: vec![name("a1"), name("a2")],
            ..TurnAnswerAuditDetails::default()
        }),
    }
}

fn act(request: &str) -> Box<AdminCallAuditRecord> {
    Box::new(AdminCallAuditRecord {
        call: AdminCallActorAndRequest {
            actor: "unix:alice (1000)".into(),
            request: request.into(),
        },
        node: name("c1"),
        before: json!({"id": "m", "project": "own", "replicas": 1}),
        after: json!({"id": "m", "project": "own", "replicas": 2}),
        refused: None,
        address: None,
    })
}

/// A folder with a sealed segment of 400 turns, which is read in several pieces, and an empty open one.
fn trail(project: &str) -> (tempfile::TempDir, Records, [AuditSegment; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let mut records = Records::default();
    (0..400).for_each(|i| records.turn(NOW_MS - 24 * HOUR_MS + i * 60_000, project));
    let store = blob::BlobStore::open(dir.path().join("sealed")).unwrap();
    let sealed = izar_disk::seal_segment(1, &records.0, &store).unwrap();
    let path = dir.path().join("open");
    fs::write(&path, "").unwrap();
    let segments = [
        AuditSegment::Sealed {
            path: store.path(&sealed.hash),
            sealed,
        },
        AuditSegment::Open {
            number: 2,
            path,
            bytes: 0,
        },
    ];
    (dir, records, segments)
}

fn read(history: &mut TrafficHistory, trail: &[AuditSegment], now_ms: u64) -> TrafficReport {
    history.reset_if_stale(trail, now_ms);
    while history.advance(trail, now_ms) {}
    history.report(&ALL, now_ms)
}

#[test]
fn fields_are_found_whatever_the_texts_around_them_say() {
    let traps = [
        r#""total_ms":7,"#,
        r#"","provisional":true,"#,
        r#""completion_tokens":9}"#,
        r#""cached":true,"cached_tokens":9,"agents":["a"],"#,
        "\\",
        "\"",
        "字",
    ];
    for seed in 0..200 {
        let mut random = SmallRng::seed_from_u64(seed);
        let text: String = (0..5)
            .map(|_| traps[random.random_range(0..traps.len())])
            .collect();
        let mut opening = opening(random.random());
        opening.provisional = random.random();
        opening.details.parameters = text.clone();
        let is_cached: bool = random.random();
        opening.details.cached = is_cached;
        let (tokens, total_ms): (u32, u32) = random.random();
        let first_token_ms = random.random_bool(0.5).then(|| random.random::<u32>());
        let outcome = TurnOutcome::Failed {
            reason: text,
            status: 503,
            usage: TokenUsage {
                prompt_tokens: 40,
                cached_tokens: 32,
                completion_tokens: tokens,
                ..TokenUsage::default()
            },
            details: Box::new(TurnAnswerAuditDetails {
                first_token_ms,
                total_ms,
                ..TurnAnswerAuditDetails::default()
            }),
        };
        let turn = opening.turn;
        let project = "default";
        let opened = TurnOpenedFields {
            turn,
            project,
            model: "m",
            is_provisional: opening.provisional,
        };
        let closed = TurnClosedFields {
            turn,
            project,
            status: 503,
            prompt_tokens: 40,
            cached_tokens: 32,
            tokens: tokens.into(),
            first_token_ms: first_token_ms.map(u64::from),
            total_ms: total_ms.into(),
            has_agents: false,
        };

        let end = serde_json::to_vec(&closing(&opening, outcome)).unwrap();
        let start = serde_json::to_vec(&AuditEvent::TurnOpened { opening }).unwrap();
        assert_eq!(TurnOpenedFields::parse(&start), Some(opened), "seed {seed}");
        assert_eq!(bypasses_prefix_cache(&start), is_cached, "seed {seed}");
        assert_eq!(TurnClosedFields::parse(&end), Some(closed), "seed {seed}");
        let cut = TurnClosedFields::parse(&end[..random.random_range(0..end.len())]);
        assert!(cut.is_none_or(|cut| cut.turn == turn), "seed {seed}");
    }
}

#[test]
fn a_request_counts_once_and_only_at_its_own_site() {
    let mut records = Records::default();
    records.turn(NOW_MS - HOUR_MS, "a");
    let lost = opening(TurnId::random(NOW_MS).0);
    let end = closing(&lost, TurnOutcome::Abandoned);
    records.push(NOW_MS, AuditEvent::TurnOpened { opening: lost });
    (0..2).for_each(|_| records.push(NOW_MS, end.clone()));
    for (id, has_turn, count) in [(1, false, 10_000), (1, false, 10_000), (2, true, 1)] {
        let of = RefusalGroup {
            minute_ms: NOW_MS,
            project: Some(name("b")),
            model: None,
            code: "busy".into(),
            has_turn,
        };
        let counts = vec![RefusalGroupCount { of, count }];
        records.push(
            NOW_MS,
            AuditEvent::RefusalsCounted(RefusalCounts { id, counts }),
        );
    }

    let aggregator = records.book("east", NOW_MS);
    let total = aggregator.report(&ALL, NOW_MS, true).total;
    assert_eq!(
        (total.requests, total.refusals["busy"], total.failed),
        (10_002, 10_001, 1)
    );
    let project = Some("a".to_owned());
    let own = aggregator
        .report(&TrafficQuery { project, ..ALL }, NOW_MS, true)
        .total;
    assert_eq!(
        (own.tokens, own.wait_p95_ms, own.first_token_p50_ms),
        (2, Some(10), Some(30))
    );
    assert_eq!(own.answer_tokens_per_s_p50.unwrap().round(), 50.0);
    assert!(records.book("west", NOW_MS).hours.is_empty());
}

#[test]
fn the_prefix_cache_hit_rate_divides_the_sums_of_tokens() {
    let mut records = Records::default();
    records.edited_turn(NOW_MS - 2 * HOUR_MS, worker_answer(100, 0), |_, _| {});
    records.edited_turn(NOW_MS, worker_answer(800, 720), |_, _| {});
    records.edited_turn(NOW_MS, worker_answer(100, 30), |_, _| {});
    records.edited_turn(NOW_MS, worker_answer(100, 0), |opening, _| {
        opening.deployment = name("cold")
    });

    let aggregator = records.book("east", NOW_MS);
    let models = aggregator.report(&ALL, NOW_MS, true).models.rows;
    let rates: Vec<_> = models
        .iter()
        .map(|row| row.figures.prefix_cache_hit_rate)
        .collect();
    assert_eq!(rates, [Some(0.75), Some(0.0)]);

    let query = TrafficQuery {
        since_ms: NOW_MS - 2 * HOUR_MS,
        model: Some("m".to_owned()),
        steps: 2,
        ..ALL
    };
    let report = aggregator.report(&query, NOW_MS, true);
    let rates: Vec<_> = report
        .steps
        .iter()
        .map(|step| step.figures.prefix_cache_hit_rate)
        .collect();
    assert_eq!(rates, [Some(0.0), None, Some(750.0 / 900.0)]);
    let total = report.total;
    assert_eq!(
        (
            total.prefix_cache_hit_tokens,
            total.prefix_cache_miss_tokens
        ),
        (750, 250)
    );
    assert_eq!(total.prefix_cache_hit_rate, Some(0.75));
}

#[test]
fn only_answers_that_workers_finished_have_a_prefix_cache_hit_rate() {
    let edits: [(&str, TurnEdit); 5] = [
        ("answer cache", |opening, _| opening.details.cached = true),
        ("transcription", |opening, _| {
            opening.details.route = "/v1/audio/transcriptions".into()
        }),
        ("embeddings", |_, outcome| {
            if let TurnOutcome::Finished { usage, .. } = outcome {
                usage.completion_tokens = 0;
            }
        }),
        ("hosted model", |_, outcome| {
            if let TurnOutcome::Finished { details, .. } = outcome {
                details.agents.clear();
            }
        }),
        ("cancelled", |_, outcome| {
            if let TurnOutcome::Finished { usage, details, .. } = outcome.clone() {
                *outcome = TurnOutcome::Cancelled { usage, details };
            }
        }),
    ];
    for (case, edit) in edits {
        let mut records = Records::default();
        records.edited_turn(NOW_MS, worker_answer(100, 50), edit);
        let total = records
            .book("east", NOW_MS)
            .report(&ALL, NOW_MS, true)
            .total;
        assert_eq!(
            (total.requests, total.prefix_cache_hit_rate),
            (1, None),
            "{case}"
        );
    }
}

#[test]
fn the_steps_of_any_period_add_up() {
    let (_dir, records, _) = trail("a");
    let aggregator = records.book("east", NOW_MS);
    for seed in 0..100 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut time = || NOW_MS + 5 * HOUR_MS - random.random_range(0..35 * HOUR_MS);
        let query = TrafficQuery {
            since_ms: time(),
            until_ms: time(),
            steps: seed + 1,
            ..ALL
        };
        let report = aggregator.report(&query, NOW_MS, true);
        let arrivals = (0..400).map(|i| NOW_MS - 24 * HOUR_MS + i * 60_000);
        let expected = arrivals.filter(|ms| (report.since_ms..report.until_ms).contains(ms));
        let sum: u64 = report.steps.iter().map(|step| step.figures.requests).sum();
        assert_eq!(
            [sum, report.total.requests],
            [expected.count() as u64; 2],
            "seed {seed}"
        );
    }
}

#[test]
fn a_saved_history_goes_on_where_it_was_but_only_with_its_own_trail() {
    let (dir, records, sealed) = trail("a");
    // The segment is still open, and so is its last turn.
    let bytes = audit::flattened_frames(&records.0)
        .nth(600)
        .unwrap()
        .unwrap()
        .end() as u64;
    let path = dir.path().join("early");
    let file = dir.path().join("saved");
    fs::write(&path, &records.0).unwrap();
    let mut history = TrafficHistory::new(name("east"));
    let early = read(
        &mut history,
        &[AuditSegment::Open {
            number: 1,
            path,
            bytes,
        }],
        NOW_MS,
    );
    assert_eq!((early.total.requests, early.total.tokens), (301, 600));
    history.save(&file, NOW_MS).unwrap();

    let load = |trail: &[AuditSegment]| TrafficHistory::load(name("east"), &file, trail);
    let anew = read(&mut TrafficHistory::new(name("east")), &sealed, NOW_MS);
    assert_eq!((anew.total.tokens, anew.is_complete), (800, true));
    assert_eq!(
        json!(read(&mut load(&sealed).unwrap(), &sealed, NOW_MS)),
        json!(anew)
    );

    assert!(load(&trail("b").2).is_err());
    let whole = fs::read(&file).unwrap();
    for place in (0..whole.len()).step_by(37) {
        let mut damaged = whole.clone();
        damaged[place] ^= 0x80;
        fs::write(&file, damaged).unwrap();
        assert!(load(&sealed).is_err(), "byte {place}");
    }
}

#[test]
fn a_missing_segment_is_reported_and_counted_when_it_arrives() {
    let (dir, _, trail) = trail("a");
    let here = dir.path().join("sealed");
    let away = dir.path().join("away");
    let mut history = TrafficHistory::new(name("east"));
    for (from, to, expected) in [(&here, &away, (0, false)), (&away, &here, (400, true))] {
        fs::rename(from, to).unwrap();
        let report = read(&mut history, &trail, NOW_MS);
        assert_eq!((report.total.requests, report.is_complete), expected);
    }
}

#[test]
fn a_clock_that_was_ahead_loses_nothing() {
    let (_dir, _, trail) = trail("a");
    let mut history = TrafficHistory::new(name("east"));
    for (weeks, requests) in [(50, 0), (0, 400), (50, 0), (0, 400)] {
        let report = read(&mut history, &trail, NOW_MS + weeks * HISTORY_RETENTION_MS);
        assert_eq!(report.total.requests, requests);
    }
}

#[test]
fn a_full_history_drops_old_hours_and_folds_quiet_projects() {
    let mut records = Records::default();
    (1..300).for_each(|hours| records.turn(NOW_MS - hours * HOUR_MS, "busy"));
    (0..9).for_each(|_| records.turn(NOW_MS, "busy"));
    (0..200).for_each(|i| records.turn(NOW_MS, &format!("quiet{i}")));
    let mut aggregator = records.book("east", NOW_MS);
    assert_eq!(aggregator.hours.len(), 172);
    let before = aggregator.report(&ALL, NOW_MS, true);
    assert_eq!(
        (before.projects.rows.len(), before.projects.total),
        (100, 201)
    );

    let limit = aggregator.packed_bytes() - 1_000;
    aggregator.shrink_to(limit);
    let after = aggregator.report(&ALL, NOW_MS, true);
    assert!(aggregator.packed_bytes() <= limit && after.is_folded && !before.is_folded);
    assert_eq!(json!(after.models), json!(before.models));
    assert_eq!(after.projects.rows[0].figures.requests, 168 + 9);
    assert_eq!(
        after.projects.rows[1].name.as_deref(),
        Some(OTHER_TRAFFIC_GROUP_NAME)
    );
}

#[test]
fn only_deployments_and_routes_are_changes_and_autoscaling_displaces_none() {
    let mut records = Records::default();
    for request in [
        "POST /v1/deployments",
        "PUT /v1/routes/a%2Fb/weights",
        "POST /v1/keys",
        "PUT /v1/projects/routes",
    ] {
        records.push(NOW_MS, AuditEvent::Administered { act: act(request) });
    }
    let scaled = AuditEvent::Scaled {
        deployment: name("m"),
        from: 1,
        to: 2,
        reason: String::new(),
    };
    (0..MAX_SERVING_CHANGES).for_each(|_| records.push(NOW_MS, scaled.clone()));
    for (site, count) in [("east", MAX_SERVING_CHANGES), ("west", 2)] {
        let changes = records.book(site, NOW_MS).changes(&ALL, NOW_MS);
        assert_eq!(changes.len(), count);
        let acts = changes.iter().filter(|change| change.actor.is_some());
        assert!(acts.map(|change| change.name.as_str()).eq(["a/b", "m"]));
    }
}

#[test]
fn an_act_names_its_project_however_the_path_is_written() {
    for (request, project) in [
        ("PUT /v1/projects/%77ard?x=/y", Some("ward")),
        ("DELETE /v1/providers/far/projects/ward", Some("ward")),
        ("PUT /v1/guards/ward", Some("ward")),
        ("POST /v1/keys/revoke", Some("own")),
        ("PUT /v1/tenants/ward", None),
    ] {
        assert_eq!(project_of(&act(request)).as_deref(), project);
    }
}
