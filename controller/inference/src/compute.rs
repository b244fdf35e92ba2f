//! Runs a key's long work off the async runtime.

use izar_common::id::KeyId;
use izar_common::tasks::spawn_blocking;

use crate::Inference;
use crate::error::Error;
use crate::memory::Charge;

/// Runs long work for a key on a separate thread, once one is free. No tenant can use all threads.
/// Returns `None` if the work panicked. `memory` stays charged until the work ends, even if the
/// client has left by then.
pub async fn compute<T: Send + 'static>(
    inference: &Inference,
    key: &KeyId,
    memory: Option<(Charge, usize)>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<Option<T>, Error> {
    let tenant = inference
        .config()
        .keys
        .get(key)
        .map(|key| key.tenant.clone());
    let thread = inference
        .shares
        .encoder(&tenant.ok_or(Error::WrongKey)?, key)
        .await?;
    let memory = memory
        .map(|(mut charge, bytes)| charge.grow(bytes).map(|()| charge))
        .transpose()?;
    let done = spawn_blocking(move || {
        let done = work();
        drop((thread, memory));
        done
    });
    Ok(done
        .await
        .inspect_err(|error| log::error!(error:%; "preparing a request failed"))
        .ok())
}
