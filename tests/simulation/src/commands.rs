//! Every command of the replicated state, and who proposes it in the simulation.
//!
//! The table is a `match` without a wildcard, so a new command does not compile until it has a line,
//! and `--coverage` fails if that line never takes effect. Commands that no check depends on are drawn at
//! random (`draw`), for a tenant of their own. They must still leave all replicas and both sites equal.

mod draw;

use izar_state::audit::AuditCommand;
use izar_state::cluster::alerts::AlertCommand;
use izar_state::cluster::histories::BackupLineageCommand;
use izar_state::command::{AdminCallEffect, Command, CommandBatch, CommandReply};
use izar_state::items::ItemCommand;
use izar_state::items::objects::ObjectStoreCommand;
use izar_state::retention::ErasureCommand;
use izar_state::site_date::SiteClockOrAuditExpiryCommand;
use izar_state::sites::PartnerSiteCommand;
use rand::seq::IndexedRandom;

use crate::controller::Controller;
use crate::trace;
use draw::Draw;

/// The tenant, project and key of the drawn commands.
pub const TENANT: &str = "other";

/// Makes the commands to propose one after the other, or none if the state offers nothing to work on.
type Generator = fn(&Draw) -> Option<Vec<Command>>;

/// Who proposes a command.
enum Source {
    /// A loop of the controller, which the simulation runs as it is.
    Controller,
    /// `clients`, which check its effect.
    Clients,
    /// `operator`.
    Operator,
    Drawn(Generator),
}

macro_rules! commands {
    ($($kind:ident $(($group:ident::$variant:ident))? => $source:expr,)*) => {
        const ALL: &[(&str, Source)] = &[$((concat!(stringify!($kind) $(, "/", stringify!($variant))?), $source),)*];

        fn name(command: &Command) -> &'static str {
            match command {
                $(Command::$kind { $(0: $group::$variant { .. },)? .. } => {
                    concat!(stringify!($kind) $(, "/", stringify!($variant))?)
                })*
            }
        }
    };
}

