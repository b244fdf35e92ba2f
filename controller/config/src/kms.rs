//! `[kms]`: the PKCS#11 token that wraps data keys.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The `[kms]` table of the configuration.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "KmsSettings")]
pub struct Settings {
    /// The vendor's PKCS#11 library.
    #[schemars(extend("format" = "path"))]
    pub module: PathBuf,
    /// The label of the token.
    pub token: String,
    /// The file with the user's PIN.
    #[schemars(extend("format" = "path"))]
    pub pin_file: PathBuf,
    /// The label of the AES key that wraps the keys of models.
    pub key: String,
    /// How new keys are wrapped. Older ones are unwrapped as they were wrapped. Default: `aes-gcm`.
    #[serde(default)]
    pub mechanism: KeyWrapMechanism,
}

/// How the KMS wraps a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum KeyWrapMechanism {
    /// `CKM_AES_GCM`.
    #[default]
    AesGcm,
    /// `CKM_AES_KEY_WRAP_PAD`, which has no nonce.
    AesKeyWrapPad,
}
