//! Filtered exports and rows, over drawn trails with two sites, a restore, legal holds and erasures.
//!
//! Every name contains the number of its project or tenant. So the test knows whose a record is from its text alone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::Path;

use izar_admin_types::audit::rows::{AuditRow, AuditRowKind};
use izar_common::chat::TokenUsage;
use izar_common::id::TurnId;
use izar_state::access::tenants::{Project, Tenant};
use izar_state::audit::acts::AdminCallActorAndRequest;
use izar_state::audit::{
    AuditCommand, AuditEvent, AuditRecord, AuditRecordLeadingFields, AuditTrailPosition, LegalHold,
};
use izar_state::command::{AdminCallEffect, Command};
use izar_state::fixture::{self, name};
use izar_state::retention::ErasureCommand;
use izar_state::site_date::DAY_MS;
use izar_state::turns::{TurnOpening, TurnOutcome};
use rand::prelude::*;

use super::{Site, key};
use crate::audit::export::AuditExportFilter;
use crate::audit::index::AuditIndexStore;
use crate::audit::search::AuditSearchQuery;
use crate::audit::{rows, verify};

const SEEDS: u64 = 3;
const FILTERS_PER_SITE: usize = 8;
/// Project `n` belongs to tenant `n % TENANTS`.
const PROJECTS: u32 = 3;
const TENANTS: u32 = 2;
const LAST_DAY: u64 = 40;

/// The lines of each trail.
type Trails = BTreeMap<String, Vec<String>>;

impl Site {
    fn administer(&mut self, request: String, command: Command) {
        let actor = "unix:operator (1000)".to_owned();
        self.try_run(Command::Administer {
            call: AdminCallActorAndRequest { actor, request },
            effect: AdminCallEffect::Change(command.into()),
        });
    }

    fn create_key(&mut self, project: u32, random: &mut SmallRng) -> String {
        let id = format!("key-{project}-{}", random.random::<u32>());
        let Command::CreateKey(mut key) = fixture::create_key(&id) else {
            unreachable!()
        };
        key.project = name(&format!("project-{project}"));
        key.tenant = name(&format!("tenant-{}", project % TENANTS));
        self.administer("POST /v1/keys".into(), Command::CreateKey(key));
        id
    }

    /// Opens a turn with a key of its own, which `end_turn` may revoke and delete.
    fn open_turn(&mut self, project: u32, random: &mut SmallRng) -> TurnOpening {
        let key = self.create_key(project, random);
        let turn = u128::from(self.day * DAY_MS) << 80 | u128::from(random.random::<u64>());
        let Command::OpenTurn(mut opening) = fixture::open_turn(turn, &key, self.incarnation)
        else {
            unreachable!()
        };
        opening.project = name(&format!("project-{project}"));
        opening.tenant = name(&format!("tenant-{}", project % TENANTS));
        self.try_run(Command::OpenTurn(opening.clone()));
        opening
    }

    /// Draws what happens on these days. Returns the turns that are still open.
    fn live(&mut self, days: Range<u64>, random: &mut SmallRng) -> Vec<TurnOpening> {
        let mut open = Vec::<TurnOpening>::new();
        for day in days {
            self.serve(day..day + 1);
            let is_old = |opening: &mut TurnOpening| opening.turn.ms() + DAY_MS < day * DAY_MS;
            for opening in open.extract_if(.., is_old) {
                self.end_turn(&opening, random);
            }
            for _ in 0..6 {
                let project = random.random_range(0..PROJECTS);
                match random.random_range(0..12) {
                    0..5 => open.push(self.open_turn(project, random)),
                    5..9 if !open.is_empty() => {
                        let opening = open.swap_remove(random.random_range(0..open.len()));
                        self.end_turn(&opening, random);
                    }
                    9 => {
                        let erase = ErasureCommand::Project(name(&format!("project-{project}")));
                        let request = format!("DELETE /v1/projects/project-{project}/data");
                        self.administer(request, Command::Erasures(erase));
                    }
                    _ => {
                        let hold = LegalHold {
                            name: name(&format!("case-{}", random.random::<u32>())),
                            reason: "court".into(),
                            since_ms: day * DAY_MS,
                        };
                        let request = format!("PUT /v1/audit/holds/{}", hold.name);
                        self.administer(request, Command::Audit(AuditCommand::Hold(hold)));
                    }
                }
            }
        }
        open
    }

