//! What `--check-config --json` prints, for `izar doctor`.
//!
//! It does not touch the running agent and changes nothing. NVML may hang on a broken GPU, so
//! callers must set a time limit.

use izar_common::config_check::{AgentConfigCheckReport, GpuConfigCheckReport};
use izar_common::id::NodeIdentity;

use crate::config::Config;
use crate::{daemon, gpu};

/// Summarizes a configuration and what was found on this server.
pub fn config_report(config: Config) -> AgentConfigCheckReport {
    let identity: NodeIdentity = daemon::expected_identity(&config);
    let (found, reason) = match gpu::count(&config.gpu) {
        Ok(found) => (Some(found), None),
        Err(reason) => (None, Some(reason)),
    };
    let helper = config
        .gpu
        .helper
        .clone()
        .unwrap_or_else(|| gpu::REPAIR_HELPER_SOCKET.into());
    let gpu = GpuConfigCheckReport {
        mode: config.gpu.mode,
        expected: config.gpu.expected,
        helper,
        found,
        reason,
    };
    let unusable = daemon::certificate_problem(&config);
    let controllers = config.known_controllers().current_addresses();
    let Config { data_dir, tls, .. } = config;
    AgentConfigCheckReport {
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
