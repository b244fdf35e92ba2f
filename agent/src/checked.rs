//! What `--check-config --json` prints, for `izar doctor`.
//!
//! It does not touch the running agent and changes nothing. NVML may hang on a broken GPU, so
//! callers must set a time limit.

use izar_common::checked::{Checked, Gpu};
use izar_common::id::Identity;

use crate::config::Config;
use crate::{daemon, gpu};

/// Summarizes a configuration and what was found on this server.
pub fn checked(config: Config) -> Checked {
    let identity: Identity = daemon::expected(&config);
    let (found, reason) = match gpu::count(&config.gpu) {
        Ok(found) => (Some(found), None),
        Err(reason) => (None, Some(reason)),
    };
    let helper = config
        .gpu
        .helper
        .clone()
        .unwrap_or_else(|| gpu::HELPER.into());
    let gpu = Gpu {
        mode: config.gpu.mode,
        expected: config.gpu.expected,
        helper,
        found,
        reason,
    };
    let unusable = daemon::unusable(&config);
    let controllers = config.known_controllers().current();
    let Config { data_dir, tls, .. } = config;
    Checked {
        identity: identity.to_string(),
        data_dir,
        ca: tls.ca,
        cert: tls.cert,
        key: tls.key,
        controllers,
        unusable,
        gpu,
    }
}
