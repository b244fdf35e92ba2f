//! Commands that change the replicated state.

use izar_common::chat::{FinishReason, PriorityClass};
use izar_common::clock::Hlc;
use izar_common::health::gpu::{GpuRepairAction, GpuRepairOutcome};
use izar_common::id::{
    ApiKeyId, ContextId, DeploymentId, Hash, ItemId, NodeId, NumericsId, ProjectId, TenantId,
    TurnId,
};
use izar_common::manifest::ModelFormat;
use izar_common::seal::MasterKey;
use izar_common::seal::audit::AuditKey;
use izar_common::wire::Extensible;
use izar_state::access::caching::AnswerCacheMode;
use izar_state::access::filters::ProjectWordList;
use izar_state::access::keys::AdminRole;
use izar_state::access::nonces::RequestNonce;
use izar_state::access::policy::{ApiOperationScope, Policy};
use izar_state::access::removals::RemovedTenantOrProjectId;
use izar_state::access::safeguards::AdminSafeguards;
use izar_state::audit::acts::AdminCallActorAndRequest;
use izar_state::base::merkle::MerkleFrontier;
use izar_state::cluster::last_backup::LastBackup;
use izar_state::cluster::level::ProgramVersion;
use izar_state::cluster::{alerts, master_keys};
use izar_state::command::{AdminCallEffect, Command, CommandBatch, ControllerIncarnation};
use izar_state::conversations::background::{BackgroundRequest, BackgroundRequestStopReason};
use izar_state::conversations::{ConversationExchange, TurnConversationLink};
use izar_state::deployments::SamplingDefaults as Sampled;
use izar_state::deployments::options::{DeploymentOptions, ServingOptions};
use izar_state::deployments::repairs::GpuRepairTarget;
use izar_state::erasures::ErasureRecord;
use izar_state::filter::{CategoryHitCount, FilterVerdict};
use izar_state::sites::PartnerReplicationMode;
use izar_state::sites::decisions::{RewrappedKeyId, SettingId};
use izar_state::turns::usage::CalendarDay;
use izar_state::turns::{
    IdempotencyHashes, TurnAnswerAuditDetails, TurnOpening, TurnOutcome, TurnQuotaCheckInputs,
    TurnRequestAuditDetails, quota,
};
use izar_state::{
    ApiKey, ApiKeyCredential, ApiKeyStatus, Deployment, PlacementConstraints, PlacementPlan,
    Project, Standing, Tenant, WorkerPlacement, audit, items,
};

use super::Frames;
use super::samples::{engine, hash, hold, job, manifest, name, revocation, usage};

