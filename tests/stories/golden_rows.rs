//! Golden bytes of the state's rows: every build must read what an earlier one stored, and compute
//! the same digest.
//!
//! `tests/golden/rows/<row>.bin` contains a row's frame. As with messages, `IZAR_BLESS=1` writes
//! the file once, and after a release it never changes: during an upgrade, the members of a cluster
//! run two builds and compare digests of these bytes.

use std::path::PathBuf;

use izar_common::id::{ContextId, SiteId, TurnId};
use izar_common::wire;
use izar_state::access::tenants::DEFAULT_TENANT_AND_PROJECT;
use izar_state::base::rows::EncodedRow;
use izar_state::cluster::alerts;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::{Command, CommandReply, ControllerIncarnation};
use izar_state::conversations::ConversationExchange;
use izar_state::deployments::options::DeploymentOptions;
use izar_state::erasures::ErasureRecord;
use izar_state::{ReplicatedState, audit, items, sites};
use izar_tests::binaries::repository;

use crate::golden_bytes::commands::{
    all_commands, audit_commands, batch, item_commands, master_key_commands, remove, set_asleep,
    set_options, set_safeguards, tag_file,
};
use crate::golden_bytes::hex;
use crate::golden_bytes::members::set_members;
use crate::golden_bytes::samples::name;

/// The kinds of rows, by the first byte of their keys.
const KINDS: [&str; 67] = [
    "head",
    "tenant",
    "project",
    "key",
    "model",
    "deployment",
    "plan",
    "turn",
    "origin",
    "alias",
    "standing",
    "gpu",
    "last-backup",
    "repair",
    "program",
    "revoked",
    "tally",
    "bucket",
    "nonce",
    "exchange",
    "erasure",
    "background",
    "partner",
    "decision",
    "queued",
    "rights",
    "loss",
    "partner-turn",
    "alert",
    "silence",
    "filter",
    "epoch",
    "hold",
    "text-key",
    "part",
    "options",
    "safeguards",
    "removal",
    "asleep",
    "sweep",
    "walk",
    "master-keys",
    "members",
    "tags",
    "object",
    "object-task",
    "erasure-mark",
    "history",
    "date",
    "date-provisional",
    "control",
    "route",
    "scaled",
    "sheet",
    "usage-gaps",
    "last-use",
    "rollout",
    "conflicts",
    "site-standing",
    "site-leave",
    "joining",
    "partner-revoked",
    "survival",
    "share-fact",
    "life-trail",
    "cached-tokens",
    "budget",
];

fn file(row: &EncodedRow) -> PathBuf {
    let (kind, id) = row.key.split_first().expect("a key begins with the kind");
    let mut name = KINDS[usize::from(*kind)].to_owned();
    // The state has two tenants and two projects: the defaults, and one of each that was set.
    if ["tenant", "project"].contains(&&*name) && id != DEFAULT_TENANT_AND_PROJECT.as_bytes() {
        name += "-set";
    }
    if [
        "decision",
        "queued",
        "object",
        "history",
        "date",
        "control",
        "survival",
        "share-fact",
        "joining",
    ]
    .contains(&&*name)
    {
        name += &format!("-{}", hex(&izar_common::blob::hash(id).0[..2]));
    }
    if name == "erasure-mark" {
        name += &format!("-{}", id[0]);
    }
    if name == "sweep" && id.contains(&u8::MAX) {
        name += "-round";
    }
    repository().join(format!("tests/golden/rows/{name}.bin"))
}

/// A state with one row of each kind of feature level 1.
pub fn state() -> ReplicatedState {
    let mut state = ReplicatedState::new(name::<SiteId>("east"));
    let origin = ControllerIncarnation {
        node: name("c1"),
        incarnation: 3,
    };
    let mut revision = None;
    let mut commands = Vec::new();
    let mut between_sites = Vec::new();
    for mut command in all_commands(&origin)
        .into_iter()
        .chain(audit_commands())
        .chain(item_commands())
    {
        match &mut command {
            // These would remove what the other commands add.
            Command::RevokeKey(_)
            | Command::DeleteKey(_)
            | Command::Erase { .. }
            | Command::Alerts(alerts::AlertCommand::Unsilence(_))
            | Command::Audit(audit::AuditCommand::Release(_))
            | Command::Items(items::ItemCommand::Abandon(..) | items::ItemCommand::Remove { .. })
            | Command::RemoveFilter(_)
            | Command::Undeploy(_)
            | Command::RemoveModel(_)
            | Command::CloseOrphans { .. }
            | Command::ReleaseGpu { .. }
            | Command::Readmit { .. }
            | Command::Redeploy { .. }
            | Command::EndRepair { .. } => continue,
            // These need a key pair.
            Command::AddSecret { .. } | Command::RetireSecret(_) | Command::CountRequest(_) => {
                continue;
            }
            // No repair can be ordered for a quarantined GPU.
            Command::HoldGpu { hold, .. } => hold.quarantined = false,
            Command::RegisterModel(manifest) => revision = Some(manifest.revision()),
            Command::Deploy(deployment) => {
                deployment.revision = revision.expect("the model comes first")
            }
            Command::OpenTurn(opening) => {
                opening.revision = revision.expect("the model comes first")
            }
            Command::AdoptTurn(opening) => {
                between_sites.extend(crate::golden_bytes::sites::commands(opening.clone()))
            }
            Command::SetPlan { based_on, .. } => *based_on = 0,
            _ => {}
        }
        commands.push(command);
    }

    commands.extend(between_sites);
    let applied = state.apply(1, &batch(&origin, commands));
    assert!(
        applied
            .replies
            .iter()
            .all(|reply| *reply == CommandReply::Done),
        "{:?}",
        applied.replies
    );
    state
}

