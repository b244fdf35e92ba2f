//! Secrets on disk: the pepper, which hides API keys, and the master key, which encrypts what must
//! be read again.
//!
//! Both come from key files of 64 hexadecimal digits that only their owner may read. They are the
//! same on every controller and never go through Raft. A sealed value is `version u8 | nonce 12 |
//! ciphertext | tag 16`, AES-256-GCM. Its version and the caller's context are authenticated, so it
//! cannot be opened in another place. Longer data is sealed as a `stream` of chunks, or as
//! a `file` that can be read in any order.

use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rand::TryRng as _;
use ring::{aead, hmac};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::config;
use crate::id::{Hash, TenantId};

pub mod audit;
pub mod file;
mod rotation;
pub mod stream;

const SYMMETRIC_KEY_BYTES: usize = 32;
/// The format of a sealed value; a new cipher needs a new number.
const SEAL_FORMAT_VERSION: u8 = 1;
const GCM_NONCE_BYTES: usize = 12;
const GCM_TAG_BYTES: usize = 16;
/// The largest key or certificate file that is read. A PEM chain with a key has some kilobytes.
const MAX_KEY_FILE_BYTES: u64 = 1 << 20;

/// Why a key cannot be used, or a sealed value cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the key file {path}", path = path.display())]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("cannot write the key file {path}", path = path.display())]
    Write {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("the key file {path} may be read by others (mode {mode:03o}): use chmod 600", path = path.display())]
    Permissions { path: PathBuf, mode: u32 },
    /// The service manager did not provide it.
    #[error(
        "the credential {name} is missing: make it with `systemd-creds encrypt --tpm2-pcrs=16 --name={name}` where \
         the unit looks for it (LoadCredentialEncrypted= in `systemctl cat`) and start the unit again, or name a \
         file in the configuration"
    )]
    Credential { name: String },
    #[error("the key file {path} is not 64 hexadecimal digits", path = path.display())]
    Malformed { path: PathBuf },
    #[error("the sealed value has version {0}, this build knows {SEAL_FORMAT_VERSION}")]
    Version(u8),
    #[error("the sealed value is damaged, or was sealed with another key or for another place")]
    Damaged,
}

/// Reads a file that only its owner may read.
pub(crate) fn read_private(path: &Path) -> Result<Vec<u8>, Error> {
    let credentials_dir = config::credentials_dir();
    let read = |source: std::io::Error| match missing_credential(path, credentials_dir.as_deref()) {
        Some(name) if source.kind() == std::io::ErrorKind::NotFound => Error::Credential { name },
        _ => Error::Read {
            path: path.to_owned(),
            source,
        },
    };
    let meta = std::fs::metadata(path).map_err(read)?;
    let mode = meta.permissions().mode() & 0o777;
    if mode & forbidden_bits(path, credentials_dir.as_deref()) != 0 {
        return Err(Error::Permissions {
            path: path.to_owned(),
            mode,
        });
    }
    if meta.len() > MAX_KEY_FILE_BYTES {
        return Err(Error::Malformed {
            path: path.to_owned(),
        });
    }
    std::fs::read(path).map_err(read)
}

/// The credential that a missing path refers to, if any.
fn missing_credential(path: &Path, credentials_dir: Option<&Path>) -> Option<String> {
    let found = credentials_dir.and_then(|dir| path.strip_prefix(dir).ok()?.to_str());
    config::credential_name(path).or(found).map(str::to_owned)
}

/// Permission bits that a key file must not have.
///
/// systemd grants a service access to its credentials through an access list. Its mask appears as
/// group permissions although no group can read the file, so below that folder only the permissions
/// of others count.
fn forbidden_bits(path: &Path, credentials_dir: Option<&Path>) -> u32 {
    if credentials_dir.is_some_and(|dir| path.starts_with(dir)) {
        0o007
    } else {
        0o077
    }
}

