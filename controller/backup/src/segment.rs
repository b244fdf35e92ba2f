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
use izar_disk::Sealed;
use izar_state::State;

use super::Header;

/// The extension of its name.
const ENDING: &str = ".izaraudit";
/// Derives the key of the stream from the master key for this purpose.
const PURPOSE: &str = "audit segment";

/// The name of a segment's file. Within a cluster and site, names sort by number.
pub fn file_name(cluster: &ClusterId, site: &SiteId, sealed: &Sealed) -> String {
    format!(
        "{cluster}-{site}-{:012}-{}{ENDING}",
        sealed.number, sealed.hash
    )
}

/// The name of a segment's file under the master key with this fingerprint. Files are never
/// overwritten, so each key after the first has its own.
pub fn name_under(cluster: &ClusterId, state: &State, key: &str, sealed: &Sealed) -> String {
    let mut name = file_name(cluster, state.site(), sealed);
    if state.master_keys().is_successor(key) {
        name.insert_str(name.len() - ENDING.len(), &format!(".{key}"));
    }
    name
}

/// The name of a segment's file next to the backup of this state.
pub fn name_beside(backup: &Header, state: &State, sealed: &Sealed) -> String {
    name_under(&backup.cluster, state, &backup.master_key, sealed)
}

/// Returns the number and the hash of the segment in a file of this name, if it belongs to this
/// cluster and site.
pub fn parse_name(name: &str, cluster: &ClusterId, site: &SiteId) -> Option<(u64, Hash)> {
    let rest = name
        .strip_prefix(&format!("{cluster}-{site}-"))?
        .strip_suffix(ENDING)?;
    let (number, hash) = rest.split_once('-')?;
    let hash = hash.split_once('.').map_or(hash, |(hash, _key)| hash);
    (number.len() == 12).then_some((number.parse().ok()?, hash.parse().ok()?))
}

/// Creates the file from the segment's own file.
pub fn write<W: Write>(sealed: &Sealed, path: &Path, key: &MasterKey, out: W) -> anyhow::Result<W> {
    let mut out = key.seal_stream(PURPOSE, &sealed.hash.0, out);
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    io::copy(&mut file.take(sealed.bytes), &mut out)?;
    Ok(out.finish()?)
}

/// Returns the content of the segment's own file.
pub fn read(sealed: &Sealed, key: &MasterKey, input: impl Read) -> anyhow::Result<Vec<u8>> {
    let mut file = Vec::new();
    let opening = key.open_stream(PURPOSE, &sealed.hash.0, input);
    opening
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
        let sealed = Sealed {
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
        let other = Sealed {
            hash: blob::hash(b"other"),
            ..sealed.clone()
        };
        assert!(read(&other, &key, &made[..]).is_err());

        let (cluster, site, west) = (
            "bank".parse().unwrap(),
            "east".parse().unwrap(),
            "west".parse().unwrap(),
        );
        let name = file_name(&cluster, &site, &sealed);
        let under_later_key = name.replace(ENDING, ".0a.izaraudit");
        assert_eq!(
            parse_name(&under_later_key, &cluster, &site),
            Some((7, hash))
        );
        assert_eq!(
            (
                parse_name(&name, &cluster, &site),
                parse_name(&name, &cluster, &west)
            ),
            (Some((7, hash)), None)
        );
        assert_eq!(
            parse_name("bank-east-20261124T120000Z-9-c1.izarbak", &cluster, &site),
            None
        );
    }
}
