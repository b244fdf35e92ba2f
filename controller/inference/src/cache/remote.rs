//! Shares cache entries between controllers through Redis or Valkey.
//!
//! Requests never wait for a connection. The first lookup that fails or is late drops it; from then on
//! every lookup is a miss, until the server has answered a ping again.
//!
//! A connection to a replica is dropped too: after a failover, the same address leads to the new primary.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::anyhow;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use izar_common::id::Hash;
use redis::IntoConnectionInfo;
use redis::aio::MultiplexedConnection;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use super::MAX_CACHE_ENTRY_BYTES;

/// The longest that a request waits for Redis: many round trips in a data centre, and less than a first token.
const REDIS_LOOKUP_TIMEOUT: Duration = Duration::from_millis(50);
/// The timeout of all other commands. It is also the backoff before reconnecting, and the interval of probes.
const REDIS_COMMAND_TIMEOUT: Duration = Duration::from_secs(1);
/// The most entries that wait to be written. Further ones stay in this controller's memory alone.
const MAX_PENDING_REDIS_WRITES: usize = 256;
/// How many keys a new connection tries. A node of Redis Cluster refuses those of other nodes.
const REDIS_CLUSTER_PROBE_KEY_COUNT: usize = 16;

type RedisWriteQueue = mpsc::Receiver<redis::Cmd>;

pub(super) struct RedisCache {
    client: redis::Client,
    connection: ArcSwapOption<MultiplexedConnection>,
    /// Why there is no connection.
    failure_reason: ArcSwapOption<String>,
    /// A lookup has dropped the connection.
    connection_dropped: Notify,
    writes: mpsc::Sender<redis::Cmd>,
    /// The receiver of `writes`, until `run` takes it.
    pending_writes: Mutex<Option<RedisWriteQueue>>,
    /// Each of these is logged once, because it would repeat with every request.
    logged_damage: AtomicBool,
    logged_refusal: AtomicBool,
}

impl RedisCache {
    /// The configuration has checked `url`.
    pub fn new(url: &str, password_file: Option<&Path>) -> anyhow::Result<Self> {
        let mut address = url.into_connection_info()?;
        if let Some(file) = password_file {
            let password = izar_cluster::outbound::read_secret(file)?;
            let settings = address.redis_settings().clone().set_password(password);
            address = address.set_redis_settings(settings);
        }
        let (writes, pending_writes) = mpsc::channel(MAX_PENDING_REDIS_WRITES);
        Ok(Self {
            client: redis::Client::open(address)?,
            connection: ArcSwapOption::empty(),
            failure_reason: ArcSwapOption::empty(),
            connection_dropped: Notify::new(),
            writes,
            pending_writes: Mutex::new(Some(pending_writes)),
            logged_damage: AtomicBool::new(false),
            logged_refusal: AtomicBool::new(false),
        })
    }

    pub fn is_up(&self) -> bool {
        self.connection.load().is_some()
    }

    pub fn problem(&self) -> Option<String> {
        let reason = self.failure_reason.load_full()?;
        Some(format!("Redis is unavailable: {reason}"))
    }

    pub async fn get(&self, id: Hash) -> Option<Vec<u8>> {
        let mut connection = (*self.connection.load_full()?).clone();
        // Unlike GET, this limits the size of the reply.
        let mut command = redis::cmd("GETRANGE");
        command.arg(redis_key(id)).arg(0).arg(MAX_CACHE_ENTRY_BYTES);
        match timeout(
            REDIS_LOOKUP_TIMEOUT,
            command.query_async::<Vec<u8>>(&mut connection),
        )
        .await
        {
            Ok(Ok(sealed)) => return Some(sealed).filter(|sealed| !sealed.is_empty()),
            Ok(Err(error)) if is_command_error(&error) => self.report_refusal(&error),
            _ if self.connection.swap(None).is_some() => self.connection_dropped.notify_one(),
            _ => {}
        }
        None
    }

    pub fn put(&self, id: Hash, sealed: Bytes, max_age: Duration) {
        let mut command = redis::cmd("SET");
        command
            .arg(redis_key(id))
            .arg(&*sealed)
            .arg("EX")
            .arg(max_age.as_secs());
        let _ = self.writes.try_send(command);
    }

    pub fn report_damage(&self) {
        if !self.logged_damage.swap(true, Relaxed) {
            log::warn!("Redis returned a damaged cache entry; such entries are computed again");
        }
    }

    fn report_refusal(&self, error: &redis::RedisError) {
        if !self.logged_refusal.swap(true, Relaxed) {
            log::warn!(error:%; "Redis refused a command; check its permissions and its memory");
        }
    }

