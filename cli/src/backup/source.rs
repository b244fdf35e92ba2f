//! Reads a stored backup and the files next to it, for `verify` and `restore`.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, ensure};
use izar_backup::chain::SiblingFileOpener;
use izar_backup::tenant;
use izar_store::location;
use izar_terminal::progress::start_transfer;

/// Calls `read` on a blocking thread with the backup's name and a function that opens files in its folder, and shows
/// the progress.
pub async fn read_with_progress<T: Send + 'static>(
    file: &str,
    label: &'static str,
    read: impl FnOnce(&str, SiblingFileOpener<'_>) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    ensure!(
        !file.is_empty(),
        "the backup's path is empty; name one of the backups that `izar backup list` shows"
    );
    ensure!(
        !file.ends_with(tenant::TENANT_BACKUP_EXTENSION),
        "{file} is a tenant's backup, not a cluster's; only `izar tenants restore` reads it"
    );
    ensure!(
        !Path::new(file).is_dir(),
        "{file} is a folder; name one of the backups that `izar backup list --to {file}` shows"
    );
    let runtime = tokio::runtime::Handle::current();
    let path = file.to_owned();
    // This needs its own thread, because reading may wait for a download on this one.
    let reading = tokio::task::spawn_blocking(move || {
        let progress = start_transfer(label);
        let (folder, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        let open = |name: &str| -> anyhow::Result<Box<dyn Read>> {
            let input = runtime.block_on(location::open(&format!("{folder}{name}")))?;
            Ok(Box::new(progress.wrap_read(input)))
        };
        read(name, &open)
    });
    reading.await?.with_context(|| file.to_owned())
}
