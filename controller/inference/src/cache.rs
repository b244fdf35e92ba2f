//! The answer cache: equal requests are computed once.
//!
//! An answer is kept as its tokens (`tape`), so it passes through stop strings, the word filter and the
//! client's dialect like any other. A request that arrives while an equal one runs reads the same tape as
//! it grows. Finished tapes are kept in memory and, if that is configured, in Redis (`remote`).
//!
//! An entry is sealed under a key that is derived from its request. Without the prompt, nobody can read
//! it, and an entry that was changed or swapped is a miss. `reuse` decides which requests are equal.

mod remote;
mod tape;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use izar_common::chat::{Class, Finish, Token};
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, NumericsId};
use izar_common::seal::{MasterKey, Pepper};
use izar_config::cache::Settings;
use moka::policy::EvictionPolicy;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use remote::Remote;
pub use tape::Player;
use tape::Tape;

/// The largest entry: an answer of about 150,000 tokens.
const ENTRY_BYTES: usize = 1 << 20;
/// Roughly what the name of an entry and its bookkeeping take in memory.
const OVERHEAD_BYTES: usize = 256;

/// A handle to the cache. Cheap to clone.
#[derive(Clone)]
pub struct Cache(Arc<Inner>);

struct Inner {
    memory: moka::sync::Cache<Hash, Bytes>,
    remote: Option<Remote>,
    max_age: Duration,
    /// The answers that are being looked up or computed; at most one for each running request. Classes
    /// are kept apart, so that no request waits behind a less urgent one.
    running: Mutex<HashMap<(Hash, Class), watch::Receiver<Tape>>>,
}

/// Finds and opens one entry.
#[derive(Clone)]
pub struct Key {
    name: Hash,
    secret: Hash,
}

/// The result of a lookup.
pub enum Found {
    /// The answer, which may still be running or even waiting.
    Answer(Player),
    /// The caller computes the answer, and records it for the others.
    Nothing(Recording),
}

/// Publishes an answer while it is computed. If it is dropped early, the readers go on by themselves.
pub struct Recording {
    cache: Cache,
    key: Key,
    class: Class,
    tape: watch::Sender<Tape>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    /// An entry that is copied from Redis into memory must not live longer.
    expires_ms: u64,
    tape: Tape,
}

impl Key {
    /// `request` is a keyed hash of everything that determines the answer. A new `epoch` makes all
    /// earlier entries unreachable.
    pub fn new(pepper: &Pepper, request: Hash, epoch: &[u8]) -> Self {
        Self {
            name: pepper.keyed_hash_of(&[b"name of an answer", &request.0, epoch]),
            secret: pepper.keyed_hash_of(&[b"key of an answer", &request.0, epoch]),
        }
    }

    fn seal(&self, entry: &Entry) -> Bytes {
        let json = serde_json::to_vec(entry).expect("numbers are JSON");
        MasterKey::from_bytes(self.secret.0).seal(&[], &json).into()
    }

    fn open(&self, sealed: &[u8]) -> Option<Entry> {
        let json = MasterKey::from_bytes(self.secret.0)
            .open(&[], sealed)
            .ok()?;
        serde_json::from_slice(&json).ok()
    }
}

impl Cache {
    /// Reads the password of Redis, but does not connect.
    pub fn new(settings: &Settings) -> anyhow::Result<Self> {
        let max_age = Duration::from_secs(settings.max_age_s);
        let memory = moka::sync::Cache::builder()
            .max_capacity(u64::from(settings.memory_mib) << 20)
            .weigher(|_, sealed: &Bytes| (OVERHEAD_BYTES + sealed.len()) as u32)
            // With its default policy, a full cache may refuse new answers and keep the old ones.
            .eviction_policy(EvictionPolicy::lru())
            .time_to_live(max_age)
            .build();
        let password = settings.redis_password_file.as_deref();
        let remote = settings
            .redis
            .as_deref()
            .map(|url| Remote::new(url, password));
        Ok(Self(Arc::new(Inner {
            memory,
            remote: remote.transpose().context("cache.redis")?,
            max_age,
            running: Mutex::default(),
        })))
    }

    /// Keeps the connection to Redis, if there is one, until `end` is cancelled.
    pub async fn run(self, end: CancellationToken) {
        if let Some(remote) = &self.0.remote {
            end.run_until_cancelled(remote.run()).await;
        }
    }

    /// Whether Redis answers; `None` if it is not configured.
    pub fn is_redis_up(&self) -> Option<bool> {
        self.0.remote.as_ref().map(Remote::is_up)
    }

    /// Why Redis cannot be used, for operators.
    pub fn redis_problem(&self) -> Option<String> {
        self.0.remote.as_ref()?.problem()
    }

    /// Bytes of the entries in memory.
    pub fn bytes(&self) -> u64 {
        self.0.memory.run_pending_tasks();
        self.0.memory.weighted_size()
    }

    /// Looks for an answer. Cancellation-safe.
    pub async fn look_up(&self, key: Key, class: Class) -> Found {
        if let Some(tape) = self.in_memory(&key) {
            return Found::Answer(Player::of(tape));
        }
        let recording = {
            let mut running = self.running();
            if let Some(tape) = running.get(&(key.name, class)) {
                return Found::Answer(Player::following(tape.clone()));
            }
            let (tape, readers) = watch::channel(Tape::default());
            running.insert((key.name, class), readers);
            let cache = self.clone();
            Recording {
                cache,
                key,
                class,
                tape,
            }
        };

        // An equal request may have ended since the first look.
        let kept = match self.in_memory(&recording.key) {
            Some(tape) => Some(tape),
            None => self.in_redis(&recording.key).await,
        };
        match kept {
            Some(tape) => {
                recording.tape.send_replace(tape);
                Found::Answer(Player::following(recording.tape.subscribe()))
            }
            None => Found::Nothing(recording),
        }
    }