/// Writes a new file that only its owner may read; never overwrites one.
pub(crate) fn create_private(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

fn load_key(path: &Path) -> Result<[u8; SYMMETRIC_KEY_BYTES], Error> {
    let bytes = read_private(path)?;
    let text = std::str::from_utf8(&bytes).unwrap_or_default().trim();
    text.parse::<Hash>()
        .map(|digits| digits.0)
        .map_err(|_| Error::Malformed {
            path: path.to_owned(),
        })
}

fn store_key(path: &Path, key: &[u8; SYMMETRIC_KEY_BYTES]) -> Result<(), Error> {
    create_private(path, format!("{}\n", Hash(*key)).as_bytes()).map_err(|source| Error::Write {
        path: path.to_owned(),
        source,
    })
}

fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::rngs::SysRng
        .try_fill_bytes(&mut bytes)
        .expect("the operating system has randomness once it runs");
    bytes
}

/// The secret with which API keys are hashed, so that nobody can guess keys from the replicated
/// state alone.
///
/// It can be changed while the cluster serves. First every controller accepts the next pepper as
/// well; then each switches to it and still accepts the previous one. So no controller ever meets a
/// hash or a sealed value of an unknown pepper.
#[derive(Clone)]
pub struct HmacPepper {
    bytes: [u8; SYMMETRIC_KEY_BYTES],
    key: hmac::Key,
    fingerprint: Hash,
    next: Option<Box<Self>>,
    previous: Option<Box<Self>>,
}

/// Which pepper was used for something, relative to the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PepperRotationSlot {
    Current,
    Next,
    Previous,
    /// A pepper that this controller does not accept.
    Unknown,
}

/// Hashes content so that only holders of the key can compute the result: HMAC-SHA256, truncated to 16 bytes.
#[derive(Debug, Clone)]
pub struct KeyedHasher(hmac::Key);

impl KeyedHasher {
    pub fn new(key: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, key))
    }
    pub fn hash(&self, text: &[u8]) -> [u8; 16] {
        *hmac::sign(&self.0, text)
            .as_ref()
            .first_chunk()
            .expect("HMAC-SHA256 has 32 bytes")
    }
}

impl HmacPepper {
    /// Creates a pepper from bytes.
    pub fn from_bytes(bytes: [u8; SYMMETRIC_KEY_BYTES]) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &bytes);
        let mut pepper = Self {
            bytes,
            key,
            fingerprint: Hash([0; 32]),
            next: None,
            previous: None,
        };
        pepper.fingerprint = pepper.keyed_hash_of(&[b"name of the pepper"]);
        pepper
    }
    /// Accepts the next and the previous pepper as well as this one.
    pub fn with_accepted(self, next: Option<Self>, previous: Option<Self>) -> Self {
        Self {
            next: next.map(Box::new),
            previous: previous.map(Box::new),
            ..self
        }
    }
    /// All accepted peppers, this one first.
    pub fn accepted(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.others())
    }
    /// The other accepted peppers.
    pub fn others(&self) -> impl Iterator<Item = &Self> {
        [&self.next, &self.previous]
            .into_iter()
            .filter_map(Option::as_deref)
    }
    /// Whether the previous pepper is still accepted.
    pub fn has_previous(&self) -> bool {
        self.previous.is_some()
    }
    /// Identifies the pepper without revealing it.
    pub fn fingerprint(&self) -> Hash {
        self.fingerprint
    }
    /// Which of the accepted peppers has this fingerprint.
    pub fn generation_of(&self, fingerprint: Hash) -> PepperRotationSlot {
        let matches = |pepper: &Option<Box<Self>>| {
            pepper
                .as_ref()
                .is_some_and(|pepper| pepper.fingerprint == fingerprint)
        };
        match () {
            () if self.fingerprint == fingerprint => PepperRotationSlot::Current,
            () if matches(&self.next) => PepperRotationSlot::Next,
            () if matches(&self.previous) => PepperRotationSlot::Previous,
            () => PepperRotationSlot::Unknown,
        }
    }
    /// Creates a random pepper.
    pub fn generate() -> Self {
        Self::from_bytes(random_bytes())
    }
    /// Reads a key file.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, Error> {
        load_key(path.as_ref()).map(Self::from_bytes)
    }
    /// Writes a new key file with mode 0600; never overwrites one.
    pub fn store(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        store_key(path.as_ref(), &self.bytes)
    }
    /// Returns the HMAC-SHA256 of an API key.
    pub fn keyed_hash(&self, text: &str) -> Hash {
        let tag = hmac::sign(&self.key, text.as_bytes());
        Hash(tag.as_ref().try_into().expect("HMAC-SHA256 has 32 bytes"))
    }
    /// Returns the HMAC-SHA256 of several parts. Each part's length is included, so that different
    /// lists never hash the same bytes.
    pub fn keyed_hash_of(&self, parts: &[&[u8]]) -> Hash {
        let mut context = hmac::Context::with_key(&self.key);
        // No API key begins with this byte, so the two kinds of hash cannot collide.
        context.update(&[0]);
        for part in parts {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part);
        }
        Hash(
            context
                .sign()
                .as_ref()
                .try_into()
                .expect("HMAC-SHA256 has 32 bytes"),
        )
    }
    /// Returns the key that seals the requests behind streams; the same on every controller.
    pub fn sealed_request_key(&self) -> MasterKey {
        MasterKey::from_bytes(self.keyed_hash_of(&[b"capsules of streams"]).0)
    }
}

