//! The hashes that a download has left next to a model's files.

use std::path::Path;

use izar_common::blob;
use izar_common::id::Hash;
use izar_hub::checksums;

use super::Error;

/// The SHA-256 that a file should have: from `SHA256SUMS` in its folder, from the metadata of `hf download
/// --local-dir`, or from its name in Hugging Face's cache. The hub uses SHA-256 only for large files.
pub fn expected_hash(path: &Path) -> Option<Hash> {
    let folder = path.parent()?;
    let name = path.file_name()?.to_str()?;
    let read = |file: &str| String::from_utf8(super::read_config_file(folder, file).ok()?).ok();
    checksums::parse(&read_sums_file(folder))
        .find_map(|(file, hash)| (file == name).then_some(hash))
        .or_else(|| {
            read(&format!(".cache/huggingface/download/{name}.metadata"))?
                .lines()
                .nth(1)?
                .parse()
                .ok()
        })
        .or_else(|| {
            let blob = path.read_link().ok()?;
            let hash = blob.file_name()?.to_str()?.parse().ok()?;
            blob.parent()?.ends_with("../../blobs").then_some(hash)
        })
}

/// Checks the tokenizer, the template and the other small files that `SHA256SUMS` lists. Weights are
/// checked while they are stored.
pub fn check_configuration(folder: &Path) -> Result<(), Error> {
    let path = folder.join(checksums::CHECKSUMS_FILE);
    let listing = read_sums_file(folder);
    if path.exists() && checksums::parse(&listing).next().is_none() {
        let reason = "it has no readable line in the format of sha256sum; copy it again, or delete it to import without the check".into();
        return Err(Error::Malformed { path, reason });
    }
    checksums::parse(&listing)
        .filter(|(name, _)| izar_hub::is_configuration(name))
        .try_for_each(|(name, expected)| check_file(folder, name, expected))
}

/// Removes the files of a pull that have a wrong hash, and returns the error of one of them.
pub fn remove_damaged(folder: &Path) -> Option<Error> {
    let mut damage = None;
    for (name, expected) in checksums::parse(&read_sums_file(folder)) {
        if let Err(error @ Error::Checksum { .. }) = check_file(folder, name, expected) {
            // If it stays, the next attempt reports it again.
            let _ = std::fs::remove_file(folder.join(name));
            damage = Some(error);
        }
    }
    damage
}

fn check_file(folder: &Path, name: &str, expected: Hash) -> Result<(), Error> {
    let path = folder.join(name);
    match blob::hash_file(&path) {
        Ok((found, _)) if found == expected => Ok(()),
        Ok((found, _)) => Err(Error::Checksum {
            path,
            expected,
            found,
        }),
        Err(source) => Err(Error::Read { path, source }),
    }
}

fn read_sums_file(folder: &Path) -> String {
    let bytes = super::read_config_file(folder, checksums::CHECKSUMS_FILE).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_checked_or_refused_but_never_ignored() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("config.json"), "{}").unwrap();
        let check = |list: &str| {
            std::fs::write(folder.path().join(checksums::CHECKSUMS_FILE), list).unwrap();
            check_configuration(folder.path())
        };
        let from_windows = |content| {
            format!(
                "\u{feff}{} *config.json\r\n",
                blob::hash(content).to_string().to_uppercase()
            )
        };
        check(&from_windows(b"{}")).unwrap();
        assert!(matches!(
            check(&from_windows(b"[]")),
            Err(Error::Checksum { .. })
        ));
        assert!(matches!(check(""), Err(Error::Malformed { .. })));
    }
}
