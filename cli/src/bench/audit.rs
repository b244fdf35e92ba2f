//! `izar bench audit`: writes a large audit trail to a temporary folder with the controller's own code, and
//! measures searches, the export and its verification.

use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::Args;
use izar_cluster::audit::index::Indexes;
use izar_cluster::audit::search::{self, Query, Start};
use izar_cluster::audit::{export, verify};
use izar_common::chat::{Finish, Usage};
use izar_common::clock::{Hlc, wall_ms};
use izar_common::id::{Hash, KeyId, ProjectId, SiteId, TurnId};
use izar_common::seal::MasterKey;
use izar_common::seal::audit::AuditKey;
use izar_consensus::store::{Reader, Store, Write};
use izar_state::audit::{Checkpoint, Event, Frames, Record};
use izar_state::base::merkle::{self, Tree};
use izar_state::command::Origin;
use izar_state::turns::{Closing, Course, Details, Opening, Outcome, Terms};
use serde_json::{Map, json};

use crate::show;

/// Turns between two checkpoints. One of them belongs to a rare key, and one fails.
const TURNS: u64 = 5_000;
const KEYS: u64 = 1_000;
const PAGE: usize = 100;

#[derive(Debug, Args)]
pub struct Options {
    /// Number of records; each needs about 900 bytes of disk space
    #[arg(long, default_value_t = 1_000_000)]
    records: u64,
    /// Where to put the temporary folder [default: the system's]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub fn run(options: &Options, as_json: bool) -> anyhow::Result<()> {
    let parent = options.dir.clone().unwrap_or_else(std::env::temp_dir);
    let folder =
        tempfile::tempdir_in(&parent).with_context(|| format!("use {}", parent.display()))?;
    let (site, key): (SiteId, _) = ("a".parse()?, AuditKey::new(&MasterKey::generate()));
    let (disk, middle) = fill(folder.path(), &site, &key, options.records)?;
    let (indexes, mut report) = (Indexes::new(folder.path()), Map::new());
    let rate =
        |begun: Instant| json!((options.records as f64 / begun.elapsed().as_secs_f64()) as u64);

    let begun = Instant::now();
    while indexes.complete(&disk)? > 0 {}
    report.insert("indexed_per_s".into(), rate(begun));

    for (name, query) in queries(middle)? {
        let begun = Instant::now();
        let page = search::page(&disk, &indexes, &query, Start::NEWEST, PAGE)?;
        let ms = begun.elapsed().as_millis() as u64;
        report.insert(
            format!("search_{name}"),
            json!({"ms": ms, "found": page.records.len()}),
        );
    }

    let (exported, begun) = (tempfile::tempdir_in(folder.path())?, Instant::now());
    let (reader, writer) = std::io::pipe()?;
    std::thread::scope(|scope| {
        scope.spawn(|| export::send(&disk, &site, (0, u64::MAX), &key, Vec::new(), writer));
        export::receive(
            BufReader::with_capacity(1 << 20, reader),
            exported.path(),
            false,
        )
    })?;
    report.insert("exported_per_s".into(), rate(begun));

    let begun = Instant::now();
    let verified = verify::export(exported.path(), Some(key.public()))?;
    ensure!(
        verified.trails.iter().all(|trail| trail.faults.is_empty()),
        "{verified:?}"
    );
    report.insert("verified_per_s".into(), rate(begun));
    show::print(as_json, &report, |report| {
        report
            .iter()
            .map(|(name, value)| format!("{name}: {value}\n"))
            .collect()
    })
}

/// Writes the trail. Returns its reader, and a turn in its middle.
fn fill(
    folder: &Path,
    site: &SiteId,
    key: &AuditKey,
    records: u64,
) -> anyhow::Result<(Reader, TurnId)> {
    let mut store = Store::open(&folder.join("state"), &folder.join("audit"), site, &[1])?.store;
    let (mut written, first_ms, mut middle) = (Tree::default(), wall_ms() - records, TurnId(0));
    let mut signed = Tree::default();
    while written.size < records {
        let mut audit = Frames::default();
        let mut push = |written: &mut Tree, what| {
            let (seq, at) = (written.size + 1, Hlc::from_ms(first_ms + written.size));
            written.push(merkle::leaf(
                audit
                    .push(&Record {
                        site: site.clone(),
                        seq,
                        at,
                        what,
                    })
                    .payload(),
            ));
        };
        for number in 0..TURNS {
            let turn = TurnId::random(first_ms + written.size);
            if written.size <= records / 2 {
                middle = turn;
            }
            for event in events(turn, number)? {
                push(&mut written, event);
            }
        }
        let checkpoint = Checkpoint::new(
            site,
            std::mem::replace(&mut signed, written.clone()),
            &written,
            key,
        );
        push(&mut written, Event::Checkpoint(checkpoint));
        store.put(Write {
            applied: written.size,
            changes: Vec::new(),
            audit,
        });
        store.flush()?;
    }
    Ok((store.reader(), middle))
}

fn events(turn: TurnId, number: u64) -> anyhow::Result<[Event; 2]> {
    let owner = rand::random_range(0..KEYS);
    let key: KeyId = if number == 0 {
        "rare".parse()?
    } else {
        format!("key-{owner}").parse()?
    };
    let project: ProjectId = format!("project-{}", owner % 50).parse()?;
    let (node, usage) = ("c1".parse()?, Usage::default());
    let opening = Opening {
        turn,
        tenant: "default".parse()?,
        project: project.clone(),
        key: key.clone(),
        deployment: "deepseek".parse()?,
        revision: Hash([7; 32]),
        prompt_tokens: rand::random_range(1..4_000),
        max_tokens: 1_000,
        stream: true,
        origin: Origin {
            node,
            incarnation: 1,
        },
        once: None,
        provisional: false,
        terms: Terms::default(),
        details: Box::new(Details {
            address: Some([192, 0, 2, owner as u8].into()),
            route: "/v1/chat/completions".to_owned(),
            parameters: "temperature=0.7".to_owned(),
            request_digest: Some(Hash(rand::random())),
            ..Details::default()
        }),
    };
    let course = Box::new(Course {
        answers: vec![Hash(rand::random())],
        total_ms: rand::random_range(1..9_000),
        agents: vec!["a1".parse()?],
        ..Course::default()
    });
    let outcome = match number {
        1 => Outcome::Abandoned,
        _ => Outcome::Finished {
            finish: Finish::Stop,
            usage,
            inexact: false,
            numerics: None,
            course,
        },
    };
    let closing = Closing {
        turn,
        project,
        key,
        status: outcome.status(),
        outcome,
    };
    Ok([Event::TurnOpened { opening }, Event::TurnClosed(closing)])
}

fn queries(middle: TurnId) -> anyhow::Result<[(&'static str, Query); 6]> {
    let (all, failed) = (
        Query::default,
        Some("5xx".parse().map_err(anyhow::Error::msg)?),
    );
    let rare = Query {
        key: Some("rare".to_owned()),
        ..all()
    };
    Ok([
        (
            "request",
            Query {
                request: Some(middle),
                ..all()
            },
        ),
        (
            "time",
            Query {
                until_ms: Some(middle.ms()),
                ..all()
            },
        ),
        (
            "project",
            Query {
                project: Some("project-7".to_owned()),
                ..all()
            },
        ),
        (
            "rare_status",
            Query {
                status: failed,
                ..all()
            },
        ),
        ("rare_key", rare.clone()),
        // Every segment has both, but never in one record.
        (
            "nothing",
            Query {
                status: failed,
                ..rare
            },
        ),
    ])
}
