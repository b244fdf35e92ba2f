//! Tests of file transfers between stores over loopback: complete, partial and wrong files.

use std::sync::atomic::{AtomicU64, Ordering};

use super::*;
use crate::id::NodeRole;
use crate::manifest;
use crate::quic::{ConnectionProfile, QuicEndpoint};
use crate::tls::tests::Pki;

const LIMIT: Duration = Duration::from_secs(20);

/// A controller with files, and an agent that fetches them.
struct World {
    conn: PeerConnection,
    agent: BlobStore,
    controller: BlobStore,
    asked: std::sync::Arc<AtomicU64>,
    _dir: tempfile::TempDir,
    _endpoints: [QuicEndpoint; 2],
}

async fn world() -> World {
    world_at(None).await
}

async fn world_at(rate: Option<u64>) -> World {
    let pki = Pki::new("dev");
    let dir = tempfile::tempdir().unwrap();
    let bind = |uri| QuicEndpoint::bind("127.0.0.1:0".parse().unwrap(), &pki.node(uri)).unwrap();
    let c1 = bind("izar://dev/local/controller/c1");
    let a1 = bind("izar://dev/local/agent/a1");
    let agent = BlobStore::open(dir.path().join("agent")).unwrap();
    let controller = BlobStore::open(dir.path().join("controller")).unwrap();
    let dial = a1.connect(
        c1.local_addr(),
        NodeRole::Controller,
        None,
        ConnectionProfile::Requests,
    );
    let (conn, answered) = tokio::join!(dial, c1.accept());
    let answered = answered.unwrap();
    let store = controller.clone();
    let asked = std::sync::Arc::new(AtomicU64::new(0));
    let count = asked.clone();
    tokio::spawn(async move {
        while let Ok((_, tx, rx)) = answered.accept_bi().await {
            count.fetch_add(1, Ordering::Relaxed);
            let store = store.clone();
            tokio::spawn(async move { handle_request([&store, &store], rate, tx, rx).await });
        }
    });
    World {
        conn: conn.unwrap(),
        agent,
        controller,
        asked,
        _dir: dir,
        _endpoints: [c1, a1],
    }
}

impl World {
    async fn fetch(&self, file: &manifest::ManifestFileEntry) -> Result<Vec<u64>, BlobFetchError> {
        let heard = std::sync::Mutex::new(Vec::new());
        timeout(
            LIMIT,
            fetch(&self.conn, file, &self.agent, |bytes| {
                heard.lock().unwrap().push(bytes)
            }),
        )
        .await
        .expect("it comes in time")?;
        Ok(heard.into_inner().unwrap())
    }
}

fn content(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|i| (i / 251 + i * 7) as u8).collect()
}

fn file(content: &[u8]) -> manifest::ManifestFileEntry {
    manifest::ManifestFileEntry {
        name: "model.gguf".into(),
        hash: super::super::hash(content),
        bytes: content.len() as u64,
    }
}

#[tokio::test]
async fn a_file_is_fetched_completely_and_progress_is_reported() {
    let world = world().await;
    for length in [0, 1, IO_PIECE_BYTES, 5 * IO_PIECE_BYTES + 3] {
        let content = content(length);
        world.controller.add_bytes(&content).unwrap();
        let heard = world.fetch(&file(&content)).await.unwrap();
        assert!(
            heard.is_sorted() && heard.last() == Some(&(length as u64)),
            "{heard:?}"
        );
        assert!(std::fs::read(world.agent.path(&file(&content).hash)).unwrap() == content);
    }
}