    fn in_memory(&self, key: &Key) -> Option<Tape> {
        key.open(&self.0.memory.get(&key.name)?)?.into_current()
    }

    async fn in_redis(&self, key: &Key) -> Option<Tape> {
        let remote = self.0.remote.as_ref()?;
        let sealed = Bytes::from(remote.get(key.name).await?);
        let Some(entry) = key.open(&sealed) else {
            remote.report_damage();
            return None;
        };
        let tape = entry.into_current()?;
        self.0.memory.insert(key.name, sealed);
        Some(tape)
    }

    fn running(&self) -> MutexGuard<'_, HashMap<(Hash, Class), watch::Receiver<Tape>>> {
        self.0
            .running
            .lock()
            .expect("no panic while the list is held")
    }
}

impl Entry {
    fn into_current(self) -> Option<Tape> {
        (wall_ms() < self.expires_ms).then_some(self.tape)
    }
}

impl Recording {
    /// Publishes the answer's tokens so far.
    pub fn publish(&self, tokens: &[Token], numerics: Option<NumericsId>) {
        self.tape.send_if_modified(|tape| {
            let new = &tokens[tape.tokens.len()..];
            tape.tokens.extend_from_slice(new);
            tape.numerics = numerics;
            !new.is_empty()
        });
    }

    /// Whether other requests read the answer. The list of running answers has a receiver, too.
    pub fn has_readers(&self) -> bool {
        self.tape.receiver_count() > 1
    }

    /// Ends the answer, and keeps it.
    pub fn finish(self, finish: Finish, completion_tokens: u32) {
        self.tape
            .send_modify(|tape| tape.end = Some((finish, completion_tokens)));
        let Inner {
            memory,
            remote,
            max_age,
            ..
        } = &*self.cache.0;
        let sealed = self.key.seal(&Entry {
            expires_ms: wall_ms() + max_age.as_millis() as u64,
            tape: self.tape.borrow().clone(),
        });
        if sealed.len() <= ENTRY_BYTES {
            memory.insert(self.key.name, sealed.clone());
            if let Some(remote) = remote {
                remote.put(self.key.name, sealed, *max_age);
            }
        }
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        self.cache.running().remove(&(self.key.name, self.class));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> Key {
        Key::new(&Pepper::from_bytes([1; 32]), Hash([number; 32]), b"")
    }

    async fn is_hit(cache: &Cache, number: u8) -> bool {
        match cache.look_up(key(number), Class::Batch).await {
            Found::Answer(_) => true,
            Found::Nothing(recording) => {
                recording.publish(&[100_000; 10_000], None);
                recording.finish(Finish::Length, 10_000);
                false
            }
        }
    }

    #[tokio::test]
    async fn a_full_cache_drops_its_oldest_answers() {
        let settings = Settings {
            memory_mib: 1,
            ..Settings::default()
        };
        let cache = Cache::new(&settings).unwrap();
        for number in 0..20 {
            assert!(!is_hit(&cache, number).await);
            assert!(cache.bytes() <= 1 << 20);
        }
        assert!(is_hit(&cache, 19).await && !is_hit(&cache, 0).await);
        assert!(cache.running().is_empty());
    }

    #[tokio::test]
    async fn a_reader_notices_that_its_recording_has_failed() {
        let cache = Cache::new(&Settings::default()).unwrap();
        let look_up = || cache.look_up(key(1), Class::Batch);
        let (Found::Nothing(recording), Found::Answer(player)) = (look_up().await, look_up().await)
        else {
            panic!("the second request follows the first");
        };
        assert!(recording.has_readers());
        recording.publish(&[7], None);
        drop(recording);

        let events: Vec<_> = futures_util::StreamExt::collect(player.events(1)).await;
        assert!(
            matches!(events[..], [izar_common::chat::JobEvent::Tokens { .. }]),
            "{events:?}"
        );
        assert!(!is_hit(&cache, 1).await);
    }

    #[test]
    fn an_entry_opens_only_with_its_own_key_and_only_until_it_expires() {
        let sealed = |expires_ms| {
            key(1).seal(&Entry {
                expires_ms,
                tape: Tape::default(),
            })
        };
        let open =
            |key: Key, expires_ms| key.open(&sealed(expires_ms)).and_then(Entry::into_current);
        assert!(open(key(1), u64::MAX).is_some());
        assert!(open(key(2), u64::MAX).is_none());
        assert!(open(key(1), wall_ms()).is_none());
    }

    #[test]
    fn wrong_settings_are_refused_with_advice() {
        for (text, expected) in [
            ("max_age_s = 0", "use 1 to"),
            ("redis = 'cache.example:6379'", "use redis://"),
            (
                "redis = 'redis://:secret@cache.example'",
                "redis_password_file",
            ),
            ("redis_password_file = 'password'", "set cache.redis"),
        ] {
            let settings: Settings =
                izar_common::config::parse("test.toml".as_ref(), text).unwrap();
            let error = format!("{:#}", settings.check().unwrap_err());
            assert!(
                error.contains(expected) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
