//! Envelope encryption: wraps and unwraps data keys, with a key in a KMS that speaks PKCS#11, or with the master key.
//!
//! Each call to the KMS runs in a process of its own (`pkcs11`). So a vendor's library that hangs or
//! crashes costs one call and not the controller, and no session has to survive a restart of the KMS.
//!
//! A text that is sealed through the KMS carries its wrapped key, as in Kubernetes' KMS v2. Nothing else
//! has to be stored, replicated or backed up.

mod cross_check;
mod health;
pub mod pkcs11;
mod stored_labels;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use izar_common::id::TenantId;
use izar_common::seal::{DataKey, MasterKey, WrappedKey};
use izar_common::wire::{self, WireMessage};
use izar_config::kms::{KeyWrapMechanism, Settings};
use izar_state::Tenant;
use izar_state::base::text::SealedTextId;
use izar_state::sites::decisions::RewrappedKeyId;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::sync::{RwLock, Semaphore};

use crate::outbound;
use crate::problems::ProblemRegistry;
pub use cross_check::KmsKeySample;
use pkcs11::{Pkcs11Operation, Pkcs11Request, Pkcs11Response};

/// How long a call may take, including its wait for earlier ones.
const KMS_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a call looks whether another controller on this machine has finished with the token.
const TOKEN_LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a tenant's data key is used before the KMS is asked again. Removing a key from the KMS takes
/// effect within this time.
const DATA_KEY_CACHE_TTL: Duration = Duration::from_secs(600);
/// Unwrapped keys in memory. Each start of a controller makes one more for each tenant.
const MAX_CACHED_DATA_KEYS: usize = 10_000;
/// The longest label of a key, in bytes.
pub const MAX_KMS_KEY_LABEL_BYTES: usize = 100;
/// The first byte of a text that begins with its wrapped key. Others begin with a small version number.
const KMS_ENVELOPE_MARKER: u8 = 0x80;
/// The associated data under which the master key seals a data key.
pub(crate) const DATA_KEY_AAD: &[u8] = b"data key";

/// Why a key or a text is not available.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    #[error("cannot use key `{label}` of the KMS: {reason}")]
    Kms { label: String, reason: String },
    #[error("it is damaged, or was encrypted under another master key")]
    Damaged,
}

/// A handle to the keys of this controller. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Keyring(Arc<KeyringShared>);

#[derive(Debug)]
struct KeyringShared {
    master_key: Arc<MasterKey>,
    /// The state says which mechanisms the other controllers can unwrap.
    kms: Option<Settings>,
    problems: ProblemRegistry,
    /// One call at a time, so that requests which need the same key ask for it once.
    call_permit: Semaphore,
    /// A call of the `cross_check` holds this alone, and other calls share it. Time limits begin once it is held, so
    /// neither kind times out because of the other.
    cross_check_gate: RwLock<()>,
    /// Lets one check at a time wait at that gate. The others then find its result.
    cross_check_permit: Semaphore,
    cache: Mutex<KmsKeyCache>,
}

#[derive(Debug, Default)]
struct KmsKeyCache {
    /// The data key for new texts, by the label of the key that wraps it.
    current: HashMap<String, WrappedKey>,
    unwrapped: HashMap<WrappedKey, CachedDataKey>,
    /// A PIN that was refused. An HSM locks its user out after a few attempts.
    wrong_pin: Option<String>,
    /// By label.
    failures: BTreeMap<String, health::KmsKeyFailures>,
    cross_check: cross_check::KmsCrossCheckCache,
    /// The labels of the keys that wrap stored data, as far as they were found.
    stored_labels: BTreeSet<String>,
}

#[derive(Debug, Clone)]
struct CachedDataKey {
    key: DataKey,
    unwrapped_at: Instant,
}

/// The header of a text that is sealed through the KMS.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct KmsEnvelopeHeader(pub WrappedKey);
impl WireMessage for KmsEnvelopeHeader {
    const MESSAGE_TYPE: u16 = 75;
    const MAX_PAYLOAD_BYTES: usize = 1 << 10;
}

