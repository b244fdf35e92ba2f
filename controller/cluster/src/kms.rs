//! Wraps and unwraps data keys: with a key in a KMS that speaks PKCS#11, or with the master key.
//!
//! Each call to the KMS runs in a process of its own (`pkcs11`). So a vendor's library that hangs or
//! crashes costs one call and not the controller, and no session has to survive a restart of the KMS.
//!
//! A text that is sealed through the KMS carries its wrapped key, as in Kubernetes' KMS v2. Nothing else
//! has to be stored, replicated or backed up.

mod health;
pub mod pkcs11;

use std::collections::{BTreeMap, HashMap};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use izar_common::id::TenantId;
use izar_common::seal::{DataKey, MasterKey, WrappedKey};
use izar_common::wire::{self, Wire};
use izar_config::kms::{Mechanism, Settings};
use izar_state::base::text::TextId;
use izar_state::sites::decisions::Carried;
use izar_state::{State, Tenant};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::sync::Semaphore;

use crate::outbound;
use crate::problems::Problems;
use pkcs11::{Operation, Reply, Request};

/// How long a call may take, including its wait for earlier ones.
const CALL_WITHIN: Duration = Duration::from_secs(5);
/// How long a tenant's data key is used before the KMS is asked again. Removing a key from the KMS takes
/// effect within this time.
const CACHE_FOR: Duration = Duration::from_secs(600);
/// Unwrapped keys in memory. Each start of a controller makes one more for each tenant.
const CACHED_KEYS: usize = 10_000;
/// The longest label of a key, in bytes.
pub const LABEL_BYTES: usize = 100;
/// The first byte of a text that begins with its wrapped key. Others begin with a small version number.
const ENVELOPE: u8 = 0x80;
pub(crate) const WRAPPED_BY_MASTER: &[u8] = b"data key";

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
pub struct Keyring(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    master: Arc<MasterKey>,
    /// The state says which mechanisms the other controllers can unwrap.
    kms: Option<(Settings, izar_state::Shared)>,
    problems: Problems,
    /// One call at a time, so that requests which need the same key ask for it once.
    calling: Semaphore,
    cache: Mutex<Cache>,
}

#[derive(Debug, Default)]
struct Cache {
    /// The data key for new texts, by the label of the key that wraps it.
    current: HashMap<String, WrappedKey>,
    unwrapped: HashMap<WrappedKey, (DataKey, Instant)>,
    /// A PIN that was refused. An HSM locks its user out after a few attempts.
    wrong_pin: Option<String>,
    /// Why keys have failed at their last use, by label.
    failures: BTreeMap<String, String>,
}

/// Stands before a text that is sealed through the KMS.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Envelope(pub WrappedKey);
impl Wire for Envelope {
    const TYPE: u16 = 75;
    const LIMIT: usize = 1 << 10;
}

/// Moves a text that arrives from elsewhere to the current master key.
pub fn adopt(
    master: &MasterKey,
    tenant: &TenantId,
    id: TextId,
    sealed: &mut Vec<u8>,
) -> Result<(), Error> {
    if let Some(resealed) = reseal(master, tenant, &id.0, sealed)? {
        *sealed = resealed;
    }
    Ok(())
}

