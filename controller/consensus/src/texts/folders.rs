//! The folders that hold texts: one in the data directory, and one in each tenant's own storage.
//!
//! A tenant's storage can be full, read-only or not mounted. That must neither stop the controller nor
//! lose a text, so new texts then wait in the data directory. A list there names every other folder
//! that may hold texts, including storage that its tenant has just left.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use izar_common::descriptors;
use izar_common::durable::{self, NewFileReadAccess};
use izar_state::Tenant;

const TEXT_FOLDER_LIST_FILE: &str = "folders.json";
/// How long a folder is left alone after an error.
const TEXT_FOLDER_RETRY_BACKOFF: Duration = Duration::from_secs(10);

/// The folders in which one controller stores texts.
#[derive(Debug)]
pub struct TextStoreFolders {
    /// The folder in the data directory.
    pub local_dir: PathBuf,
    /// The name of this controller's folder in a storage. Controllers may share a storage.
    folder_name: String,
    external_folders: BTreeSet<PathBuf>,
    /// File locks, which keep out a second controller of the same name.
    locks: BTreeMap<PathBuf, File>,
    failed_at: BTreeMap<PathBuf, Instant>,
}

/// Checks that this process can write to a storage.
pub fn check_storage(storage: &Path) -> io::Result<()> {
    tempfile::tempfile_in(storage).map(drop)
}

impl TextStoreFolders {
    pub fn open(local_dir: PathBuf, folder_name: String) -> anyhow::Result<Self> {
        create(&local_dir).with_context(|| format!("create {}", local_dir.display()))?;
        let path = local_dir.join(TEXT_FOLDER_LIST_FILE);
        let external_folders = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            read => read.and_then(|json| Ok(serde_json::from_slice(&json)?)),
        };
        Ok(Self {
            external_folders: external_folders
                .with_context(|| format!("read {}", path.display()))?,
            local_dir,
            folder_name,
            locks: BTreeMap::new(),
            failed_at: BTreeMap::new(),
        })
    }

    /// Where a tenant's texts belong.
    pub fn folder_for(&self, tenant: Option<&Tenant>) -> PathBuf {
        match tenant.and_then(|tenant| tenant.storage.as_ref()) {
            Some(storage) => Path::new(storage).join(&self.folder_name),
            None => self.local_dir.clone(),
        }
    }

    /// The folders outside the data directory that may hold texts.
    pub fn external_folders(&self) -> &BTreeSet<PathBuf> {
        &self.external_folders
    }

    /// Whether a folder is locked for this controller.
    pub fn is_claimed(&self, folder: &Path) -> bool {
        folder == self.local_dir || self.locks.contains_key(folder)
    }

    /// Locks a folder, and creates it if it was never used. One that is missing later is probably not
    /// mounted, and mounting it would hide whatever was written in its place.
    pub fn claim(&mut self, folder: &Path) -> io::Result<()> {
        if !self.external_folders.contains(folder) {
            create(folder)?;
            self.save(
                self.external_folders
                    .iter()
                    .cloned()
                    .chain([folder.to_owned()])
                    .collect(),
            )?;
        }
        let lock = descriptors::retry_open(|| File::open(folder))?;
        lock.try_lock()
            .map_err(|_| io::Error::other("another controller is using it"))?;
        self.locks.insert(folder.to_owned(), lock);
        Ok(())
    }

    /// Takes an empty folder off the list.
    pub fn unlist(&mut self, folder: &Path) -> io::Result<()> {
        self.locks.remove(folder);
        self.save(
            self.external_folders
                .iter()
                .filter(|other| *other != folder)
                .cloned()
                .collect(),
        )
    }

    /// Whether a folder has failed a moment ago.
    pub fn is_failing(&self, folder: &Path) -> bool {
        self.failed_at
            .get(folder)
            .is_some_and(|at| at.elapsed() < TEXT_FOLDER_RETRY_BACKOFF)
    }

    /// Reports an error of a tenant's storage, and gives up its claim. An error of the data directory is
    /// returned instead.
    pub fn report_failure(&mut self, folder: &Path, error: io::Error) -> anyhow::Result<()> {
        if folder == self.local_dir {
            return Err(error).with_context(|| format!("use {}", folder.display()));
        }
        log::error!(folder:% = folder.display(), error:%; "cannot use a tenant's storage; mount or repair it, or create the folder again if it is lost");
        self.locks.remove(folder);
        self.failed_at.insert(folder.to_owned(), Instant::now());
        Ok(())
    }

    fn save(&mut self, external_folders: BTreeSet<PathBuf>) -> io::Result<()> {
        durable::write(
            &self.local_dir.join(TEXT_FOLDER_LIST_FILE),
            &serde_json::to_vec(&external_folders)?,
            NewFileReadAccess::Owner,
        )?;
        self.external_folders = external_folders;
        Ok(())
    }
}

fn create(folder: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| durable::sync_parent(folder)),
    }
}
