//! A memory budget for all requests: bodies while they are read, prompts while they are tokenized,
//! running turns, and answers that wait for slow clients. It limits the controller's memory
//! whatever clients do.
//!
//! No client can use up the budget for the others: a tenant may hold at most as much as is still
//! free, and each of its keys half as much. So a single key gets at most a third of the budget, and
//! some of it stays free however many tenants take all they can.
//!
//! Two kinds of memory have rules of their own. A running answer reserves as it grows, and may go on where new requests
//! are refused (`answer`). Memory for a short computation is waited for, and counts against nobody's share.

mod answer;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use izar_common::clock::wall_ms;
use izar_common::events;
use izar_common::id::{ApiKeyId, TenantId};
use tokio::sync::{Notify, Semaphore};

pub use answer::{AnswerMemory, answer_bytes_per_token};

/// What a turn needs besides its tokens: tasks, the stream to the agent, the first buffer of its
/// answer.
pub const TURN_OVERHEAD_BYTES: usize = 24 << 10;

/// Up to three copies of a body exist at once: as received, parsed, and as text for the tokenizer.
pub const BODY_COPIES_IN_MEMORY: usize = 3;

/// Memory for each byte of a prompt while it is tokenized. The tokenizer keeps the origin of every
/// byte, and every word and token.
pub const TOKENIZER_BYTES_PER_INPUT_BYTE: usize = 128;

/// Memory for each token of the prompt: one copy in the request, one in the job that is sent.
pub const MEMORY_BYTES_PER_PROMPT_TOKEN: usize = 8;

/// The longest wait for memory that others are about to return.
const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The share of the budget that one document or training file may take: a little less than a key's third.
const MAX_FILE_MEMORY_PERCENT: usize = 30;

/// Work on files leaves the budget divided by this to the requests of its own key, including those that it needs to
/// finish.
const FILE_WORK_MEMORY_HEADROOM_DIVISOR: usize = 64;

/// Refusals can come by the thousand, so they are logged at most once in this time.
const MEMORY_REFUSAL_LOG_INTERVAL_MS: u64 = 60_000;

/// How many accounts are kept before those that hold nothing are removed.
const IDLE_MEMORY_ACCOUNT_SWEEP_THRESHOLD: usize = 1024;

/// The memory budget that all requests share.
#[derive(Debug)]
pub struct MemoryBudget {
    /// Accounts grow only under this lock.
    usage: Mutex<MemoryUsage>,
    limit_bytes: usize,
    /// Notified whenever memory is returned.
    freed: Notify,
    /// One permit: see [`AnswerMemory`].
    overdraft: Arc<Semaphore>,
    accounts: Mutex<MemoryAccountTable>,
    /// When a refusal was last logged, in Unix milliseconds.
    last_warned_ms: AtomicU64,
}

#[derive(Debug, Default)]
struct MemoryUsage {
    /// What the accounts hold.
    reserved_bytes: usize,
    /// What every [`ScratchMemory`] holds.
    scratch_bytes: usize,
}

#[derive(Debug, Default)]
struct MemoryAccountTable {
    keys: HashMap<ApiKeyId, Arc<MemoryAccount>>,
    tenants: HashMap<TenantId, Arc<MemoryAccount>>,
    /// When there are this many keys, idle ones are removed.
    sweep_threshold: usize,
}

/// How much memory one key or tenant holds.
#[derive(Debug, Default)]
struct MemoryAccount {
    used_bytes: AtomicUsize,
    /// The tenant's account, if this one belongs to a key.
    tenant: Option<Arc<MemoryAccount>>,
}

/// How much a reservation may take of what is free.
#[derive(Debug, Clone, Copy)]
enum MemoryShare {
    /// A tenant gets up to half of the budget, and a key a third.
    NewRequest,
    /// A tenant gets up to two thirds.
    RunningAnswer,
    Everything,
}

/// Why there is no memory for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryBudgetError {
    /// The whole budget is used up.
    ServerFull,
    /// The share of its key or tenant is used up.
    ShareFull,
    /// A file needs more than it could get on an idle server.
    FileTooLarge { max_mib: usize },
    /// So does a request.
    RequestTooLarge { max_mib: usize },
}

impl MemoryBudget {
    pub fn new(limit_bytes: usize) -> Arc<Self> {
        let accounts = Mutex::new(MemoryAccountTable {
            sweep_threshold: IDLE_MEMORY_ACCOUNT_SWEEP_THRESHOLD,
            ..MemoryAccountTable::default()
        });
        Arc::new(Self {
            usage: Mutex::default(),
            limit_bytes,
            freed: Notify::new(),
            overdraft: Arc::new(Semaphore::new(1)),
            accounts,
            last_warned_ms: AtomicU64::new(0),
        })
    }

