//! The file that keeps an importance matrix from one start to the next.
//!
//! For an encrypted model, it is sealed with the model's key. Otherwise it is `SHA-256 | matrix`. The seal or the hash
//! also covers everything that the matrix depends on, so a file is used only if calibrating would give the same bytes.
//! Any other file is replaced, because nothing is lost with it.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};

use anyhow::{Context, ensure};
use izar_common::blob::Sha256Hasher;
use izar_common::durable;
use izar_common::id::Hash;
use izar_common::manifest::ModelManifest;
use izar_common::seal::DataKey;
use izar_common::wire::worker::CalibrationFile;
use izar_models::calibration;

use crate::numerics::libm_digest;

/// The file of one revision.
pub struct ImportanceFile<'a> {
    location: &'a CalibrationFile,
    key: Option<&'a DataKey>,
    /// Names everything that the matrix depends on.
    identity: String,
}

impl<'a> ImportanceFile<'a> {
    pub fn new(
        location: &'a CalibrationFile,
        manifest: &ModelManifest,
        key: Option<&'a DataKey>,
    ) -> Self {
        let identity = format!(
            "calibration {} of {} with kernels {} and libm {}",
            calibration::VERSION,
            manifest.revision(),
            izar_kernels::CPU_KERNELS_VERSION,
            libm_digest()
        );
        Self {
            location,
            key,
            identity,
        }
    }

    /// Returns the bytes of the matrix, or `None` if there is no file.
    pub fn read(&self) -> anyhow::Result<Option<Vec<u8>>> {
        let path = &self.location.path;
        let content = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            content => content.with_context(|| format!("read {}", path.display()))?,
        };
        let matrix = self.decode(content).with_context(|| {
            format!(
                "{} is damaged, or belongs to another model or version",
                path.display()
            )
        })?;
        Ok(Some(matrix))
    }

    /// Creates or replaces the file atomically.
    pub fn write(&self, matrix: &[u8]) -> anyhow::Result<()> {
        let CalibrationFile { path, spare_bytes } = self.location;
        let content = self.encode(matrix);
        ensure!(
            spare_bytes.is_none_or(|spare_bytes| content.len() as u64 <= spare_bytes),
            "the disk has no room for {}",
            path.display()
        );
        // Other workers may be writing the same file.
        let partial = path.with_added_extension(format!("{}.new", std::process::id()));
        let written = File::create(&partial)
            .and_then(|mut file| file.write_all(&content))
            .and_then(|()| durable::replace(&partial, path));
        if written.is_err() {
            let _ = fs::remove_file(&partial);
        }
        written.with_context(|| format!("write {}", path.display()))
    }

    fn encode(&self, matrix: &[u8]) -> Vec<u8> {
        match self.key {
            Some(key) => key.cipher().seal(self.identity.as_bytes(), matrix),
            None => [&self.checksum(matrix).0[..], matrix].concat(),
        }
    }

    fn decode(&self, mut content: Vec<u8>) -> Option<Vec<u8>> {
        if let Some(key) = self.key {
            return key.cipher().open(self.identity.as_bytes(), &content).ok();
        }
        let (checksum, matrix) = content.split_first_chunk()?;
        if Hash(*checksum) != self.checksum(matrix) {
            return None;
        }
        content.drain(..size_of::<Hash>());
        Some(content)
    }

    fn checksum(&self, matrix: &[u8]) -> Hash {
        let mut hasher = Sha256Hasher::default();
        hasher.update(self.identity.as_bytes());
        hasher.update(matrix);
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const MATRIX: &[u8] = b"the sizes of all inputs";

    fn location(folder: &Path, spare_bytes: Option<u64>) -> CalibrationFile {
        CalibrationFile {
            path: folder.join("calibration"),
            spare_bytes,
        }
    }

    fn file<'a>(
        location: &'a CalibrationFile,
        key: Option<&'a DataKey>,
        identity: &str,
    ) -> ImportanceFile<'a> {
        ImportanceFile {
            location,
            key,
            identity: identity.into(),
        }
    }

    #[test]
    fn only_an_intact_file_of_the_same_identity_and_key_is_read() {
        let keys = [None, Some(&DataKey([1; 32])), Some(&DataKey([2; 32]))];
        for key in keys {
            let folder = tempfile::tempdir().unwrap();
            let location = location(folder.path(), None);
            let ours = file(&location, key, "ours");
            assert_eq!(ours.read().unwrap(), None);
            ours.write(MATRIX).unwrap();
            assert_eq!(ours.read().unwrap().unwrap(), MATRIX);

            assert!(file(&location, key, "theirs").read().is_err());
            for other_key in keys.into_iter().filter(|other_key| *other_key != key) {
                assert!(file(&location, other_key, "ours").read().is_err());
            }
            let content = fs::read(&location.path).unwrap();
            let has_plaintext = content.windows(MATRIX.len()).any(|part| part == MATRIX);
            assert_eq!(has_plaintext, key.is_none());
            for index in 0..content.len() {
                let mut flipped = content.clone();
                flipped[index] ^= 1;
                assert_eq!(ours.decode(flipped), None);
                assert_eq!(ours.decode(content[..index].to_vec()), None);
            }
        }
    }

    #[test]
    fn a_failed_write_leaves_nothing_behind() {
        let folder = tempfile::tempdir().unwrap();
        let full = location(folder.path(), Some(10));
        let error = file(&full, None, "ours").write(MATRIX).unwrap_err();
        assert!(error.to_string().contains("no room"), "{error}");
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);

        let taken = location(folder.path(), None);
        fs::create_dir(&taken.path).unwrap();
        assert!(file(&taken, None, "ours").write(MATRIX).is_err());
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
    }
}
