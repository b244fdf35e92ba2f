//! Every command of the replicated state, and who proposes it in the simulation.
//!
//! The table is a `match` without a wildcard, so a new command or order does not compile until it has a line,
//! and `--coverage` fails if that line never takes effect. Commands that no check depends on are drawn at
//! random (`draw`), for a tenant of their own. They must still leave all replicas and both sites equal.

mod draw;

use izar_state::cluster::{alerts, histories};
use izar_state::command::{Batch, Command, Effect, Reply};
use izar_state::items::objects;
use izar_state::{ageing, audit, items, retention, sites};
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
    ($($kind:ident $(($($module:ident)::+ / $order:ident))? => $source:expr,)*) => {
        const ALL: &[(&str, Source)] = &[$((concat!(stringify!($kind) $(, "/", stringify!($order))?), $source),)*];

        fn name(command: &Command) -> &'static str {
            match command {
                $(Command::$kind { $(0: $($module)::+::Order::$order { .. },)? .. } => {
                    concat!(stringify!($kind) $(, "/", stringify!($order))?)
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

    Items(items / Put) => Drawn(Draw::put_file),
    Items(items / Import) => Drawn(Draw::import_file),
    Items(items / Abandon) => Drawn(Draw::abandon_file),
    Items(items / Remove) => Drawn(Draw::remove_file),
    Items(items / Tag) => Drawn(Draw::tag_file),
    Objects(objects / Open) => Drawn(Draw::open_space),
    Objects(objects / Adopt) => Drawn(Draw::adopt_spaces),
    Objects(objects / Put) => Drawn(Draw::put_object),
    Objects(objects / Moved) => Drawn(Draw::move_object),
    Objects(objects / Done) => Drawn(Draw::end_object_task),
    Objects(objects / BeginModelFile) => Drawn(Draw::begin_model_file),
    Objects(objects / CompleteModelFile) => Drawn(Draw::complete_model_file),
    Objects(objects / DropModelFiles) => Drawn(Draw::drop_model_files),

    Erase => Drawn(Draw::erase_project),
    Expire => Source::Controller,
    RepeatErasures => Source::Controller,
    ImportExchanges => Drawn(Draw::import_turn),
    Erasures(retention / Tenant) => Clients,
    Erasures(retention / Project) => Clients,
    Erasures(retention / User) => Drawn(Draw::erase_user),
    Erasures(retention / ImportExchanges) => Drawn(Draw::import_turn),
    Erasures(retention / ImportPart) => Drawn(Draw::import_file),
    Ageing(ageing / Begin) => Source::Controller,
    Ageing(ageing / Tick) => Source::Controller,
    Ageing(ageing / Confirm) => Operator,
    Ageing(ageing / ExpireTrail) => Source::Controller,
    Ageing(ageing / BeginSegment) => Source::Controller,

    Audit(audit / Checkpoint) => Source::Controller,
    Audit(audit / Calls) => Drawn(Draw::record_call),
    Audit(audit / NoteEstimate) => Drawn(Draw::note_estimate),
    Audit(audit / DescribedCalls) => Drawn(Draw::record_call),
    Audit(audit / Refusals) => Drawn(Draw::count_refusals),
    Audit(audit / Text) => Drawn(Draw::record_text),
    Audit(audit / AddTextKey) => Drawn(Draw::add_text_key),
    Audit(audit / Hold) => Drawn(Draw::hold_trail),
    Audit(audit / Release) => Drawn(Draw::release_trail),
    Audit(audit / Forwarded) => Drawn(Draw::note_forwarded),
    Audit(audit / NoteModelKey) => Drawn(Draw::note_model_key),
    Alerts(alerts / Update) => Drawn(Draw::update_alerts),
    Alerts(alerts / Notified) => Drawn(Draw::note_notified),
    Alerts(alerts / Silence) => Drawn(Draw::silence),
    Alerts(alerts / Unsilence) => Drawn(Draw::unsilence),

    CompactLog => Source::Controller,
    PurgeLog => Source::Controller,
    Readmit => Source::Controller,
    ReportProgram => Source::Controller,
    UpdateMasterKeys => Source::Controller,
    ResealSecrets => Source::Controller,
    SetMembers => Operator,
    RevokeCertificates => Drawn(Draw::revoke_certificates),
    NoteBackup => Operator,
    History(histories / BeginBackup) => Operator,
    History(histories / NoteForeign) => Drawn(Draw::note_foreign_backups),

    Sites(sites / Pair) => Source::Controller,
    Sites(sites / Meet) => Source::Controller,
    Sites(sites / Merge) => Source::Controller,
    Sites(sites / Acknowledge) => Source::Controller,
    Sites(sites / Level) => Source::Controller,
    Sites(sites / StopWaiting) => Source::Controller,
    Sites(sites / HandOver) => Drawn(Draw::spend_quota),
    Sites(sites / Resend) => Drawn(Draw::resend),
    Sites(sites / Repair) => Drawn(Draw::repair),
    Sites(sites / Drill) => Drawn(Draw::plan_drill),
    Sites(sites / NoteRival) => Drawn(Draw::note_rival),
    Sites(sites / TakeBack) => Drawn(Draw::take_back),
    Sites(sites / DeclareLost) => Operator,
}

pub fn names() -> impl Iterator<Item = &'static str> {
    ALL.iter().map(|(name, _)| *name)
}

/// Counts the commands that take effect, at each controller that applies them.
pub fn count(batch: &Batch, replies: &[Reply]) {
    let done = batch
        .commands
        .iter()
        .zip(replies)
        .filter(|(_, reply)| **reply == Reply::Done);
    for (mut command, _) in done {
        trace::count(name(command));
        while let Command::Authorized { command: inner, .. }
        | Command::IfUnchanged { command: inner, .. }
        | Command::Administer {
            effect: Effect::Change(inner),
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
        if let Reply::Rejected(rejection) = controller.raft.propose(command).await? {
            draw::ask_for_share(controller, &rejection).await;
            return Err(rejection.into());
        }
    }
    Ok(())
}
