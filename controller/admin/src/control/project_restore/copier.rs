//! Opens the texts of deleted items, and stores them under their new ids, one part at a time.
//!
//! A text is sealed together with its id, so each is sealed again, under the key that its tenant has now. The parts are
//! imported like those of a tenant's backup: they may precede their owners, and an erasure that comes in between wins.

use std::collections::BTreeMap;
use std::sync::Arc;

use izar_admin_types::project_restore::ItemRestoreOutcome;
use izar_backup::project::contents::DeletedContents;
use izar_backup::project::plan::{self, ItemCopy, LabelFacts, RestorePlan};
use izar_cluster::{kms, objects};
use izar_common::id::{ItemId, TenantId};
use izar_inference::items::UploadedFileMetadata;
use izar_services::knowledge::{DocumentMetadata, KnowledgeBaseSettings};
use izar_services::tuning::TuningJobSpec;
use izar_state::ReplicatedState;
use izar_state::access::tenants::{Project, Tenant};
use izar_state::base::text::SealedTextId;
use izar_state::command::{CommandRejection, CommandReply, import_part};
use izar_state::erasures::ErasureRecord;
use izar_state::items::{ItemKind, ProjectItem, ProjectItemPart};

use crate::control::ControlApi;
use crate::control::audit::read_blocking;
use crate::control::error::Error;
use crate::control::objects::wait_for_upload_backlog;

/// The label of a withdrawal, a replacement or a file's mark.
const MARKER_LABEL: &[u8] = b"null";

pub struct ItemCopier<'a> {
    control: &'a ControlApi,
    tenant: TenantId,
    pub contents: Arc<DeletedContents>,
    /// The wipes that the plan knows. The state refuses the copies after any other.
    wipes: Vec<ErasureRecord>,
}

enum PartReadError {
    /// The item cannot be restored from this backup.
    Lacking(String),
    Failed(Error),
}

impl<'a> ItemCopier<'a> {
    pub fn new(
        control: &'a ControlApi,
        project: &Project,
        live: &ReplicatedState,
        contents: Arc<DeletedContents>,
    ) -> Self {
        Self {
            control,
            tenant: project.tenant.clone(),
            contents,
            wipes: live.applied_wipes(&project.tenant, &project.id),
        }
    }

    /// Reads the names and lifetimes. A missing label is left to [`Self::mark_lacks`].
    pub async fn read_labels(&self) -> Result<BTreeMap<ItemId, LabelFacts>, Error> {
        let mut labels = BTreeMap::new();
        for item in self.contents.items.values() {
            // Later settings have higher ids, and rename their knowledge base.
            let named = match (&item.kind, &item.owners[..]) {
                (ItemKind::Settings { .. }, &[base]) => base,
                _ if plan::kind_of(item).is_some() => item.id,
                _ => continue,
            };
            match self.read_part(item, 0).await {
                Ok(label) => {
                    labels.insert(named, parse_label(item, &label).map_err(invalid_label)?);
                }
                Err(PartReadError::Lacking(_)) => {}
                Err(PartReadError::Failed(error)) => return Err(error),
            }
        }
        Ok(labels)
    }

    /// Reads all that is to be copied, and marks the units that the backup cannot supply. Returns whether there is none.
    pub async fn mark_lacks(&self, plan: &mut RestorePlan) -> Result<bool, Error> {
        let mut is_whole = true;
        for unit in &mut plan.units {
            match self.check_readable(&unit.copies).await {
                Ok(()) => {}
                Err(PartReadError::Failed(error)) => return Err(error),
                Err(PartReadError::Lacking(lack)) => {
                    unit.is_listed = true;
                    unit.entry.outcome = ItemRestoreOutcome::Lacking;
                    unit.entry.new_id = None;
                    unit.entry.lack = Some(lack);
                    is_whole = false;
                }
            }
        }
        Ok(is_whole)
    }

    /// Refuses a plan that would exceed the tenant's storage limit.
    pub fn check_storage(&self, plan: &RestorePlan) -> Result<(), Error> {
        let tenant = self.current_tenant()?;
        let state = self.control.deps.raft.state();
        let mut needed_bytes = 0;
        for ItemCopy { item, .. } in plan.copies() {
            needed_bytes += state.read(|state| state.uncharged_bytes(item));
        }
        let used_bytes = state.read(|state| state.context_bytes(&tenant.id));
        let free_bytes = (u64::from(tenant.context_mib) << 20).saturating_sub(used_bytes);
        if needed_bytes > free_bytes {
            return Err(Error::Conflict(format!(
                "the items need {} MiB of storage, but tenant {} has {} MiB left of its limit, so nothing was restored; raise its --context-mib, or choose fewer with --only",
                needed_bytes.div_ceil(1 << 20),
                tenant.id,
                free_bytes >> 20
            )));
        }
        Ok(())
    }

    /// Stores the parts that an earlier run has not stored.
    pub async fn store(&self, plan: &RestorePlan) -> Result<(), Error> {
        for unit in &plan.units {
            for copy in &unit.copies {
                self.store_copy(plan, copy).await?;
            }
        }
        Ok(())
    }

    async fn store_copy(&self, plan: &RestorePlan, copy: &ItemCopy) -> Result<(), Error> {
        let state = self.control.deps.raft.state();
        let ProjectItem { project, id, .. } = &copy.item;
        let is_stored = |index| state.read(|state| state.part(project, *id, index).is_some());
        for index in 0..copy.item.parts {
            if is_stored(index) {
                continue;
            }
            let text = self.new_text(plan, copy, index).await?;
            self.import(&copy.item, index, &text).await?;
            if !is_stored(index) {
                return Err(Error::Conflict(
                        "an erasure has removed items while they were being restored; run the command again to see what is left".into(),
                    ));
            }
        }
        Ok(())
    }

