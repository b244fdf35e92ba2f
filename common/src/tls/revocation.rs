//! Revoked certificates: still valid and signed by the CA, but somebody else may have their key.
//!
//! The node first gets a new certificate; then all its older ones are revoked. One cutoff time for each node is
//! therefore enough. The latest cutoff wins, so revocations may arrive in any order and cannot be undone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use anyhow::{Context as _, ensure};
use arc_swap::ArcSwap;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CertificateHolder, NodeTls, check_issued_by_ca, holder_of};
use crate::clock;
use crate::durable::{self, NewFileReadAccess};
use crate::id::{NodeId, NodeRole};
use crate::tasks::spawn_blocking;

/// Revokes all certificates that a node had before its current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Revocation {
    pub role: NodeRole,
    pub node: NodeId,
    /// Certificates whose validity began before this time are refused. Unix seconds.
    pub before_s: i64,
}

/// All revocations of a site, one for each node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RevocationList(BTreeMap<(NodeRole, NodeId), i64>);

impl RevocationList {
    /// Adds a revocation; returns whether it is new. Times in the future are limited to now,
    /// because they would revoke certificates that are yet to be issued.
    pub fn add(&mut self, revocation: Revocation, now_s: i64) -> bool {
        let Revocation {
            role,
            node,
            before_s,
        } = revocation;
        let cutoff_s = self.0.entry((role, node)).or_insert(i64::MIN);
        let is_new = before_s.min(now_s) > *cutoff_s;
        *cutoff_s = before_s.min(now_s).max(*cutoff_s);
        is_new
    }

