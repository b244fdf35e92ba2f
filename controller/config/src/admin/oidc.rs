//! `[admin.oidc]`: the OpenID Connect provider that identifies administrators.

use std::path::PathBuf;

use anyhow::ensure;
use schemars::JsonSchema;
use serde::Deserialize;

use super::Groups;

/// `[admin.oidc]` in the configuration.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "OidcSettings")]
pub struct Settings {
    /// The provider's URL, exactly as in the `iss` of its tokens. Must begin with `https://`.
    pub issuer: String,
    /// What `aud` must contain, usually Izar's client id.
    pub audience: String,
    /// Certificates of the CAs that may vouch for the provider. Default: Debian's bundle.
    #[serde(default = "crate::system_ca")]
    #[schemars(extend("format" = "path"))]
    pub ca: PathBuf,
    /// The claim that lists a person's groups: a name, or a JSON pointer such as
    /// `/realm_access/roles`. Default: `groups`.
    #[serde(default = "default_groups_claim")]
    pub groups_claim: String,
    /// The provider's groups that have each role.
    pub roles: Groups,
}

fn default_groups_claim() -> String {
    "groups".to_owned()
}

impl Settings {
    /// The provider's scheme, host and port; `None` unless the issuer is an HTTPS URL.
    pub fn origin(&self) -> Option<String> {
        let uri: http::Uri = self.issuer.parse().ok()?;
        let authority = uri
            .authority()
            .filter(|_| uri.scheme_str() == Some("https"))?;
        Some(format!("https://{authority}"))
    }

    pub(crate) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.origin().is_some(),
            "admin.oidc.issuer: {} must begin with https://",
            self.issuer
        );
        Ok(())
    }
}