pub(super) fn commands(frames: &mut Frames) {
    let variant = |command: &Command| match command {
        Command::CreateKey(_) => "create-key",
        Command::RevokeKey(_) => "revoke-key",
        Command::RegisterModel(_) => "register-model",
        Command::RemoveModel(_) => "remove-model",
        Command::Deploy(_) => "deploy",
        Command::Undeploy(_) => "undeploy",
        Command::SetPlan { .. } => "set-plan",
        Command::OpenTurn(_) => "open-turn",
        Command::CloseTurn { .. } => "close-turn",
        Command::ResumeTurn { .. } => "resume-turn",
        Command::CloseOrphans { .. } => "close-orphans",
        Command::ReleaseTokens(_) => "release-tokens",
        Command::CompactLog { .. } => "compact-log",
        Command::PutTenant(_) => "put-tenant",
        Command::PutProject(_) => "put-project",
        Command::SetAlias { .. } => "set-alias",
        Command::SetStanding { .. } => "set-standing",
        Command::HoldGpu { .. } => "hold-gpu",
        Command::ReleaseGpu { .. } => "release-gpu",
        Command::Readmit { .. } => "readmit",
        Command::NoteBackup(_) => "note-backup",
        Command::OrderRepair { .. } => "order-repair",
        Command::EndRepair { .. } => "end-repair",
        Command::Redeploy { .. } => "redeploy",
        Command::ReportProgram { .. } => "report-program",
        Command::DeleteKey(_) => "delete-key",
        Command::RevokeCertificates(_) => "revoke-certificates",
        Command::RehashKey { .. } => "rehash-key",
        Command::SetPolicy { .. } => "set-policy",
        Command::AddSecret { .. } => "add-secret",
        Command::RetireSecret(_) => "retire-secret",
        Command::CountRequest(_) => "count-request",
        Command::AppendTurn { .. } => "append-turn",
        Command::Erase { .. } => "erase",
        Command::PurgeLog { .. } => "purge-log",
        Command::RepeatErasures(_) => "repeat-erasures",
        Command::RepeatProhibitions(_) => "repeat-prohibitions",
        Command::Erasures(order) => super::erasures::label(order),
        Command::ImportExchanges(_) => "import-exchanges",
        Command::Submit { .. } => "submit",
        Command::SubmitForUser { .. } => "submit-for-user",
        Command::StopBackground { .. } => "stop-background",
        Command::Administer { .. } => "administer",
        Command::Expire => "expire",
        Command::SetOptions { new, .. } if new.options.trust_token_ids.is_some() => {
            "set-options-token-ids"
        }
        Command::SetOptions { .. } => "set-options",
        Command::SetRollout { .. } => "set-rollout",
        Command::Scale(_) => "scale",
        Command::SetAsleep { .. } => "set-asleep",
        Command::UpdateMasterKeys(_) => "update-master-keys",
        Command::ResealSecrets(_) => "reseal-secrets",
        Command::ClearCache(_) => "clear-cache",
        Command::SetSafeguards(_) => "set-safeguards",
        Command::SetDisplayName { .. } => "set-display-name",
        Command::SharePrefixCache { .. } => "share-prefix-cache",
        Command::SetMonthlyBudget { .. } => "set-monthly-budget",
        Command::SetGuard { .. } => "set-guard",
        Command::SetProviderAccess { .. } => "set-provider-access",
        Command::SetRoute {
            route: Some(route), ..
        } if !route.also_hosted.is_empty() => "set-route-to-servers",
        Command::SetRoute {
            route: Some(route), ..
        } if route.truncate_inputs => "set-route-truncating",
        Command::SetRoute { .. } => "set-route",
        Command::SetMembers(_) => "set-members",
        Command::SetNote { .. } => "set-note",
        Command::IfUnchanged { expected, .. } if expected.len() == 2 => {
            "if-guard-and-hold-unchanged"
        }
        Command::IfUnchanged { .. } => "if-unchanged",
        Command::Authorized { .. } => "authorized",
        Command::Remove(_) => "remove",
        Command::AdoptTurn(_) => "adopt-turn",
        Command::Objects(order) => super::objects::label(order),
        Command::History(izar_state::cluster::histories::BackupLineageCommand::BeginBackup {
            ..
        }) => "begin-backup",
        Command::History(izar_state::cluster::histories::BackupLineageCommand::NoteForeign(_)) => {
            "note-foreign"
        }
        Command::Sites(izar_state::sites::PartnerSiteCommand::Join(_)) => "join",
        Command::Sites(izar_state::sites::PartnerSiteCommand::NoteRival(_)) => "note-rival",
        Command::Sites(izar_state::sites::PartnerSiteCommand::TakeBack(_)) => "take-back",
        Command::History(izar_state::cluster::histories::BackupLineageCommand::NoteWeights(_)) => {
            "note-weights"
        }
        Command::Sites(izar_state::sites::PartnerSiteCommand::AcceptLack { .. }) => "accept-lack",
        Command::Sites(izar_state::sites::PartnerSiteCommand::AwaitLacks { .. }) => "await-lacks",
        Command::Ageing(order) => super::ageing::label(order),
        Command::Sites(_) => "sites",
        Command::PutFilter(_) => "put-filter",
        Command::RemoveFilter(_) => "remove-filter",
        Command::Items(items::ItemCommand::Put(..)) => "put-part",
        Command::Items(items::ItemCommand::Import(..)) => "import-part",
        Command::Items(items::ItemCommand::Abandon(..)) => "abandon-item",
        Command::Items(items::ItemCommand::Remove { .. }) => "remove-item",
        Command::Items(items::ItemCommand::Tag(_)) => "tag-files",
        Command::Audit(audit::AuditCommand::Checkpoint { .. }) => "checkpoint",
        Command::Audit(audit::AuditCommand::Calls { .. }) => "calls",
        Command::Audit(audit::AuditCommand::NoteEstimate(_)) => "note-estimate",
        Command::Audit(audit::AuditCommand::NoteTruncation(_)) => "note-truncation",
        Command::Audit(audit::AuditCommand::DescribedCalls { .. }) => "described-calls",
        Command::Audit(audit::AuditCommand::Refusals(_)) => "refusals",
        Command::Audit(audit::AuditCommand::Text(_)) => "audit-text",
        Command::Audit(audit::AuditCommand::AddTextKey(_)) => "add-text-key",
        Command::Audit(audit::AuditCommand::Hold(_)) => "hold",
        Command::Audit(audit::AuditCommand::Release(_)) => "release",
        Command::Audit(audit::AuditCommand::Forwarded(_)) => "forwarded",
        Command::Audit(audit::AuditCommand::NoteModelKey { .. }) => "note-model-key",
        Command::Alerts(alerts::AlertCommand::Update { .. }) => "update-alerts",
        Command::Alerts(alerts::AlertCommand::Notified { .. }) => "notified",
        Command::Alerts(alerts::AlertCommand::Silence(_)) => "silence",
        Command::Alerts(alerts::AlertCommand::Unsilence(_)) => "unsilence",
    };
    let origin = ControllerIncarnation {
        node: name::<NodeId>("c1"),
        incarnation: 3,
    };
    let turn = job().turn;
    for command in all_commands(&origin)
        .into_iter()
        .chain(audit_commands())
        .chain(super::erasures::commands())
        .chain(super::histories::commands())
        .chain(super::survival::commands())
        .chain(super::routes::commands())
        .chain([super::routes::refusal()])
        .chain(super::routes::of_level_4())
        .chain(super::routes::of_level_6())
        .chain([super::routes::note_truncation()])
        .chain([izar_state::fixture::count_refusals(7, 60_000)])
        .chain(super::objects::commands())
        .chain(super::ageing::commands())
        .chain(item_commands())
        .chain(master_key_commands())
        .chain([tag_file()])
        .chain([super::scaling::scale(), super::rollouts::set_rollout()])
        .chain([super::bills::set_display_name()])
        .chain([super::bills::release_tokens()])
        .chain([share_prefix_cache()])
        .chain([super::bills::set_monthly_budget()])
        .chain([Command::RepeatProhibitions(super::erasures::prohibitions())])
        .chain([super::joining::join()])
        .chain([super::concurrent::if_unchanged()])
        .chain([super::concurrent::if_guard_and_hold_unchanged()])
        .chain([set_options(name("echo"))])
        .chain([Command::ClearCache(Some(name("bank")))])
        .chain([
            set_safeguards(),
            remove(),
            super::members::set_members(),
            izar_state::fixture::authorized("key-1", remove()),
            set_asleep(name("echo")),
            Command::SetNote {
                key: name("key-1"),
                note: "ward 7".into(),
            },
        ])
    {
        let batch = batch(&origin, vec![command.clone()]);
        frames.check("batch", variant(&command), &batch);
    }
    frames.check("prohibitions", "each", &super::erasures::prohibitions());
    for (label, command) in super::leaving::commands() {
        frames.check("batch", label, &batch(&origin, vec![command]));
    }
    for (label, kind) in [
        ("put-batch-job", items::ItemKind::BatchJob),
        ("put-batch-results", items::ItemKind::BatchResults),
        ("put-batch-stop", items::ItemKind::BatchStop),
        ("put-batch-end", items::ItemKind::BatchEnd),
        ("put-request", items::ItemKind::Request),
        (
            "put-image",
            items::ItemKind::Image {
                digest: izar_common::id::Hash([7; 32]),
            },
        ),
        ("put-attributes", items::ItemKind::Attributes),
        ("put-replacement", items::ItemKind::Replacement),
        (
            "put-withdrawal",
            items::ItemKind::Withdrawal { is_withdrawn: true },
        ),
        (
            "put-knowledge-base-mark",
            items::ItemKind::KnowledgeBaseMark,
        ),
        (
            "put-settings",
            items::ItemKind::Settings {
                space: Some(ItemId(TurnId(7))),
            },
        ),
    ] {
        let [mut command, ..] = item_commands();
        if let Command::Items(items::ItemCommand::Put(part, _)) = &mut command {
            part.item.kind = kind;
        }
        frames.check("batch", label, &batch(&origin, vec![command]));
    }
    let timed = super::rollouts::set_rollout_with(Some(900_000));
    frames.check(
        "batch",
        "set-rollout-load-time",
        &batch(&origin, vec![timed]),
    );
    let reader = Command::SetPolicy {
        key: name("key-1"),
        policy: Policy {
            operations: Some(vec![ApiOperationScope::Documents]),
            ..Policy::default()
        },
    };
    frames.check(
        "batch",
        "set-policy-documents",
        &batch(&origin, vec![reader]),
    );
    let outcome = |outcome: &TurnOutcome| match outcome {
        TurnOutcome::Finished { .. } => "finished",
        TurnOutcome::Cancelled { .. } => "cancelled",
        TurnOutcome::Failed { .. } => "failed",
        TurnOutcome::Abandoned => "abandoned",
    };
    for closed in [
        TurnOutcome::Finished {
            finish: FinishReason::Length,
            usage: usage(),
            inexact: true,
            numerics: Some(NumericsId(7)),
            details: Box::new(TurnAnswerAuditDetails {
                answer_digests: vec![hash(16)],
                hits: hits(),
                first_token_ms: Some(20),
                total_ms: 900,
                agents: vec![name("a1"), name("a2")],
                failovers: 1,
            }),
        },
        TurnOutcome::Cancelled {
            usage: usage(),
            details: Box::default(),
        },
        TurnOutcome::Failed {
            reason: "worker ended".into(),
            status: 500,
            usage: usage(),
            details: Box::default(),
        },
        TurnOutcome::Abandoned,
    ] {
        let variant = format!("close-turn-{}", outcome(&closed));
        frames.check(
            "batch",
            &variant,
            &batch(
                &origin,
                vec![Command::CloseTurn {
                    turn,
                    outcome: closed,
                }],
            ),
        );
    }

    let mut answer_details = Box::<TurnAnswerAuditDetails>::default();
    answer_details.hits.push(CategoryHitCount {
        category: "names".into(),
        verdict: FilterVerdict::Pseudonymize,
        count: 1,
    });
    let outcome = TurnOutcome::Cancelled {
        usage: usage(),
        details: answer_details,
    };
    let closed = batch(&origin, vec![Command::CloseTurn { turn, outcome }]);
    frames.check("batch", "close-turn-pseudonymized", &closed);
}

