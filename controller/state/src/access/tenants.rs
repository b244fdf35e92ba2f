//! Tenants and their projects: who requests belong to.

use izar_common::chat::PriorityClass;
use izar_common::id::{ProjectId, TenantId};
use izar_common::wire::WireMessage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::caching::AnswerCacheMode;
use super::policy::Policy;
use crate::base::journal::ApplyJournal;
pub use crate::base::names::DisplayNameOwner;
use crate::base::names::{PartnerReplicationMode, RemovedTenantOrProjectId};
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};

/// The name of the tenant and of the project that every cluster begins with.
pub const DEFAULT_TENANT_AND_PROJECT: &str = "default";

/// Tenants per site.
pub const MAX_TENANTS: usize = 1_000;
/// Projects per site.
pub const MAX_PROJECTS: usize = 10_000;
/// The longest display name of a tenant or a project.
pub const MAX_DISPLAY_NAME_CHARS: usize = 100;
/// The highest weight of a tenant; the lowest is 1.
pub const MAX_TENANT_WEIGHT: u32 = 1_000;
/// The longest deadline that a project or a request may have: a day.
pub const MAX_REQUEST_DEADLINE_MS: u32 = 86_400_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Tenant {
    pub id: TenantId,
    /// Its share of a deployment that has more work than it can do, relative to the other tenants'
    /// weights. 1 unless an operator sets it.
    pub weight: u32,
    /// The IANA time zone in which its days begin and end.
    pub time_zone: String,
    /// How long a conversation is kept after its last turn.
    // Retention of stored conversations (contexts). Do not rename these fields: `fields!` stores their names.
    pub context_hours: u32,
    /// The space that its conversations may take on each controller.
    // Disk space for stored conversations and items, not for the KV cache.
    pub context_mib: u32,
    /// The folder for its texts on every controller; `None`: the data directory.
    pub storage: Option<String>,
    /// Whether its stored turns wait for the other site.
    // The replication mode between the two sites. Raft replicates within a site in any mode.
    pub replicated: PartnerReplicationMode,
    /// The label of the key in the KMS that protects its new texts; `None`: the master key does.
    pub kms_key: Option<String>,
}

impl Tenant {
    pub fn new(id: TenantId) -> Self {
        Self {
            id,
            weight: 1,
            time_zone: "UTC".to_owned(),
            context_hours: 24,
            context_mib: 1024,
            storage: None,
            kms_key: None,
            replicated: PartnerReplicationMode::default(),
        }
    }
}

/// Keys that belong together, and the defaults for their requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Project {
    pub id: ProjectId,
    pub tenant: TenantId,
    /// The most urgent class that its requests may have.
    pub class: PriorityClass,
    /// Milliseconds after which an answer is no longer useful; 0: no deadline.
    pub deadline_ms: u32,
    /// Whether requests are answered while the cluster cannot record them. They are recorded later.
    // Prefers availability: the project is served without a Raft quorum.
    pub available: bool,
    /// Whether its turns wait for the other site.
    pub replicated: PartnerReplicationMode,
    /// Which of its requests use the answer cache.
    pub cache: AnswerCacheMode,
    /// Whether the audit trail keeps its requests and answers.
    pub audit_texts: bool,
    /// Applies to all its keys together.
    pub policy: Policy,
}

impl Project {
    pub fn new(id: ProjectId, tenant: TenantId) -> Self {
        Self {
            id,
            tenant,
            class: PriorityClass::default(),
            deadline_ms: 0,
            available: false,
            replicated: PartnerReplicationMode::default(),
            cache: AnswerCacheMode::default(),
            audit_texts: false,
            policy: Policy::default(),
        }
    }
}

impl WireMessage for Tenant {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 1;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for Tenant {
    fn id(&self) -> impl AsRef<[u8]> {
        self.id.as_str()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.tenants.values().for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.tenants.insert(self.id.clone(), self);
        Ok(())
    }
}

impl WireMessage for Project {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 2;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for Project {
    fn id(&self) -> impl AsRef<[u8]> {
        self.id.as_str()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.projects.values().for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.projects.insert(self.id.clone(), self);
        Ok(())
    }
}

impl ReplicatedState {
    /// Whether a project belongs to a tenant.
    pub fn tenant_owns_project(&self, tenant: &TenantId, project: &ProjectId) -> bool {
        self.config
            .projects
            .get(project)
            .is_some_and(|project| project.tenant == *tenant)
    }
    /// Creates a tenant, or changes it.
    pub(crate) fn put_tenant(
        &mut self,
        journal: &mut ApplyJournal,
        tenant: &Tenant,
    ) -> Result<(), CommandRejection> {
        self.undo_removal(journal, RemovedTenantOrProjectId::Tenant(tenant.id.clone()));
        let tenants = &mut self.config.tenants;
        match tenants.get(&tenant.id) {
            Some(same) if same == tenant => return Ok(()),
            Some(_) => {}
            None => check_capacity(tenants.len(), MAX_TENANTS, "tenants")?,
        }
        journal.save(tenant);
        tenants.insert(tenant.id.clone(), tenant.clone());
        let tenant = tenant.clone();
        self.audit(journal, AuditEvent::TenantSet { tenant });
        Ok(())
    }

    /// Creates a project, or changes it. It cannot move to another tenant.
    pub(crate) fn put_project(
        &mut self,
        journal: &mut ApplyJournal,
        project: &Project,
    ) -> Result<(), CommandRejection> {
        if !self.config.tenants.contains_key(&project.tenant)
            || self.config.is_tenant_removed(&project.tenant)
        {
            return Err(CommandRejection::UnknownTenant(project.tenant.clone()));
        }
        if self
            .config
            .projects
            .get(&project.id)
            .is_some_and(|old| old.tenant == project.tenant)
        {
            self.undo_removal(
                journal,
                RemovedTenantOrProjectId::Project(project.id.clone()),
            );
        }
        let projects = &mut self.config.projects;
        match projects.get(&project.id) {
            Some(same) if same == project => return Ok(()),
            // Its turns and keys belong to the first tenant.
            Some(old) if old.tenant != project.tenant => {
                return Err(CommandRejection::OtherTenant {
                    project: old.id.clone(),
                    tenant: old.tenant.clone(),
                });
            }
            Some(_) => {}
            None => check_capacity(projects.len(), MAX_PROJECTS, "projects")?,
        }
        journal.save(project);
        projects.insert(project.id.clone(), project.clone());
        let project = project.clone();
        self.audit(journal, AuditEvent::ProjectSet { project });
        Ok(())
    }
}
