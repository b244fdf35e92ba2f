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
use izar_common::seal::file::SealedFileWriter;
use izar_common::tune::TuningUploadKind;
use izar_formats::ModelFileLocation;
use izar_formats::adapter::convert::AdapterConverter;
pub use izar_formats::adapter::peft_config::PeftConfig;
use izar_formats::adapter::peft_config::refers_to_model;
use izar_inference::adapters::{TuningWorkerSession, unexpected_response};
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::items::ProjectItemWriter;
use izar_inference::memory::MemoryReservation;
use izar_inference::models::ResolvedModel;
use izar_inference::permits::Permit;
use izar_state::items::{ItemKind, MAX_ITEM_PART_BYTES, ProjectItem};

use super::{TuningJobProgress, TuningService, adapter_item_kind};

/// The most imports on a controller, and of one tenant. Each may take 1 GiB of the disk.
pub(super) const MAX_CONCURRENT_ADAPTER_IMPORTS: usize = 8;
const MAX_ADAPTER_IMPORTS_PER_TENANT: u32 = 2;

/// How long a further import waits for a permit.
const ADAPTER_IMPORT_PERMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Memory for the form, the file's header and the parts on their way.
const ADAPTER_IMPORT_MEMORY_BYTES: usize = 16 << 20;

const _: () = assert!(izar_common::tune::MAX_ADAPTER_PART_BYTES == MAX_ITEM_PART_BYTES);

const NO_EFFECT_WARNING: &str = "the adapter changes nothing, so it answers like its base model; its `lora_alpha` is 0, or it was saved before training";

/// What a trainer says about an adapter's base model.
#[derive(Clone, Copy)]
pub struct AdapterOrigin<'a> {
    /// The trainer's name for the model.
    pub trained_for: Option<&'a str>,
    /// Whether some of its layers were left out on purpose.
    pub selects_layers: bool,
}

/// An adapter while it is uploaded. Dropping it leaves nothing.
pub struct AdapterImport<'a> {
    tuning: &'a TuningService,
    caller: &'a ApiCaller,
    key: DataKey,
    /// `None` while a thread writes to it.
    spool: Option<SealedFileWriter<File>>,
    unwritten: Vec<u8>,
    written_bytes: usize,
    _permit: Permit<TenantId>,
    _memory: MemoryReservation,
}

impl TuningService {
    /// Begins an import, once the tenant has a permit for one.
    pub async fn begin_import<'a>(
        &'a self,
        caller: &'a ApiCaller,
    ) -> Result<AdapterImport<'a>, Error> {
        let permit = self.import_permits.acquire(
            &caller.tenant,
            MAX_ADAPTER_IMPORTS_PER_TENANT,
            ADAPTER_IMPORT_PERMIT_TIMEOUT,
        );
        let permit = permit.await.map_err(|_| Error::QueueFull {
            reason: "too many adapters are being imported".to_owned(),
            retry_after_s: 30,
        })?;
        let mut memory = self.budget.new_reservation(&caller.tenant, &caller.key.id);
        memory.grow_for_file(ADAPTER_IMPORT_MEMORY_BYTES)?;

        let folder = self.raft.text_store().dir().to_owned();
        let create = move || {
            let key = DataKey::generate();
            let spool =
                tempfile::tempfile_in(folder).and_then(|file| SealedFileWriter::new(&key, file));
            Ok((spool.map_err(disk_error)?, key))
        };
        let (spool, key) = self.offload(caller, create).await?;
        Ok(AdapterImport {
            tuning: self,
            caller,
            key,
            spool: Some(spool),
            unwritten: Vec::new(),
            written_bytes: 0,
            _permit: permit,
            _memory: memory,
        })
    }

    /// Warns if the names or the layers suggest another base model. They prove nothing, so this refuses nothing.
    async fn base_model_warnings(
        &self,
        base_model: &ResolvedModel,
        origin: AdapterOrigin<'_>,
        leading_layers: Option<usize>,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        let config = self.models.config();
        let Some(registered) = config.models.get(&base_model.revision) else {
            return warnings;
        };
        let model = &registered.manifest.name;
        if let Some(trained_for) = origin.trained_for
            && !refers_to_model(trained_for, model)
            && !refers_to_model(trained_for, base_model.deployment.as_str())
        {
            warnings.push(format!(
                "the adapter was trained for `{trained_for:.200}` (its base_model_name_or_path), and runs on `{model}`; if these are different models, its answers will be poor"
            ));
        }
        if let Some(adapted) = leading_layers.filter(|_| !origin.selects_layers)
            && let Some(layers) = self.adapters.base_layer_count(registered).await
            && adapted < layers
        {
            warnings.push(format!(
                "the adapter changes only the first {adapted} of the {layers} layers of `{model}`; if it was trained for a model with fewer layers, its answers will be poor"
            ));
        }
        warnings
    }

    async fn offload<T: Send + 'static>(
        &self,
        caller: &ApiCaller,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.budget
            .pools
            .large_body_handlers
            .run_blocking(&caller.tenant, work)
            .await
    }
}

