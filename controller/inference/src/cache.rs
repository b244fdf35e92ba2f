//! The answer cache: equal requests are computed once.
//!
//! An answer is kept as its tokens (`cached_answer`), so it passes through stop strings, the word list and the client's
//! dialect like any other. A request that arrives while an equal one runs reads the same answer as it grows. Finished
//! answers are kept in memory and, if that is configured, in Redis (`remote`).
//!
//! An entry is sealed under a key that is derived from its request. Without the prompt, nobody can read
//! it, and an entry that was changed or swapped is a miss. `reuse` decides which requests are equal.

mod cached_answer;
mod remote;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use izar_common::chat::{FinishReason, PriorityClass, TokenId};
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, NumericsId};
use izar_common::seal::{HmacPepper, MasterKey};
use izar_config::cache::AnswerCacheSettings;
use moka::policy::EvictionPolicy;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use cached_answer::CachedAnswer;
pub use cached_answer::CachedAnswerReader;
use remote::RedisCache;

/// The largest entry: an answer of about 150,000 tokens.
const MAX_CACHE_ENTRY_BYTES: usize = 1 << 20;
/// Roughly what the id of an entry and its bookkeeping take in memory.
const CACHE_ENTRY_OVERHEAD_BYTES: usize = 256;

/// A handle to the answer cache. Cheap to clone.
#[derive(Clone)]
pub struct AnswerCache(Arc<AnswerCacheShared>);

struct AnswerCacheShared {
    memory: moka::sync::Cache<Hash, Bytes>,
    remote: Option<RedisCache>,
    max_age: Duration,
    /// The answers that are being looked up or computed; at most one for each running request. Classes
    /// are kept apart, so that no request waits behind a less urgent one.
    in_flight: Mutex<HashMap<(Hash, PriorityClass), watch::Receiver<CachedAnswer>>>,
}

/// The id of one cache entry, and the secret that decrypts it.
#[derive(Clone)]
pub struct AnswerCacheKey {
    id: Hash,
    secret: Hash,
}

/// The result of a lookup.
pub enum AnswerCacheLookupResult {
    /// The answer, which may still be running or even waiting.
    Hit(CachedAnswerReader),
    /// The caller computes the answer, and writes it for equal requests.
    Miss(AnswerCacheWriter),
}

/// Publishes an answer while it is computed. If it is dropped early, the readers go on by themselves.
pub struct AnswerCacheWriter {
    cache: AnswerCache,
    key: AnswerCacheKey,
    class: PriorityClass,
    answer: watch::Sender<CachedAnswer>,
}

#[derive(Serialize, Deserialize)]
struct AnswerCacheEntry {
    /// An entry that is copied from Redis into memory must not live longer.
    expires_ms: u64,
    tape: CachedAnswer,
}

impl AnswerCacheKey {
    /// `request_hash` is a keyed hash of everything that determines the answer. A new `epoch` makes all
    /// earlier entries unreachable.
    pub fn new(pepper: &HmacPepper, request_hash: Hash, epoch: &[u8]) -> Self {
        Self {
            id: pepper.keyed_hash_of(&[b"name of an answer", &request_hash.0, epoch]),
            secret: pepper.keyed_hash_of(&[b"key of an answer", &request_hash.0, epoch]),
        }
    }

    fn seal(&self, entry: &AnswerCacheEntry) -> Bytes {
        let json = serde_json::to_vec(entry).expect("numbers are JSON");
        MasterKey::from_bytes(self.secret.0).seal(&[], &json).into()
    }

    fn open(&self, sealed: &[u8]) -> Option<AnswerCacheEntry> {
        let json = MasterKey::from_bytes(self.secret.0)
            .open(&[], sealed)
            .ok()?;
        serde_json::from_slice(&json).ok()
    }
}