/// The rows that feature level 2 adds. They come from a later entry, which leaves the released ones
/// as they are.
fn rows_of_level_2() -> Vec<EncodedRow> {
    let mut state = state();
    let released: Vec<_> = state.rows().map(|row| row.key).collect();
    let config = state.config_snapshot();
    let mut deployments = config
        .deployments
        .into_keys()
        .chain(config.unserved_deployments.into_keys());
    let deployment = deployments.next().expect("one is deployed");
    let commands = vec![set_options(deployment.clone())];
    let origin = ControllerIncarnation {
        node: name("c1"),
        incarnation: 4,
    };
    state.apply(2, &batch(&origin, commands));
    let origin = ControllerIncarnation {
        incarnation: 5,
        ..origin
    };
    let [update_keys, _] = master_key_commands();
    state.apply(
        3,
        &batch(&origin, vec![set_safeguards(), remove(), update_keys]),
    );
    let mut rows: Vec<EncodedRow> = state
        .rows()
        .filter(|row| !released.contains(&row.key))
        .collect();

    // Sleeping needs an option, which would change the golden row of options.
    let was = state.config_snapshot().options_of(&deployment);
    let mut new = DeploymentOptions {
        deployment: deployment.clone(),
        options: was.clone(),
    };
    new.options.0.idle_after_s = Some(600);
    let origin = ControllerIncarnation {
        incarnation: 6,
        ..origin
    };
    state.apply(
        4,
        &batch(
            &origin,
            vec![
                Command::SetOptions { was, new },
                set_asleep(deployment),
                set_members(),
            ],
        ),
    );
    rows.extend(
        state
            .rows()
            .filter(|row| ["asleep", "members"].contains(&KINDS[usize::from(row.key[0])])),
    );
    rows
}

fn row_of_tags() -> Option<EncodedRow> {
    let [mut put, ..] = item_commands();
    if let Command::Items(items::ItemCommand::Put(part, _)) = &mut put {
        let digest = izar_common::blob::hash(b"");
        part.item.kind = items::ItemKind::File { digest };
        part.item.parts = 1;
        part.index = 0;
    }
    let origin = ControllerIncarnation {
        node: name("c1"),
        incarnation: 1,
    };
    let mut state = ReplicatedState::new(name("east"));
    state.apply(1, &batch(&origin, vec![put, tag_file()]));
    state
        .rows()
        .find(|row| KINDS[usize::from(row.key[0])] == "tags")
}

/// The rows of a repair and an erasure that are too large for one entry.
fn rows_of_unfinished_work() -> Vec<EncodedRow> {
    let mut state = state();
    let stored = state
        .rows()
        .find(|row| KINDS[usize::from(row.key[0])] == "exchange");
    let mut exchange: ConversationExchange = wire::decode(&stored.expect("there is one").value)
        .unwrap()
        .0;
    let copies = (1..=600).map(|turn| {
        exchange.turn = TurnId(turn);
        exchange.link.context = ContextId(exchange.turn);
        exchange.link.parent = None;
        exchange.sources.clear();
        wire::to_bytes(&exchange).to_vec()
    });
    let rows = state.rows().map(|row| row.value).chain(copies);
    state = ReplicatedState::from_rows(name("east"), 1, rows).unwrap();

    let origin = ControllerIncarnation {
        node: name("c1"),
        incarnation: 4,
    };
    let commands = vec![
        Command::ReportProgram {
            program: ProgramVersion::current(),
            members: vec![name("c1")],
        },
        Command::Sites(sites::PartnerSiteCommand::Repair(
            serde_json::from_str("[16384]").unwrap(),
        )),
        Command::RepeatErasures(vec![ErasureRecord {
            tenant: exchange.tenant,
            project: exchange.project,
            turn: None,
            at_ms: 1 << 46,
            expires_ms: u64::MAX,
        }]),
    ];
    state.apply(2, &batch(&origin, commands));
    let is_wanted = |row: &EncodedRow| ["sweep", "walk"].contains(&KINDS[usize::from(row.key[0])]);
    state.rows().filter(is_wanted).collect()
}