/// Reseals a text that arrives from elsewhere under the current master key.
pub fn reseal_incoming(
    master: &MasterKey,
    tenant: &TenantId,
    id: SealedTextId,
    sealed: &mut Vec<u8>,
) -> Result<(), Error> {
    if let Some(resealed) = reseal(master, tenant, &id.0, sealed)? {
        *sealed = resealed;
    }
    Ok(())
}

/// The associated data under which the master key seals a rewrapped key.
pub(crate) fn rewrapped_key_aad(id: &RewrappedKeyId) -> Vec<u8> {
    match id {
        RewrappedKeyId::Model(_) => DATA_KEY_AAD.to_vec(),
        RewrappedKeyId::Audit {
            fingerprint,
            public_key,
        } => format!("audit key {fingerprint} {public_key}").into_bytes(),
    }
}

fn reseal(
    master: &MasterKey,
    tenant: &TenantId,
    aad: &[u8],
    sealed: &[u8],
) -> Result<Option<Vec<u8>>, Error> {
    if sealed.first() == Some(&KMS_ENVELOPE_MARKER) {
        return Ok(None);
    }
    let key = master.derive_for_tenant(tenant);
    key.reseal(aad, sealed).map_err(|_| Error::Damaged)
}

impl Keyring {
    pub fn new(
        master_key: Arc<MasterKey>,
        kms: Option<Settings>,
        problems: ProblemRegistry,
    ) -> Self {
        Self(Arc::new(KeyringShared {
            master_key,
            kms,
            problems,
            call_permit: Semaphore::new(1),
            cross_check_gate: RwLock::new(()),
            cross_check_permit: Semaphore::new(1),
            cache: Mutex::default(),
        }))
    }

    /// Creates the key of a model. The KMS wraps it if there is one.
    pub async fn create_model_key(&self) -> Result<(DataKey, WrappedKey), Error> {
        let key = DataKey::generate();
        let wrapped = match &self.0.kms {
            Some(settings) => {
                self.call_and_record(&settings.key, None, self.wrap(&settings.key, &key))
                    .await?
            }
            None => WrappedKey {
                kms_key: None,
                bytes: self.0.master_key.seal(DATA_KEY_AAD, &key.0),
            },
        };
        Ok((key, wrapped))
    }

    /// Unwraps the key of a model. The KMS is asked every time.
    pub async fn open_model_key(&self, wrapped: &WrappedKey) -> Result<DataKey, Error> {
        match &wrapped.kms_key {
            Some(label) => {
                self.call_and_record(label, Some(wrapped), self.unwrap(label, &wrapped.bytes))
                    .await
            }
            None => {
                let opened = self.0.master_key.open(DATA_KEY_AAD, &wrapped.bytes);
                let bytes = opened.ok().and_then(|bytes| bytes.try_into().ok());
                bytes.map(DataKey).ok_or(Error::Damaged)
            }
        }
    }

    /// Checks that a key in the KMS works now.
    pub async fn check_key(&self, label: &str) -> Result<(), Error> {
        let _gate = self.0.cross_check_gate.read().await;
        self.call_with_timeout(label, async {
            let wrapped = self.wrap(label, &DataKey::generate()).await?;
            self.unwrap(label, &wrapped.bytes).await.map(drop)
        })
        .await
    }

    /// Encrypts a text of a tenant. `aad` says where it belongs.
    pub async fn seal(&self, tenant: &Tenant, aad: &[u8], plain: &[u8]) -> Result<Vec<u8>, Error> {
        let Some(label) = &tenant.kms_key else {
            return Ok(self
                .0
                .master_key
                .derive_for_tenant(&tenant.id)
                .seal(aad, plain));
        };
        let wrapped = self.current_wrapped_key(label).await?;
        let key = self.unwrap_cached(label, &wrapped).await.inspect_err(|_| {
            // The label may have another key by now.
            self.cache().current.remove(label);
        })?;
        // The tenant may get another key before a scan finds this text.
        self.cache().stored_labels.insert(label.clone());
        let sealed = key.cipher().derive_for_tenant(&tenant.id).seal(aad, plain);
        Ok([
            &[KMS_ENVELOPE_MARKER][..],
            &wire::to_bytes(&KmsEnvelopeHeader(wrapped)),
            &sealed,
        ]
        .concat())
    }