use Source::{Clients, Drawn, Operator};
commands! {
    CreateKey => Drawn(Draw::create_key_pair),
    RevokeKey => Clients,
    DeleteKey => Drawn(Draw::delete_key),
    RehashKey => Drawn(Draw::rehash_key),
    SetPolicy => Drawn(Draw::set_policy),
    SetNote => Drawn(Draw::set_note),
    AddSecret => Drawn(Draw::add_secret),
    RetireSecret => Drawn(Draw::retire_secret),
    PutTenant => Drawn(Draw::put_tenant),
    PutProject => Drawn(Draw::put_project),
    Remove => Drawn(Draw::remove_project),
    PutFilter => Drawn(Draw::put_filter),
    RemoveFilter => Drawn(Draw::remove_filter),
    SetSafeguards => Drawn(Draw::set_safeguards),
    SetDisplayName => Drawn(Draw::set_display_name),
    SharePrefixCache => Drawn(Draw::share_prefix_cache),
    SetMonthlyBudget => Drawn(Draw::set_monthly_budget),
    SetGuard => Drawn(Draw::set_guard),
    SetProviderAccess => Drawn(Draw::set_provider_access),
    ClearCache => Clients,
    Administer => Clients,
    Authorized => Clients,
    IfUnchanged => Drawn(Draw::change_tenant),

    RegisterModel => Drawn(Draw::register_model),
    RemoveModel => Drawn(Draw::remove_model),
    Deploy => Drawn(Draw::deploy),
    Redeploy => Drawn(Draw::redeploy),
    Undeploy => Drawn(Draw::undeploy),
    SetAlias => Drawn(Draw::set_alias),
    SetRoute => Drawn(Draw::set_route),
    SetOptions => Drawn(Draw::set_options),
    SetAsleep => Drawn(Draw::set_asleep),
    Scale => Drawn(Draw::scale),
    SetRollout => Drawn(Draw::set_rollout),
    SetPlan => Drawn(Draw::set_plan),
    SetStanding => Clients,
    HoldGpu => Drawn(Draw::hold_gpu),
    ReleaseGpu => Drawn(Draw::release_gpu),
    OrderRepair => Drawn(Draw::order_repair),
    EndRepair => Drawn(Draw::end_repair),

    OpenTurn => Drawn(Draw::use_past_days),
    CloseTurn => Clients,
    AppendTurn => Drawn(Draw::store_turn),
    ResumeTurn => Drawn(Draw::resume_turn),
    AdoptTurn => Drawn(Draw::adopt_turn),
    CountRequest => Drawn(Draw::count_request),
    CloseOrphans => Source::Controller,
    ReleaseTokens => Drawn(Draw::release_tokens),
    Submit => Drawn(Draw::submit),
    SubmitForUser => Drawn(Draw::submit),
    StopBackground => Drawn(Draw::stop_background),

    Items(ItemCommand::Put) => Drawn(Draw::put_file),
    Items(ItemCommand::Import) => Drawn(Draw::import_file),
    Items(ItemCommand::Abandon) => Drawn(Draw::abandon_file),
    Items(ItemCommand::Remove) => Drawn(Draw::remove_file),
    Items(ItemCommand::Tag) => Drawn(Draw::tag_file),
    Objects(ObjectStoreCommand::Open) => Drawn(Draw::open_space),
    Objects(ObjectStoreCommand::Adopt) => Drawn(Draw::adopt_spaces),
    Objects(ObjectStoreCommand::Put) => Drawn(Draw::put_object),
    Objects(ObjectStoreCommand::Moved) => Drawn(Draw::move_object),
    Objects(ObjectStoreCommand::Done) => Drawn(Draw::end_object_task),
    Objects(ObjectStoreCommand::BeginModelFile) => Drawn(Draw::begin_model_file),
    Objects(ObjectStoreCommand::CompleteModelFile) => Drawn(Draw::complete_model_file),
    Objects(ObjectStoreCommand::DropModelFiles) => Drawn(Draw::drop_model_files),

    Erase => Drawn(Draw::erase_project),
    Expire => Source::Controller,
    RepeatErasures => Source::Controller,
    RepeatProhibitions => Source::Controller,
    ImportExchanges => Drawn(Draw::import_turn),
    Erasures(ErasureCommand::Tenant) => Clients,
    Erasures(ErasureCommand::Project) => Clients,
    Erasures(ErasureCommand::User) => Drawn(Draw::erase_user),
    Erasures(ErasureCommand::ImportExchanges) => Drawn(Draw::import_turn),
    Erasures(ErasureCommand::ImportPart) => Drawn(Draw::import_file),
    Ageing(SiteClockOrAuditExpiryCommand::Begin) => Source::Controller,
    Ageing(SiteClockOrAuditExpiryCommand::Tick) => Source::Controller,
    Ageing(SiteClockOrAuditExpiryCommand::Confirm) => Operator,
    Ageing(SiteClockOrAuditExpiryCommand::ExpireTrail) => Source::Controller,
    Ageing(SiteClockOrAuditExpiryCommand::BeginSegment) => Source::Controller,

    Audit(AuditCommand::Checkpoint) => Source::Controller,
    Audit(AuditCommand::Calls) => Drawn(Draw::record_call),
    Audit(AuditCommand::NoteEstimate) => Drawn(Draw::note_estimate),
    Audit(AuditCommand::NoteTruncation) => Drawn(Draw::note_truncation),
    Audit(AuditCommand::DescribedCalls) => Drawn(Draw::record_call),
    Audit(AuditCommand::Refusals) => Drawn(Draw::count_refusals),
    Audit(AuditCommand::Text) => Drawn(Draw::record_text),
    Audit(AuditCommand::AddTextKey) => Drawn(Draw::add_text_key),
    Audit(AuditCommand::Hold) => Drawn(Draw::hold_trail),
    Audit(AuditCommand::Release) => Drawn(Draw::release_trail),
    Audit(AuditCommand::Forwarded) => Drawn(Draw::note_forwarded),
    Audit(AuditCommand::NoteModelKey) => Drawn(Draw::note_model_key),
    Alerts(AlertCommand::Update) => Drawn(Draw::update_alerts),
    Alerts(AlertCommand::Notified) => Drawn(Draw::note_notified),
    Alerts(AlertCommand::Silence) => Drawn(Draw::silence),
    Alerts(AlertCommand::Unsilence) => Drawn(Draw::unsilence),

    CompactLog => Source::Controller,
    PurgeLog => Source::Controller,
    Readmit => Source::Controller,
    ReportProgram => Source::Controller,
    UpdateMasterKeys => Source::Controller,
    ResealSecrets => Source::Controller,
    SetMembers => Operator,
    RevokeCertificates => Drawn(Draw::revoke_certificates),
    NoteBackup => Operator,
    History(BackupLineageCommand::BeginBackup) => Operator,
    History(BackupLineageCommand::NoteForeign) => Drawn(Draw::note_foreign_backups),
    History(BackupLineageCommand::NoteWeights) => Drawn(Draw::note_weights),

    Sites(PartnerSiteCommand::Pair) => Source::Controller,
    Sites(PartnerSiteCommand::Meet) => Source::Controller,
    Sites(PartnerSiteCommand::Join) => Source::Controller,
    Sites(PartnerSiteCommand::Merge) => Source::Controller,
    Sites(PartnerSiteCommand::Acknowledge) => Source::Controller,
    Sites(PartnerSiteCommand::Trails) => Source::Controller,
    Sites(PartnerSiteCommand::Level) => Source::Controller,
    Sites(PartnerSiteCommand::StopWaiting) => Source::Controller,
    Sites(PartnerSiteCommand::HandOver) => Drawn(Draw::spend_quota),
    Sites(PartnerSiteCommand::Resend) => Drawn(Draw::resend),
    Sites(PartnerSiteCommand::Repair) => Drawn(Draw::repair),
    Sites(PartnerSiteCommand::Drill) => Drawn(Draw::plan_drill),
    Sites(PartnerSiteCommand::NoteRival) => Drawn(Draw::note_rival),
    Sites(PartnerSiteCommand::TakeBack) => Drawn(Draw::take_back),
    Sites(PartnerSiteCommand::AcceptLack) => Drawn(Draw::accept_lack),
    Sites(PartnerSiteCommand::AwaitLacks) => Drawn(Draw::await_lacks),
    Sites(PartnerSiteCommand::DeclareLost) => Operator,
    Sites(PartnerSiteCommand::Leave) => Operator,
    Sites(PartnerSiteCommand::Retire) => Operator,
    Sites(PartnerSiteCommand::NoteRetired) => Source::Controller,
    Sites(PartnerSiteCommand::NoteComplete) => Source::Controller,
}

