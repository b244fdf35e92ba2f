//! The link to the other site. It moves data; `state/sites` has the rules.
//!
//! Every controller keeps a connection to every controller of the partner (`contacts`), on a UDP port of
//! its own, so that the other site can never speak Raft here. The leader sends shipments (`ship`), and
//! the controller that receives one proposes it (`serve`). Requests that need the partner use `wait`.

mod contacts;
mod drill;
pub mod gate;
mod joining;
mod leader;
pub mod leave;
mod lives;
pub mod protocol;
pub mod report;
mod serve;
mod ship;
pub mod standing;
pub mod survival;
mod trail;
mod trail_return;
mod wait;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use futures_util::future;
use izar_common::controllers::KnownControllers;
use izar_common::id::NodeId;
use izar_common::manifest::ManifestFileEntry;
use izar_common::seal::{HmacPepper, MasterKey};
use izar_common::tls::NodeTls;
use izar_common::{blob, quic, tasks};
use izar_config::partner::Settings;
use izar_consensus::raft::RaftHandle;
use izar_state::command::{Command, CommandRejection, CommandReply};
use izar_state::sites::PartnerSiteCommand;
use serde::de::DeserializeOwned;

use crate::objects::ObjectStore;
use contacts::PartnerSiteConnections;
use gate::SiteAdmissionGate;
use protocol::{PartnerRequest, PartnerRequestError, PartnerResponse, PartnerStatusQuery};

/// A handle to the link. Cheap to clone.
#[derive(Clone)]
pub struct PartnerSiteLink {
    raft: RaftHandle,
    /// `None` without `[partner]`.
    link: Option<Arc<PartnerLinkShared>>,
    gate: SiteAdmissionGate,
}

/// What the link needs from the rest of the controller.
pub struct PartnerLinkDeps<'a> {
    pub raft: RaftHandle,
    pub store: blob::BlobStore,
    pub objects: Arc<ObjectStore>,
    pub pepper: Arc<HmacPepper>,
    pub master_key: Arc<MasterKey>,
    pub tls: &'a NodeTls,
    pub data_dir: &'a Path,
    pub audit_retention_ms: u64,
}

/// Handles the status queries of the partner's operators.
type PartnerQueryHandler = Box<dyn Fn(PartnerStatusQuery) -> serde_json::Value + Send + Sync>;

struct PartnerLinkShared {
    settings: Settings,
    endpoint: quic::QuicEndpoint,
    raft: RaftHandle,
    store: blob::BlobStore,
    objects: Arc<ObjectStore>,
    pepper: Arc<HmacPepper>,
    master_key: Arc<MasterKey>,
    data_dir: PathBuf,
    audit_retention_ms: u64,
    started_at: tokio::time::Instant,
    contacts: PartnerSiteConnections,
    /// Where the partner's controllers are.
    controllers: KnownControllers,
    query_handler: OnceLock<PartnerQueryHandler>,
    survival: survival::SurvivalLinkState,
}

impl PartnerSiteLink {
    /// The handle of a controller without `[partner]`.
    pub fn without_partner(raft: RaftHandle) -> Self {
        Self {
            gate: SiteAdmissionGate::new(raft.config()),
            raft,
            link: None,
        }
    }

    /// Binds the socket for the partner. Nothing is sent before [`PartnerSiteLink::run`].
    pub fn bind(settings: Settings, deps: PartnerLinkDeps<'_>) -> anyhow::Result<Self> {
        let PartnerLinkDeps {
            raft,
            store,
            objects,
            pepper,
            master_key,
            tls,
            data_dir,
            audit_retention_ms,
        } = deps;
        let tls = tls.for_peer_site(&settings.site);
        tls.persist_revocations(data_dir.join("partner-revoked.json"));
        let endpoint = quic::QuicEndpoint::bind(settings.listen, &tls).context("partner.listen")?;
        let link = PartnerLinkShared {
            controllers: KnownControllers::open(
                &settings.controllers,
                data_dir.join("partner-controllers.json"),
            ),
            settings,
            endpoint,
            raft: raft.clone(),
            store,
            objects,
            pepper,
            master_key,
            data_dir: data_dir.to_owned(),
            audit_retention_ms,
            started_at: tokio::time::Instant::now(),
            contacts: PartnerSiteConnections::default(),
            query_handler: OnceLock::new(),
            survival: Default::default(),
        };
        Ok(Self {
            link: Some(link.into()),
            ..Self::without_partner(raft)
        })
    }