    pub fn get(&self, role: NodeRole, node: &NodeId) -> Option<i64> {
        self.0.get(&(role, node.clone())).copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = Revocation> {
        self.0.iter().map(|((role, node), before_s)| Revocation {
            role: *role,
            node: node.clone(),
            before_s: *before_s,
        })
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_revoked(&self, holder: &CertificateHolder) -> bool {
        let before_s = self.get(holder.identity.role, &holder.identity.node);
        before_s.is_some_and(|before_s| holder.valid_from_s < before_s)
    }
}

/// The revocations that a node knows, and the file that keeps them for the next start.
#[derive(Debug, Default)]
pub(super) struct RevocationStore {
    list: ArcSwap<RevocationList>,
    file: OnceLock<PathBuf>,
    update_lock: Mutex<()>,
    save_lock: Mutex<()>,
}

impl RevocationStore {
    pub(super) fn is_revoked(&self, holder: &CertificateHolder) -> bool {
        self.list.load().is_revoked(holder)
    }

    fn add_all(self: &Arc<Self>, revocations: impl IntoIterator<Item = Revocation>) -> bool {
        let _update_guard = self
            .update_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let mut revoked = RevocationList::clone(&self.list.load());
        let now_s = (clock::wall_ms() / 1000) as i64;
        let added = revocations
            .into_iter()
            .filter(|revocation| revoked.add(revocation.clone(), now_s))
            .count();
        if added == 0 {
            return false;
        }
        self.list.store(revoked.into());
        if let Some(file) = self.file.get().cloned() {
            // A busy disk must not block the connection that delivered the revocations.
            let store = self.clone();
            spawn_blocking(move || store.save(&file));
        }
        true
    }

    /// Saves the current list, so the order of several calls does not matter.
    fn save(&self, file: &Path) {
        let _save_guard = self
            .save_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Err(error) = write_list(file, &self.list.load_full()) {
            log::warn!(file:% = file.display(), error:%; "cannot save revoked certificates for the next start");
        }
    }
}

fn write_list(file: &Path, revoked: &RevocationList) -> anyhow::Result<()> {
    let json = serde_json::to_vec(&revoked.iter().collect::<Vec<_>>())?;
    Ok(durable::write(file, &json, NewFileReadAccess::Any)?)
}

impl NodeTls {
    /// Reads the revocations that an earlier process saved in a file, and saves new ones there.
    pub fn persist_revocations(&self, file: PathBuf) {
        let read = || -> anyhow::Result<Vec<Revocation>> {
            Ok(serde_json::from_slice(&std::fs::read(&file)?)?)
        };
        match read() {
            Ok(saved) => drop(self.revocations.add_all(saved)),
            Err(_) if !file.exists() => {}
            // This need not prevent the start: controllers send all revocations again.
            Err(error) => {
                log::warn!(file:% = file.display(), error:%; "the revoked certificates cannot be read")
            }
        }
        let _ = self.revocations.file.set(file);
    }

    /// Refuses these certificates in every handshake from now on; returns whether any of the
    /// revocations is new.
    pub(crate) fn revoke(&self, revocations: impl IntoIterator<Item = Revocation>) -> bool {
        self.revocations.add_all(revocations)
    }

    /// Returns a revocation of everything that a node had before this certificate (PEM), which must
    /// be its newest one.
    pub(crate) fn revocation_before(&self, pem: &str) -> anyhow::Result<Revocation> {
        let chain: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|error| anyhow::anyhow!("it does not parse: {error}"))?;
        ensure!(!chain.is_empty(), "this is not a certificate in PEM format");
        check_issued_by_ca(
            "the given one".as_ref(),
            &chain,
            self.trusted_cas.path(),
            &self.trusted_cas.get().roots,
        )?;
        let CertificateHolder {
            identity,
            valid_from_s,
        } = holder_of(&chain[0]).context("it is not a node's")?;
        let own_identity = &self.identity;
        let is_own_site =
            (&identity.cluster, &identity.site) == (&own_identity.cluster, &own_identity.site);
        ensure!(
            is_own_site,
            "it is {identity}, and this site is izar://{}/{}",
            own_identity.cluster,
            own_identity.site
        );
        let revocation = Revocation {
            role: identity.role,
            node: identity.node,
            before_s: valid_from_s,
        };
        let mut revoked = RevocationList::default();
        revoked.add(revocation.clone(), i64::MAX);
        let own_holder = holder_of(&self.keypair.get().certified_key.cert[0])?;
        ensure!(
            !revoked.is_revoked(&own_holder),
            "{own_identity} still uses an older certificate: give it the new one first (systemctl reload izar-controller, or \
             restart where its key is a credential)"
        );
        Ok(revocation)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn revocation(node: &str, before_s: i64) -> Revocation {
        Revocation {
            role: NodeRole::Agent,
            node: node.parse().unwrap(),
            before_s,
        }
    }

    #[test]
    fn the_latest_revocation_wins_in_any_order_and_none_is_in_the_future() {
        let mut revoked = RevocationList::default();
        let a1 = "a1".parse().unwrap();
        assert!(revoked.add(revocation("a1", 50), 100));
        assert!(!revoked.add(revocation("a1", 40), 100) && !revoked.add(revocation("a1", 50), 100));
        assert_eq!(revoked.get(NodeRole::Agent, &a1), Some(50));
        assert!(revoked.add(revocation("a1", 500), 100));
        assert_eq!(
            (
                revoked.get(NodeRole::Agent, &a1),
                revoked.get(NodeRole::Controller, &a1)
            ),
            (Some(100), None)
        );
    }

    #[tokio::test]
    async fn revocations_survive_a_restart() {
        let pki = super::super::tests::Pki::new("dev");
        let uri = "izar://dev/local/agent/a1";
        let file = pki.path("revoked.json");
        let first = pki.node(uri);
        first.persist_revocations(file.clone());
        assert!(first.revoke([revocation("a2", 7)]) && !first.revoke([revocation("a2", 7)]));
        let saved = async {
            while !file.exists() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(180), saved)
            .await
            .unwrap();
        let second = pki.node(uri);
        second.persist_revocations(file.clone());
        assert!(!second.revoke([revocation("a2", 7)]), "it is known");
        std::fs::write(&file, "rubbish").unwrap();
        let third = pki.node(uri);
        third.persist_revocations(file);
        assert!(third.revoke([revocation("a2", 7)]));
    }
}
