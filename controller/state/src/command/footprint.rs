//! What each command leaves behind besides its own rows: a decision for the other site, and texts in the log.
//!
//! No match here has a wildcard, so a new command or order does not compile until it is classified.

use super::{Command, Effect};
use crate::access::filters::Filter;
use crate::access::keys::Key;
use crate::base::names::Subject;
use crate::items::objects;
use crate::partner::bugs::Bug;
use crate::sites::merge::SharedRow;
use crate::{audit, items, retention, sites};

pub(crate) struct Footprint<'a> {
    /// The setting that it changes, which both sites share.
    pub subject: Option<Subject>,
    /// They are in the log even if the command is refused, so a purge must cover its entry.
    pub texts: Option<Texts<'a>>,
}

/// The sealed texts in a command, or the keys of some.
#[derive(Clone, Copy)]
pub(crate) enum Texts<'a> {
    /// One text that a client has just sent.
    New,
    /// This many from a backup.
    Imported(usize),
    /// Those in the other site's rows.
    Shipped(&'a [SharedRow]),
    Keys,
}

const NOTHING: Footprint<'static> = Footprint {
    subject: None,
    texts: None,
};

impl Command {
    pub(crate) fn footprint(&self) -> Footprint<'_> {
        match self {
            // The inner command shares its subject when it runs.
            Command::Authorized { command, .. }
            | Command::IfUnchanged { command, .. }
            | Command::Administer {
                effect: Effect::Change(command),
                ..
            } => Footprint {
                subject: None,
                ..command.footprint()
            },
            Command::Administer {
                effect: Effect::Local { .. } | Effect::Refused(_),
                ..
            } => NOTHING,

            Command::PutTenant(tenant) => shares(Subject::Tenant(tenant.id.clone())),
            Command::PutProject(project) => shares(Subject::Project(project.id.clone())),
            Command::Remove(removal) => shares(Subject::Removal(removal.clone())),
            Command::CreateKey(Key { id: key, .. })
            | Command::RevokeKey(key)
            | Command::DeleteKey(key)
            | Command::RetireSecret(key)
            | Command::RehashKey { key, .. }
            | Command::SetPolicy { key, .. }
            | Command::SetNote { key, .. }
            | Command::AddSecret { key, .. } => shares(Subject::Key(key.clone())),
            Command::PutFilter(Filter { project, .. }) | Command::RemoveFilter(project) => {
                shares(Subject::Filter(project.clone()))
            }
            Command::SetGuard { .. } if Bug::GuardNotShared.is_planted() => NOTHING,
            Command::SetGuard { project, .. } => shares(Subject::Guard(project.clone())),
            Command::SetProviderAccess {
                project, provider, ..
            } => shares(Subject::Provider(project.clone(), provider.clone())),
            Command::SetSafeguards(_) => shares(Subject::Safeguards),
            Command::RegisterModel(manifest) => shares(Subject::Model(manifest.revision())),
            Command::RemoveModel(revision) => shares(Subject::Model(*revision)),
            Command::Deploy(deployment) | Command::Redeploy { deployment, .. } => {
                shares(Subject::Deployment(deployment.id.clone()))
            }
            Command::Undeploy(id) => shares(Subject::Deployment(id.clone())),
            Command::SetOptions { new, .. } => shares(Subject::Options(new.deployment.clone())),
            Command::SetAlias { alias, .. } => shares(Subject::Alias(alias.clone())),
            // These share their settings themselves.
            Command::SetRoute { .. } | Command::SetDisplayName { .. } => NOTHING,
            Command::ResealSecrets(_) => carries(Texts::Keys),

            Command::AppendTurn { .. } | Command::Submit { .. } | Command::SubmitForUser { .. } => {
                carries(Texts::New)
            }
            Command::ImportExchanges(all) => carries(Texts::Imported(all.len())),
            Command::Audit(order) => of_audit(order),
            Command::Items(order) => of_items(order),
            Command::Objects(order) => of_objects(order),
            Command::Erasures(order) => of_erasures(order),
            Command::Sites(order) => of_sites(order),

            Command::SetPlan { .. }
            | Command::OpenTurn(..)
            | Command::CloseTurn { .. }
            | Command::CloseOrphans { .. }
            | Command::ReleaseTokens(..)
            | Command::CompactLog { .. }
            | Command::ResumeTurn { .. }
            | Command::SetStanding { .. }
            | Command::HoldGpu { .. }
            | Command::ReleaseGpu { .. }
            | Command::Readmit { .. }
            | Command::NoteBackup(..)
            | Command::OrderRepair { .. }
            | Command::EndRepair { .. }
            | Command::ReportProgram { .. }
            | Command::RevokeCertificates(..)
            | Command::CountRequest(..)
            | Command::Erase { .. }
            | Command::Expire
            | Command::PurgeLog { .. }
            | Command::RepeatErasures(..)
            | Command::StopBackground { .. }
            | Command::AdoptTurn(..)
            | Command::Alerts(..)
            | Command::ClearCache(..)
            | Command::SetAsleep { .. }
            | Command::SetRollout { .. }
            | Command::UpdateMasterKeys(..)
            | Command::SetMembers(..)
            | Command::History(..)
            | Command::Ageing(..)
            | Command::Scale(..) => NOTHING,
        }
    }
}

