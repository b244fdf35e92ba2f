//! One call to a KMS through PKCS#11, in a process that ends afterwards.
//!
//! A wrapped key is `nonce 12 | ciphertext | tag 16`, AES-GCM. Tokens and keys are found by their labels,
//! because slots and handles change between starts.

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::Mechanism;
use cryptoki::mechanism::aead::GcmParams;
use cryptoki::object::{Attribute, ObjectClass};
use cryptoki::session::UserType;
use cryptoki::types::AuthPin;
use serde::{Deserialize, Serialize};

/// The controller runs [`main`] if it is started under this name.
pub const PROGRAM: &str = "izar-kms";
const NONCE_BYTES: usize = 12;
/// Reasons are passed on to agents and shown in listings.
const REASON_CHARS: usize = 400;
const TAG_BITS: u64 = 128;

#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    pub module: PathBuf,
    pub token: String,
    pub pin: String,
    pub key: String,
    pub operation: Operation,
    pub input: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Operation {
    Wrap,
    Unwrap,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Reply {
    Done(Vec<u8>),
    WrongPin,
    Failed(String),
}

/// Reads a request from standard input, and prints the reply as the last line.
pub fn main() -> anyhow::Result<()> {
    // A call that hangs must not outlive a controller that is killed.
    nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?;
    let request = serde_json::from_reader(std::io::stdin())?;
    let reply = match call(request) {
        Ok(output) => Reply::Done(output),
        Err(error) => match error.downcast_ref() {
            Some(Error::Pkcs11(RvError::PinIncorrect, _)) => Reply::WrongPin,
            _ => Reply::Failed(format!("{error:#}").chars().take(REASON_CHARS).collect()),
        },
    };
    print!("\n{}", serde_json::to_string(&reply)?);
    Ok(())
}

fn call(request: Request) -> anyhow::Result<Vec<u8>> {
    let Request {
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
    let is_wanted = |slot: &_| {
        let info = library.get_token_info(*slot);
        info.is_ok_and(|info| info.label() == token)
    };
    let slot = library.get_slots_with_token()?.into_iter().find(is_wanted);
    let slot = slot.with_context(|| format!("it has no token `{token}`"))?;
    ensure!(
        !library.get_token_info(slot)?.user_pin_final_try(),
        "one more wrong PIN would lock token `{token}`; log in once with the vendor's tool"
    );
    let session = library.open_ro_session(slot)?;
    session
        .login(UserType::User, Some(&AuthPin::from(pin)))
        .context("log in")?;

    let wanted = [
        Attribute::Class(ObjectClass::SECRET_KEY),
        Attribute::Label(key.into_bytes()),
    ];
    let key = match session.find_objects(&wanted)?[..] {
        [key] => key,
        [] => bail!("token `{token}` has no secret key with this label"),
        _ => bail!("token `{token}` has several keys with this label"),
    };
    match operation {
        Operation::Wrap => {
            let mut nonce: [u8; NONCE_BYTES] = rand::random();
            let wrapped = session
                .encrypt(&gcm(&mut nonce)?, key, &input)
                .context("encrypt")?;
            // Some HSMs replace the nonce with their own.
            Ok([&nonce[..], &wrapped].concat())
        }
        Operation::Unwrap => {
            let (nonce, wrapped) = input
                .split_first_chunk()
                .context("the wrapped key is too short")?;
            session
                .decrypt(&gcm(&mut { *nonce })?, key, wrapped)
                .context("decrypt; is it the key that this label had before?")
        }
    }
}

fn gcm(nonce: &mut [u8; NONCE_BYTES]) -> anyhow::Result<Mechanism<'_>> {
    let parameters = GcmParams::new(nonce, PROGRAM.as_bytes(), TAG_BITS.into())?;
    Ok(Mechanism::AesGcm(parameters))
}
