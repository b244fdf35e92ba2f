//! Tensor parallelism over processes. The worker is rank 0 of a split model: it starts the other ranks, and sends each
//! the batch of every step. `izar_models::group` divides the work.
//!
//! The agent sees one worker. If any process dies, all of them exit, and the agent and the controllers treat
//! that like the death of any worker.

mod adapters;
mod gpus;

use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Child;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use izar_common::draft::DraftModel;
use izar_common::manifest::ModelManifest;
use izar_common::seal::DataKey;
use izar_common::wire::WireMessage;
use izar_common::wire::agent::{ComputeDevice, EngineOptions};
use izar_kernels::Logits;
use izar_kernels::cpu::pool::ThreadPoolConfig;
use izar_kernels::startup::{self, ModelStartupEvent};
use izar_models::calibration::ImportanceMatrix;
use izar_models::ngram_tables::NgramTables;
use izar_models::tensor_parallel::TensorParallelGroup;
use izar_models::{CausalLm, Error, ForwardBatch, LoadedModel, ModelOptions, draft};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use crate::child::{self, receive, receive_bytes, send};
use crate::ngram_tables;

/// If the worker itself has failed, its children die first. It gets this long to report the real reason.
const RANK_DEATH_EXIT_DELAY: Duration = Duration::from_millis(100);

/// What all processes of a worker load.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ModelLoadSpec {
    pub manifest: ModelManifest,
    pub files: Vec<PathBuf>,
    pub key: Option<DataKey>,
    pub engine: EngineOptions,
    /// See [`ThreadPoolConfig`]. They are divided among the processes, whose threads share them if there are more CPUs
    /// than threads.
    pub cpus: Vec<u32>,
    /// Only the first process loads it.
    pub draft: Option<DraftModel>,
}

/// A message between rank 0 and another rank. Both ends are the same program, so this can change freely.
#[derive(Debug, Serialize, Deserialize)]
enum TensorParallelRankMessage {
    Load {
        rank: usize,
        load: Box<ModelLoadSpec>,
        /// The length of the importance matrix that follows, if there is one.
        importance_bytes: Option<usize>,
    },
    Warning(String),
    Loaded(Result<(), String>),
    Adapters(adapters::AdapterSyncMessage),
    Step(ForwardBatch, adapters::ChunkAdapterIds),
}

/// The model of rank 0, which leads the other processes. It cannot abort a step, because they would wait for it.
struct TensorParallelProcessLeader {
    shard: Box<dyn CausalLm>,
    sockets: Arc<[UnixStream]>,
    adapters: adapters::AdaptersSentToRanks,
}

impl WireMessage for TensorParallelRankMessage {
    const MESSAGE_TYPE: u16 = 34;
    const MAX_PAYLOAD_BYTES: usize = 256 << 20;
}

/// The processes that rank 0 has started for the other ranks.
struct SpawnedRanks {
    /// The group as rank 0 sees it.
    group: TensorParallelGroup,
    /// One for each child, in the order of the ranks.
    sockets: Vec<UnixStream>,
    children: Vec<Child>,
}

impl ModelLoadSpec {
    /// The threads of one process.
    pub fn thread_config(&self, rank: usize) -> ThreadPoolConfig {
        let total_threads = match self.engine.threads {
            0 => izar_kernels::cpu::cores::count(),
            threads => threads as usize,
        };
        let processes = self.process_count();
        let count = (total_threads / processes).max(1);
        let cpus_per_process = self.cpus.len() / processes;
        ThreadPoolConfig {
            count,
            shares_cpus: self.engine.device != ComputeDevice::Cpu || cpus_per_process > count,
            cpus: self.cpus[rank * cpus_per_process..][..cpus_per_process].to_vec(),
        }
    }

    /// The deployment's options, if the model's engine can honour them.
    pub fn model_options(&self) -> Result<ModelOptions, Error> {
        let capabilities = self.manifest.engine().capabilities();
        let models = capabilities.model_label;
        if self.rank_count() > 1 && !capabilities.splits {
            return Err(Error::Split(format!("{models} cannot be split; use 1")));
        }
        let draft = self.draft.as_ref().map(draft::read_footprint).transpose()?;
        Ok(ModelOptions {
            draft_model: draft.map(Arc::new),
            ..ModelOptions::from_engine_options(&self.engine)?
        })
    }