impl std::fmt::Debug for HmacPepper {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pepper(..)")
    }
}

/// The key that seals secrets and content, usually by encrypting a tenant's data key.
///
/// Nonces are random, so seal fewer than 2^32 values with one key.
#[derive(Clone)]
pub struct MasterKey {
    bytes: [u8; SYMMETRIC_KEY_BYTES],
    key: aead::LessSafeKey,
    /// Other accepted keys, which open but never seal (see `rotation`). They have no such keys themselves.
    decrypt_only_keys: Vec<Self>,
}

impl MasterKey {
    /// Creates a key from bytes, for example from a tenant's unsealed data key.
    pub fn from_bytes(bytes: [u8; SYMMETRIC_KEY_BYTES]) -> Self {
        let key =
            aead::UnboundKey::new(&aead::AES_256_GCM, &bytes).expect("AES-256 takes 32 bytes");
        Self {
            bytes,
            key: aead::LessSafeKey::new(key),
            decrypt_only_keys: Vec::new(),
        }
    }
    /// Creates a random key.
    pub fn generate() -> Self {
        Self::from_bytes(random_bytes())
    }
    /// Reads a key file.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, Error> {
        load_key(path.as_ref()).map(Self::from_bytes)
    }
    /// Writes a new key file with mode 0600; never overwrites one.
    pub fn store(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        store_key(path.as_ref(), &self.bytes)
    }
    /// Derives the key that seals a tenant's conversations.
    pub fn derive_for_tenant(&self, tenant: &TenantId) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.bytes);
        let tag = hmac::sign(&key, format!("data key of tenant {tenant}").as_bytes());
        Self::from_bytes(tag.as_ref().try_into().expect("HMAC-SHA256 has 32 bytes")).with_accepted(
            self.decrypt_only_keys
                .iter()
                .map(|other| other.derive_for_tenant(tenant)),
        )
    }

    /// Encrypts `plain`. `aad` describes where the value belongs. It is not stored, and opening
    /// needs the same.
    pub fn seal(&self, aad: &[u8], plain: &[u8]) -> Vec<u8> {
        let nonce = random_bytes::<GCM_NONCE_BYTES>();
        let mut out = Vec::with_capacity(1 + GCM_NONCE_BYTES + plain.len() + GCM_TAG_BYTES);
        out.push(SEAL_FORMAT_VERSION);
        out.extend_from_slice(&nonce);
        out.extend_from_slice(plain);
        let tag = self
            .key
            .seal_in_place_separate_tag(
                nonce_of(nonce),
                versioned_aad(aad),
                &mut out[1 + GCM_NONCE_BYTES..],
            )
            .expect("a value in memory is shorter than AES-GCM's 64 GiB");
        out.extend_from_slice(tag.as_ref());
        out
    }
    /// Decrypts what `seal` returned for an accepted key and the same `aad`.
    pub fn open(&self, aad: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Error> {
        self.open_with_own_key(aad, sealed)
            .or_else(|error| self.open_with_others(aad, sealed).ok_or(error))
    }

    fn open_with_own_key(&self, aad: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Error> {
        let (&version, rest) = sealed.split_first().ok_or(Error::Damaged)?;
        if version != SEAL_FORMAT_VERSION {
            return Err(Error::Version(version));
        }
        let (nonce, rest) = rest
            .split_first_chunk::<GCM_NONCE_BYTES>()
            .ok_or(Error::Damaged)?;
        let mut plain = rest.to_vec();
        let length = self
            .key
            .open_in_place(nonce_of(*nonce), versioned_aad(aad), &mut plain)
            .map_err(|_| Error::Damaged)?
            .len();
        plain.truncate(length);
        Ok(plain)
    }
}

impl std::fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MasterKey(..)")
    }
}

