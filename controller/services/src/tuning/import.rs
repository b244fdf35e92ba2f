//! Imports an adapter that was trained elsewhere, with only a few parts of it in memory.
//!
//! The upload first goes to a file without a name, sealed with a key that is only in memory. So the fields
//! of its form may come in any order, a slow client keeps no worker waiting, and nothing remains of an upload
//! that breaks off. Then a worker of the base model checks the adapter, and only then is it stored.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use izar_common::id::{Hash, ItemId, TenantId};
use izar_common::seal::DataKey;
use izar_common::seal::file::Sealer;
use izar_common::tune::Content;
use izar_formats::Location;
use izar_formats::adapter::converted::Converted;
pub use izar_formats::adapter::settings::Settings;
use izar_formats::adapter::settings::names_model;
use izar_inference::adapters::{Visit, unexpected};
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::items::Writer;
use izar_inference::memory::Charge;
use izar_inference::models::Served;
use izar_inference::permits::Permit;
use izar_state::items::{Item, Kind, PART_BYTES};

use super::{Log, Tuning, adapter};

/// The most imports on a controller, and of one tenant. Each may take 1 GiB of the disk.
pub(super) const IMPORTS: usize = 8;
const TENANT_IMPORTS: u32 = 2;

/// How long a further one waits.
const IMPORT_WAIT: Duration = Duration::from_secs(30);

/// Memory for the form, the file's header and the parts on their way.
const MEMORY_BYTES: usize = 16 << 20;

const _: () = assert!(izar_common::tune::PART_BYTES == PART_BYTES);

/// An adapter while it is uploaded. Dropping it leaves nothing.
pub struct Import<'a> {
    tuning: &'a Tuning,
    caller: &'a Caller,
    key: DataKey,
    /// `None` while a thread writes to it.
    spool: Option<Sealer<File>>,
    unwritten: Vec<u8>,
    written_bytes: usize,
    _place: Permit<TenantId>,
    _memory: Charge,
}

impl Tuning {
    /// Begins an import, once the tenant has a place for one.
    pub async fn import<'a>(&'a self, caller: &'a Caller) -> Result<Import<'a>, Error> {
        let place = self
            .imports
            .wait(&caller.tenant, TENANT_IMPORTS, IMPORT_WAIT);
        let place = place.await.map_err(|_| Error::QueueFull {
            reason: "too many adapters are being imported".to_owned(),
            retry_after_s: 30,
        })?;
        let mut memory = self.budget.open(&caller.tenant, &caller.key.id);
        memory.reserve(MEMORY_BYTES)?;

        let folder = self.raft.texts().home().to_owned();
        let create = move || {
            let key = DataKey::generate();
            let spool = tempfile::tempfile_in(folder).and_then(|file| Sealer::new(&key, file));
            Ok((spool.map_err(disk_error)?, key))
        };
        let (spool, key) = self.on_thread(caller, create).await?;
        Ok(Import {
            tuning: self,
            caller,
            key,
            spool: Some(spool),
            unwritten: Vec::new(),
            written_bytes: 0,
            _place: place,
            _memory: memory,
        })
    }

    /// Warns if a trainer's name for the base model is neither the deployment's nor its model's. Names
    /// prove nothing, so this refuses nothing.
    pub fn base_warning(&self, served: &Served, trained_for: &str) -> Option<String> {
        let config = self.models.config();
        let model = &config.models.get(&served.revision)?.manifest.name;
        if names_model(trained_for, model) || names_model(trained_for, served.deployment.as_str()) {
            return None;
        }
        Some(format!(
            "the adapter was trained for `{trained_for:.200}` (its base_model_name_or_path), and runs on `{model}`; if these are different models, its answers will be poor"
        ))
    }

    async fn on_thread<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.budget.shares.handlers.run(&caller.tenant, work).await
    }
}

