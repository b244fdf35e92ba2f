//! A sealed audit segment as a file next to the backups that need it, so that each segment is
//! copied only once.
//!
//! The file is encrypted with a key derived from the master key and the segment's hash, which is
//! also in its name. So every controller creates the same file, and a file under the wrong name
//! does not open.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use anyhow::{Context, ensure};
use izar_common::blob;
use izar_common::id::{ClusterId, Hash, SiteId};
use izar_common::seal::MasterKey;
use izar_disk::SealedAuditSegment;
use izar_state::ReplicatedState;

use super::BackupHeader;

/// The extension of a segment's file name.
const AUDIT_SEGMENT_EXTENSION: &str = ".izaraudit";
/// Derives the key of the stream from the master key for this purpose.
const AUDIT_SEGMENT_KEY_PURPOSE: &str = "audit segment";

/// The name of a segment's file. Within a cluster and site, names sort by number.
pub fn file_name(cluster: &ClusterId, site: &SiteId, sealed: &SealedAuditSegment) -> String {
    format!(
        "{cluster}-{site}-{:012}-{}{AUDIT_SEGMENT_EXTENSION}",
        sealed.number, sealed.hash
    )
}

/// The name of a segment's file under the master key with this fingerprint. Files are never
/// overwritten, so each key after the first has its own.
pub fn file_name_for_key(
    cluster: &ClusterId,
    state: &ReplicatedState,
    key_fingerprint: &str,
    sealed: &SealedAuditSegment,
) -> String {
    let mut name = file_name(cluster, state.site(), sealed);
    if state.master_keys().is_successor(key_fingerprint) {
        name.insert_str(
            name.len() - AUDIT_SEGMENT_EXTENSION.len(),
            &format!(".{key_fingerprint}"),
        );
    }
    name
}

/// The name of a segment's file next to the backup of this state.
pub fn file_name_for_backup(
    backup: &BackupHeader,
    state: &ReplicatedState,
    sealed: &SealedAuditSegment,
) -> String {
    file_name_for_key(&backup.cluster, state, &backup.master_key, sealed)
}

/// Returns the number and the hash of the segment in a file of this name, if it belongs to this
/// cluster and site.
pub fn parse_file_name(name: &str, cluster: &ClusterId, site: &SiteId) -> Option<(u64, Hash)> {
    let rest = name
        .strip_prefix(&format!("{cluster}-{site}-"))?
        .strip_suffix(AUDIT_SEGMENT_EXTENSION)?;
    let (number, hash) = rest.split_once('-')?;
    let hash = hash.split_once('.').map_or(hash, |(hash, _key)| hash);
    (number.len() == 12).then_some((number.parse().ok()?, hash.parse().ok()?))
}

/// Encrypts the segment's file at `path`, and writes it to `out`.
pub fn write<W: Write>(
    sealed: &SealedAuditSegment,
    path: &Path,
    key: &MasterKey,
    out: W,
) -> anyhow::Result<W> {
    let mut out = key.seal_stream(AUDIT_SEGMENT_KEY_PURPOSE, &sealed.hash.0, out);
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    io::copy(&mut file.take(sealed.bytes), &mut out)?;
    Ok(out.finish()?)
}

/// Decrypts and checks a segment. Returns the content of its original file.
pub fn read(
    sealed: &SealedAuditSegment,
    key: &MasterKey,
    input: impl Read,
) -> anyhow::Result<Vec<u8>> {
    let mut file = Vec::new();
    let decrypted = key.open_stream(AUDIT_SEGMENT_KEY_PURPOSE, &sealed.hash.0, input);
    decrypted
        .take(sealed.bytes + 1)
        .read_to_end(&mut file)
        .context("it is damaged, or sealed with another master key")?;
    ensure!(
        blob::hash(&file) == sealed.hash,
        "its content does not match its name"
    );
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_controller_makes_the_same_file_and_it_needs_the_master_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        std::fs::write(&path, b"records").unwrap();
        let hash = blob::hash(b"records");
        let sealed = SealedAuditSegment {
            number: 7,
            hash,
            bytes: 7,
            first: 1,
            last: 9,
            last_ms: 1,
        };
        let key = MasterKey::from_bytes([3; 32]);
        let made = write(&sealed, &path, &key, Vec::new()).unwrap();
        assert_eq!(made, write(&sealed, &path, &key, Vec::new()).unwrap());
        assert_eq!(read(&sealed, &key, &made[..]).unwrap(), b"records");
        assert!(read(&sealed, &MasterKey::from_bytes([4; 32]), &made[..]).is_err());
        assert!(read(&sealed, &key, &made[..made.len() - 1]).is_err());
        let other = SealedAuditSegment {
            hash: blob::hash(b"other"),
            ..sealed.clone()
        };
        assert!(read(&other, &key, &made[..]).is_err());

        let cluster = "bank".parse().unwrap();
        let site = "east".parse().unwrap();
        let west = "west".parse().unwrap();
        let name = file_name(&cluster, &site, &sealed);
        let under_later_key = name.replace(AUDIT_SEGMENT_EXTENSION, ".0a.izaraudit");
        assert_eq!(
            parse_file_name(&under_later_key, &cluster, &site),
            Some((7, hash))
        );
        assert_eq!(
            (
                parse_file_name(&name, &cluster, &site),
                parse_file_name(&name, &cluster, &west)
            ),
            (Some((7, hash)), None)
        );
        assert_eq!(
            parse_file_name("bank-east-20261124T120000Z-9-c1.izarbak", &cluster, &site),
            None
        );
    }
}