    /// How many bytes requests hold now.
    pub fn used_bytes(&self) -> usize {
        let usage = self.usage();
        usage.reserved_bytes + usage.scratch_bytes
    }

    fn usage(&self) -> MutexGuard<'_, MemoryUsage> {
        self.usage
            .lock()
            .expect("no code panics while it holds this lock")
    }

    /// Reserves memory for a short computation, and waits while others hold it. Cancellation-safe.
    pub async fn reserve_scratch(
        self: &Arc<Self>,
        bytes: usize,
    ) -> Result<ScratchMemory, MemoryBudgetError> {
        self.check_fits(bytes, self.limit_bytes / 3 * 2)?;
        // Each leaves a quarter of what is free, for smaller ones and for requests that arrive meanwhile.
        let fits_beside = |used: usize| bytes <= self.limit_bytes.saturating_sub(used) / 4 * 3;
        let decided = self.retry_when_freed(|| {
            let mut usage = self.usage();
            if !fits_beside(usage.reserved_bytes) {
                return Some(false);
            }
            fits_beside(usage.reserved_bytes + usage.scratch_bytes).then(|| {
                usage.scratch_bytes += bytes;
                true
            })
        });
        if tokio::time::timeout(MEMORY_WAIT_TIMEOUT, decided).await != Ok(true) {
            self.log_refusal();
            return Err(MemoryBudgetError::ServerFull);
        }
        Ok(ScratchMemory {
            budget: self.clone(),
            bytes,
        })
    }

    /// Calls `attempt` now, and again whenever memory is returned, until it has a result.
    async fn retry_when_freed<T>(&self, mut attempt: impl FnMut() -> Option<T>) -> T {
        loop {
            let freed = self.freed.notified();
            if let Some(result) = attempt() {
                return result;
            }
            freed.await;
        }
    }

    fn check_fits(&self, bytes: usize, max_bytes: usize) -> Result<(), MemoryBudgetError> {
        if bytes <= max_bytes {
            return Ok(());
        }
        self.log_refusal();
        Err(MemoryBudgetError::RequestTooLarge {
            max_mib: max_bytes >> 20,
        })
    }

    /// Logs that a request was refused, if that was not logged recently.
    fn log_refusal(&self) {
        let now = wall_ms();
        let last = self.last_warned_ms.load(Relaxed);
        let is_due = now.saturating_sub(last) >= MEMORY_REFUSAL_LOG_INTERVAL_MS;
        // Of several threads that get here at once, only one wins the exchange.
        if is_due
            && self
                .last_warned_ms
                .compare_exchange(last, now, Relaxed, Relaxed)
                .is_ok()
        {
            log::warn!(message_id = events::MEMORY_REFUSED, used_mib = self.used_bytes() >> 20, limit_mib = self.limit_bytes >> 20; "refusing requests for lack of memory");
        }
    }

    /// Creates an empty reservation for a request of a key.
    pub fn new_reservation(
        self: &Arc<Self>,
        tenant: &TenantId,
        key: &ApiKeyId,
    ) -> MemoryReservation {
        let mut accounts = self
            .accounts
            .lock()
            .expect("no code panics while it holds this lock");
        let account = accounts.get_or_insert(tenant, key);
        MemoryReservation {
            budget: self.clone(),
            account,
            bytes: 0,
        }
    }
}

impl MemoryAccountTable {
    fn get_or_insert(&mut self, tenant: &TenantId, key: &ApiKeyId) -> Arc<MemoryAccount> {
        if let Some(account) = self.keys.get(key) {
            return account.clone();
        }
        if self.keys.len() >= self.sweep_threshold {
            // An account that only this map refers to has no reservations.
            self.keys
                .retain(|_, account| Arc::strong_count(account) > 1);
            self.tenants
                .retain(|_, account| Arc::strong_count(account) > 1);
            self.sweep_threshold = IDLE_MEMORY_ACCOUNT_SWEEP_THRESHOLD.max(2 * self.keys.len());
        }
        let tenant = self.tenants.entry(tenant.clone()).or_default().clone();
        let account = Arc::new(MemoryAccount {
            used_bytes: AtomicUsize::new(0),
            tenant: Some(tenant),
        });
        self.keys.insert(key.clone(), account.clone());
        account
    }
}

