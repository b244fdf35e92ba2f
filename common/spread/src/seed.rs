//! A controller's part: it answers agents with lists, pieces and each other's addresses.

use std::sync::{Arc, Mutex};

use anyhow::bail;
use izar_common::blob::Store;
use izar_common::quic::{Connection, Receiver, Sender, bulk};
use izar_common::tasks;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::lists::Lists;
use crate::lock;
use crate::protocol::{Answer, Request, STALL, reply};
use crate::tracker::Tracker;
use crate::upload::Uploads;

/// Requests for lists that are answered at once. The list of a 690 GB file has 5 MB.
const LISTS: usize = 16;

/// Serves the model files of a controller.
pub struct Seed {
    uploads: Uploads,
    lists: Arc<Lists>,
    sending_lists: Semaphore,
    tracker: Mutex<Tracker>,
}

impl Seed {
    pub fn new(store: Store) -> Arc<Self> {
        Arc::new(Self {
            uploads: Uploads::new(store.clone()),
            lists: Arc::new(Lists::new(store)),
            sending_lists: Semaphore::new(LISTS),
            tracker: Mutex::default(),
        })
    }

    /// Answers an agent's `Open::Pieces` stream in the background.
    pub fn serve(self: &Arc<Self>, connection: &Connection, tx: Sender, rx: Receiver) {
        let (seed, connection) = (self.clone(), connection.clone());
        bulk::runtime().spawn(tasks::job("piece-request", async move {
            if let Err(error) = seed.answer(&connection, tx, rx).await {
                log::debug!(agent:% = connection.peer().node, error:%; "a request for pieces ended early");
            }
        }));
    }

    async fn answer(
        &self,
        connection: &Connection,
        mut tx: Sender,
        mut rx: Receiver,
    ) -> anyhow::Result<()> {
        let request = timeout(STALL, rx.expect::<Request>()).await?;
        let answer = match request.inspect_err(|error| connection.refuse_frame(error))? {
            Request::Want(hash, wanted) => {
                return self.uploads.serve(hash, &wanted, None, tx, rx).await;
            }
            Request::Offer(offer) => {
                lock(&self.tracker).offer(connection, offer.0);
                Answer::Noted
            }
            Request::Locate(hash) => {
                Answer::Peers(lock(&self.tracker).locate(&connection.peer().node, hash))
            }
            Request::List(hash) => match self.uploads.open(hash).await {
                Ok(file) => {
                    let list = self.lists.answer(hash, file).await;
                    let _turn = self.sending_lists.acquire().await;
                    return reply(&mut tx, &list).await;
                }
                // If this copy is lost, agents may still have theirs.
                Err(answer) => {
                    let _turn = self.sending_lists.acquire().await;
                    return reply(&mut tx, &self.lists.saved(hash).await.unwrap_or(answer)).await;
                }
            },
            Request::Damaged(hash) => {
                // Either the file or its list is wrong.
                self.uploads.check(hash);
                self.lists.forget(hash).await;
                Answer::Noted
            }
            Request::Take(_) => bail!("it is not the agent's turn"),
        };
        reply(&mut tx, &answer).await
    }
}
