//! One call to a KMS through PKCS#11, in a process that ends afterwards.
//!
//! A wrapped key is `nonce 12 | ciphertext | tag 16`, AES-GCM, or the output of AES key wrap, which is
//! always shorter. Tokens and keys are found by their labels, because slots and handles change
//! between starts.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;

use anyhow::{Context, anyhow, bail, ensure};
use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::Mechanism;
use cryptoki::mechanism::aead::GcmParams;
use cryptoki::object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle};
use cryptoki::session::{Session, UserType};
use cryptoki::types::AuthPin;
use serde::{Deserialize, Serialize};

/// The controller runs [`main`] if it is started under this name.
pub const KMS_PROGRAM_NAME: &str = "izar-kms";
const GCM_NONCE_BYTES: usize = 12;
/// Reasons are passed on to agents and shown in listings.
const MAX_FAILURE_REASON_CHARS: usize = 400;
const GCM_TAG_BITS: u64 = 128;
/// The length of a key of 32 bytes under AES-GCM. Key wrap gives 40, or 48 with some vendors' padding.
const GCM_WRAPPED_KEY_BYTES: usize = GCM_NONCE_BYTES + 32 + GCM_TAG_BITS as usize / 8;

#[derive(Serialize, Deserialize)]
pub(super) struct Pkcs11Request {
    pub module: PathBuf,
    pub token: String,
    pub pin: String,
    pub key: String,
    pub operation: Pkcs11Operation,
    pub input: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Pkcs11Operation {
    Wrap(super::KeyWrapMechanism),
    Unwrap,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Pkcs11Response {
    Done(Vec<u8>),
    WrongPin,
    Failed(String),
}

/// Reads a request from standard input, and writes the response to standard output.
pub fn main() -> anyhow::Result<()> {
    // A call that hangs must not outlive a controller that is killed.
    nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?;
    let request = serde_json::from_reader(io::stdin())?;
    // Whatever the library prints goes to the controller's log, and not into the response.
    let mut pipe = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    nix::unistd::dup2_stdout(io::stderr())?;
    let response = match call(request) {
        Ok(output) => Pkcs11Response::Done(output),
        Err(error) => match error.downcast_ref() {
            Some(Error::Pkcs11(RvError::PinIncorrect, _)) => Pkcs11Response::WrongPin,
            _ => Pkcs11Response::Failed(
                format!("{error:#}")
                    .chars()
                    .take(MAX_FAILURE_REASON_CHARS)
                    .collect(),
            ),
        },
    };
    pipe.write_all(&serde_json::to_vec(&response)?)?;
    Ok(())
}

fn call(request: Pkcs11Request) -> anyhow::Result<Vec<u8>> {
    let Pkcs11Request {
        module,
        token,
        pin,
        key,
        operation,
        input,
    } = request;
    let library = Pkcs11::new(&module).with_context(|| format!("load {}", module.display()))?;
    library
        .initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK))
        .context("initialize its library")?;
    let has_token = |slot: &_| {
        let info = library.get_token_info(*slot);
        info.is_ok_and(|info| info.label() == token)
    };
    let slot = library.get_slots_with_token()?.into_iter().find(has_token);
    let slot = slot.with_context(|| format!("it has no token `{token}`"))?;
    ensure!(
        !library.get_token_info(slot)?.user_pin_final_try(),
        "one more wrong PIN would lock token `{token}`; log in once with the vendor's tool"
    );
    let session = library.open_ro_session(slot)?;
    session
        .login(UserType::User, Some(&AuthPin::from(pin)))
        .context("log in")?;

    let template = [
        Attribute::Class(ObjectClass::SECRET_KEY),
        Attribute::Label(key.into_bytes()),
    ];
    let key = match session.find_objects(&template)?[..] {
        [key] => key,
        [] => bail!("token `{token}` has no secret key with this label"),
        _ => bail!("token `{token}` has several keys with this label"),
    };
    let key = Pkcs11WrappingKey { session, key };
    match operation {
        Pkcs11Operation::Wrap(super::KeyWrapMechanism::AesGcm) => key
            .encrypt(&input)
            .and_then(|wrapped| key.verify(wrapped, &input))
            .context("AES-GCM failed (if the token chooses its own nonces, set kms.mechanism = \"aes-key-wrap-pad\")"),
        Pkcs11Operation::Wrap(super::KeyWrapMechanism::AesKeyWrapPad) => key.verify(key.wrap(&input)?, &input),
        Pkcs11Operation::Unwrap => key.open(&input).context("decrypt; is it the key that this label had before?"),
    }
}