    /// Connects, and reconnects after each failure. Never returns.
    pub async fn run(&self) {
        let receiver = self
            .pending_writes
            .lock()
            .expect("no panic while it is held")
            .take();
        let mut pending_writes = receiver.expect("the cache runs once");
        let mut logged_advice = None;
        loop {
            let reason = match with_timeout(self.client.get_multiplexed_async_connection()).await {
                Ok(connection) => {
                    self.run_connection(connection, &mut pending_writes, &mut logged_advice)
                        .await
                }
                Err(reason) => reason,
            };
            self.connection.store(None);
            // An outage is logged once, and again if it turns out to have another remedy.
            let advice = reason.downcast_ref().and_then(unusable_reason);
            let reason = advice.map_or_else(|| reason.to_string(), str::to_owned);
            self.failure_reason.store(Some(Arc::new(reason.clone())));
            if logged_advice.replace(advice) != Some(advice) {
                log::warn!(reason:%; "Redis is unavailable; answers are cached in memory only");
            }
            tokio::time::sleep(REDIS_COMMAND_TIMEOUT).await;
        }
    }

    /// Offers a connection to lookups, and writes entries. Returns why it has failed.
    async fn run_connection(
        &self,
        mut connection: MultiplexedConnection,
        pending_writes: &mut RedisWriteQueue,
        logged_advice: &mut Option<Option<&'static str>>,
    ) -> anyhow::Error {
        let ping = redis::cmd("PING");
        if let Err(reason) = with_timeout(ping.exec_async(&mut connection)).await {
            return reason;
        }
        for number in 0..REDIS_CLUSTER_PROBE_KEY_COUNT {
            if let Err(reason) = self.write(&mut connection, &probe_command(number)).await {
                return reason;
            }
        }
        log::info!("connected to Redis");
        *logged_advice = None;
        self.failure_reason.store(None);
        self.connection.store(Some(Arc::new(connection.clone())));

        loop {
            let command = tokio::select! {
                () = self.connection_dropped.notified() => return anyhow!("a lookup failed or took longer than {REDIS_LOOKUP_TIMEOUT:?}"),
                Some(write) = pending_writes.recv() => write,
                () = tokio::time::sleep(REDIS_COMMAND_TIMEOUT) => probe_command(0),
            };
            if let Err(reason) = self.write(&mut connection, &command).await {
                return reason;
            }
        }
    }

    /// Fails if the connection is of no further use.
    async fn write(
        &self,
        connection: &mut MultiplexedConnection,
        command: &redis::Cmd,
    ) -> anyhow::Result<()> {
        let Err(reason) = with_timeout(command.exec_async(connection)).await else {
            return Ok(());
        };
        match reason.downcast_ref() {
            Some(error) if is_command_error(error) => self.report_refusal(error),
            _ => return Err(reason),
        }
        Ok(())
    }
}

/// A write that changes nothing, because its key does not exist. Unlike a ping, it fails on a replica.
fn probe_command(number: usize) -> redis::Cmd {
    let mut command = redis::cmd("SET");
    command
        .arg(redis_key(format!("probe-{number}")))
        .arg("")
        .arg("XX");
    command
}

fn is_command_error(error: &redis::RedisError) -> bool {
    error.code().is_some() && unusable_reason(error).is_none()
}

/// Says why this server cannot hold the cache, if the error shows that.
fn unusable_reason(error: &redis::RedisError) -> Option<&'static str> {
    Some(match error.code()? {
        "READONLY" | "MASTERDOWN" => {
            "the server is a replica; cache.redis must lead to the primary"
        }
        "MOVED" | "ASK" | "CLUSTERDOWN" => {
            "Redis Cluster is not supported; use a single primary, or a proxy"
        }
        "LOADING" => "the server is loading its data",
        "NOAUTH" => "the server needs a password; set cache.redis_password_file",
        "ERR" if error.detail()?.starts_with("unknown command") => {
            "the server lacks a command; if it is a Sentinel, use the primary's address"
        }
        _ => return None,
    })
}

async fn with_timeout<T>(
    response: impl Future<Output = redis::RedisResult<T>>,
) -> anyhow::Result<T> {
    let response = timeout(REDIS_COMMAND_TIMEOUT, response).await;
    Ok(response.map_err(|_| anyhow!("no reply within {REDIS_COMMAND_TIMEOUT:?}"))??)
}

fn redis_key(id: impl std::fmt::Display) -> String {
    format!("izar:answer:{id}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_accepts_the_addresses_that_the_client_does() {
        let schemes = "redis rediss valkey valkeys unix redis+unix valkey+unix http";
        let hosts = [
            "",
            "h",
            "localhost",
            "h:1",
            "h:x",
            "0.0.0.0",
            "[::]",
            "[::1]",
            "u@h",
            "u:p@h",
            "%ff@h",
        ];
        let endings = [
            "",
            "/",
            "/3",
            "/x",
            "/?db=x",
            "/?db=x&db=1",
            "/?pass=p",
            "/?protocol=3",
            "/?protocol=4",
        ];
        for scheme in schemes.split(' ') {
            for host in hosts {
                for ending in endings {
                    let url = format!("{scheme}://{host}{ending}");
                    let address = url.as_str().into_connection_info();
                    let is_usable =
                        address.is_ok_and(|it| it.redis_settings().password().is_none());
                    let settings = izar_config::cache::AnswerCacheSettings {
                        redis: Some(url.clone()),
                        ..Default::default()
                    };
                    assert_eq!(settings.check().is_ok(), is_usable, "{url}");
                }
            }
        }
    }
}