    /// Opens the model's files.
    pub fn open_weights(&self) -> Result<izar_formats::model::weights::WeightSource, Error> {
        Ok(izar_formats::model::weights::WeightSource::from_manifest(
            &self.manifest,
            &self.files,
            self.key.as_ref(),
        )?)
    }

    /// Loads the model, and starts the other processes if it is split. All ranks round with `importance`.
    pub fn load_model(
        &self,
        importance: Option<Arc<ImportanceMatrix>>,
    ) -> Result<LoadedModel, Error> {
        // Only this process holds the tables. Its GPUs share them.
        let tables = Arc::new(NgramTables::new(self.engine.gpus().len().max(1)));
        let loaded = self.load_ranks(importance, tables.clone())?;
        let host_weight_bytes = if self.engine.device == ComputeDevice::Cpu {
            loaded.model.weight_bytes() * self.rank_count()
        } else {
            0
        };
        ngram_tables::load(&tables, host_weight_bytes as u64)?;
        Ok(loaded)
    }

    fn load_ranks(
        &self,
        importance: Option<Arc<ImportanceMatrix>>,
        tables: Arc<NgramTables>,
    ) -> Result<LoadedModel, Error> {
        if self.rank_count() == 1 {
            return self.load_shard(TensorParallelGroup::default(), importance, Some(tables));
        }
        if self.engine.gpus().len() > 1 {
            return gpus::load_shards(self, importance, tables);
        }
        let failed = |error| Error::Split(format!("{error:#}"));
        let SpawnedRanks {
            group,
            sockets,
            children,
        } = self.spawn_ranks(importance.as_deref()).map_err(failed)?;
        let loaded = self.load_shard(group, importance, Some(tables))?;
        for socket in &sockets {
            wait_until_loaded(socket).map_err(failed)?;
        }
        let sockets = Arc::from(sockets);
        for child in children {
            exit_on_child_death(child, Arc::downgrade(&sockets));
        }
        Ok(LoadedModel {
            model: Box::new(TensorParallelProcessLeader {
                shard: loaded.model,
                adapters: adapters::AdaptersSentToRanks::default(),
                sockets,
            }),
            ..loaded
        })
    }

    fn spawn_ranks(&self, importance: Option<&ImportanceMatrix>) -> anyhow::Result<SpawnedRanks> {
        let memory = File::from(
            memfd_create("izar-split", MFdFlags::MFD_CLOEXEC).context("create shared memory")?,
        );
        let importance = importance.map(ImportanceMatrix::to_bytes);
        let mut sockets = Vec::new();
        let mut children = Vec::new();
        for rank in 1..self.rank_count() {
            let (process, mut socket) = child::spawn("shard", memory.try_clone()?.into())?;
            children.push(process);
            send(
                &socket,
                &TensorParallelRankMessage::Load {
                    rank,
                    load: self.clone().into(),
                    importance_bytes: importance.as_ref().map(Vec::len),
                },
            )?;
            socket.write_all(importance.as_deref().unwrap_or_default())?;
            sockets.push(socket);
        }
        let group_sockets = sockets
            .iter()
            .map(UnixStream::try_clone)
            .collect::<Result<_, _>>()?;
        Ok(SpawnedRanks {
            group: TensorParallelGroup::new(0, self.rank_count(), memory, group_sockets),
            sockets,
            children,
        })
    }

    fn load_shard(
        &self,
        tp_group: TensorParallelGroup,
        importance: Option<Arc<ImportanceMatrix>>,
        ngram_tables: Option<Arc<NgramTables>>,
    ) -> Result<LoadedModel, Error> {
        izar_models::load(
            &self.manifest,
            &self.files,
            self.key.as_ref(),
            &ModelOptions {
                tp_group,
                importance,
                ngram_tables,
                ..self.model_options()?
            },
        )
    }

    /// The number of processes or GPUs.
    pub fn rank_count(&self) -> usize {
        self.engine.split.max(1) as usize
    }

    /// The number of processes. The GPUs of a split model are all in one.
    pub fn process_count(&self) -> usize {
        if self.engine.gpus().is_empty() {
            self.rank_count()
        } else {
            1
        }
    }
}