    /// Runs the link. Cancellation-safe.
    pub async fn run(self) {
        if let Some(link) = &self.link {
            tokio::join!(
                link.dial_all(),
                link.accept_all(),
                tasks::restarting("replication", (), |()| link.run_while_leader()),
                tasks::restarting("rivals", (), |()| link.watch_rivals()),
                self.follow_leaves(),
                link.exit_on_site_drill()
            );
        }
    }

    pub fn admission_gate(&self) -> &SiteAdmissionGate {
        &self.gate
    }

    /// Tells the partner's controllers that this one is gone.
    pub async fn close(&self) {
        if let Some(link) = &self.link {
            link.endpoint.close().await;
        }
    }

    /// Sets the function that responds to [`PartnerSiteLink::query_all`] from the other site.
    pub fn set_query_handler(&self, handler: PartnerQueryHandler) {
        if let Some(link) = &self.link {
            link.query_handler.get_or_init(|| handler);
        }
    }

    /// Whether a controller of the partner is connected and shares this site's secrets.
    fn is_connected(&self) -> bool {
        self.link
            .as_ref()
            .is_some_and(|link| !link.contacts.by_node().is_empty())
    }

    /// Whether a controller of the partner is connected and has a quorum, so that it can finish its turns.
    pub fn is_serving(&self, node: &NodeId) -> bool {
        let contact = self
            .link
            .as_ref()
            .and_then(|link| link.contacts.by_node().remove(node));
        contact.is_some_and(|contact| contact.status.term.is_some())
    }

    /// Queries every connected controller of the partner, and returns the responses that arrive in time.
    pub async fn query_all<T: DeserializeOwned>(
        &self,
        query: PartnerStatusQuery,
    ) -> Vec<(NodeId, T)> {
        let contacts = self.link.iter().flat_map(|link| link.contacts.by_node());
        let requests = contacts.map(|(node, contact)| async move {
            let response = tokio::time::timeout(
                wait::PARTNER_ACK_TIMEOUT,
                protocol::send_request(&contact.connection, &PartnerRequest::Inquire(query)),
            )
            .await;
            match response {
                Ok(Ok(PartnerResponse::Json(json))) => {
                    Some((node, serde_json::from_str(&json).ok()?))
                }
                _ => None,
            }
        });
        future::join_all(requests)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Whether this controller fetches model files from the partner. Only the leader does, so that each file
    /// crosses the link once.
    pub fn may_fetch_files(&self) -> bool {
        self.link.is_some() && self.raft.leadership().borrow().is_leader
    }

    /// Whether this controller reaches one of the other site that can take its changes.
    pub fn can_reach_partner(&self) -> bool {
        let link = self.link.as_ref();
        link.is_some_and(|link| link.contacts.best().is_some())
    }

    /// Fetches a model file from any controller of the partner, continuing where an earlier attempt stopped.
    pub async fn fetch_model_file(
        &self,
        file: &ManifestFileEntry,
    ) -> Result<(), PartnerRequestError> {
        let link = self.link()?;
        let mut failure = PartnerRequestError::Unreachable;
        for contact in link.contacts.by_node().into_values() {
            match blob::fetch(&contact.connection, file, &link.store, |_| ()).await {
                Ok(()) => return Ok(()),
                Err(error) => failure = PartnerRequestError::other(error),
            }
        }
        Err(failure)
    }

    /// Waits until this controller has applied all that was committed before the call.
    async fn read_index(&self) -> Result<(), PartnerRequestError> {
        let caught_up = self.raft.read_index().await;
        caught_up.map(drop).map_err(PartnerRequestError::other)
    }

    fn link(&self) -> Result<&PartnerLinkShared, PartnerRequestError> {
        self.link.as_deref().ok_or(PartnerRequestError::Unreachable)
    }
}

/// Proposes a command, and waits until this controller has applied it.
async fn propose(
    raft: &RaftHandle,
    command: PartnerSiteCommand,
) -> Result<(), PartnerRequestError> {
    match raft
        .propose(Command::Sites(command))
        .await
        .map_err(PartnerRequestError::other)?
    {
        CommandReply::Done => Ok(()),
        CommandReply::Rejected(CommandRejection::Sites(rejection)) => Err(rejection.into()),
        CommandReply::Rejected(other) => Err(PartnerRequestError::other(other)),
    }
}
