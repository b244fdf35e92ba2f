//! A controller's part: it serves hash lists and pieces to agents, and tells them each other's addresses.

use std::sync::{Arc, Mutex};

use anyhow::bail;
use izar_common::blob::BlobStore;
use izar_common::quic::{PeerConnection, StreamReceiver, StreamSender, bulk};
use izar_common::tasks;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::lists::PieceHashStore;
use crate::lock;
use crate::protocol::{PieceRequest, PieceResponse, STREAM_STALL_TIMEOUT, send_response};
use crate::tracker::PeerTracker;
use crate::upload::PieceUploader;

/// The hash list of a 690 GB file has 5 MB.
const MAX_CONCURRENT_HASH_LIST_SENDS: usize = 16;

/// Serves the model files of a controller.
pub struct ControllerSeeder {
    uploader: PieceUploader,
    hash_lists: Arc<PieceHashStore>,
    hash_list_permits: Semaphore,
    tracker: Mutex<PeerTracker>,
}

impl ControllerSeeder {
    pub fn new(store: BlobStore) -> Arc<Self> {
        Arc::new(Self {
            uploader: PieceUploader::new(store.clone()),
            hash_lists: Arc::new(PieceHashStore::new(store)),
            hash_list_permits: Semaphore::new(MAX_CONCURRENT_HASH_LIST_SENDS),
            tracker: Mutex::default(),
        })
    }

    /// Serves an agent's `StreamKind::Pieces` stream in the background.
    pub fn serve(
        self: &Arc<Self>,
        connection: &PeerConnection,
        tx: StreamSender,
        rx: StreamReceiver,
    ) {
        let seeder = self.clone();
        let connection = connection.clone();
        bulk::runtime().spawn(tasks::reporting_panic("piece-request", async move {
            if let Err(error) = seeder.handle_request(&connection, tx, rx).await {
                log::debug!(agent:% = connection.peer().node, error:%; "a request for pieces ended early");
            }
        }));
    }

    async fn handle_request(
        &self,
        connection: &PeerConnection,
        mut tx: StreamSender,
        mut rx: StreamReceiver,
    ) -> anyhow::Result<()> {
        let request = timeout(STREAM_STALL_TIMEOUT, rx.expect::<PieceRequest>()).await?;
        let response = match request.inspect_err(|error| connection.refuse_frame(error))? {
            PieceRequest::Want(hash, requested) => {
                return self.uploader.serve(hash, &requested, None, tx, rx).await;
            }
            PieceRequest::Offer(offer) => {
                lock(&self.tracker).record_offer(connection, offer.0);
                PieceResponse::Noted
            }
            PieceRequest::Locate(hash) => {
                PieceResponse::Peers(lock(&self.tracker).locate(&connection.peer().node, hash))
            }
            PieceRequest::List(hash) => match self.uploader.open(hash).await {
                Ok(file) => {
                    let list = self.hash_lists.respond(hash, file).await;
                    let _permit = self.hash_list_permits.acquire().await;
                    return send_response(&mut tx, &list).await;
                }
                // If this copy is lost, agents may still have theirs.
                Err(response) => {
                    let _permit = self.hash_list_permits.acquire().await;
                    return send_response(
                        &mut tx,
                        &self.hash_lists.read_saved(hash).await.unwrap_or(response),
                    )
                    .await;
                }
            },
            PieceRequest::Damaged(hash) => {
                // Either the file or its hash list is wrong.
                self.uploader.verify_in_background(hash);
                self.hash_lists.invalidate(hash).await;
                PieceResponse::Noted
            }
            PieceRequest::Take(_) => bail!("it is not the agent's turn"),
        };
        send_response(&mut tx, &response).await
    }
}
