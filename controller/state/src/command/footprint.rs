//! What each command leaves behind besides its own rows: a changed setting for the other site, and texts in the log.
//!
//! No match here has a wildcard, so a new command or subcommand does not compile until it is classified.

use super::{AdminCallEffect, Command};
use crate::access::filters::ProjectWordList;
use crate::access::keys::ApiKey;
use crate::base::names::SettingId;
use crate::items::objects;
use crate::partner::bugs::PlantedSiteBug;
use crate::sites::merge::SiteSharedRow;
use crate::{audit, items, retention, sites};

pub(crate) struct CommandSideEffects<'a> {
    /// The shared setting that the command changes.
    pub setting: Option<SettingId>,
    /// The command's texts. They are in the log even if the command is refused, so a purge must cover its entry.
    pub texts: Option<SealedTextsInCommand<'a>>,
}

/// The sealed texts in a command, or the keys that decrypt some.
#[derive(Clone, Copy)]
pub(crate) enum SealedTextsInCommand<'a> {
    /// One text that a client has just sent.
    New,
    /// This many texts from a backup.
    Imported(usize),
    /// The texts in the other site's rows.
    Shipped(&'a [SiteSharedRow]),
    Keys,
}

const NO_COMMAND_SIDE_EFFECTS: CommandSideEffects<'static> = CommandSideEffects {
    setting: None,
    texts: None,
};

impl Command {
    pub(crate) fn footprint(&self) -> CommandSideEffects<'_> {
        match self {
            // The inner command shares its setting when it is applied.
            Command::Authorized { command, .. }
            | Command::IfUnchanged { command, .. }
            | Command::Administer {
                effect: AdminCallEffect::Change(command),
                ..
            } => CommandSideEffects {
                setting: None,
                ..command.footprint()
            },
            Command::Administer {
                effect: AdminCallEffect::Local { .. } | AdminCallEffect::Refused(_),
                ..
            } => NO_COMMAND_SIDE_EFFECTS,

            Command::PutTenant(tenant) => with_setting(SettingId::Tenant(tenant.id.clone())),
            Command::PutProject(project) => with_setting(SettingId::Project(project.id.clone())),
            Command::SetMonthlyBudget { account, .. } => {
                with_setting(SettingId::MonthlyBudget(account.clone()))
            }
            Command::Remove(removal) => with_setting(SettingId::Removal(removal.clone())),
            Command::CreateKey(ApiKey { id: key, .. })
            | Command::RevokeKey(key)
            | Command::DeleteKey(key)
            | Command::RetireSecret(key)
            | Command::RehashKey { key, .. }
            | Command::SetPolicy { key, .. }
            | Command::SetNote { key, .. }
            | Command::AddSecret { key, .. } => with_setting(SettingId::Key(key.clone())),
            Command::PutFilter(ProjectWordList { project, .. })
            | Command::RemoveFilter(project) => with_setting(SettingId::Filter(project.clone())),
            Command::SetGuard { .. } if PlantedSiteBug::GuardNotShared.is_planted() => {
                NO_COMMAND_SIDE_EFFECTS
            }
            Command::SetGuard { project, .. } => with_setting(SettingId::Guard(project.clone())),
            Command::SetProviderAccess {
                project, provider, ..
            } => with_setting(SettingId::Provider(project.clone(), provider.clone())),
            Command::SetSafeguards(_) => with_setting(SettingId::Safeguards),
            Command::RegisterModel(manifest) => with_setting(SettingId::Model(manifest.revision())),
            Command::RemoveModel(revision) => with_setting(SettingId::Model(*revision)),
            Command::Deploy(deployment) | Command::Redeploy { deployment, .. } => {
                with_setting(SettingId::Deployment(deployment.id.clone()))
            }
            Command::Undeploy(id) => with_setting(SettingId::Deployment(id.clone())),
            Command::SetOptions { new, .. } => {
                with_setting(SettingId::Options(new.deployment.clone()))
            }
            Command::SetAlias { alias, .. } => with_setting(SettingId::Alias(alias.clone())),
            // These share their settings themselves.
            Command::SetRoute { .. }
            | Command::SetDisplayName { .. }
            | Command::SharePrefixCache { .. }
            | Command::RevokeCertificates(..) => NO_COMMAND_SIDE_EFFECTS,
            Command::ResealSecrets(_) => with_texts(SealedTextsInCommand::Keys),

            Command::AppendTurn { .. } | Command::Submit { .. } | Command::SubmitForUser { .. } => {
                with_texts(SealedTextsInCommand::New)
            }
            Command::ImportExchanges(exchanges) => {
                with_texts(SealedTextsInCommand::Imported(exchanges.len()))
            }
            Command::RepeatProhibitions(batch) => match batch.text_count() {
                0 => NO_COMMAND_SIDE_EFFECTS,
                count => with_texts(SealedTextsInCommand::Imported(count)),
            },
            Command::Audit(command) => of_audit(command),
            Command::Items(command) => of_items(command),
            Command::Objects(command) => of_objects(command),
            Command::Erasures(command) => of_erasures(command),
            Command::Sites(command) => of_sites(command),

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
            | Command::Scale(..) => NO_COMMAND_SIDE_EFFECTS,
        }
    }
}