#[tokio::test]
async fn an_existing_file_is_not_requested() {
    let world = world().await;
    let content = content(1000);
    world.agent.add_bytes(&content).unwrap();
    assert_eq!(world.fetch(&file(&content)).await.unwrap(), [1000]);
    assert_eq!(world.asked.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_fetch_resumes_a_partial_file() {
    let world = world().await;
    let content = content(3 * IO_PIECE_BYTES);
    let file = file(&content);
    world.controller.add_bytes(&content).unwrap();
    std::fs::write(
        world.agent.partial_path(&file.hash),
        &content[..IO_PIECE_BYTES + 5],
    )
    .unwrap();
    let heard = world.fetch(&file).await.unwrap();
    assert_eq!(heard[0], IO_PIECE_BYTES as u64 + 5);
    assert!(std::fs::read(world.agent.path(&file.hash)).unwrap() == content);
    assert!(!world.agent.partial_path(&file.hash).exists());
}

#[tokio::test]
async fn a_partial_file_that_only_lacks_its_check_needs_no_peer() {
    let world = world().await;
    let content = content(5000);
    let file = file(&content);
    std::fs::write(world.agent.partial_path(&file.hash), &content).unwrap();
    world.fetch(&file).await.unwrap();
    assert!(world.agent.has(&file.hash));
    assert_eq!(world.asked.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_wrong_hash_is_refused_and_the_next_fetch_starts_over() {
    let world = world().await;
    let content = content(2 * IO_PIECE_BYTES);
    let file = file(&content);
    world.controller.add_bytes(&content).unwrap();
    std::fs::write(world.agent.partial_path(&file.hash), vec![9; 100]).unwrap();
    assert!(
        matches!(world.fetch(&file).await, Err(BlobFetchError::WrongHash(hash)) if hash == file.hash)
    );
    assert!(!world.agent.has(&file.hash) && !world.agent.partial_path(&file.hash).exists());
    world.fetch(&file).await.unwrap();
    assert!(world.agent.has(&file.hash));
    // The same happens if the peer's own copy is damaged.
    let content = super::tests::content(3000);
    let file = self::file(&content);
    std::fs::write(world.controller.path(&file.hash), vec![1; 3000]).unwrap();
    assert!(matches!(
        world.fetch(&file).await,
        Err(BlobFetchError::WrongHash(_))
    ));
}

#[tokio::test]
async fn a_missing_file_and_a_wrong_length_are_different_errors() {
    let world = world().await;
    let content = content(100);
    let mut file = file(&content);
    assert!(
        matches!(world.fetch(&file).await, Err(BlobFetchError::Missing(hash)) if hash == file.hash)
    );
    world.controller.add_bytes(&content).unwrap();
    file.bytes = 101;
    assert!(matches!(
        world.fetch(&file).await,
        Err(BlobFetchError::WrongLength {
            got: 100,
            expected: 101,
            ..
        })
    ));
}

#[tokio::test]
async fn data_from_an_interrupted_peer_is_kept() {
    let world = world().await;
    let content = content(40 * IO_PIECE_BYTES);
    let file = file(&content);
    world.controller.add_bytes(&content).unwrap();
    let conn = world.conn.clone();
    let error = fetch(&world.conn, &file, &world.agent, |bytes| {
        if bytes > 0 {
            conn.close("enough");
        }
    })
    .await
    .unwrap_err();
    assert!(
        matches!(error, BlobFetchError::Interrupted { .. }),
        "{error}"
    );
    let kept = std::fs::read(world.agent.partial_path(&file.hash)).unwrap();
    assert!(!kept.is_empty() && content.starts_with(&kept));
}

#[tokio::test]
async fn two_fetches_of_one_file_send_one_request() {
    let world = world().await;
    let content = content(4 * IO_PIECE_BYTES);
    let file = file(&content);
    world.controller.add_bytes(&content).unwrap();
    let (first, second) = tokio::join!(world.fetch(&file), world.fetch(&file));
    first.unwrap();
    second.unwrap();
    assert_eq!(world.asked.load(Ordering::Relaxed), 1);
    assert!(std::fs::read(world.agent.path(&file.hash)).unwrap() == content);
}

#[tokio::test]
async fn a_transfer_is_no_faster_than_its_rate() {
    let world = world_at(Some(5 * IO_PIECE_BYTES as u64)).await;
    let content = content(3 * IO_PIECE_BYTES);
    world.controller.add_bytes(&content).unwrap();
    let begun = std::time::Instant::now();
    world.fetch(&file(&content)).await.unwrap();
    // A lower bound, which a slow machine cannot break.
    assert!(begun.elapsed() >= Duration::from_millis(400));
}

#[tokio::test]
async fn a_file_that_does_not_fit_is_not_requested() {
    let world = world().await;
    let huge = manifest::ManifestFileEntry {
        bytes: 1 << 60,
        ..file(b"huge")
    };
    let error = world.fetch(&huge).await.unwrap_err().to_string();
    assert!(error.contains("MiB are needed"), "{error}");
    assert_eq!(world.asked.load(Ordering::Relaxed), 0);
}