    /// Decrypts what [`Keyring::seal`] returned, whichever key the tenant had then.
    pub async fn open(
        &self,
        tenant: &TenantId,
        aad: &[u8],
        sealed: &[u8],
    ) -> Result<Vec<u8>, Error> {
        let (key, sealed) = match sealed {
            [KMS_ENVELOPE_MARKER, rest @ ..] => {
                let (KmsEnvelopeHeader(wrapped), length) =
                    wire::decode(rest).map_err(|_| Error::Damaged)?;
                let label = wrapped.kms_key.as_ref().ok_or(Error::Damaged)?;
                let key = self.unwrap_cached(label, &wrapped).await?.cipher();
                (key.derive_for_tenant(tenant), &rest[length..])
            }
            _ => (self.0.master_key.derive_for_tenant(tenant), sealed),
        };
        key.open(aad, sealed).map_err(|_| Error::Damaged)
    }

    /// Reseals what [`Keyring::seal`] returned under the current master key, without changing its length. Returns
    /// `None` if that key or the KMS protects it already.
    pub fn reseal(
        &self,
        tenant: &TenantId,
        aad: &[u8],
        sealed: &[u8],
    ) -> Result<Option<Vec<u8>>, Error> {
        reseal(&self.0.master_key, tenant, aad, sealed)
    }

    /// Decrypts a secret of a key pair.
    pub fn open_pair_secret(&self, access_key: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        self.0.master_key.open(access_key.as_bytes(), sealed).ok()
    }

    /// Identifies the current master key.
    pub fn fingerprint(&self) -> String {
        self.0.master_key.fingerprint()
    }

    async fn current_wrapped_key(&self, label: &str) -> Result<WrappedKey, Error> {
        let lookup = || self.cache().current.get(label).cloned();
        if let Some(wrapped) = lookup() {
            return Ok(wrapped);
        }
        self.call_and_record(label, None, async {
            if let Some(wrapped) = lookup() {
                return Ok(wrapped);
            }
            let wrapped = self.wrap(label, &DataKey::generate()).await?;
            self.cache()
                .current
                .insert(label.to_owned(), wrapped.clone());
            Ok(wrapped)
        })
        .await
    }

    async fn unwrap_cached(&self, label: &str, wrapped: &WrappedKey) -> Result<DataKey, Error> {
        let lookup = || {
            let cached = self.cache().unwrapped.get(wrapped).cloned()?;
            (cached.unwrapped_at.elapsed() < DATA_KEY_CACHE_TTL).then_some(cached.key)
        };
        if let Some(key) = lookup() {
            return Ok(key);
        }
        self.call_and_record(label, Some(wrapped), async {
            if let Some(key) = lookup() {
                return Ok(key);
            }
            let key = self.unwrap(label, &wrapped.bytes).await?;
            let unwrapped = &mut self.cache().unwrapped;
            unwrapped.retain(|_, cached| cached.unwrapped_at.elapsed() < DATA_KEY_CACHE_TTL);
            if unwrapped.len() < MAX_CACHED_DATA_KEYS {
                let cached = CachedDataKey {
                    key: key.clone(),
                    unwrapped_at: Instant::now(),
                };
                unwrapped.insert(wrapped.clone(), cached);
            }
            Ok(key)
        })
        .await
    }

    /// Like `call_with_timeout`, and records the result for operators. `wrapped` is the key that it unwraps.
    async fn call_and_record<T>(
        &self,
        label: &str,
        wrapped: Option<&WrappedKey>,
        call: impl Future<Output = anyhow::Result<T>>,
    ) -> Result<T, Error> {
        let _gate = self.0.cross_check_gate.read().await;
        let result = self.call_with_timeout(label, call).await;
        let wrapped = wrapped.map(|wrapped| &wrapped.bytes[..]);
        self.record_result(label, wrapped, result.as_ref().err());
        result
    }