impl AdapterImport<'_> {
    /// Adds the next piece of the file.
    pub async fn write(&mut self, piece: &[u8]) -> Result<(), Error> {
        self.unwritten.extend_from_slice(piece);
        if self.unwritten.len() >= MAX_ITEM_PART_BYTES {
            self.spool = Some(self.flush().await?);
        }
        Ok(())
    }

    /// Checks the uploaded adapter, and stores it. Also returns warnings about what may be a mistake.
    pub async fn finish(
        mut self,
        model: &ResolvedModel,
        suffix: Option<&str>,
        peft_config: Option<PeftConfig>,
        origin: AdapterOrigin<'_>,
    ) -> Result<(ProjectItem, Vec<String>), Error> {
        let Self { tuning, caller, .. } = self;
        let spool = self.flush().await?;
        let key = self.key.clone();
        let open = move || {
            let sealed = ModelFileLocation::Open(Arc::new(spool.finish().map_err(disk_error)?));
            let mut file = AdapterConverter::open(sealed, Some(&key))?;
            if let Some(peft_config) = &peft_config {
                file.apply_scaling(peft_config)?;
            }
            let has_effect = file.has_effect()?;
            Ok((file, has_effect))
        };
        let (file, has_effect) = tuning.offload(caller, open).await?;
        self.check_storage(file.bytes())?;

        let mut warnings = Vec::new();
        if !has_effect {
            warnings.push(NO_EFFECT_WARNING.to_owned());
        }
        // An export has its model's fingerprint, which the worker checks, whatever the model is called here.
        if file.base().is_none() {
            let leading_layers = file.leading_layer_count();
            warnings.extend(
                tuning
                    .base_model_warnings(model, origin, leading_layers)
                    .await,
            );
        }

        let mut item = tuning.items.new_item(caller, ItemKind::Job, Vec::new());
        item.kind = adapter_item_kind(item.id, suffix, model, None);
        let (mut file, base_fingerprint) = self.test_on_worker(model, item.id, file).await?;
        // From now on, a model with another fingerprint refuses the adapter.
        file.set_base(Some(base_fingerprint))?;

        let mut writer = ProjectItemWriter::begin(
            &tuning.items,
            item,
            &TuningJobProgress::default(),
            file.bytes(),
        )
        .await?;
        for index in 0..file.part_count() {
            let part;
            (file, part) = self.read_part(file, index).await?;
            writer.write(&part).await?;
        }
        Ok((writer.item().clone(), warnings))
    }

    async fn flush(&mut self) -> Result<SealedFileWriter<File>, Error> {
        let bytes = std::mem::take(&mut self.unwritten);
        self.written_bytes += bytes.len();
        self.check_storage(self.written_bytes)?;
        let _disk_reservation = self
            .tuning
            .raft
            .reserve_disk_space(None, bytes.len())
            .await?;

        let mut spool = self.spool.take().expect("a failed write ends the import");
        let write = move || {
            spool.write(&bytes).map_err(disk_error)?;
            Ok(spool)
        };
        self.tuning.offload(self.caller, write).await
    }

    /// Refuses early what the state would refuse before its last part. Until then, the other parts would
    /// fill the tenant's storage.
    fn check_storage(&self, bytes: usize) -> Result<(), Error> {
        let tenant = &self.caller.tenant;
        let config = self.tuning.models.config();
        let mib = config
            .tenants
            .get(tenant)
            .ok_or(Error::InvalidApiKey)?
            .context_mib;
        let used = self
            .tuning
            .raft
            .state()
            .read(|state| state.context_bytes(tenant));
        if used + bytes.saturating_sub(MAX_ITEM_PART_BYTES) as u64 >= u64::from(mib) << 20 {
            return Err(Error::StorageFull { mib });
        }
        Ok(())
    }

    /// Has a worker load the adapter. Returns the fingerprint of its model.
    async fn test_on_worker(
        &self,
        model: &ResolvedModel,
        name: ItemId,
        mut file: AdapterConverter,
    ) -> Result<(AdapterConverter, Hash), Error> {
        let mut session = TuningWorkerSession::new(&self.tuning.adapters, model, None);
        let total = file.bytes();
        let mut base_fingerprint = None;
        for index in 0..file.part_count() {
            let part;
            (file, part) = self.read_part(file, index).await?;
            let offset = index * MAX_ITEM_PART_BYTES;
            base_fingerprint = session
                .put_part(name, TuningUploadKind::Adapter, offset, total, part)
                .await?;
        }
        Ok((file, base_fingerprint.ok_or_else(unexpected_response)?))
    }

    async fn read_part(
        &self,
        file: AdapterConverter,
        index: usize,
    ) -> Result<(AdapterConverter, Vec<u8>), Error> {
        let read = move || {
            let part = file.read_part(index)?;
            Ok((file, part))
        };
        self.tuning.offload(self.caller, read).await
    }
}

fn disk_error(error: io::Error) -> Error {
    Error::Failed {
        reason: format!("the controller cannot write the upload to its disk: {error}"),
    }
}