impl AnswerCache {
    /// Reads the password of Redis, but does not connect.
    pub fn new(settings: &AnswerCacheSettings) -> anyhow::Result<Self> {
        let max_age = Duration::from_secs(settings.max_age_s);
        let memory = moka::sync::Cache::builder()
            .max_capacity(u64::from(settings.memory_mib) << 20)
            .weigher(|_, sealed: &Bytes| (CACHE_ENTRY_OVERHEAD_BYTES + sealed.len()) as u32)
            // With its default policy, a full cache may refuse new answers and keep the old ones.
            .eviction_policy(EvictionPolicy::lru())
            .time_to_live(max_age)
            .build();
        let password = settings.redis_password_file.as_deref();
        let remote = settings
            .redis
            .as_deref()
            .map(|url| RedisCache::new(url, password));
        Ok(Self(Arc::new(AnswerCacheShared {
            memory,
            remote: remote.transpose().context("cache.redis")?,
            max_age,
            in_flight: Mutex::default(),
        })))
    }

    /// Keeps the connection to Redis, if there is one, until `shutdown` is cancelled.
    pub async fn run(self, shutdown: CancellationToken) {
        if let Some(remote) = &self.0.remote {
            shutdown.run_until_cancelled(remote.run()).await;
        }
    }

    /// Whether Redis answers; `None` if it is not configured.
    pub fn is_redis_up(&self) -> Option<bool> {
        self.0.remote.as_ref().map(RedisCache::is_up)
    }

    /// Why Redis cannot be used, for operators.
    pub fn redis_problem(&self) -> Option<String> {
        self.0.remote.as_ref()?.problem()
    }

    /// Bytes of the entries in memory.
    pub fn memory_bytes(&self) -> u64 {
        self.0.memory.run_pending_tasks();
        self.0.memory.weighted_size()
    }

    /// Looks for an answer. Cancellation-safe.
    pub async fn look_up(
        &self,
        key: AnswerCacheKey,
        class: PriorityClass,
    ) -> AnswerCacheLookupResult {
        if let Some(answer) = self.get_from_memory(&key) {
            return AnswerCacheLookupResult::Hit(CachedAnswerReader::from_finished(answer));
        }
        let writer = {
            let mut running = self.lock_in_flight();
            if let Some(answer) = running.get(&(key.id, class)) {
                return AnswerCacheLookupResult::Hit(CachedAnswerReader::following(answer.clone()));
            }
            let (answer, receiver) = watch::channel(CachedAnswer::default());
            running.insert((key.id, class), receiver);
            let cache = self.clone();
            AnswerCacheWriter {
                cache,
                key,
                class,
                answer,
            }
        };

        // An equal request may have ended since the first lookup.
        let cached = match self.get_from_memory(&writer.key) {
            Some(answer) => Some(answer),
            None => self.get_from_redis(&writer.key).await,
        };
        match cached {
            Some(answer) => {
                writer.answer.send_replace(answer);
                AnswerCacheLookupResult::Hit(CachedAnswerReader::following(
                    writer.answer.subscribe(),
                ))
            }
            None => AnswerCacheLookupResult::Miss(writer),
        }
    }

    fn get_from_memory(&self, key: &AnswerCacheKey) -> Option<CachedAnswer> {
        key.open(&self.0.memory.get(&key.id)?)?.into_unexpired()
    }

    async fn get_from_redis(&self, key: &AnswerCacheKey) -> Option<CachedAnswer> {
        let remote = self.0.remote.as_ref()?;
        let sealed = Bytes::from(remote.get(key.id).await?);
        let Some(entry) = key.open(&sealed) else {
            remote.report_damage();
            return None;
        };
        let answer = entry.into_unexpired()?;
        self.0.memory.insert(key.id, sealed);
        Some(answer)
    }

    fn lock_in_flight(
        &self,
    ) -> MutexGuard<'_, HashMap<(Hash, PriorityClass), watch::Receiver<CachedAnswer>>> {
        self.0
            .in_flight
            .lock()
            .expect("no panic while the list is held")
    }
}

impl AnswerCacheEntry {
    fn into_unexpired(self) -> Option<CachedAnswer> {
        (wall_ms() < self.expires_ms).then_some(self.tape)
    }
}