pub fn names() -> impl Iterator<Item = &'static str> {
    ALL.iter().map(|(name, _)| *name)
}

/// Counts the commands that take effect, at each controller that applies them.
pub fn count(batch: &CommandBatch, replies: &[CommandReply]) {
    let done = batch
        .commands
        .iter()
        .zip(replies)
        .filter(|(_, reply)| **reply == CommandReply::Done);
    for (mut command, _) in done {
        trace::count(name(command));
        while let Command::Authorized { command: inner, .. }
        | Command::IfUnchanged { command: inner, .. }
        | Command::Administer {
            effect: AdminCallEffect::Change(inner),
            ..
        } = command
        {
            command = inner;
            trace::count(name(command));
        }
    }
}

/// Proposes what a random generator makes of this controller's state.
pub async fn propose_any(controller: &Controller) -> anyhow::Result<()> {
    let draw = Draw::new(controller);
    let commands = loop {
        if let (_, Drawn(generate)) = ALL.choose(&mut rand::rng()).expect("there are commands")
            && let Some(commands) = generate(&draw)
        {
            break commands;
        }
    };
    for command in commands {
        trace::note(format_args!("proposes {}", name(&command)));
        if let CommandReply::Rejected(rejection) = controller.raft.propose(command).await? {
            draw::ask_for_share(controller, &rejection).await;
            return Err(rejection.into());
        }
    }
    Ok(())
}