pub fn audit_commands() -> [Command; 8] {
    let mut tree = MerkleFrontier::default();
    let turn = job().turn;
    tree.push(hash(1));
    let key = AuditKey::new(&MasterKey::from_bytes([1; 32]));
    let checkpoint =
        audit::AuditCheckpoint::new(&name("east"), MerkleFrontier::default(), &tree, &key);
    let call = audit::AuditedApiCall {
        turn,
        address: [192, 0, 2, 7].into(),
        project: Some(name("desk")),
        key: Some(name("key-1")),
        request: "GET /v1/models".into(),
        status: 403,
        code: Some("forbidden".into()),
    };
    [
        audit::AuditCommand::Checkpoint { checkpoint, tree },
        audit::AuditCommand::Calls {
            calls: vec![call],
            omitted: 2,
        },
        audit::AuditCommand::Text(audit::AuditedTextPart {
            turn,
            project: name("desk"),
            is_answer: true,
            part: 1,
            sealed_with: hash(2),
            sealed: "AAAA".into(),
        }),
        audit::AuditCommand::AddTextKey(audit::AuditTextEncryptionKey {
            id: hash(2),
            tenant: name("bank"),
            project: name("desk"),
            created_ms: 1 << 40,
            sealed: vec![1, 2, 3],
        }),
        audit::AuditCommand::Forwarded(audit::AuditTrailPosition::new(3, 500)),
        audit::AuditCommand::NoteModelKey {
            agent: name("a1"),
            revision: hash(9),
        },
        audit::AuditCommand::Hold(audit::LegalHold {
            name: name("case-7"),
            reason: "court order".into(),
            since_ms: 1 << 39,
        }),
        audit::AuditCommand::Release(name("case-7")),
    ]
    .map(Command::Audit)
}

