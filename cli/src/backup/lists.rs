//! Chooses the lists of erasures for a backup. Those next to it may be under other master keys.

use izar_common::seal::MasterKey;
use izar_consensus::backup::{Header, erasures};
use izar_store::place::{Place, erasure_lists};

/// The newest list of each life.
#[derive(Default)]
pub struct Lists {
    /// The names of those that the given keys should open.
    pub usable: Vec<String>,
    /// Describes one that is newer than the backup, and needs another key.
    pub locked: Option<String>,
}

pub async fn find(file: &str, backup: &Header, key: &MasterKey) -> anyhow::Result<Lists> {
    let folder = file.rfind('/').map_or("./", |slash| &file[..=slash]);
    // A list does not name its key, but the backup that was made with it does. If that cannot be
    // read, the list is simply tried.
    let stored = Place::parse(folder)?.list().await.unwrap_or_default();
    let mut lists = Lists::default();
    for name in erasure_lists(file, &backup.cluster, &backup.site).await? {
        let mut headers = std::iter::once(backup).chain(stored.iter().flat_map(|it| &it.header));
        let made_with = headers.find(|header| erasures::file_name(header) == name);
        match made_with.filter(|header| !key.accepts(&header.master_key)) {
            None => lists.usable.push(name),
            // The backup already has those erasures.
            Some(other)
                if (other.incarnation, other.applied) < (backup.incarnation, backup.applied) => {}
            Some(other) => {
                lists.locked = Some(format!(
                    "the later erasures in {name} need the master key {}; set it as secrets.next_master_key, or give both keys with --master-key",
                    other.master_key
                ));
            }
        }
    }
    Ok(lists)
}
