//! Identifies callers of `/admin/v1` by a signed token of an OpenID Connect provider.
//!
//! The provider is only asked for its public keys (`jwks`). So a token works until it expires, on
//! every controller, even while the provider is down.

mod jwks;
mod membership;
mod verifier;

use std::path::Path;
use std::sync::Arc;

use izar_admin_types::access::AdminIdentity;
use izar_cluster::problems::ProblemRegistry;
use izar_config::admin::oidc::Settings;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation};
use serde_json::Value;

use super::error::Error;
use super::roles::{MissingRoleHint, roles_of};
use jwks::JwksCache;
use membership::OidcGroupMembership;

/// How far the provider's clock may be from ours.
const JWT_CLOCK_LEEWAY_S: u64 = 30;

/// Verifies OIDC tokens, and maps their groups to roles.
pub struct OidcAuthenticator {
    settings: Settings,
    jwks: JwksCache,
}

impl OidcAuthenticator {
    /// Reads the CA's file, and the keys that an earlier run has saved. Needs no provider.
    pub fn new(settings: &Settings, data_dir: &Path) -> anyhow::Result<Self> {
        verifier::install();
        Ok(Self {
            jwks: JwksCache::new(settings, data_dir)?,
            settings: settings.clone(),
        })
    }

    /// Keeps the provider's keys up to date, for ever.
    pub async fn keep_keys_fresh(self: Arc<Self>, problems: ProblemRegistry) {
        self.jwks.keep_fresh(&problems).await;
    }

    pub(super) async fn identify(
        &self,
        token: &str,
    ) -> Result<(AdminIdentity, MissingRoleHint), Error> {
        let header = jsonwebtoken::decode_header(token).map_err(|_| {
            Error::Unauthenticated("the token is not a signed JWT; send the ID token if the provider's access tokens are opaque".into())
        })?;
        if !verifier::supports(header.alg) {
            return Err(Error::Unauthenticated(format!(
                "the token is signed with {:?}; have the provider use RS256, PS256 or ES256",
                header.alg
            )));
        }
        let key = self.jwks.key(header.kid.as_deref()).await?;
        let token = jsonwebtoken::decode::<Value>(token, &key, &self.validation(header.alg));
        let claims = token
            .map_err(|error| self.token_error(error.kind()))?
            .claims;

        let membership = OidcGroupMembership::new(&claims, &self.settings.groups_claim);
        // People can often change their names, but never their subject.
        let subject = claims["sub"].as_str().unwrap_or_default();
        let name = claims["preferred_username"]
            .as_str()
            .or(claims["email"].as_str())
            .unwrap_or(subject);
        let caller = AdminIdentity {
            name: format!("oidc:{name:.100} ({subject:.255})").replace(char::is_control, " "),
            roles: roles_of(&self.settings.roles, |group| membership.has_group(group)),
        };
        Ok((caller, MissingRoleHint(membership.describe())))
    }

    fn validation(&self, algorithm: Algorithm) -> Validation {
        let mut validation = Validation::new(algorithm);
        validation.set_required_spec_claims(&["iss", "aud", "exp", "sub"]);
        validation.set_issuer(&[&self.settings.issuer]);
        validation.set_audience(&[&self.settings.audience]);
        validation.validate_nbf = true;
        validation.leeway = JWT_CLOCK_LEEWAY_S;
        validation
    }

    fn token_error(&self, kind: &ErrorKind) -> Error {
        Error::Unauthenticated(match kind {
            ErrorKind::ExpiredSignature => "the token has expired; sign in again".into(),
            ErrorKind::ImmatureSignature => {
                "the token is not valid yet; check the clocks of the provider and the controller"
                    .into()
            }
            ErrorKind::InvalidAudience => format!(
                "the token is for another application; its `aud` must contain {}",
                self.settings.audience
            ),
            ErrorKind::InvalidIssuer => format!(
                "the token is from another issuer; sign in at {}",
                self.settings.issuer
            ),
            ErrorKind::MissingRequiredClaim(claim) => {
                format!("the token has no `{claim}`; have the provider add it")
            }
            _ => "the token is malformed or its signature does not match; sign in again".into(),
        })
    }
}
