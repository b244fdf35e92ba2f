//! The disk cache of compiled kernels, in the user's cache folder.
//!
//! CubeCL holds them in memory (see `vendor/turso`), under keys that include the program's build. Our CUDA C++
//! kernels lie beside them, under the hash of their source.
//! Each entry becomes a file whose name is the SHA-256 of its content. So workers share the folder
//! without locks, and a damaged kernel is never loaded.
//!
//! CubeCL's key counts a kernel's optional buffers, but does not say which ones it has. A kernel that
//! gets either of two must repeat that in a `comptime` argument, or one variant runs for the other.

use std::collections::HashMap;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use cubecl_environment::bytes::Bytes;
use cubecl_environment::persistence::{MemoryStorage, Origin, storage};
use izar_common::blob::hash;

/// A worker reads the whole folder, so a larger one is emptied. A model's kernels take some megabytes.
const MAX_KERNEL_CACHE_BYTES: u64 = 256 << 20;

/// The extension of a file that is still being written.
const PARTIAL_FILE_EXTENSION: &str = "partial";

const CUDA_KERNELS_NAMESPACE: &str = "izar/cuda";

static KERNEL_DISK_CACHE: Mutex<Option<KernelDiskCache>> = Mutex::new(None);

struct KernelDiskCache {
    path: PathBuf,
    /// The file of each entry that is both in memory and on the disk.
    files: HashMap<Vec<u8>, PathBuf>,
}

/// Gives CubeCL the kernels that this version of NVRTC has compiled before.
pub fn load(nvrtc_version: &str) {
    let variable = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let home = || Some(variable("HOME")?.join(".cache"));
    let Some(root) = variable("XDG_CACHE_HOME").or_else(home) else {
        log::warn!("compiled kernels are not kept; set XDG_CACHE_HOME");
        return;
    };
    let mut folder = KernelDiskCache {
        path: root.join(format!("izar/kernels/nvrtc-{nvrtc_version}")),
        files: HashMap::new(),
    };
    match folder.load() {
        Ok(()) => {
            *KERNEL_DISK_CACHE
                .lock()
                .unwrap_or_else(PoisonError::into_inner) = Some(folder)
        }
        Err(error) => folder.warn(&error),
    }
}

/// Returns the cubin and the PTX of one of our CUDA C++ kernels, which `key` identifies.
pub fn get_or_compile(
    key: &str,
    compile: impl FnOnce() -> anyhow::Result<[Vec<u8>; 2]>,
) -> anyhow::Result<[Vec<u8>; 2]> {
    let store = storage::open(CUDA_KERNELS_NAMESPACE);
    if let Some(images) = store.get(key.as_bytes()).as_deref().and_then(decode) {
        return Ok(images.map(<[u8]>::to_vec));
    }
    let images = compile()?;
    let value = encode(images.each_ref().map(Vec::as_slice));
    store.insert(
        key.as_bytes(),
        Bytes::from_bytes_vec(value),
        Origin::Imported,
    );
    Ok(images)
}

/// Writes the kernels that were compiled since the last call.
pub fn save() {
    let mut disk_cache = KERNEL_DISK_CACHE
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    if let Some(folder) = &mut *disk_cache
        && let Err(error) = folder.save()
    {
        folder.warn(&error);
        *disk_cache = None;
    }
}

impl KernelDiskCache {
    fn load(&mut self) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.path)?;
        // Other workers may remove files at any time.
        let size = |file: fs::DirEntry| {
            let metadata = file.metadata().ok().filter(fs::Metadata::is_file)?;
            Some((file.path(), metadata.len()))
        };
        let files: Vec<_> = fs::read_dir(&self.path)?
            .flatten()
            .filter_map(size)
            .collect();
        if files.iter().map(|(_, bytes)| bytes).sum::<u64>() > MAX_KERNEL_CACHE_BYTES {
            log::info!(folder:% = self.path.display(); "the kernel cache is full; emptying it");
            files.iter().for_each(|(path, _)| remove(path));
            return Ok(());
        }
        for (path, _) in files {
            if path
                .extension()
                .is_some_and(|extension| extension == PARTIAL_FILE_EXTENSION)
            {
                continue;
            }
            let bytes = match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                bytes => bytes.unwrap_or_default(),
            };
            let is_intact = path.ends_with(hash(&bytes).to_string());
            let Some([namespace, key, value]) = decode(&bytes).filter(|_| is_intact) else {
                log::warn!(file:% = path.display(); "a file of the kernel cache is damaged; compiling its kernel again");
                remove(&path);
                continue;
            };
            let store = storage::open(&String::from_utf8_lossy(namespace));
            store.insert(key, Bytes::from_bytes_vec(value.to_vec()), Origin::Imported);
            self.files
                .insert(fingerprint([namespace, key, value]), path);
        }
        Ok(())
    }

    fn save(&mut self) -> io::Result<()> {
        let mut outdated = std::mem::take(&mut self.files);
        let mut new = Vec::new();
        for summary in MemoryStorage::namespaces() {
            storage::open(&summary.namespace).scan(&mut |key, value| {
                let entry = [summary.namespace.as_bytes(), key, value];
                match outdated.remove_entry(&fingerprint(entry)) {
                    Some((known, path)) => drop(self.files.insert(known, path)),
                    None => new.push((fingerprint(entry), encode(entry))),
                }
            });
        }
        for (identity, bytes) in new {
            let path = self.path.join(hash(&bytes).to_string());
            let partial =
                path.with_extension(format!("{}.{PARTIAL_FILE_EXTENSION}", std::process::id()));
            let written = fs::write(&partial, bytes).and_then(|()| fs::rename(&partial, &path));
            written.inspect_err(|_| remove(&partial))?;
            self.files.insert(identity, path);
        }
        // After an upgrade, CubeCL moves the kernels that have not changed to new keys.
        outdated.values().for_each(|path| remove(path));
        Ok(())
    }

    fn warn(&self, error: &io::Error) {
        log::warn!(folder:% = self.path.display(), error:%; "compiled kernels are not kept");
    }
}

/// Tells entries apart without reading whole kernels. Only the short values ever change.
fn fingerprint([namespace, key, value]: [&[u8]; 3]) -> Vec<u8> {
    encode([namespace, key, &value[..value.len().min(256)]])
}

fn encode<const N: usize>(parts: [&[u8]; N]) -> Vec<u8> {
    parts
        .map(|part| [&(part.len() as u32).to_le_bytes(), part].concat())
        .concat()
}

fn decode<const N: usize>(mut bytes: &[u8]) -> Option<[&[u8]; N]> {
    let mut parts = [&[][..]; N];
    for part in &mut parts {
        let length = u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?);
        *part = bytes.split_off(..length as usize)?;
    }
    Some(parts)
}

fn remove(path: &Path) {
    // A file that stays is only checked again at the next start.
    let _ = fs::remove_file(path);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_entry_is_read_back_whole_or_not_at_all(parts: [Vec<u8>; 3], cut: prop::sample::Index) {
            let parts = parts.each_ref().map(Vec::as_slice);
            let bytes = encode(parts);
            prop_assert_eq!(decode(&bytes), Some(parts));
            prop_assert_eq!(decode::<3>(&bytes[..cut.index(bytes.len())]), None);
        }
    }
}