pub fn batch(origin: &ControllerIncarnation, commands: Vec<Command>) -> CommandBatch {
    CommandBatch {
        origin: origin.clone(),
        seq: 300,
        oldest_in_flight_seq: 298,
        proposed_at: Hlc(1_795_521_600_000 << 16 | 7),
        commands,
    }
}

/// One command of each kind. `CloseTurn` is missing, because it has a separate file for each
/// outcome.
pub fn all_commands(origin: &ControllerIncarnation) -> Vec<Command> {
    let policy = Policy {
        operations: Some(vec![ApiOperationScope::Chat, ApiOperationScope::Usage]),
        models: Some(vec![name("echo")]),
        networks: Some(vec![name("192.0.2.0/24"), name("2001:db8::/32")]),
        expires_ms: Some(1 << 41),
        calls_per_day: Some(1000),
        tokens_per_day: Some(1 << 33),
        requests_per_second: Some(200),
        burst: Some(400),
        concurrent_requests: Some(8),
    };
    let nonce = RequestNonce {
        signed_ms: 1_795_521_600_000,
        digest: 1 << 60,
    };
    let context = ContextId(job().turn);
    let alert = |subject: &str| alerts::AlertId {
        rule: "IzarGpuBusy".into(),
        subject: subject.into(),
    };
    let key = ApiKey {
        roles: [AdminRole::System, AdminRole::Audit].into(),
        tenant: "default".parse().unwrap(),
        id: name::<ApiKeyId>("key-1"),
        project: name::<ProjectId>("default"),
        credential: ApiKeyCredential::Bearer {
            secret_hash: hash(8),
            pepper: hash(13),
        },
        policy: policy.clone(),
        max_concurrent: 256,
        status: ApiKeyStatus::Active,
        created: Hlc(1 << 50),
        note: "für Tests".into(),
    };
    let placement = WorkerPlacement {
        deployment: name::<DeploymentId>("echo"),
        agent: name("a1"),
        revision: hash(11),
        engine: engine(),
        retiring_ms: Some(1 << 40),
    };
    let plan = PlacementPlan {
        version: 4,
        workers: [
            (name("echo.0"), placement.clone()),
            (name("echo.1"), placement),
        ]
        .into(),
    };
    let opening = TurnOpening {
        turn: job().turn,
        tenant: name::<TenantId>("default"),
        project: name("default"),
        key: name("key-1"),
        deployment: name("echo"),
        revision: hash(9),
        prompt_tokens: 300,
        max_tokens: 16,
        stream: true,
        origin: origin.clone(),
        idempotency: Some(IdempotencyHashes {
            key_hash: hash(11),
            request: hash(12),
        }),
        provisional: true,
        admission_terms: TurnQuotaCheckInputs {
            day_began_ms: 1 << 39,
            replicated: PartnerReplicationMode::Available,
            day: CalendarDay(20_261_124),
            tokens: 316,
            rate_ms: 1 << 40,
            nonce: Some(nonce),
            link: Some(TurnConversationLink {
                branches: false,
                context,
                parent: None,
            }),
        },
        details: Box::new(TurnRequestAuditDetails {
            address: Some([192, 0, 2, 7].into()),
            route: "/v1/responses".into(),
            parameters: "temperature=0.5".into(),
            request_digest: Some(hash(17)),
            filter: Some(hash(14)),
            hits: hits(),
            cached: true,
            cache_seed: Some(15),
            adapter: Some(ItemId(TurnId(18))),
            sources: Vec::new(),
        }),
    };
    let labels = [("rack".to_owned(), "r7".to_owned())].into();
    let constraints = PlacementConstraints {
        sites: [name("east")].into(),
        memory_bytes: 1 << 33,
        gpus: 1,
        labels,
        apart: true,
    };
    let sampling = Sampled {
        temperature: Some(200),
        top_p: Some(900),
        ..Sampled::default()
    };
    let deployment = Deployment {
        id: name("echo"),
        revision: hash(10),
        replicas: 2,
        engine: engine(),
        constraints,
        sampling,
    };
    let tenant = Tenant {
        replicated: PartnerReplicationMode::Available,
        id: name("bank"),
        weight: 3,
        time_zone: "Asia/Shanghai".into(),
        context_hours: 48,
        storage: Some("/srv/ward".into()),
        context_mib: 300,
        kms_key: Some("ward".into()),
    };
    let project = Project {
        replicated: PartnerReplicationMode::Available,
        id: name("desk"),
        tenant: name("bank"),
        class: PriorityClass::Urgent,
        deadline_ms: 200,
        available: true,
        cache: AnswerCacheMode::Repeatable,
        audit_texts: true,
        policy: Policy::default(),
    };
    let draining = Standing::Draining { within_ms: 30_000 };
    vec![
        Command::CreateKey(key.clone()),
        Command::RevokeKey(key.id.clone()),
        Command::DeleteKey(key.id.clone()),
        Command::RegisterModel(manifest(ModelFormat::Echo {
            first_token_us: 5000,
            next_token_us: 300,
        })),
        Command::RemoveModel(hash(13)),
        Command::Deploy(deployment.clone()),
        Command::Undeploy(name("echo")),
        Command::SetPlan { based_on: 3, plan },
        Command::OpenTurn(opening.clone()),
        Command::AdoptTurn(opening),
        Command::ResumeTurn {
            turn: job().turn,
            key: name("key-1"),
            origin: origin.clone(),
        },
        Command::CloseOrphans {
            node: origin.node.clone(),
            before_incarnation: 3,
        },
        Command::CompactLog { through: 1 << 36 },
        Command::PutTenant(tenant),
        Command::PutProject(project),
        Command::SetAlias {
            alias: name("gpt-4o"),
            deployment: Some(name("echo")),
        },
        Command::SetStanding {
            agent: name("a1"),
            standing: Some(draining),
        },
        Command::HoldGpu {
            agent: name("a1"),
            hold: hold(),
            fell_ms: Some(1 << 40),
        },
        Command::ReleaseGpu {
            gpu: hold().gpu,
            reason: "replaced".into(),
            operator: true,
        },
        Command::Readmit { node: name("c2") },
        Command::NoteBackup(LastBackup {
            node: name("c1"),
            taken_ms: 1 << 40,
            applied: 300,
            kept_as: "s3://backups/izar/x.izarbak".into(),
        }),
        Command::OrderRepair {
            agent: name("a1"),
            action: GpuRepairAction::Reset,
            gpus: vec![GpuRepairTarget {
                gpu: hold().gpu,
                index: 1,
            }],
        },
        Command::EndRepair {
            id: 300,
            outcome: GpuRepairOutcome::Late,
            reason: "silent".into(),
        },
        Command::Redeploy {
            was: deployment.clone(),
            deployment: Deployment {
                replicas: 3,
                ..deployment
            },
        },
        Command::ReportProgram {
            program: ProgramVersion {
                version: "0.1.0".into(),
                level: 300,
            },
            members: vec![name("c1"), name("c2")],
        },
        Command::RevokeCertificates(revocation()),
        Command::RehashKey {
            key: name("key-1"),
            secret_hash: hash(14),
            pepper: hash(15),
        },
        Command::SetPolicy {
            key: name("key-1"),
            policy,
        },
        Command::AddSecret {
            key: name("key-2"),
            sealed: vec![1, 2, 3],
        },
        Command::RetireSecret(name("key-2")),
        Command::CountRequest(quota::TurnlessRateLimitCharge {
            key: name("key-2"),
            nonce: Some(nonce),
            rate_ms: 1 << 40,
        }),
        Command::AppendTurn {
            turn: job().turn,
            outcome: TurnOutcome::Finished {
                finish: FinishReason::Stop,
                usage: usage(),
                inexact: false,
                numerics: None,
                details: Box::default(),
            },
            sealed: vec![4, 5, 6],
        },
        Command::Erase {
            project: name("desk"),
            turn: Some(context.0),
        },
        Command::PutFilter(ProjectWordList::new(name("desk"), "[names] mask\n夜莺\n")),
        Command::RemoveFilter(name("desk")),
        Command::Expire,
        Command::PurgeLog { through: 1 },
        Command::RepeatErasures(vec![ErasureRecord {
            tenant: name("bank"),
            project: name("desk"),
            turn: Some(TurnId(7)),
            at_ms: 1 << 40,
            expires_ms: 1 << 41,
        }]),
        Command::ImportExchanges(vec![(
            ConversationExchange {
                after_erasure_ms: 0,
                tenant: name("default"),
                project: name("default"),
                link: TurnConversationLink {
                    context,
                    parent: Some(TurnId(7)),
                    branches: true,
                },
                turn: TurnId(8),
                place: 1,
                expires_ms: 1 << 41,
                bytes: 1,
                sources: vec![ItemId(TurnId(19))],
            },
            vec![9],
        )]),
        Command::Submit {
            request: BackgroundRequest {
                tenant: name("default"),
                project: name("default"),
                key: key.id.clone(),
                turn: TurnId(9),
                parent: None,
                idempotency: None,
                bytes: 1,
                expires_ms: 0,
                stop: None,
            },
            sealed: vec![9],
        },
        Command::StopBackground {
            project: name("default"),
            turn: TurnId(9),
            stop: BackgroundRequestStopReason::Failed {
                reason: "no replica".into(),
            },
        },
        Command::Administer {
            call: AdminCallActorAndRequest {
                actor: "unix:alice (1000)".into(),
                request: "POST /v1/drain".into(),
            },
            effect: AdminCallEffect::Change(Command::Expire.into()),
        },
        Command::Alerts(alerts::AlertCommand::Update {
            fire: vec![(alert("a1/gpu0"), "96.0 %".into())],
            resolve: vec![alert("a1/gpu1")],
        }),
        Command::Alerts(alerts::AlertCommand::Notified {
            receiver: "mail.ops".into(),
            alerts: vec![(alert("a1/gpu0"), 1_795_521_600_000)],
        }),
        Command::Alerts(alerts::AlertCommand::Silence(alerts::AlertSilence {
            name: alert(""),
            until_ms: 1 << 41,
            reason: "load test".into(),
            author: "unix:alice (1000)".into(),
        })),
        Command::Alerts(alerts::AlertCommand::Unsilence(alert(""))),
    ]
}

