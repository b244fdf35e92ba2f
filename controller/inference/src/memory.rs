//! A memory budget for all requests: bodies while they are read, prompts while they are tokenized,
//! running turns, and answers that wait for slow clients. It limits the controller's memory
//! whatever clients do.
//!
//! No client can use up the budget for the others: a tenant may hold at most as much as is still
//! free, and each of its keys half as much. So a single key gets at most a third of the budget, and
//! some of it stays free however many tenants take all they can.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use izar_common::clock::wall_ms;
use izar_common::events;
use izar_common::id::{KeyId, TenantId};

/// What a turn needs besides its tokens: tasks, the stream to the agent, the first buffer of its
/// answer.
pub const TURN_BYTES: usize = 24 << 10;

/// Up to three copies of a body exist at once: as received, parsed, and as text for the tokenizer.
pub const BODY_COPIES: usize = 3;

/// Memory for each byte of a prompt while it is tokenized. The tokenizer keeps the origin of every
/// byte, and every word and token.
pub const ENCODING_BYTES: usize = 128;

/// Memory for each token of the prompt: one copy in the request, one in the job that is sent.
pub const PROMPT_TOKEN_BYTES: usize = 8;

/// Memory for each token of the answer. Tokens are kept in case the answer has to continue on
/// another worker.
pub const ANSWER_TOKEN_BYTES: usize = 4;
/// The same with the log-probabilities of all alternatives.
pub const SCORED_TOKEN_BYTES: usize = 512;

/// The share of the budget that one document or training file may take: a little less than a key's third.
const FILE_PERCENT: usize = 30;

/// The part of the budget that work on files leaves to the requests of its own key, including those that
/// it needs to finish.
const SPARED_PART: usize = 64;

/// Refusals can come by the thousand, so they are logged at most once in this time.
const WARN_EVERY_MS: u64 = 60_000;

/// How many accounts are kept before those that hold nothing are removed.
const ACCOUNTS: usize = 1024;

/// The budget.
#[derive(Debug)]
pub struct Memory {
    used: AtomicUsize,
    limit: usize,
    accounts: Mutex<Accounts>,
    /// When a refusal was last logged, in Unix milliseconds.
    warned_ms: AtomicU64,
}

#[derive(Debug, Default)]
struct Accounts {
    keys: HashMap<KeyId, Arc<Account>>,
    tenants: HashMap<TenantId, Arc<Account>>,
    /// When there are this many keys, idle ones are removed.
    limit: usize,
}

/// How much one key or tenant holds.
#[derive(Debug, Default)]
struct Account {
    used: AtomicUsize,
    /// The tenant's account, if this one belongs to a key.
    tenant: Option<Arc<Account>>,
}

/// Why there is no memory for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Full {
    /// The whole budget is used up.
    Server,
    /// The share of its key or tenant is used up.
    Share,
    /// A file needs more than it could get on an idle server.
    File { most_mib: usize },
}

impl Memory {
    pub fn new(limit: usize) -> Arc<Self> {
        let accounts = Mutex::new(Accounts {
            limit: ACCOUNTS,
            ..Accounts::default()
        });
        Arc::new(Self {
            used: AtomicUsize::new(0),
            limit,
            accounts,
            warned_ms: AtomicU64::new(0),
        })
    }

    /// How many bytes requests hold now.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Logs that a request was refused, if that was not logged recently.
    fn warn(&self, used: usize) {
        let (now, last) = (wall_ms(), self.warned_ms.load(Relaxed));
        let due = now.saturating_sub(last) >= WARN_EVERY_MS;
        // Of several threads that get here at once, only one wins the exchange.
        if due
            && self
                .warned_ms
                .compare_exchange(last, now, Relaxed, Relaxed)
                .is_ok()
        {
            log::warn!(message_id = events::MEMORY_REFUSED, used_mib = used >> 20, limit_mib = self.limit >> 20; "refusing requests: their memory budget is used up");
        }
    }

    /// Creates an empty charge for a request of a key.
    pub fn open(self: &Arc<Self>, tenant: &TenantId, key: &KeyId) -> Charge {
        let mut accounts = self
            .accounts
            .lock()
            .expect("no code panics while it holds this lock");
        let account = accounts.find(tenant, key);
        Charge {
            memory: self.clone(),
            account,
            bytes: 0,
        }
    }
}

impl Accounts {
    fn find(&mut self, tenant: &TenantId, key: &KeyId) -> Arc<Account> {
        if let Some(account) = self.keys.get(key) {
            return account.clone();
        }
        if self.keys.len() >= self.limit {
            // An account that only this map refers to has no charges.
            self.keys
                .retain(|_, account| Arc::strong_count(account) > 1);
            self.tenants
                .retain(|_, account| Arc::strong_count(account) > 1);
            self.limit = ACCOUNTS.max(2 * self.keys.len());
        }
        let tenant = self.tenants.entry(tenant.clone()).or_default().clone();
        let account = Arc::new(Account {
            used: AtomicUsize::new(0),
            tenant: Some(tenant),
        });
        self.keys.insert(key.clone(), account.clone());
        account
    }
}