fn of_audit(order: &audit::Order) -> Footprint<'_> {
    match order {
        audit::Order::Hold(audit::LegalHold { name, .. }) | audit::Order::Release(name) => {
            shares(Subject::Hold(name.clone()))
        }
        audit::Order::AddTextKey(key) => Footprint {
            subject: Some(Subject::TextKey(key.id)),
            texts: Some(Texts::Keys),
        },
        // It is erased by destroying its key.
        audit::Order::Text(_) => NOTHING,
        audit::Order::Checkpoint { .. }
        | audit::Order::Calls { .. }
        | audit::Order::DescribedCalls { .. }
        | audit::Order::NoteEstimate(_)
        | audit::Order::Refusals(..)
        | audit::Order::Forwarded(..)
        | audit::Order::NoteModelKey { .. } => NOTHING,
    }
}

fn of_items(order: &items::Order) -> Footprint<'_> {
    match order {
        items::Order::Put(..) => carries(Texts::New),
        items::Order::Import(..) => carries(Texts::Imported(1)),
        items::Order::Abandon(..) | items::Order::Remove { .. } | items::Order::Tag(..) => NOTHING,
    }
}

fn of_objects(order: &objects::Order) -> Footprint<'_> {
    match order {
        objects::Order::Put(..) | objects::Order::Moved(..) => carries(Texts::New),
        objects::Order::Open(..)
        | objects::Order::Adopt { .. }
        | objects::Order::Done(..)
        | objects::Order::BeginModelFile { .. }
        | objects::Order::CompleteModelFile { .. }
        | objects::Order::DropModelFiles => NOTHING,
    }
}

fn of_erasures(order: &retention::Order) -> Footprint<'_> {
    match order.text_count() {
        0 => NOTHING,
        count => carries(Texts::Imported(count)),
    }
}

fn of_sites(order: &sites::Order) -> Footprint<'_> {
    match order {
        sites::Order::Merge(shipment) => {
            match shipment.rows.iter().any(|row| row.erasable().is_some()) {
                true => carries(Texts::Shipped(&shipment.rows)),
                false => NOTHING,
            }
        }
        sites::Order::Pair { .. }
        | sites::Order::Meet { .. }
        | sites::Order::Acknowledge(..)
        | sites::Order::Resend(..)
        | sites::Order::Repair(..)
        | sites::Order::HandOver(..)
        | sites::Order::StopWaiting(..)
        | sites::Order::DeclareLost(..)
        | sites::Order::Drill(..)
        | sites::Order::Level(..)
        | sites::Order::NoteRival(..)
        | sites::Order::TakeBack(..) => NOTHING,
    }
}

fn shares(subject: Subject) -> Footprint<'static> {
    Footprint {
        subject: Some(subject),
        texts: None,
    }
}

fn carries(texts: Texts<'_>) -> Footprint<'_> {
    Footprint {
        subject: None,
        texts: Some(texts),
    }
}
