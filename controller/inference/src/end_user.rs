//! The end user whom an application names with a request. That is its claim; nothing verifies it.
//!
//! A name is hashed as soon as it is read, and records get a keyed digest of that hash.

pub use izar_cluster::audit::users::EndUserNameHash;
use izar_state::turns::user::EndUserDigest;

use crate::InferenceService;
use crate::auth::ApiCaller;
use crate::error::Error;

/// Reads the name in a field or a header. An empty one names nobody.
pub fn parse_field(field: &str, name: &str) -> Result<Option<EndUserNameHash>, Error> {
    parse(name).map_err(|cause| Error::invalid(field, format!("`{field}`: {cause}")))
}

/// Like [`parse_field`], for a caller that names the field in the error itself.
pub fn parse(name: &str) -> Result<Option<EndUserNameHash>, String> {
    (!name.is_empty()).then(|| name.parse()).transpose()
}

impl InferenceService {
    /// What the records of a request have in place of its user's name.
    pub fn user_digest(
        &self,
        caller: &ApiCaller,
        user: Option<EndUserNameHash>,
    ) -> Option<EndUserDigest> {
        let project = caller.project.id.as_str();
        Some(self.audit.user_digest(&caller.tenant, project, user?))
    }
}