    /// Runs a call after earlier ones, within the time limit. The caller holds the `cross_check_gate`.
    async fn call_with_timeout<T>(
        &self,
        label: &str,
        call: impl Future<Output = anyhow::Result<T>>,
    ) -> Result<T, Error> {
        let timed_call = tokio::time::timeout(KMS_CALL_TIMEOUT, async {
            let _permit = self.0.call_permit.acquire().await;
            call.await
        });
        let timeout_error =
            |_| anyhow::anyhow!("it did not answer within {} s", KMS_CALL_TIMEOUT.as_secs());
        timed_call
            .await
            .map_err(timeout_error)
            .flatten()
            .map_err(|error| Error::Kms {
                label: label.to_owned(),
                reason: format!("{error:#}"),
            })
    }

    async fn wrap(&self, label: &str, key: &DataKey) -> anyhow::Result<WrappedKey> {
        let settings = self.kms()?;
        Ok(WrappedKey {
            kms_key: Some(label.to_owned()),
            bytes: self
                .call_subprocess(label, Pkcs11Operation::Wrap(settings.mechanism), &key.0)
                .await?,
        })
    }

    async fn unwrap(&self, label: &str, wrapped: &[u8]) -> anyhow::Result<DataKey> {
        let bytes = self
            .call_subprocess(label, Pkcs11Operation::Unwrap, wrapped)
            .await?;
        Ok(DataKey(
            bytes.try_into().ok().context("it returned no key")?,
        ))
    }

    /// Runs one operation in a child process. Dropping the future kills the process.
    async fn call_subprocess(
        &self,
        label: &str,
        operation: Pkcs11Operation,
        input: &[u8],
    ) -> anyhow::Result<Vec<u8>> {
        let settings = self.kms()?;
        let pin = outbound::read_secret(&settings.pin_file)?;
        let wrong_pin_error = || {
            anyhow::anyhow!(
                "the PIN is wrong; it is not tried again until {} changes",
                settings.pin_file.display()
            )
        };
        ensure!(
            self.cache().wrong_pin.as_ref() != Some(&pin),
            wrong_pin_error()
        );
        let request = serde_json::to_vec(&Pkcs11Request {
            module: settings.module.clone(),
            token: settings.token.clone(),
            pin: pin.clone(),
            key: label.to_owned(),
            operation,
            input: input.to_vec(),
        })?;
        let _lock = lock_token(&settings.pin_file).await;
        // This path is the running program even after an upgrade has replaced its file.
        let mut child = Command::new("/proc/self/exe")
            .arg0(pkcs11::KMS_PROGRAM_NAME)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("start a process for its library")?;
        let mut stdin = child.stdin.take().expect("it is piped");
        // If the process has died, its status says more.
        let _ = stdin.write_all(&request).await;
        drop(stdin);

        let output = child.wait_with_output().await?;
        ensure!(
            output.status.success(),
            "its library failed ({})",
            output.status
        );
        match serde_json::from_slice(&output.stdout).context("its library gave no reply")? {
            Pkcs11Response::Done(output) => Ok(output),
            Pkcs11Response::Failed(reason) => Err(anyhow::Error::msg(reason)),
            Pkcs11Response::WrongPin => {
                self.cache().wrong_pin = Some(pin);
                Err(wrong_pin_error())
            }
        }
    }

    fn kms(&self) -> anyhow::Result<&Settings> {
        let kms = self.0.kms.as_ref();
        kms.context("this controller's configuration has no [kms] table")
    }

    fn cache(&self) -> MutexGuard<'_, KmsKeyCache> {
        self.0
            .cache
            .lock()
            .expect("no panic while the keys are held")
    }
}

/// Waits until no other controller with this PIN file uses the token, because SoftHSM fails logins that overlap.
/// Returns `None` if the file cannot be locked; the call then goes ahead. Cancellation-safe.
async fn lock_token(pin_file: &std::path::Path) -> Option<std::fs::File> {
    let file = std::fs::File::open(pin_file).ok()?;
    loop {
        match file.try_lock() {
            Ok(()) => return Some(file),
            Err(std::fs::TryLockError::WouldBlock) => {
                tokio::time::sleep(TOKEN_LOCK_POLL_INTERVAL).await;
            }
            Err(std::fs::TryLockError::Error(_)) => return None,
        }
    }
}