    fn end_turn(&mut self, opening: &TurnOpening, random: &mut SmallRng) {
        let TurnOpening { turn, key, .. } = opening.clone();
        if random.random_bool(0.4) {
            let outcome = TurnOutcome::Failed {
                reason: "the worker failed".into(),
                status: 503,
                usage: TokenUsage::default(),
                details: Box::default(),
            };
            self.try_run(Command::CloseTurn { turn, outcome });
            if random.random() {
                return;
            }
            let origin = fixture::origin(self.incarnation);
            let key = key.clone();
            self.try_run(Command::ResumeTurn { turn, key, origin });
        }
        self.try_run(fixture::close_turn(turn.0));
        if random.random() {
            let revoke = Command::RevokeKey(key.clone());
            self.administer(format!("POST /v1/keys/{key}/revoke"), revoke);
            if random.random() {
                self.administer(format!("DELETE /v1/keys/{key}"), Command::DeleteKey(key));
            }
        }
    }

    fn rows(&self, query: &AuditSearchQuery, limit: usize) -> Vec<AuditRow> {
        let indexes = AuditIndexStore::new(self.dir.path());
        let mut found = Vec::new();
        let mut next = Some(AuditTrailPosition::END);
        while let Some(before) = next {
            let page = rows::find_page(&self.store.reader(), &indexes, query, before, limit);
            let page = page.unwrap();
            found.extend(page.rows);
            next = page.next;
        }
        found
    }
}

/// Site a is restored from a backup, and gets its lost days back from b.
fn draw_sites(seed: u64) -> [Site; 2] {
    let random = &mut SmallRng::seed_from_u64(seed);
    let backup_day = random.random_range(3..15);
    let until_backup = || {
        let mut a = Site::new("a", 0);
        for tenant in (0..TENANTS).map(|number| format!("tenant-{number}")) {
            let create = Command::PutTenant(Tenant::new(name(&tenant)));
            a.administer(format!("PUT /v1/tenants/{tenant}"), create);
        }
        for number in 0..PROJECTS {
            let tenant = name(&format!("tenant-{}", number % TENANTS));
            let project = Project::new(name(&format!("project-{number}")), tenant);
            let request = format!("PUT /v1/projects/{}", project.id);
            a.administer(request, Command::PutProject(project));
        }
        a.live(1..backup_day, &mut SmallRng::seed_from_u64(!seed));
        a
    };
    let mut a = until_backup();
    let mut b = Site::new("b", 0);
    a.join(0x10, &mut b);
    let open = a.live(backup_day..20, random);
    a.exchange(&mut b);
    // Their clients go on at the other site.
    b.day += 1;
    for opening in open {
        b.try_run(Command::AdoptTurn(opening.clone()));
        b.end_turn(&opening, random);
    }
    b.live(21..30, random);

    let mut a = until_backup().restored();
    a.join(0x20, &mut b);
    b.return_all(&mut a);
    a.live(30..LAST_DAY, random);
    b.live(30..LAST_DAY, random);
    a.exchange(&mut b);
    [a, b]
}

fn draw_filter(random: &mut SmallRng) -> AuditExportFilter {
    let since = random.random_range(0..LAST_DAY + 2);
    let until = since + random.random_range(1..12);
    let project = format!("project-{}", random.random_range(0..PROJECTS));
    let tenant = format!("tenant-{}", random.random_range(0..TENANTS));
    let owner = random.random_range(0..4);
    AuditExportFilter {
        since_ms: (owner == 0 || random.random_bool(0.8)).then_some(since * DAY_MS),
        until_ms: random.random_bool(0.8).then_some(until * DAY_MS),
        tenant: (owner == 1).then_some(tenant),
        project: (owner > 1).then_some(project),
    }
}