impl AnswerCacheWriter {
    /// Publishes the answer's tokens so far.
    pub fn publish(&self, tokens: &[TokenId], numerics: Option<NumericsId>) {
        self.answer.send_if_modified(|answer| {
            let new_tokens = &tokens[answer.tokens.len()..];
            answer.tokens.extend_from_slice(new_tokens);
            answer.numerics = numerics;
            !new_tokens.is_empty()
        });
    }

    /// Whether other requests read the answer. The map of answers in flight has a receiver, too.
    pub fn has_readers(&self) -> bool {
        self.answer.receiver_count() > 1
    }

    /// Ends the answer, and stores it in the cache.
    pub fn finish(self, finish: FinishReason, completion_tokens: u32) {
        self.answer
            .send_modify(|answer| answer.end = Some((finish, completion_tokens)));
        let AnswerCacheShared {
            memory,
            remote,
            max_age,
            ..
        } = &*self.cache.0;
        let sealed = self.key.seal(&AnswerCacheEntry {
            expires_ms: wall_ms() + max_age.as_millis() as u64,
            tape: self.answer.borrow().clone(),
        });
        if sealed.len() <= MAX_CACHE_ENTRY_BYTES {
            memory.insert(self.key.id, sealed.clone());
            if let Some(remote) = remote {
                remote.put(self.key.id, sealed, *max_age);
            }
        }
    }
}

impl Drop for AnswerCacheWriter {
    fn drop(&mut self) {
        self.cache
            .lock_in_flight()
            .remove(&(self.key.id, self.class));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> AnswerCacheKey {
        AnswerCacheKey::new(&HmacPepper::from_bytes([1; 32]), Hash([number; 32]), b"")
    }

    async fn is_hit(cache: &AnswerCache, number: u8) -> bool {
        match cache.look_up(key(number), PriorityClass::Batch).await {
            AnswerCacheLookupResult::Hit(_) => true,
            AnswerCacheLookupResult::Miss(writer) => {
                writer.publish(&[100_000; 10_000], None);
                writer.finish(FinishReason::Length, 10_000);
                false
            }
        }
    }

    #[tokio::test]
    async fn a_full_cache_drops_its_oldest_answers() {
        let settings = AnswerCacheSettings {
            memory_mib: 1,
            ..AnswerCacheSettings::default()
        };
        let cache = AnswerCache::new(&settings).unwrap();
        for number in 0..20 {
            assert!(!is_hit(&cache, number).await);
            assert!(cache.memory_bytes() <= 1 << 20);
        }
        assert!(is_hit(&cache, 19).await && !is_hit(&cache, 0).await);
        assert!(cache.lock_in_flight().is_empty());
    }

    #[tokio::test]
    async fn a_reader_notices_that_its_recording_has_failed() {
        let cache = AnswerCache::new(&AnswerCacheSettings::default()).unwrap();
        let look_up = || cache.look_up(key(1), PriorityClass::Batch);
        let (AnswerCacheLookupResult::Miss(writer), AnswerCacheLookupResult::Hit(cache_reader)) =
            (look_up().await, look_up().await)
        else {
            panic!("the second request follows the first");
        };
        assert!(writer.has_readers());
        writer.publish(&[7], None);
        drop(writer);

        let events: Vec<_> = futures_util::StreamExt::collect(cache_reader.into_events(1)).await;
        assert!(
            matches!(events[..], [izar_common::chat::JobEvent::Tokens { .. }]),
            "{events:?}"
        );
        assert!(!is_hit(&cache, 1).await);
    }

    #[test]
    fn an_entry_opens_only_with_its_own_key_and_only_until_it_expires() {
        let sealed = |expires_ms| {
            key(1).seal(&AnswerCacheEntry {
                expires_ms,
                tape: CachedAnswer::default(),
            })
        };
        let open = |key: AnswerCacheKey, expires_ms| {
            key.open(&sealed(expires_ms))
                .and_then(AnswerCacheEntry::into_unexpired)
        };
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
            let settings: AnswerCacheSettings =
                izar_common::config::parse("test.toml".as_ref(), text).unwrap();
            let error = format!("{:#}", settings.check().unwrap_err());
            assert!(
                error.contains(expected) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