impl MemoryAccount {
    fn add(&self, bytes: usize) {
        self.used_bytes.fetch_add(bytes, Relaxed);
        if let Some(tenant) = &self.tenant {
            tenant.add(bytes);
        }
    }

    /// Whether a key may take `bytes` more, of the `free_bytes` that no account holds.
    fn may_take(&self, bytes: usize, free_bytes: usize, share: MemoryShare) -> bool {
        let after = |account: &Self| account.used_bytes.load(Relaxed) + bytes;
        let tenant_bytes = after(self.tenant.as_deref().unwrap_or(self));
        match share {
            MemoryShare::NewRequest => tenant_bytes <= free_bytes && 2 * after(self) <= free_bytes,
            MemoryShare::RunningAnswer => tenant_bytes <= 2 * (free_bytes - bytes),
            MemoryShare::Everything => true,
        }
    }

    fn sub(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes, Relaxed);
        if let Some(tenant) = &self.tenant {
            tenant.sub(bytes);
        }
    }
}

/// A reserved part of the memory budget. It is returned when this is dropped.
#[derive(Debug)]
pub struct MemoryReservation {
    budget: Arc<MemoryBudget>,
    account: Arc<MemoryAccount>,
    bytes: usize,
}

impl MemoryReservation {
    /// Creates another, empty reservation for the same key.
    pub fn new_for_same_key(&self) -> MemoryReservation {
        MemoryReservation {
            budget: self.budget.clone(),
            account: self.account.clone(),
            bytes: 0,
        }
    }

    /// Takes more of the budget. If there is not enough left, nothing changes.
    pub fn grow(&mut self, bytes: usize) -> Result<(), MemoryBudgetError> {
        self.check_could_grow(bytes)?;
        let grown = self.take(bytes, MemoryShare::NewRequest);
        if grown == Err(MemoryBudgetError::ServerFull) {
            self.budget.log_refusal();
        }
        grown
    }

    /// Fails if it could not take `bytes` more even on an idle server.
    pub fn check_could_grow(&self, bytes: usize) -> Result<(), MemoryBudgetError> {
        (self.budget).check_fits(self.bytes + bytes, self.budget.limit_bytes / 3)
    }

    fn take(&mut self, bytes: usize, share: MemoryShare) -> Result<(), MemoryBudgetError> {
        let mut usage = self.budget.usage();
        let free_bytes = self.budget.limit_bytes - usage.reserved_bytes;
        if bytes + usage.scratch_bytes > free_bytes {
            return Err(MemoryBudgetError::ServerFull);
        }
        if !self.account.may_take(bytes, free_bytes, share) {
            return Err(MemoryBudgetError::ShareFull);
        }
        usage.reserved_bytes += bytes;
        self.account.add(bytes);
        self.bytes += bytes;
        Ok(())
    }

    /// Like [`MemoryReservation::grow`], for long work on a file. It leaves headroom for the key's requests.
    pub fn grow_for_file(&mut self, bytes: usize) -> Result<(), MemoryBudgetError> {
        let max_bytes = self.budget.limit_bytes / 100 * MAX_FILE_MEMORY_PERCENT;
        if self.bytes + bytes > max_bytes {
            return Err(MemoryBudgetError::FileTooLarge {
                max_mib: max_bytes >> 20,
            });
        }
        self.grow(bytes)?;
        let headroom = self
            .new_for_same_key()
            .grow(self.budget.limit_bytes / FILE_WORK_MEMORY_HEADROOM_DIVISOR);
        headroom.inspect_err(|_| self.shrink(bytes))
    }