/// The beginnings of the names that belong to the filter's tenant or project, and of those that belong to others.
fn own_and_other_names(filter: &AuditExportFilter) -> (Vec<String>, Vec<String>) {
    let mut own = Vec::from_iter(filter.tenant.clone());
    let mut others = Vec::new();
    for number in 0..PROJECTS {
        let project = format!("project-{number}");
        let tenant = format!("tenant-{}", number % TENANTS);
        let is_own = filter.project.as_ref().is_none_or(|name| *name == project)
            && filter.tenant.as_ref().is_none_or(|name| *name == tenant);
        let names = if is_own { &mut own } else { &mut others };
        names.extend([project, format!("key-{number}-")]);
    }
    (own, others)
}

fn is_match(filter: &AuditExportFilter, line: &str) -> bool {
    let fields = AuditRecordLeadingFields::parse(line.as_bytes()).unwrap();
    let period = filter.since_ms.unwrap_or(0)..filter.until_ms.unwrap_or(u64::MAX);
    let (own, others) = own_and_other_names(filter);
    let is_own = fields.event != "conflict" && own.iter().any(|name| line.contains(name));
    period.contains(&fields.ms) && (others.is_empty() || is_own)
}

/// Leaves out the trails without records.
fn read_trails(folder: &Path) -> Trails {
    let mut trails = Trails::new();
    for file in fs::read_dir(folder).unwrap().flatten() {
        if let Some(trail) = file.file_name().to_string_lossy().strip_suffix(".jsonl") {
            for line in fs::read_to_string(file.path()).unwrap().lines() {
                trails.entry(trail.into()).or_default().push(line.into());
            }
        }
    }
    trails
}

fn faults(folder: &Path) -> Vec<String> {
    match verify::verify_export(folder, Some(key().public_key())) {
        Ok(report) => report
            .trails
            .into_iter()
            .flat_map(|trail| trail.faults)
            .collect(),
        Err(error) => vec![error.to_string()],
    }
}

fn check_export(
    site: &mut Site,
    whole: &Trails,
    filter: &AuditExportFilter,
    random: &mut SmallRng,
) {
    let export = site.export_folder(filter);
    let folder = export.path();
    assert_eq!(faults(folder), [""; 0]);
    let mut expected = whole.clone();
    expected.retain(|_, lines| {
        lines.retain(|line| is_match(filter, line));
        !lines.is_empty()
    });
    assert_eq!(read_trails(folder), expected);

    let (_, others) = own_and_other_names(filter);
    for file in fs::read_dir(folder).unwrap().flatten() {
        let original = fs::read(file.path()).unwrap();
        let text = String::from_utf8_lossy(&original);
        assert!(!others.iter().any(|name| text.contains(name)), "{file:?}");
        let is_records = file.path().extension().unwrap() == "jsonl";
        assert!(is_records || !text.contains("\"event\""), "{file:?}");
        if !is_records && !original.is_empty() {
            fs::write(file.path(), &original[..original.len() - 2]).unwrap();
            assert_ne!(faults(folder), [""; 0], "{file:?} was cut");
            fs::write(file.path(), &original).unwrap();
        }
    }

    let Some((trail, lines)) = expected.iter().choose(random) else {
        return;
    };
    let at = random.random_range(0..lines.len());
    let with = |replacement: &[&String]| -> Vec<String> {
        let replaced = lines[..at].iter().chain(replacement.iter().copied());
        replaced.chain(&lines[at + 1..]).cloned().collect()
    };
    let changed = lines[at].replace("\"}", " \"}").replace("}}", "} }");
    let mut forgeries = vec![
        with(&[&changed]),
        with(&[]),
        with(&[&lines[at], &lines[at]]),
    ];
    // A genuine record that was not asked for, in its proper place.
    if let Some(other) = whole[trail]
        .iter()
        .filter(|line| !lines.contains(line))
        .choose(random)
    {
        for base in [lines.clone(), with(&[])] {
            let kept = whole[trail]
                .iter()
                .filter(|line| *line == other || base.contains(line));
            forgeries.push(kept.cloned().collect());
        }
    }
    for forged in forgeries {
        let text: String = forged
            .iter()
            .flat_map(|line| [line.as_str(), "\n"])
            .collect();
        fs::write(folder.join(format!("{trail}.jsonl")), text).unwrap();
        assert_ne!(faults(folder), [""; 0]);
    }
}