/// A random key for one model or one purpose. It is stored only as a [`WrappedKey`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataKey(pub [u8; SYMMETRIC_KEY_BYTES]);

/// A data key, encrypted by the master key or by a key in the KMS.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WrappedKey {
    /// The label of that key in the KMS.
    pub kms_key: Option<String>,
    pub bytes: Vec<u8>,
}

impl DataKey {
    pub fn generate() -> Self {
        Self(random_bytes())
    }

    pub fn cipher(&self) -> MasterKey {
        MasterKey::from_bytes(self.0)
    }
}

impl std::fmt::Debug for DataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DataKey(..)")
    }
}

fn nonce_of(bytes: [u8; GCM_NONCE_BYTES]) -> aead::Nonce {
    aead::Nonce::assume_unique_for_key(bytes)
}

/// The additional authenticated data: the version, so that nobody can change it, and the caller's
/// context.
fn versioned_aad(aad: &[u8]) -> aead::Aad<Vec<u8>> {
    aead::Aad::from([&[SEAL_FORMAT_VERSION], aad].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(content: &str, mode: u32) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, content).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        (dir, path)
    }

    #[test]
    fn a_sealed_value_only_opens_with_its_key_and_context() {
        let key = MasterKey::generate();
        let sealed = key.seal(b"tenant/a", b"secret");
        assert_eq!(key.open(b"tenant/a", &sealed).unwrap(), b"secret");
        assert!(matches!(
            key.open(b"tenant/b", &sealed),
            Err(Error::Damaged)
        ));
        assert!(matches!(
            MasterKey::generate().open(b"tenant/a", &sealed),
            Err(Error::Damaged)
        ));
        assert_ne!(sealed, key.seal(b"tenant/a", b"secret"), "nonces differ");
        assert!(!sealed.windows(6).any(|w| w == b"secret"));
    }

    #[test]
    fn every_changed_or_missing_byte_is_detected() {
        let key = MasterKey::from_bytes([7; 32]);
        let sealed = key.seal(b"", b"x");
        for at in 0..sealed.len() {
            let mut bad = sealed.clone();
            bad[at] ^= 1;
            assert!(key.open(b"", &bad).is_err(), "byte {at}");
            assert!(key.open(b"", &sealed[..at]).is_err(), "cut at {at}");
        }
        assert!(matches!(key.open(b"", &[2; 40]), Err(Error::Version(2))));
    }

    #[test]
    fn a_value_sealed_by_the_first_version_still_opens() {
        // Made with another implementation (Python's cryptography): key 01.., nonce 02.., context
        // "t".
        let golden = "010202020202020202020202026eaca83b845e10ec8517204cdeafb2d4b41767f6";
        let sealed = data_encoding::HEXLOWER.decode(golden.as_bytes()).unwrap();
        assert_eq!(
            MasterKey::from_bytes([1; 32]).open(b"t", &sealed).unwrap(),
            b"izar"
        );
    }

    #[test]
    fn parts_are_hashed_separately_and_never_collide_with_an_api_key() {
        let pepper = HmacPepper::from_bytes([1; 32]);
        let hash = |parts: &[&[u8]]| pepper.keyed_hash_of(parts);
        assert_eq!(hash(&[b"a", b"bc"]), hash(&[b"a", b"bc"]));
        assert_ne!(hash(&[b"a", b"bc"]), hash(&[b"ab", b"c"]));
        assert_ne!(hash(&[b"a"]), pepper.keyed_hash("a"));
        let sealed = pepper.sealed_request_key().seal(b"t", b"x");
        assert_eq!(
            HmacPepper::from_bytes([1; 32])
                .sealed_request_key()
                .open(b"t", &sealed)
                .unwrap(),
            b"x"
        );
        assert!(
            HmacPepper::from_bytes([2; 32])
                .sealed_request_key()
                .open(b"t", &sealed)
                .is_err()
        );
    }

    #[test]
    fn a_pepper_recognizes_the_other_accepted_ones() {
        let pepper = |byte| HmacPepper::from_bytes([byte; 32]);
        let current = pepper(1).with_accepted(Some(pepper(2)), Some(pepper(3)));
        let under = [1, 2, 3, 4].map(|byte| current.generation_of(pepper(byte).fingerprint()));
        assert_eq!(
            under,
            [
                PepperRotationSlot::Current,
                PepperRotationSlot::Next,
                PepperRotationSlot::Previous,
                PepperRotationSlot::Unknown
            ]
        );
        let hashes: Vec<Hash> = current
            .accepted()
            .map(|pepper| pepper.keyed_hash("k"))
            .collect();
        assert_eq!(hashes, [1, 2, 3].map(|byte| pepper(byte).keyed_hash("k")));
    }

    #[test]
    fn a_pepper_is_hmac_sha256() {
        // RFC 4231 has no 32-byte key; computed with Python's hmac module.
        let hash = HmacPepper::from_bytes([0x0b; 32]).keyed_hash("Hi There");
        assert_eq!(hash.to_string(), PEPPER_GOLDEN);
        assert_ne!(hash, HmacPepper::generate().keyed_hash("Hi There"));
    }
    const PEPPER_GOLDEN: &str = "198a607eb44bfbc69903a0f1cf2bbdc5ba0aa3f3d9ae3c1c7a3b1696a0b68cf7";

    #[test]
    fn a_stored_key_can_be_loaded_and_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pepper");
        let pepper = HmacPepper::generate();
        pepper.store(&path).unwrap();
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(
            HmacPepper::load(&path).unwrap().keyed_hash("a"),
            pepper.keyed_hash("a")
        );
        assert!(matches!(
            HmacPepper::generate().store(&path),
            Err(Error::Write { .. })
        ));
    }

    #[test]
    fn key_files_that_others_may_read_are_refused() {
        let digits = "ab".repeat(32);
        for mode in [0o640, 0o604, 0o660, 0o644] {
            let (_dir, path) = file(&digits, mode);
            assert!(
                matches!(MasterKey::load(&path), Err(Error::Permissions { .. })),
                "{mode:o}"
            );
        }
        for mode in [0o600, 0o400] {
            let (_dir, path) = file(&digits, mode);
            assert!(MasterKey::load(&path).is_ok(), "{mode:o}");
        }
        let credentials_dir = Path::new("/run/credentials/izar");
        assert_eq!(
            forbidden_bits(
                Path::new("/run/credentials/izar/pepper"),
                Some(credentials_dir)
            ),
            0o007
        );
        assert_eq!(
            forbidden_bits(Path::new("/etc/izar/pepper"), Some(credentials_dir)),
            0o077
        );
    }

    #[test]
    fn key_files_of_another_length_are_refused_by_name() {
        for content in ["", "abcd", &"ab".repeat(33), &"zz".repeat(32)] {
            let (_dir, path) = file(content, 0o600);
            let error = HmacPepper::load(&path).unwrap_err();
            assert!(
                matches!(error, Error::Malformed { .. }) && error.to_string().contains("/key"),
                "{error}"
            );
        }
    }
}