fn of_audit(command: &audit::AuditCommand) -> CommandSideEffects<'_> {
    match command {
        audit::AuditCommand::Hold(audit::LegalHold { name, .. })
        | audit::AuditCommand::Release(name) => with_setting(SettingId::Hold(name.clone())),
        audit::AuditCommand::AddTextKey(key) => CommandSideEffects {
            setting: Some(SettingId::TextKey(key.id)),
            texts: Some(SealedTextsInCommand::Keys),
        },
        // An audited text is erased by destroying its key.
        audit::AuditCommand::Text(_) => NO_COMMAND_SIDE_EFFECTS,
        audit::AuditCommand::Checkpoint { .. }
        | audit::AuditCommand::Calls { .. }
        | audit::AuditCommand::DescribedCalls { .. }
        | audit::AuditCommand::NoteEstimate(_)
        | audit::AuditCommand::NoteTruncation(_)
        | audit::AuditCommand::Refusals(..)
        | audit::AuditCommand::Forwarded(..)
        | audit::AuditCommand::NoteModelKey { .. } => NO_COMMAND_SIDE_EFFECTS,
    }
}

fn of_items(command: &items::ItemCommand) -> CommandSideEffects<'_> {
    match command {
        items::ItemCommand::Put(..) => with_texts(SealedTextsInCommand::New),
        items::ItemCommand::Import(..) => with_texts(SealedTextsInCommand::Imported(1)),
        items::ItemCommand::Abandon(..)
        | items::ItemCommand::Remove { .. }
        | items::ItemCommand::Tag(..) => NO_COMMAND_SIDE_EFFECTS,
    }
}

fn of_objects(command: &objects::ObjectStoreCommand) -> CommandSideEffects<'_> {
    match command {
        objects::ObjectStoreCommand::Put(..) | objects::ObjectStoreCommand::Moved(..) => {
            with_texts(SealedTextsInCommand::New)
        }
        objects::ObjectStoreCommand::Open(..)
        | objects::ObjectStoreCommand::Adopt { .. }
        | objects::ObjectStoreCommand::Done(..)
        | objects::ObjectStoreCommand::BeginModelFile { .. }
        | objects::ObjectStoreCommand::CompleteModelFile { .. }
        | objects::ObjectStoreCommand::DropModelFiles => NO_COMMAND_SIDE_EFFECTS,
    }
}

fn of_erasures(command: &retention::ErasureCommand) -> CommandSideEffects<'_> {
    match command.text_count() {
        0 => NO_COMMAND_SIDE_EFFECTS,
        count => with_texts(SealedTextsInCommand::Imported(count)),
    }
}

fn of_sites(command: &sites::PartnerSiteCommand) -> CommandSideEffects<'_> {
    match command {
        sites::PartnerSiteCommand::Merge(shipment) => {
            if shipment
                .rows
                .iter()
                .any(|row| row.erasable_content().is_some())
            {
                with_texts(SealedTextsInCommand::Shipped(&shipment.rows))
            } else {
                NO_COMMAND_SIDE_EFFECTS
            }
        }
        sites::PartnerSiteCommand::Pair { .. }
        | sites::PartnerSiteCommand::Meet { .. }
        | sites::PartnerSiteCommand::Join(..)
        | sites::PartnerSiteCommand::Acknowledge(..)
        | sites::PartnerSiteCommand::Trails(..)
        | sites::PartnerSiteCommand::Resend(..)
        | sites::PartnerSiteCommand::Repair(..)
        | sites::PartnerSiteCommand::HandOver(..)
        | sites::PartnerSiteCommand::StopWaiting(..)
        | sites::PartnerSiteCommand::DeclareLost(..)
        | sites::PartnerSiteCommand::Drill(..)
        | sites::PartnerSiteCommand::Level(..)
        // It shares its setting itself.
        | sites::PartnerSiteCommand::AcceptLack { .. }
        | sites::PartnerSiteCommand::AwaitLacks { .. }
        | sites::PartnerSiteCommand::NoteRival(..)
        | sites::PartnerSiteCommand::Leave(..)
        | sites::PartnerSiteCommand::Retire(..)
        | sites::PartnerSiteCommand::NoteRetired
        | sites::PartnerSiteCommand::NoteComplete(..)
        | sites::PartnerSiteCommand::TakeBack(..) => NO_COMMAND_SIDE_EFFECTS,
    }
}

fn with_setting(setting_id: SettingId) -> CommandSideEffects<'static> {
    CommandSideEffects {
        setting: Some(setting_id),
        texts: None,
    }
}

fn with_texts(texts: SealedTextsInCommand<'_>) -> CommandSideEffects<'_> {
    CommandSideEffects {
        setting: None,
        texts: Some(texts),
    }
}