/// A key in a token.
struct Pkcs11WrappingKey {
    session: Session,
    key: ObjectHandle,
}

impl Pkcs11WrappingKey {
    /// Returns `wrapped` only if it opens again. Otherwise all that is sealed with the key would be lost.
    fn verify(&self, wrapped: Vec<u8>, plain: &[u8]) -> anyhow::Result<Vec<u8>> {
        let failure = "the token cannot unwrap what it has wrapped";
        ensure!(self.open(&wrapped).context(failure)? == plain, failure);
        Ok(wrapped)
    }

    fn open(&self, wrapped: &[u8]) -> anyhow::Result<Vec<u8>> {
        match wrapped.split_first_chunk() {
            Some((nonce, sealed)) if wrapped.len() >= GCM_WRAPPED_KEY_BYTES => Ok(self
                .session
                .decrypt(&gcm_mechanism(&mut { *nonce })?, self.key, sealed)?),
            _ => self.unwrap(wrapped),
        }
    }

    fn encrypt(&self, plain: &[u8]) -> anyhow::Result<Vec<u8>> {
        let mut nonce: [u8; GCM_NONCE_BYTES] = rand::random();
        let sealed = self
            .session
            .encrypt(&gcm_mechanism(&mut nonce)?, self.key, plain)?;
        // Some HSMs replace the nonce with their own.
        Ok([&nonce[..], &sealed].concat())
    }

    /// Some tokens apply key wrap to bytes, and others only to key objects.
    fn wrap(&self, plain: &[u8]) -> anyhow::Result<Vec<u8>> {
        let Self { session, key } = self;
        let mechanism = Mechanism::AesKeyWrapPad;
        session.encrypt(&mechanism, *key, plain).or_else(|first| {
            let mut template = data_key_template();
            template.push(Attribute::Value(plain.to_vec()));
            session
                .create_object(&template)
                .and_then(|object| session.wrap_key(&mechanism, *key, object))
                .map_err(|second| key_wrap_error(&first, &second))
        })
    }

    fn unwrap(&self, wrapped: &[u8]) -> anyhow::Result<Vec<u8>> {
        let Self { session, key } = self;
        let mechanism = Mechanism::AesKeyWrapPad;
        session.decrypt(&mechanism, *key, wrapped).or_else(|first| {
            let object = session
                .unwrap_key(&mechanism, *key, wrapped, &data_key_template())
                .map_err(|second| key_wrap_error(&first, &second))?;
            match session
                .get_attributes(object, &[AttributeType::Value])?
                .pop()
            {
                Some(Attribute::Value(plain)) => Ok(plain),
                _ => bail!("the token does not reveal a data key that it has unwrapped"),
            }
        })
    }
}

/// Names two failures by their codes, because their descriptions would not fit into a reason.
fn key_wrap_error(first: &Error, second: &Error) -> anyhow::Error {
    anyhow!(
        "CKM_AES_KEY_WRAP_PAD failed with {first:?} and {second:?}; check the key's permissions"
    )
}

/// The attributes of a data key, which the token forgets when the session ends.
fn data_key_template() -> Vec<Attribute> {
    vec![
        Attribute::Class(ObjectClass::SECRET_KEY),
        Attribute::KeyType(KeyType::AES),
        Attribute::Token(false),
        Attribute::Sensitive(false),
        Attribute::Extractable(true),
    ]
}

fn gcm_mechanism(nonce: &mut [u8; GCM_NONCE_BYTES]) -> anyhow::Result<Mechanism<'_>> {
    let parameters = GcmParams::new(nonce, KMS_PROGRAM_NAME.as_bytes(), GCM_TAG_BITS.into())?;
    Ok(Mechanism::AesGcm(parameters))
}
