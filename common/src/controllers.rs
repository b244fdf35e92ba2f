//! Where a site's controllers are, for those who follow its changes from outside: agents and the other site.
//!
//! They dial the addresses in their configuration and those that they have learned. The former may
//! pass through NAT, and they are the only way to find a site that was restored on other servers.

use std::collections::{BTreeSet, HashMap};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::durable;
use crate::id::NodeId;
use crate::tasks;
use crate::wire::peer::Controllers;

/// What this process knows about the controllers of one site. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Known {
    configured: Arc<[SocketAddr]>,
    /// The list of an earlier process. It only adds addresses, because the site may have been rebuilt.
    remembered: Arc<Controllers>,
    newest: watch::Sender<Controllers>,
    file: PathBuf,
}

impl Known {
    /// Starts with the list that an earlier process saved in `file`.
    pub fn open(configured: &[SocketAddr], file: PathBuf) -> Self {
        let remembered = read(&file).unwrap_or_else(|error| {
            log::warn!(file:% = file.display(), error:%; "cannot read the saved controllers; using the configured ones");
            Controllers::default()
        });
        Self {
            configured: configured.into(),
            remembered: remembered.into(),
            newest: watch::Sender::default(),
            file,
        }
    }

    /// Takes a controller's list, unless a newer one is known.
    pub fn learn(&self, list: Controllers) {
        self.newest.send_if_modified(|newest| {
            let is_newer = (list.life, list.version) > (newest.life, newest.version);
            if is_newer {
                *newest = list;
            }
            is_newer
        });
    }

    /// The best list, unless the site still has the controllers that it began with.
    pub fn changed_list(&self) -> Option<Controllers> {
        let newest = self.newest.borrow();
        let best = match newest.life {
            0 => &*self.remembered,
            _ => &*newest,
        };
        (best.version > 0).then(|| best.clone())
    }

    /// One address for each controller.
    pub fn current(&self) -> Vec<SocketAddr> {
        match self.changed_list() {
            Some(list) => list.addresses.into_values().collect(),
            None => self.configured.to_vec(),
        }
    }

    /// Whether a controller that belongs to `life` has been removed.
    pub fn is_removed(&self, node: &NodeId, life: u64) -> bool {
        let newest = self.newest.borrow();
        newest.life == life && newest.version > 0 && !newest.addresses.contains_key(node)
    }

    /// Signals each newer list.
    pub fn changes(&self) -> watch::Receiver<Controllers> {
        self.newest.subscribe()
    }

    /// Every address that is worth dialling.
    pub fn wanted(&self) -> BTreeSet<SocketAddr> {
        let remembered = self.remembered.addresses.values();
        let earlier = self.configured.iter().chain(remembered).copied();
        earlier.chain(self.current()).collect()
    }

    /// Runs one task for each wanted address, and saves each new list. A task should end once its
    /// address is no longer wanted. Dropping this future aborts them.
    pub async fn follow<F>(&self, dial: impl Fn(SocketAddr) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut changes = self.changes();
        let mut tasks = JoinSet::new();
        let mut dialled = HashMap::new();
        let mut saved = Controllers::clone(&self.remembered);
        loop {
            for address in self.wanted() {
                dialled
                    .entry(address)
                    .or_insert_with(|| tasks.spawn(tasks::indispensable("dial", dial(address))));
            }
            let list = self.changed_list().unwrap_or_default();
            if list != saved {
                if let Err(error) = durable::save_json(&self.file, &list).await {
                    log::warn!(file:% = self.file.display(), error:%; "cannot save the controllers for the next start");
                }
                saved = list;
            }
            tokio::select! {
                _ = changes.changed() => {}
                Some(_) = tasks.join_next() => dialled.retain(|_, task| !task.is_finished()),
            }
        }
    }
}

fn read(file: &Path) -> std::io::Result<Controllers> {
    match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Controllers::default()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}