fn hits() -> Vec<CategoryHitCount> {
    vec![CategoryHitCount {
        category: "names".into(),
        verdict: FilterVerdict::Mask,
        count: 2,
    }]
}

/// A command of each kind about items.
pub fn item_commands() -> [Command; 4] {
    let training = items::AdapterProvenance {
        revision: hash(20),
        digest: hash(21),
        examples: 3,
        tokens: 400,
    };
    let item = items::ProjectItem {
        tenant: name("default"),
        project: name("default"),
        id: ItemId(TurnId(18)),
        kind: items::ItemKind::Adapter {
            name: name("ft-1"),
            base: name("echo"),
            training: Some(training),
        },
        owners: Vec::new(),
        key: name("k"),
        site: name("east"),
        parts: 2,
        bytes: 300,
    };
    let project = item.project.clone();
    let id = item.id;
    let key = item.key.clone();
    let part = items::ProjectItemPart {
        item,
        index: 1,
        bytes: 1,
        at_ms: 0,
    };
    [
        items::ItemCommand::Put(part.clone(), vec![9]),
        items::ItemCommand::Import(part, vec![9]),
        items::ItemCommand::Abandon(project.clone(), id),
        items::ItemCommand::Remove {
            key,
            project,
            item: id,
        },
    ]
    .map(Command::Items)
}