impl TensorParallelProcessLeader {
    fn send_adapters(&mut self, batch: &ForwardBatch) -> adapters::ChunkAdapterIds {
        let send_change = |rank: usize, change| {
            // The next all-reduce reports a process that is gone.
            let _ = send(
                &self.sockets[rank - 1],
                &TensorParallelRankMessage::Adapters(change),
            );
        };
        self.adapters
            .sync_for_batch(batch, self.sockets.len() + 1, send_change)
    }
}

impl CausalLm for TensorParallelProcessLeader {
    fn forward(&mut self, batch: &ForwardBatch) -> Logits {
        let step = TensorParallelRankMessage::Step(batch.clone(), self.send_adapters(batch));
        for socket in &*self.sockets {
            // The first all-reduce reports a process that is gone.
            let _ = send(socket, &step);
        }
        self.shard.forward(batch)
    }

    fn release_adapters(&mut self) {
        self.send_adapters(&ForwardBatch::default());
    }

    fn weight_bytes(&self) -> usize {
        self.shard.weight_bytes()
    }
}

/// Runs a rank other than 0: computes its shard of the model until the worker ends. Standard output is the shared
/// memory.
pub fn run(socket: UnixStream) -> anyhow::Result<()> {
    // Loading takes minutes, in which nothing reads the socket.
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    let TensorParallelRankMessage::Load {
        rank,
        load: spec,
        importance_bytes,
    } = receive(&socket)?
    else {
        anyhow::bail!("the first message is not a load");
    };
    let memory = std::io::stdout().as_fd().try_clone_to_owned()?;
    child::start_threads(spec.thread_config(rank))?;
    let importance = match importance_bytes {
        Some(length) => {
            let bytes = receive_bytes(&socket, length)?;
            Some(Arc::new(ImportanceMatrix::from_bytes(&bytes)?))
        }
        None => None,
    };

    let leader = socket.try_clone()?;
    startup::set_listener(move |event| {
        if let ModelStartupEvent::Warning(reason) = event {
            // If the worker has ended, so does this process.
            let _ = send(&leader, &TensorParallelRankMessage::Warning(reason));
        }
    });
    let group = TensorParallelGroup::new(
        rank,
        spec.rank_count(),
        memory.into(),
        vec![socket.try_clone()?],
    );
    let loaded = spec
        .load_shard(group, importance, None)
        .map_err(anyhow::Error::new);
    send(
        &socket,
        &TensorParallelRankMessage::Loaded(
            loaded
                .as_ref()
                .map(drop)
                .map_err(|error| format!("{error:#}")),
        ),
    )?;
    let mut model = loaded?.model;
    let mut adapters = adapters::ReceivedAdapterTable::default();
    loop {
        match receive(&socket) {
            Ok(TensorParallelRankMessage::Adapters(change)) => adapters.apply(rank, change),
            Ok(TensorParallelRankMessage::Step(mut batch, adapter_ids)) => {
                adapters.attach(&mut batch, adapter_ids);
                model.forward(&batch);
            }
            _ => return Ok(()),
        }
    }
}

/// Waits until a child has loaded its shard, and passes its warnings on.
fn wait_until_loaded(socket: &UnixStream) -> anyhow::Result<()> {
    loop {
        match receive(socket).context("a process died while loading")? {
            TensorParallelRankMessage::Warning(reason) => {
                startup::report(ModelStartupEvent::Warning(reason))
            }
            TensorParallelRankMessage::Loaded(Err(reason)) => anyhow::bail!(reason),
            _ => return Ok(()),
        }
    }
}

/// Ends the worker when a child dies, so that an idle group is restarted too. Once the model has dropped
/// its `sockets`, children are meant to end.
fn exit_on_child_death(mut child: Child, sockets: Weak<[UnixStream]>) {
    std::thread::spawn(move || {
        if let Ok(status) = child.wait()
            && !status.success()
            && sockets.strong_count() > 0
        {
            std::thread::sleep(RANK_DEATH_EXIT_DELAY);
            log::warn!(status:%; "a process of the split model died");
            log::logger().flush();
            std::process::exit(1);
        }
    });
}