    async fn check_readable(&self, copies: &[ItemCopy]) -> Result<(), PartReadError> {
        for copy in copies {
            if let Some(source) = self.source_of(copy) {
                for index in 0..source.parts {
                    self.read_part(source, index).await?;
                }
            }
        }
        Ok(())
    }

    async fn new_text(
        &self,
        plan: &RestorePlan,
        copy: &ItemCopy,
        index: u16,
    ) -> Result<Vec<u8>, Error> {
        let Some(source) = self.source_of(copy) else {
            return Ok(MARKER_LABEL.to_vec());
        };
        match self.read_part(source, index).await {
            Ok(label) if index == 0 => adapt_label(plan, source, label).map_err(invalid_label),
            Ok(content) => Ok(content),
            Err(PartReadError::Lacking(lack)) => Err(Error::Conflict(lack)),
            Err(PartReadError::Failed(error)) => Err(error),
        }
    }

    async fn import(&self, item: &ProjectItem, index: u16, text: &[u8]) -> Result<(), Error> {
        let deps = &self.control.deps;
        let tenant = self.current_tenant()?;
        // Clients may be filling the tenant's storage too.
        let state = deps.raft.state();
        state.read(|state| state.check_storage(&tenant.id))?;
        wait_for_upload_backlog(self.control).await?;
        let _reservation = deps
            .raft
            .reserve_disk_space(Some(&tenant.id), text.len())
            .await?;

        let text_id = SealedTextId::part(item.id, index);
        let sealed = deps.keyring.seal(&tenant, &text_id.0, text).await?;
        let part = ProjectItemPart {
            item: item.clone(),
            index,
            bytes: sealed.len() as u32,
            at_ms: 0,
        };
        let command = import_part(&self.wipes, part, sealed);
        match deps.raft.propose(command).await? {
            CommandReply::Done => Ok(()),
            CommandReply::Rejected(rejection) => Err(rejection.into()),
        }
    }

    async fn read_part(&self, item: &ProjectItem, index: u16) -> Result<Vec<u8>, PartReadError> {
        let deps = &self.control.deps;
        let id = SealedTextId::part(item.id, index);
        let contents = self.contents.clone();
        let sealed = read_blocking(move || Ok(contents.text(id)?)).await;
        let Some(sealed) = sealed.map_err(PartReadError::Failed)? else {
            return Err(PartReadError::Lacking(
                "its content is not in the backup, which was incomplete, or left it out because the tenant has storage of its own".into(),
            ));
        };
        let text = match deps.keyring.open(&item.tenant, &id.0, &sealed).await {
            Ok(text) => text,
            Err(error @ kms::Error::Damaged) => {
                return Err(PartReadError::Lacking(error.to_string()));
            }
            Err(error) => return Err(PartReadError::Failed(error.into())),
        };
        match Box::pin(deps.objects.resolve_content(item, index, text)).await {
            Ok(content) => Ok(content),
            Err(objects::Error::Store(error)) => Err(PartReadError::Lacking(format!(
                "its content was in the object store, not in the backup: {}",
                error.detail
            ))),
            Err(error) => Err(PartReadError::Failed(error.into())),
        }
    }

    fn source_of(&self, copy: &ItemCopy) -> Option<&ProjectItem> {
        self.contents.items.get(&copy.source?)
    }

    fn current_tenant(&self) -> Result<Tenant, CommandRejection> {
        let config = self.control.deps.raft.config().borrow().clone();
        let tenant = config.tenants.get(&self.tenant).cloned();
        tenant.ok_or_else(|| CommandRejection::UnknownTenant(self.tenant.clone()))
    }
}

fn parse_label(item: &ProjectItem, label: &[u8]) -> serde_json::Result<LabelFacts> {
    let mut facts = LabelFacts::default();
    match item.kind {
        ItemKind::File { .. } => {
            let file: UploadedFileMetadata = serde_json::from_slice(label)?;
            facts.name = Some(file.name);
            facts.lifetime_s = file.lifetime_s;
        }
        ItemKind::Store | ItemKind::Settings { .. } => {
            facts.name = Some(serde_json::from_slice::<KnowledgeBaseSettings>(label)?.name);
        }
        ItemKind::Document => {
            facts.name = Some(serde_json::from_slice::<DocumentMetadata>(label)?.filename);
        }
        _ => {}
    }
    Ok(facts)
}

/// The label of an item's copy.
fn adapt_label(
    plan: &RestorePlan,
    source: &ProjectItem,
    label: Vec<u8>,
) -> serde_json::Result<Vec<u8>> {
    match source.kind {
        ItemKind::File { .. } => {
            let mut file: UploadedFileMetadata = serde_json::from_slice(&label)?;
            file.is_restored = true;
            serde_json::to_vec(&file)
        }
        ItemKind::Job => {
            let mut job: TuningJobSpec = serde_json::from_slice(&label)?;
            if let Some(file) = &mut job.validation_file {
                *file = plan.new_ids.get(file).copied().unwrap_or(*file);
            }
            serde_json::to_vec(&job)
        }
        _ => Ok(label),
    }
}

/// The parser's message could quote the label, so it is left out.
fn invalid_label(_: serde_json::Error) -> Error {
    Error::Invalid("the backup has an item whose label this version cannot read".into())
}