/// The context under which the master key seals a carried key.
pub(crate) fn carried_context(carried: &Carried) -> Vec<u8> {
    match carried {
        Carried::Model(_) => WRAPPED_BY_MASTER.to_vec(),
        Carried::Audit {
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
    if sealed.first() == Some(&ENVELOPE) {
        return Ok(None);
    }
    let key = master.of_tenant(tenant);
    key.reseal(aad, sealed).map_err(|_| Error::Damaged)
}

impl Keyring {
    pub fn new(
        master: Arc<MasterKey>,
        kms: Option<(Settings, izar_state::Shared)>,
        problems: Problems,
    ) -> Self {
        Self(Arc::new(Inner {
            master,
            kms,
            problems,
            calling: Semaphore::new(1),
            cache: Mutex::default(),
        }))
    }

    /// Creates the key of a model. The KMS wraps it if there is one.
    pub async fn model_key(&self) -> Result<(DataKey, WrappedKey), Error> {
        let key = DataKey::generate();
        let wrapped = match &self.0.kms {
            Some((settings, _)) => {
                self.in_turn(&settings.key, self.wrap(&settings.key, &key))
                    .await?
            }
            None => WrappedKey {
                kms_key: None,
                bytes: self.0.master.seal(WRAPPED_BY_MASTER, &key.0),
            },
        };
        Ok((key, wrapped))
    }

    /// Unwraps the key of a model. The KMS is asked every time.
    pub async fn open_model_key(&self, wrapped: &WrappedKey) -> Result<DataKey, Error> {
        match &wrapped.kms_key {
            Some(label) => {
                self.in_turn(label, self.unwrap(label, &wrapped.bytes))
                    .await
            }
            None => {
                let opened = self.0.master.open(WRAPPED_BY_MASTER, &wrapped.bytes);
                let bytes = opened.ok().and_then(|bytes| bytes.try_into().ok());
                bytes.map(DataKey).ok_or(Error::Damaged)
            }
        }
    }

    /// Checks that a key in the KMS works now.
    pub async fn check(&self, label: &str) -> Result<(), Error> {
        self.limited(label, async {
            let wrapped = self.wrap(label, &DataKey::generate()).await?;
            self.unwrap(label, &wrapped.bytes).await.map(drop)
        })
        .await
    }

    /// Encrypts a text of a tenant. `aad` says where it belongs.
    pub async fn seal(&self, tenant: &Tenant, aad: &[u8], plain: &[u8]) -> Result<Vec<u8>, Error> {
        let Some(label) = &tenant.kms_key else {
            return Ok(self.0.master.of_tenant(&tenant.id).seal(aad, plain));
        };
        let wrapped = self.current(label).await?;
        let key = self.cached(label, &wrapped).await.inspect_err(|_| {
            // The label may have another key by now.
            self.cache().current.remove(label);
        })?;
        let sealed = key.cipher().of_tenant(&tenant.id).seal(aad, plain);
        Ok([
            &[ENVELOPE][..],
            &wire::to_bytes(&Envelope(wrapped)),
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
            [ENVELOPE, rest @ ..] => {
                let (Envelope(wrapped), length) = wire::decode(rest).map_err(|_| Error::Damaged)?;
                let label = wrapped.kms_key.as_ref().ok_or(Error::Damaged)?;
                let key = self.cached(label, &wrapped).await?.cipher();
                (key.of_tenant(tenant), &rest[length..])
            }
            _ => (self.0.master.of_tenant(tenant), sealed),
        };
        key.open(aad, sealed).map_err(|_| Error::Damaged)
    }

    /// Moves what [`Keyring::seal`] returned to the current master key, without changing its length.
    /// Returns `None` if that key or the KMS protects it already.
    pub fn reseal(
        &self,
        tenant: &TenantId,
        aad: &[u8],
        sealed: &[u8],
    ) -> Result<Option<Vec<u8>>, Error> {
        reseal(&self.0.master, tenant, aad, sealed)
    }

    /// Decrypts a secret of a key pair.
    pub fn pair_secret(&self, access_key: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        self.0.master.open(access_key.as_bytes(), sealed).ok()
    }

    /// Identifies the current master key.
    pub fn fingerprint(&self) -> String {
        self.0.master.fingerprint()
    }

    async fn current(&self, label: &str) -> Result<WrappedKey, Error> {
        let known = || self.cache().current.get(label).cloned();
        if let Some(wrapped) = known() {
            return Ok(wrapped);
        }
        self.in_turn(label, async {
            if let Some(wrapped) = known() {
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

    async fn cached(&self, label: &str, wrapped: &WrappedKey) -> Result<DataKey, Error> {
        let known = || {
            let (key, since) = self.cache().unwrapped.get(wrapped).cloned()?;
            (since.elapsed() < CACHE_FOR).then_some(key)
        };
        if let Some(key) = known() {
            return Ok(key);
        }
        self.in_turn(label, async {
            if let Some(key) = known() {
                return Ok(key);
            }
            let key = self.unwrap(label, &wrapped.bytes).await?;
            let unwrapped = &mut self.cache().unwrapped;
            unwrapped.retain(|_, (_, since)| since.elapsed() < CACHE_FOR);
            if unwrapped.len() < CACHED_KEYS {
                unwrapped.insert(wrapped.clone(), (key.clone(), Instant::now()));
            }
            Ok(key)
        })
        .await
    }

    /// Like `limited`, and shows operators how it went.
    async fn in_turn<T>(
        &self,
        label: &str,
        call: impl Future<Output = anyhow::Result<T>>,
    ) -> Result<T, Error> {
        let result = self.limited(label, call).await;
        self.note(label, result.as_ref().err());
        result
    }

    /// Runs a call after earlier ones, within the time limit.
    async fn limited<T>(
        &self,
        label: &str,
        call: impl Future<Output = anyhow::Result<T>>,
    ) -> Result<T, Error> {
        let called = tokio::time::timeout(CALL_WITHIN, async {
            let _turn = self.0.calling.acquire().await;
            call.await
        });
        let late = |_| anyhow::anyhow!("it did not answer within {} s", CALL_WITHIN.as_secs());
        called
            .await
            .map_err(late)
            .flatten()
            .map_err(|error| Error::Kms {
                label: label.to_owned(),
                reason: format!("{error:#}"),
            })
    }

    async fn wrap(&self, label: &str, key: &DataKey) -> anyhow::Result<WrappedKey> {
        let (settings, state) = self.kms()?;
        ensure!(
            settings.mechanism == Mechanism::AesGcm
                || state.read(State::usable_level) >= wire::level::SECOND,
            "this kms.mechanism needs feature level 2; `izar level` shows what it waits for"
        );
        Ok(WrappedKey {
            kms_key: Some(label.to_owned()),
            bytes: self
                .call(label, Operation::Wrap(settings.mechanism), &key.0)
                .await?,
        })
    }

    async fn unwrap(&self, label: &str, wrapped: &[u8]) -> anyhow::Result<DataKey> {
        let bytes = self.call(label, Operation::Unwrap, wrapped).await?;
        Ok(DataKey(
            bytes.try_into().ok().context("it returned no key")?,
        ))
    }

    /// Dropping the future kills the process.
    async fn call(
        &self,
        label: &str,
        operation: Operation,
        input: &[u8],
    ) -> anyhow::Result<Vec<u8>> {
        let (settings, _) = self.kms()?;
        let pin = outbound::secret(&settings.pin_file)?;
        let wrong = || {
            anyhow::anyhow!(
                "the PIN is wrong; it is not tried again until {} changes",
                settings.pin_file.display()
            )
        };
        ensure!(self.cache().wrong_pin.as_ref() != Some(&pin), wrong());
        let request = serde_json::to_vec(&Request {
            module: settings.module.clone(),
            token: settings.token.clone(),
            pin: pin.clone(),
            key: label.to_owned(),
            operation,
            input: input.to_vec(),
        })?;
        // This path is the running program even after an upgrade has replaced its file.
        let mut child = Command::new("/proc/self/exe")
            .arg0(pkcs11::PROGRAM)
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
            Reply::Done(output) => Ok(output),
            Reply::Failed(reason) => Err(anyhow::Error::msg(reason)),
            Reply::WrongPin => {
                self.cache().wrong_pin = Some(pin);
                Err(wrong())
            }
        }
    }

    fn kms(&self) -> anyhow::Result<&(Settings, izar_state::Shared)> {
        let kms = self.0.kms.as_ref();
        kms.context("this controller's configuration has no [kms] table")
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.0
            .cache
            .lock()
            .expect("no panic while the keys are held")
    }
}
