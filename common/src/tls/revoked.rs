//! Revoked certificates: still valid and signed by the CA, but somebody else may have their key.
//!
//! The node first gets a new certificate; then all its older ones are revoked. One time for each
//! node is therefore enough. The latest time wins, so revocations may arrive in any order and
//! cannot be undone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use anyhow::{Context as _, ensure};
use arc_swap::ArcSwap;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Holder, NodeTls, check_chain_of, holder_of};
use crate::clock;
use crate::durable::{self, Readers};
use crate::id::{NodeId, Role};
use crate::tasks::spawn_blocking;

/// Revokes all certificates that a node had before its current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "common.tls.revoked.Revocation")]
pub struct Revocation {
    pub role: Role,
    pub node: NodeId,
    /// Certificates whose validity began before this time are refused. Unix seconds.
    pub before_s: i64,
}

/// All revocations of a site, one for each node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revoked(BTreeMap<(Role, NodeId), i64>);

impl Revoked {
    /// Adds a revocation; returns whether it is new. Times in the future are limited to now,
    /// because they would revoke certificates that are yet to be issued.
    pub fn add(&mut self, revocation: Revocation, now_s: i64) -> bool {
        let Revocation {
            role,
            node,
            before_s,
        } = revocation;
        let known = self.0.entry((role, node)).or_insert(i64::MIN);
        let is_new = before_s.min(now_s) > *known;
        *known = before_s.min(now_s).max(*known);
        is_new
    }

    pub fn get(&self, role: Role, node: &NodeId) -> Option<i64> {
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

    pub(super) fn has(&self, holder: &Holder) -> bool {
        let before_s = self.get(holder.identity.role, &holder.identity.node);
        before_s.is_some_and(|before_s| holder.valid_from_s < before_s)
    }
}

/// The revocations that a node knows, and the file that keeps them for the next start.
#[derive(Debug, Default)]
pub(super) struct Known {
    revoked: ArcSwap<Revoked>,
    file: OnceLock<PathBuf>,
    learning: Mutex<()>,
    saving: Mutex<()>,
}

impl Known {
    pub(super) fn has(&self, holder: &Holder) -> bool {
        self.revoked.load().has(holder)
    }

    fn learn(self: &Arc<Self>, news: impl IntoIterator<Item = Revocation>) -> bool {
        let _learning = self.learning.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut revoked, now_s) = (
            Revoked::clone(&self.revoked.load()),
            (clock::wall_ms() / 1000) as i64,
        );
        let added = news
            .into_iter()
            .filter(|one| revoked.add(one.clone(), now_s))
            .count();
        if added == 0 {
            return false;
        }
        self.revoked.store(revoked.into());
        if let Some(file) = self.file.get().cloned() {
            // A busy disk must not hold up the connection that brought the news.
            let known = self.clone();
            spawn_blocking(move || known.save(&file));
        }
        true
    }

    /// Saves what is known by now, so the order of several calls does not matter.
    fn save(&self, file: &Path) {
        let _saving = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        if let Err(error) = keep(file, &self.revoked.load_full()) {
            log::warn!(file:% = file.display(), error:%; "cannot save revoked certificates for the next start");
        }
    }
}

fn keep(file: &Path, revoked: &Revoked) -> anyhow::Result<()> {
    let json = serde_json::to_vec(&revoked.iter().collect::<Vec<_>>())?;
    Ok(durable::write(file, &json, Readers::Any)?)
}

impl NodeTls {
    /// Reads the revocations that an earlier process saved in a file, and saves new ones there.
    pub fn remember_revoked(&self, file: PathBuf) {
        let read = || -> anyhow::Result<Vec<Revocation>> {
            Ok(serde_json::from_slice(&std::fs::read(&file)?)?)
        };
        match read() {
            Ok(known) => drop(self.revoked.learn(known)),
            Err(_) if !file.exists() => {}
            // This need not prevent the start: controllers send all revocations again.
            Err(error) => {
                log::warn!(file:% = file.display(), error:%; "the revoked certificates cannot be read")
            }
        }
        let _ = self.revoked.file.set(file);
    }

    /// Refuses these certificates in every handshake from now on; returns whether any of the
    /// revocations is new.
    pub(crate) fn revoke(&self, revocations: impl IntoIterator<Item = Revocation>) -> bool {
        self.revoked.learn(revocations)
    }

    /// Returns a revocation of everything that a node had before this certificate (PEM), which must
    /// be its newest one.
    pub(crate) fn revocation_before(&self, pem: &str) -> anyhow::Result<Revocation> {
        let chain: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|error| anyhow::anyhow!("it does not parse: {error}"))?;
        ensure!(!chain.is_empty(), "this is not a certificate in PEM format");
        check_chain_of(
            "the given one".as_ref(),
            &chain,
            self.trust.path(),
            &self.trust.get().roots,
        )?;
        let Holder {
            identity,
            valid_from_s,
        } = holder_of(&chain[0]).context("it is not a node's")?;
        let own = &self.identity;
        let ours = (&identity.cluster, &identity.site) == (&own.cluster, &own.site);
        ensure!(
            ours,
            "it is {identity}, and this site is izar://{}/{}",
            own.cluster,
            own.site
        );
        let revocation = Revocation {
            role: identity.role,
            node: identity.node,
            before_s: valid_from_s,
        };
        let mut revoked = Revoked::default();
        revoked.add(revocation.clone(), i64::MAX);
        let mine = holder_of(&self.own.get().key.cert[0])?;
        ensure!(
            !revoked.has(&mine),
            "{own} still uses an older certificate: give it the new one first (systemctl reload izar-controller, or \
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
            role: Role::Agent,
            node: node.parse().unwrap(),
            before_s,
        }
    }

    #[test]
    fn the_latest_revocation_wins_in_any_order_and_none_is_in_the_future() {
        let (mut revoked, a1) = (Revoked::default(), "a1".parse().unwrap());
        assert!(revoked.add(revocation("a1", 50), 100));
        assert!(!revoked.add(revocation("a1", 40), 100) && !revoked.add(revocation("a1", 50), 100));
        assert_eq!(revoked.get(Role::Agent, &a1), Some(50));
        assert!(revoked.add(revocation("a1", 500), 100));
        assert_eq!(
            (
                revoked.get(Role::Agent, &a1),
                revoked.get(Role::Controller, &a1)
            ),
            (Some(100), None)
        );
    }

    #[tokio::test]
    async fn revocations_survive_a_restart() {
        let pki = super::super::tests::Pki::new("dev");
        let uri = "izar://dev/local/agent/a1";
        let (file, first) = (pki.path("revoked.json"), pki.node(uri));
        first.remember_revoked(file.clone());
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
        second.remember_revoked(file.clone());
        assert!(!second.revoke([revocation("a2", 7)]), "it is known");
        std::fs::write(&file, "rubbish").unwrap();
        let third = pki.node(uri);
        third.remember_revoked(file);
        assert!(third.revoke([revocation("a2", 7)]));
    }
}
