//! How turns, rejections and feeds refer to contexts and erasures, which are built on them.

use izar_common::id::{ContextId, ProjectId, TenantId, TurnId};
use serde::{Deserialize, Serialize};

/// Identifies a context.
pub type ContextName = (ProjectId, ContextId);

/// The place of a turn in a context.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub context: ContextId,
    /// The turn that it follows; `None` if it begins the context.
    pub parent: Option<TurnId>,
    /// Whether any turn of the context may be continued, by several requests at once.
    pub branches: bool,
}

/// What an erasure covers in its project.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// During a partition, two sites can give the same project name to different tenants.
    All(TenantId),
    Turn(TurnId),
}

/// Identifies an erasure.
pub type ErasureName = (ProjectId, Scope);