#[test]
fn every_row_of_the_state_matches_its_golden_bytes() {
    let state = state();
    let mut rows: Vec<EncodedRow> = state
        .rows()
        .chain(rows_of_level_2())
        .chain(rows_of_unfinished_work())
        .chain(row_of_tags())
        .chain(crate::golden_bytes::routes::rows())
        .chain(crate::golden_bytes::bills::decision())
        .chain(crate::golden_bytes::commands::prefix_cache_decision())
        .collect();
    let of_histories = crate::golden_bytes::histories::rows().into_iter();
    rows.extend(of_histories.filter(|row| KINDS[usize::from(row.key[0])] == "history"));
    let of_survival = crate::golden_bytes::survival::rows().into_iter();
    rows.extend(of_survival.filter(|row| {
        ["survival", "history", "decision"].contains(&KINDS[usize::from(row.key[0])])
    }));
    let of_dates = crate::golden_bytes::ageing::rows().into_iter();
    rows.extend(of_dates.filter(|row| KINDS[usize::from(row.key[0])].starts_with("date")));
    let of_objects = crate::golden_bytes::objects::rows().into_iter();
    rows.extend(of_objects.filter(|row| KINDS[usize::from(row.key[0])].starts_with("object")));
    let of_wipes = crate::golden_bytes::erasures::rows().into_iter();
    rows.extend(
        of_wipes.filter(|row| ["sweep", "erasure-mark"].contains(&KINDS[usize::from(row.key[0])])),
    );
    let of_shares = crate::golden_bytes::share_facts::rows().into_iter();
    rows.extend(of_shares.filter(|row| KINDS[usize::from(row.key[0])] == "share-fact"));
    let of_scaling = crate::golden_bytes::scaling::rows().into_iter();
    rows.extend(of_scaling.filter(|row| KINDS[usize::from(row.key[0])] == "scaled"));
    let of_rollouts = crate::golden_bytes::rollouts::rows().into_iter();
    rows.extend(of_rollouts.filter(|row| KINDS[usize::from(row.key[0])] == "rollout"));
    let of_conflicts = crate::golden_bytes::concurrent::rows().into_iter();
    rows.extend(of_conflicts.filter(|row| KINDS[usize::from(row.key[0])] == "conflicts"));
    let of_leaving = crate::golden_bytes::leaving::rows().into_iter();
    rows.extend(
        of_leaving.filter(|row| {
            ["site-standing", "site-leave"].contains(&KINDS[usize::from(row.key[0])])
        }),
    );
    let of_joining = crate::golden_bytes::joining::rows().into_iter();
    rows.extend(
        of_joining
            .filter(|row| ["joining", "partner-revoked"].contains(&KINDS[usize::from(row.key[0])])),
    );
    let of_trails = crate::golden_bytes::trail_return::rows().into_iter();
    rows.extend(of_trails.filter(|row| KINDS[usize::from(row.key[0])] == "life-trail"));
    let of_bills = crate::golden_bytes::bills::rows().into_iter();
    rows.extend(of_bills.filter(|row| {
        ["sheet", "usage-gaps", "last-use"].contains(&KINDS[usize::from(row.key[0])])
    }));
    let of_months = crate::golden_bytes::bills::month_rows().into_iter();
    rows.extend(of_months.filter(|row| {
        ["cached-tokens", "budget", "decision"].contains(&KINDS[usize::from(row.key[0])])
    }));
    rows.sort_by(|a, b| a.key.cmp(&b.key));
    let mut golden = Vec::new();
    let mut problems = Vec::new();
    for row in rows.clone() {
        let path = file(&row);
        let bytes = row.value;
        if !path.exists() && std::env::var("IZAR_BLESS").is_ok_and(|v| v == "1") {
            std::fs::create_dir_all(path.parent().expect("it has a folder"))
                .expect("the folder can be made");
            std::fs::write(&path, &bytes).expect("a golden file can be written");
        }
        match std::fs::read(&path) {
            Ok(stored) if stored == bytes => golden.push(stored),
            Ok(_) => problems.push(format!(
                "{}: this build writes other bytes: {}",
                path.display(),
                hex(&bytes)
            )),
            Err(_) => problems.push(format!(
                "{} is missing; if the row is new, run with IZAR_BLESS=1",
                path.display()
            )),
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    let kinds: std::collections::BTreeSet<_> = rows.iter().map(|row| row.key[0]).collect();
    assert_eq!(kinds.len(), KINDS.len(), "there is a row of each kind");
    let read = ReplicatedState::from_rows(name("east"), state.applied_index(), &golden)
        .expect("golden rows are a state");
    assert_eq!(read.rows().collect::<Vec<_>>(), rows);
}