    /// Returns all but `bytes` to the budget.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.shrink(self.bytes.saturating_sub(bytes));
    }

    /// Returns some of what it has taken.
    pub fn shrink(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.account.sub(bytes);
        self.budget.usage().reserved_bytes -= bytes;
        self.budget.freed.notify_waiters();
    }

    /// Returns everything to the budget.
    pub fn clear(&mut self) {
        // This is called for each piece of an answer, and most buffers have nothing reserved.
        if self.bytes > 0 {
            self.shrink(self.bytes);
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Memory for a short computation. It is returned when this is dropped.
#[derive(Debug)]
pub struct ScratchMemory {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl Drop for ScratchMemory {
    fn drop(&mut self) {
        self.budget.usage().scratch_bytes -= self.bytes;
        self.budget.freed.notify_waiters();
    }
}

/// Keeps a reservation alive for as long as any of these bytes are kept.
pub fn attach_reservation(bytes: Bytes, reservation: MemoryReservation) -> Bytes {
    Bytes::from_owner(BytesWithReservation {
        bytes,
        _reservation: reservation,
    })
}

/// The bytes of a body together with the reservation that covers them.
struct BytesWithReservation {
    bytes: Bytes,
    _reservation: MemoryReservation,
}

impl AsRef<[u8]> for BytesWithReservation {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A reservation in a large budget of its own, for tests.
pub fn large_test_reservation() -> MemoryReservation {
    test_reservation(1 << 29)
}

/// A reservation that can grow to `bytes`, for tests.
pub fn test_reservation(bytes: usize) -> MemoryReservation {
    MemoryBudget::new(3 * bytes)
        .new_reservation(&"t".parse().expect("a name"), &"k".parse().expect("a name"))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    pub(super) fn open(memory: &Arc<MemoryBudget>, tenant: &str, key: &str) -> MemoryReservation {
        memory.new_reservation(&tenant.parse().unwrap(), &key.parse().unwrap())
    }

    /// Takes as much as the charge can get.
    fn take_all(reservation: &mut MemoryReservation) -> usize {
        while reservation.grow(1).is_ok() {}
        reservation.bytes
    }

    #[test]
    fn no_client_uses_up_the_budget_and_all_of_it_is_returned() {
        let memory = MemoryBudget::new(900);
        let mut key = open(&memory, "a", "a1");
        assert_eq!(
            (take_all(&mut key), key.new_for_same_key().grow(1)),
            (300, Err(MemoryBudgetError::ShareFull)),
            "a single key gets a third"
        );
        let mut more = open(&memory, "a", "a2");
        assert!(
            (140..=150).contains(&take_all(&mut more)),
            "all keys of a tenant together get half"
        );
        let mut other = open(&memory, "b", "b1");
        assert!(other.grow(100).is_ok(), "other tenants have room");
        assert_eq!(
            other.grow(201),
            Err(MemoryBudgetError::RequestTooLarge { max_mib: 0 })
        );
        key.clear();
        assert_eq!(memory.used_bytes(), more.bytes + 100);
        drop((key, more, other));
        assert_eq!(memory.used_bytes(), 0);
    }

    #[tokio::test]
    async fn scratch_memory_is_waited_for_and_takes_nobodys_share() {
        let memory = MemoryBudget::new(900);
        let first = memory.reserve_scratch(500).await.unwrap();
        let mut second = std::pin::pin!(memory.reserve_scratch(400));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(memory.reserve_scratch(10).await.is_ok());
        let mut request = open(&memory, "t", "k");
        assert_eq!(take_all(&mut request), 300);
        assert_eq!(
            open(&memory, "u", "other").grow(101),
            Err(MemoryBudgetError::ServerFull)
        );

        drop(first);
        drop(second.await.unwrap());
        let refusal = async |bytes| memory.reserve_scratch(bytes).await.unwrap_err();
        assert_eq!(refusal(600).await, MemoryBudgetError::ServerFull);
        assert_eq!(
            refusal(601).await,
            MemoryBudgetError::RequestTooLarge { max_mib: 0 }
        );
        assert_eq!(memory.used_bytes(), 300);
    }

    #[test]
    fn accounts_of_idle_keys_are_removed() {
        let memory = MemoryBudget::new(1 << 20);
        let mut held = open(&memory, "t", "held");
        held.grow(7).unwrap();
        for key in 0..3 * IDLE_MEMORY_ACCOUNT_SWEEP_THRESHOLD {
            open(&memory, "t", &format!("k{key}")).grow(1).unwrap();
        }
        assert!(memory.accounts.lock().unwrap().keys.len() <= IDLE_MEMORY_ACCOUNT_SWEEP_THRESHOLD);
        assert_eq!(
            open(&memory, "t", "held").account.used_bytes.load(Relaxed),
            7
        );
    }

    #[test]
    fn a_file_has_a_limit_and_leaves_room_for_requests_of_its_key() {
        let memory = MemoryBudget::new(100 << 20);
        let mut file = open(&memory, "t", "k");
        (0..30).for_each(|_| file.grow_for_file(1 << 20).unwrap());
        assert_eq!(
            file.grow_for_file(1),
            Err(MemoryBudgetError::FileTooLarge { max_mib: 30 })
        );
        assert_eq!(
            file.new_for_same_key().grow_for_file(3 << 20),
            Err(MemoryBudgetError::ShareFull)
        );
        assert_eq!(file.new_for_same_key().grow(3 << 20), Ok(()));
        file.shrink_to(5);
        assert_eq!(memory.used_bytes(), 5);
    }
}
