//! The link to the other site. It moves data; `state/sites` has the rules.
//!
//! Every controller keeps a connection to every controller of the partner (`contacts`), on a UDP port of
//! its own, so that the other site can never speak Raft here. The leader sends shipments (`ship`), and
//! the controller that receives one proposes it (`serve`). Requests that need the partner use `wait`.

mod contacts;
mod drill;
mod lead;
mod lives;
pub mod protocol;
pub mod report;
mod serve;
mod ship;
mod trail;
mod wait;

use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use futures_util::future;
use izar_common::controllers::Known;
use izar_common::id::NodeId;
use izar_common::manifest::File;
use izar_common::seal::{MasterKey, Pepper};
use izar_common::tls::NodeTls;
use izar_common::{blob, quic, tasks};
use izar_config::partner::Settings;
use izar_consensus::raft::Raft;
use izar_state::command::{Command, Rejection, Reply};
use izar_state::sites::Order;
use serde::de::DeserializeOwned;

use crate::objects::Objects;
use contacts::Contacts;
use protocol::{Answer, Failure, Question, Request};

/// A handle to the link. Cheap to clone.
#[derive(Clone)]
pub struct Sites {
    raft: Raft,
    /// `None` without `[partner]`.
    link: Option<Arc<Link>>,
}

/// What the link needs from the rest of the controller.
pub struct Parts<'a> {
    pub raft: Raft,
    pub store: blob::Store,
    pub objects: Arc<Objects>,
    pub pepper: Arc<Pepper>,
    pub master_key: Arc<MasterKey>,
    pub tls: &'a NodeTls,
    pub data_dir: &'a Path,
}

/// Answers the questions of the partner's operators.
type Informant = Box<dyn Fn(Question) -> serde_json::Value + Send + Sync>;

struct Link {
    settings: Settings,
    endpoint: quic::Endpoint,
    raft: Raft,
    store: blob::Store,
    objects: Arc<Objects>,
    pepper: Arc<Pepper>,
    master_key: Arc<MasterKey>,
    contacts: Contacts,
    /// Where the partner's controllers are.
    controllers: Known,
    informant: OnceLock<Informant>,
}

impl Sites {
    /// The handle of a controller without `[partner]`.
    pub fn alone(raft: Raft) -> Self {
        Self { raft, link: None }
    }

    /// Binds the socket for the partner. Nothing is sent before [`Sites::run`].
    pub fn bind(settings: Settings, parts: Parts<'_>) -> anyhow::Result<Self> {
        let Parts {
            raft,
            store,
            objects,
            pepper,
            master_key,
            tls,
            data_dir,
        } = parts;
        let tls = tls.towards(&settings.site);
        tls.remember_revoked(data_dir.join("partner-revoked.json"));
        let endpoint = quic::Endpoint::bind(settings.listen, &tls).context("partner.listen")?;
        let link = Link {
            controllers: Known::open(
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
            contacts: Contacts::default(),
            informant: OnceLock::new(),
        };
        Ok(Self {
            raft,
            link: Some(link.into()),
        })
    }

    /// Runs the link. Cancellation-safe.
    pub async fn run(self) {
        if let Some(link) = &self.link {
            tokio::join!(
                link.dial_all(),
                link.accept_all(),
                tasks::restarting("replication", (), |()| link.lead()),
                tasks::restarting("rivals", (), |()| link.watch_rivals()),
                link.obey_drills()
            );
        }
    }

    /// Tells the partner's controllers that this one is gone.
    pub async fn close(&self) {
        if let Some(link) = &self.link {
            link.endpoint.close().await;
        }
    }

    /// Sets the function that answers [`Sites::inquire`] from the other site.
    pub fn inform_with(&self, informant: Informant) {
        if let Some(link) = &self.link {
            link.informant.get_or_init(|| informant);
        }
    }

    /// Whether a controller of the partner is connected and shares this site's secrets.
    fn is_connected(&self) -> bool {
        self.link
            .as_ref()
            .is_some_and(|link| !link.contacts.all().is_empty())
    }

    /// Whether a controller of the partner is connected and has a quorum, so that it can finish its turns.
    pub fn is_serving(&self, node: &NodeId) -> bool {
        let contact = self
            .link
            .as_ref()
            .and_then(|link| link.contacts.all().remove(node));
        contact.is_some_and(|contact| contact.standing.term.is_some())
    }

    /// Asks every connected controller of the partner, and returns the answers that arrive in time.
    pub async fn inquire<T: DeserializeOwned>(&self, question: Question) -> Vec<(NodeId, T)> {
        let contacts = self.link.iter().flat_map(|link| link.contacts.all());
        let asked = contacts.map(|(node, contact)| async move {
            let answer = tokio::time::timeout(
                wait::PATIENCE,
                protocol::ask(&contact.connection, &Request::Inquire(question)),
            )
            .await;
            match answer {
                Ok(Ok(Answer::Json(json))) => Some((node, serde_json::from_str(&json).ok()?)),
                _ => None,
            }
        });
        future::join_all(asked)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Whether this controller fetches model files from the partner. Only the leader does, so that each file
    /// crosses the link once.
    pub fn fetches_files(&self) -> bool {
        self.link.is_some() && self.raft.leadership().borrow().here
    }

    /// Whether this controller reaches one of the other site that can take its changes.
    pub fn reaches_partner(&self) -> bool {
        let link = self.link.as_ref();
        link.is_some_and(|link| link.contacts.best().is_some())
    }

    /// Fetches a model file from any controller of the partner, continuing where an earlier attempt stopped.
    pub async fn fetch(&self, file: &File) -> Result<(), Failure> {
        let (link, mut failure) = (self.link()?, Failure::Unreachable);
        for contact in link.contacts.all().into_values() {
            match blob::fetch(&contact.connection, file, &link.store, |_| ()).await {
                Ok(()) => return Ok(()),
                Err(error) => failure = Failure::other(error),
            }
        }
        Err(failure)
    }

    fn link(&self) -> Result<&Link, Failure> {
        self.link.as_deref().ok_or(Failure::Unreachable)
    }
}

/// Proposes an order, and waits until this controller has applied it.
async fn order(raft: &Raft, order: Order) -> Result<(), Failure> {
    match raft
        .propose(Command::Sites(order))
        .await
        .map_err(Failure::other)?
    {
        Reply::Done => Ok(()),
        Reply::Rejected(Rejection::Sites(refusal)) => Err(refusal.into()),
        Reply::Rejected(other) => Err(Failure::other(other)),
    }
}