impl Import<'_> {
    /// Adds the next piece of the file.
    pub async fn write(&mut self, piece: &[u8]) -> Result<(), Error> {
        self.unwritten.extend_from_slice(piece);
        if self.unwritten.len() >= PART_BYTES {
            self.spool = Some(self.flush().await?);
        }
        Ok(())
    }

    /// Checks the uploaded adapter, and stores it.
    pub async fn finish(
        mut self,
        served: &Served,
        suffix: Option<&str>,
        settings: Option<Settings>,
    ) -> Result<Item, Error> {
        let Self { tuning, caller, .. } = self;
        let spool = self.flush().await?;
        let key = self.key.clone();
        let open = move || {
            let sealed = Location::Open(Arc::new(spool.finish().map_err(disk_error)?));
            let mut file = Converted::open(sealed, Some(&key))?;
            if let Some(settings) = &settings {
                file.scale(settings)?;
            }
            Ok(file)
        };
        let file = tuning.on_thread(caller, open).await?;
        self.check_storage(file.bytes())?;

        let mut item = tuning.items.describe(caller, Kind::Job, Vec::new());
        item.kind = adapter(item.id, suffix, served, None);
        let (mut file, base) = self.try_on_worker(served, item.id, file).await?;
        // From now on, it is refused by a model with another fingerprint.
        file.set_base(Some(base))?;

        let mut writer = Writer::begin(&tuning.items, item, &Log::default(), file.bytes()).await?;
        for index in 0..file.parts() {
            let part;
            (file, part) = self.read(file, index).await?;
            writer.write(&part).await?;
        }
        Ok(writer.item().clone())
    }

    async fn flush(&mut self) -> Result<Sealer<File>, Error> {
        let bytes = std::mem::take(&mut self.unwritten);
        self.written_bytes += bytes.len();
        self.check_storage(self.written_bytes)?;
        let _room = self.tuning.raft.reserve(None, bytes.len()).await?;

        let mut spool = self.spool.take().expect("a failed write ends the import");
        let write = move || {
            spool.write(&bytes).map_err(disk_error)?;
            Ok(spool)
        };
        self.tuning.on_thread(self.caller, write).await
    }

    /// Refuses early what the state would refuse before its last part. Until then, the other parts would
    /// fill the tenant's storage.
    fn check_storage(&self, bytes: usize) -> Result<(), Error> {
        let tenant = &self.caller.tenant;
        let config = self.tuning.models.config();
        let mib = config
            .tenants
            .get(tenant)
            .ok_or(Error::WrongKey)?
            .context_mib;
        let used = self
            .tuning
            .raft
            .state()
            .read(|state| state.context_bytes(tenant));
        if used + bytes.saturating_sub(PART_BYTES) as u64 >= u64::from(mib) << 20 {
            return Err(Error::StorageFull { mib });
        }
        Ok(())
    }

    /// Has a worker load the adapter. Returns the fingerprint of its model.
    async fn try_on_worker(
        &self,
        served: &Served,
        name: ItemId,
        mut file: Converted,
    ) -> Result<(Converted, Hash), Error> {
        let mut visit = Visit::new(&self.tuning.adapters, served, None);
        let total = file.bytes();
        let mut base = None;
        for index in 0..file.parts() {
            let part;
            (file, part) = self.read(file, index).await?;
            let offset = index * PART_BYTES;
            base = visit
                .put(name, Content::Adapter, offset, total, part)
                .await?;
        }
        Ok((file, base.ok_or_else(unexpected)?))
    }

    async fn read(&self, file: Converted, index: usize) -> Result<(Converted, Vec<u8>), Error> {
        let read = move || {
            let part = file.part(index)?;
            Ok((file, part))
        };
        self.tuning.on_thread(self.caller, read).await
    }
}

fn disk_error(error: io::Error) -> Error {
    Error::Failed {
        reason: format!("the controller cannot write the upload to its disk: {error}"),
    }
}