impl Account {
    /// Adds bytes. Returns how many the account and its tenant hold now.
    fn add(&self, bytes: usize) -> (usize, usize) {
        let own = self.used.fetch_add(bytes, Relaxed) + bytes;
        (
            own,
            self.tenant
                .as_ref()
                .map_or(own, |tenant| tenant.add(bytes).0),
        )
    }

    fn sub(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Relaxed);
        if let Some(tenant) = &self.tenant {
            tenant.sub(bytes);
        }
    }
}

/// A part of the budget. It is returned when this is dropped.
#[derive(Debug)]
pub struct Charge {
    memory: Arc<Memory>,
    account: Arc<Account>,
    bytes: usize,
}

impl Charge {
    /// Creates another, empty charge for the same key.
    pub fn another(&self) -> Charge {
        Charge {
            memory: self.memory.clone(),
            account: self.account.clone(),
            bytes: 0,
        }
    }

    /// Takes more of the budget. If there is not enough left, nothing changes.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Full> {
        let before = self.memory.used.fetch_add(bytes, Relaxed);
        let (key, tenant) = self.account.add(bytes);
        self.bytes += bytes;
        let free = self.memory.limit.saturating_sub(before);
        let full = if bytes > free {
            self.memory.warn(before);
            Full::Server
        } else if tenant > free || 2 * key > free {
            Full::Share
        } else {
            return Ok(());
        };
        self.shrink(bytes);
        Err(full)
    }

    /// Like [`Charge::grow`], for long work on a file.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), Full> {
        let most = self.memory.limit / 100 * FILE_PERCENT;
        if self.bytes + bytes > most {
            return Err(Full::File {
                most_mib: most >> 20,
            });
        }
        self.grow(bytes)?;
        let spared = self.another().grow(self.memory.limit / SPARED_PART);
        spared.inspect_err(|_| self.shrink(bytes))
    }

    /// Returns all but `bytes` to the budget.
    pub fn keep(&mut self, bytes: usize) {
        self.shrink(self.bytes.saturating_sub(bytes));
    }

    /// Returns some of what it has taken.
    pub fn shrink(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.account.sub(bytes);
        self.memory.used.fetch_sub(bytes, Relaxed);
    }

    /// Returns everything to the budget.
    pub fn clear(&mut self) {
        // This is called for each piece of an answer, and most buffers have nothing charged.
        if self.bytes > 0 {
            self.shrink(self.bytes);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Keeps memory charged for as long as any of these bytes are kept.
pub fn charged(bytes: Bytes, charge: Charge) -> Bytes {
    Bytes::from_owner(Charged {
        bytes,
        _charge: charge,
    })
}

/// The bytes of a body together with the charge that pays for them.
struct Charged {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A charge on a large budget of its own, for tests.
pub fn plenty() -> Charge {
    of(1 << 29)
}

/// A charge that can grow to `bytes`, for tests.
pub fn of(bytes: usize) -> Charge {
    Memory::new(2 * bytes).open(&"t".parse().expect("a name"), &"k".parse().expect("a name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(memory: &Arc<Memory>, tenant: &str, key: &str) -> Charge {
        memory.open(&tenant.parse().unwrap(), &key.parse().unwrap())
    }

    /// Takes as much as the charge can get.
    fn take_all(charge: &mut Charge) -> usize {
        while charge.grow(1).is_ok() {}
        charge.bytes
    }

    #[test]
    fn no_client_uses_up_the_budget_and_all_of_it_is_returned() {
        let memory = Memory::new(900);
        let mut key = open(&memory, "a", "a1");
        assert_eq!(
            (take_all(&mut key), key.grow(1)),
            (300, Err(Full::Share)),
            "a single key gets a third"
        );
        let mut more = open(&memory, "a", "a2");
        assert!(
            (140..=150).contains(&take_all(&mut more)),
            "all keys of a tenant together get half"
        );
        let mut other = open(&memory, "b", "b1");
        assert!(other.grow(100).is_ok(), "other tenants have room");
        assert_eq!(other.grow(900), Err(Full::Server));
        key.clear();
        assert_eq!(memory.used(), more.bytes + 100);
        drop((key, more, other));
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn accounts_of_idle_keys_are_removed() {
        let memory = Memory::new(1 << 20);
        let mut held = open(&memory, "t", "held");
        held.grow(7).unwrap();
        for key in 0..3 * ACCOUNTS {
            open(&memory, "t", &format!("k{key}")).grow(1).unwrap();
        }
        assert!(memory.accounts.lock().unwrap().keys.len() <= ACCOUNTS);
        assert_eq!(open(&memory, "t", "held").account.used.load(Relaxed), 7);
    }

    #[test]
    fn a_file_has_a_limit_and_leaves_room_for_requests_of_its_key() {
        let memory = Memory::new(100 << 20);
        let mut file = open(&memory, "t", "k");
        (0..30).for_each(|_| file.reserve(1 << 20).unwrap());
        assert_eq!(file.reserve(1), Err(Full::File { most_mib: 30 }));
        assert_eq!(file.another().reserve(3 << 20), Err(Full::Share));
        assert_eq!(file.another().grow(3 << 20), Ok(()));
        file.keep(5);
        assert_eq!(memory.used(), 5);
    }
}
