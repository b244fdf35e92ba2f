//! Tracks the addresses of a site's controllers, for nodes outside its Raft group: agents and the other site.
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
use crate::wire::peer::ControllerAddressList;

/// What this process knows about the controllers of one site. Cheap to clone.
#[derive(Debug, Clone)]
pub struct KnownControllers {
    configured: Arc<[SocketAddr]>,
    /// The list that an earlier process saved. It only adds addresses, because the site may have been rebuilt.
    saved_list: Arc<ControllerAddressList>,
    newest_list: watch::Sender<ControllerAddressList>,
    file: PathBuf,
}

impl KnownControllers {
    /// Starts with the list that an earlier process saved in `file`.
    pub fn open(configured: &[SocketAddr], file: PathBuf) -> Self {
        let remembered = read_saved_list(&file).unwrap_or_else(|error| {
            log::warn!(file:% = file.display(), error:%; "cannot read the saved controllers; using the configured ones");
            ControllerAddressList::default()
        });
        Self {
            configured: configured.into(),
            saved_list: remembered.into(),
            newest_list: watch::Sender::default(),
            file,
        }
    }

    /// Adopts a controller's list, unless a newer one is known.
    pub fn learn(&self, list: ControllerAddressList) {
        self.newest_list.send_if_modified(|newest| {
            let is_newer = (list.life_number, list.version) > (newest.life_number, newest.version);
            if is_newer {
                *newest = list;
            }
            is_newer
        });
    }

    /// The most recent list, or `None` if the site still has the controllers that it began with.
    pub fn changed_list(&self) -> Option<ControllerAddressList> {
        let newest = self.newest_list.borrow();
        let best = match newest.life_number {
            0 => &*self.saved_list,
            _ => &*newest,
        };
        (best.version > 0).then(|| best.clone())
    }

    /// One address for each controller.
    pub fn current_addresses(&self) -> Vec<SocketAddr> {
        match self.changed_list() {
            Some(list) => list.addresses.into_values().collect(),
            None => self.configured.to_vec(),
        }
    }

    /// Whether a controller that belongs to the life with `life_number` has been removed.
    pub fn is_removed(&self, node: &NodeId, life_number: u64) -> bool {
        let newest = self.newest_list.borrow();
        newest.life_number == life_number
            && newest.version > 0
            && !newest.addresses.contains_key(node)
    }

    /// Signals each newer list.
    pub fn subscribe(&self) -> watch::Receiver<ControllerAddressList> {
        self.newest_list.subscribe()
    }

    /// Every address that is worth dialling.
    pub fn addresses_to_dial(&self) -> BTreeSet<SocketAddr> {
        let remembered = self.saved_list.addresses.values();
        let earlier = self.configured.iter().chain(remembered).copied();
        earlier.chain(self.current_addresses()).collect()
    }

    /// Runs one task for each address to dial, and saves each new list. A task should end once its address leaves
    /// [`Self::addresses_to_dial`]. Dropping this future aborts the tasks.
    pub async fn run_dialers<F>(&self, dial: impl Fn(SocketAddr) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut changes = self.subscribe();
        let mut tasks = JoinSet::new();
        let mut dialled = HashMap::new();
        let mut saved = ControllerAddressList::clone(&self.saved_list);
        loop {
            for address in self.addresses_to_dial() {
                dialled.entry(address).or_insert_with(|| {
                    tasks.spawn(tasks::process_critical_until_done("dial", dial(address)))
                });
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

fn read_saved_list(file: &Path) -> std::io::Result<ControllerAddressList> {
    match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(ControllerAddressList::default()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}