pub fn tag_file() -> Command {
    let tags = items::tags::FileMetadataDigests {
        project: name("default"),
        item: ItemId(TurnId(18)),
        key: 1,
        purpose: 2,
        name: 3,
        attributes: Vec::new(),
        lifetime_ms: None,
        expiry: None,
    };
    Command::Items(items::ItemCommand::Tag(vec![
        izar_common::wire::Extensible(tags),
    ]))
}

pub fn set_asleep(deployment: DeploymentId) -> Command {
    Command::SetAsleep {
        deployment,
        asleep: true,
    }
}

/// Admits a second master key, and carries two keys over to it.
pub fn master_key_commands() -> [Command; 2] {
    let update = master_keys::MasterKeyFingerprintsUpdate {
        round: 0,
        current: "0a".into(),
        in_use: ["0a".into(), "0b".into()].into(),
        target: Some("0b".into()),
    };
    let audit = RewrappedKeyId::Audit {
        fingerprint: "0a".into(),
        public_key: Hash([8; 32]),
    };
    let resealed = [RewrappedKeyId::Model(Hash([7; 32])), audit].map(|carried| {
        Extensible(master_keys::ResealedSecret {
            subject: SettingId::Carried(carried),
            was: Vec::new(),
            sealed: vec![1, 2, 3],
        })
    });
    [
        Command::UpdateMasterKeys(Extensible(update)),
        Command::ResealSecrets(resealed.into()),
    ]
}

/// Turns separation on.
fn share_prefix_cache() -> Command {
    Command::SharePrefixCache {
        tenant: name("default"),
        is_shared: true,
    }
}

/// The decision to share a prefix cache.
pub fn prefix_cache_decision() -> Option<izar_state::base::rows::EncodedRow> {
    let mut state = izar_state::ReplicatedState::new(name("east"));
    izar_state::fixture::apply(&mut state, vec![share_prefix_cache()]);
    state.rows().last()
}

pub fn set_safeguards() -> Command {
    Command::SetSafeguards(Extensible(AdminSafeguards { separation: true }))
}

/// Gives a deployment its first options.
pub fn set_options(deployment: DeploymentId) -> Command {
    let options = Extensible(ServingOptions {
        max_answer_tokens: Some(300),
        ..ServingOptions::default()
    });
    Command::SetOptions {
        was: Extensible::default(),
        new: DeploymentOptions {
            deployment,
            options,
        },
    }
}

pub fn remove() -> Command {
    Command::Remove(RemovedTenantOrProjectId::Project(name("old")))
}
