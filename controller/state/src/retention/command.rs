//! The commands of feature level 3 that erase a tenant, a project or an end user, and the imports that respect wipes.

use izar_common::id::{ProjectId, TenantId};
use izar_common::wire::peer::raw_bytes;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::conversations::ConversationExchange;
use crate::erasures::{ErasureRecord, WipesAppliedByCopySource};
use crate::items::ProjectItemPart;
use crate::turns::user::EndUserDigest;

/// Upper bounds for the size of a wipe and of an exchange in a command, without any text.
const MAX_ENCODED_WIPE_BYTES: usize = 200;
const ENCODED_EXCHANGE_OVERHEAD_BYTES: usize = 840;

/// An erasure, or an import that respects erasures. Needs feature level 3.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ErasureCommand {
    /// Erases all that a tenant has, at both sites.
    Tenant(TenantId),
    /// Like `Command::ImportExchanges`, from a backup that was taken after these wipes.
    ImportExchanges(Vec<ErasureRecord>, Vec<(ConversationExchange, Vec<u8>)>),
    /// The same for `items::ItemCommand::Import`.
    ImportPart(
        Vec<ErasureRecord>,
        Box<ProjectItemPart>,
        #[serde(with = "raw_bytes")] Vec<u8>,
    ),
    /// Erases all that a project has, at both sites.
    Project(ProjectId),
    /// Erases the stored turns of the end user with these digests, at both sites.
    User(ProjectId, Vec<EndUserDigest>),
}

impl ErasureCommand {
    /// See `Command::estimated_bytes`.
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Tenant(_) | Self::Project(_) => 0,
            Self::User(_, digests) => size_of_val(&digests[..]),
            Self::ImportExchanges(wipes, exchanges) => {
                let sizes = exchanges
                    .iter()
                    .map(|(_, sealed)| ENCODED_EXCHANGE_OVERHEAD_BYTES + sealed.len());
                wipes.len() * MAX_ENCODED_WIPE_BYTES + sizes.sum::<usize>()
            }
            Self::ImportPart(wipes, _, sealed) => {
                wipes.len() * MAX_ENCODED_WIPE_BYTES + sealed.len()
            }
        }
    }

    pub(crate) fn text_count(&self) -> usize {
        match self {
            Self::Tenant(_) | Self::Project(_) | Self::User(..) => 0,
            Self::ImportExchanges(_, exchanges) => exchanges.len(),
            Self::ImportPart(..) => 1,
        }
    }
}

impl ReplicatedState {
    pub(crate) fn apply_erasure_command(
        &mut self,
        journal: &mut ApplyJournal,
        command: &ErasureCommand,
    ) -> Result<(), CommandRejection> {
        match command {
            ErasureCommand::Tenant(tenant) => self.erase_tenant(journal, tenant),
            ErasureCommand::Project(project) => self.erase_project(journal, project),
            ErasureCommand::User(project, digests) => self.erase_user(journal, project, digests),
            ErasureCommand::ImportExchanges(wipes, exchanges) => {
                self.import_exchanges(journal, wipes, exchanges)
            }
            ErasureCommand::ImportPart(wipes, part, sealed) => {
                self.import_part(journal, &WipesAppliedByCopySource::new(wipes), part, sealed)
            }
        }
    }

    pub(crate) fn import_exchanges(
        &mut self,
        journal: &mut ApplyJournal,
        wipes: &[ErasureRecord],
        exchanges: &[(ConversationExchange, Vec<u8>)],
    ) -> Result<(), CommandRejection> {
        let source_wipes = WipesAppliedByCopySource::new(wipes);
        for (exchange, sealed) in exchanges {
            if !self.is_copy_wiped(&exchange.into(), &source_wipes) {
                self.import_exchange(journal, exchange, sealed)?;
            }
        }
        Ok(())
    }
}