fn check_rows(site: &Site, whole: &Trails, filter: &AuditExportFilter, random: &mut SmallRng) {
    let mut first_openings = BTreeMap::<TurnId, (u64, bool)>::new();
    let mut finished = BTreeSet::new();
    let mut acts = 0;
    for line in whole.values().flatten() {
        let record: AuditRecord = serde_json::from_str(line).unwrap();
        match record.what {
            AuditEvent::TurnOpened { opening } => {
                let this = (record.at.ms(), is_match(filter, line));
                let first = first_openings.entry(opening.turn).or_insert(this);
                *first = this.min(*first);
            }
            AuditEvent::TurnClosed(end) if end.status == 200 => drop(finished.insert(end.turn)),
            AuditEvent::Administered { .. } => acts += usize::from(is_match(filter, line)),
            _ => {}
        }
    }
    first_openings.retain(|_, (_, is_match)| *is_match);

    let query = AuditSearchQuery {
        since_ms: filter.since_ms,
        until_ms: filter.until_ms,
        tenant: filter.tenant.clone(),
        project: filter.project.clone(),
        config: Some(site.state.config_snapshot().into()),
        ..AuditSearchQuery::default()
    };
    let all = site.rows(&query, random.random_range(2..40));
    let turns = |rows: &[AuditRow], kind: Option<AuditRowKind>| {
        let is_wanted =
            |row: &&AuditRow| row.model.is_some() && kind.is_none_or(|kind| kind == row.kind);
        let mut turns: Vec<_> = rows
            .iter()
            .filter(is_wanted)
            .filter_map(|row| row.request)
            .collect();
        turns.sort();
        turns
    };
    assert_eq!(
        turns(&all, None),
        Vec::from_iter(first_openings.into_keys())
    );
    assert_eq!(all.iter().filter(|row| row.actor.is_some()).count(), acts);
    for row in all.iter().filter(|row| row.model.is_some()) {
        let is_finished = finished.contains(&row.request.unwrap());
        let answer_tokens = row.tokens.map(|tokens| tokens.completion_tokens);
        assert_eq!(
            (row.status, answer_tokens) == (Some(200), Some(2)),
            is_finished,
            "{row:?}"
        );
    }

    let kind = Some(AuditRowKind::Failed);
    let failed = site.rows(&AuditSearchQuery { kind, ..query }, 3);
    assert_eq!(turns(&failed, None), turns(&all, kind));
}

#[test]
fn an_export_and_the_rows_have_exactly_what_a_drawn_filter_matches() {
    let mut events = BTreeSet::new();
    for seed in 0..SEEDS {
        let random = &mut SmallRng::seed_from_u64(seed);
        for mut site in draw_sites(seed) {
            let whole = read_trails(site.export_folder(&AuditExportFilter::default()).path());
            assert!(whole.len() > 2, "{:?}", whole.keys());
            for line in whole.values().flatten() {
                let fields = AuditRecordLeadingFields::parse(line.as_bytes()).unwrap();
                events.insert(fields.event.to_owned());
            }
            for _ in 0..FILTERS_PER_SITE {
                let filter = draw_filter(random);
                println!("seed {seed}, site {}: {filter:?}", site.state.site());
                check_export(&mut site, &whole, &filter, random);
                check_rows(&site, &whole, &filter, random);
            }
        }
    }
    for event in [
        "turn_closed",
        "turn_resumed",
        "key_deleted",
        "erased",
        "cluster_rebuilt",
    ] {
        assert!(events.contains(event), "no seed has drawn {event}");
    }
}
