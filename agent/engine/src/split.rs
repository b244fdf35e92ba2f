//! The processes of a split model. The worker starts them, and sends each the batch of every step;
//! `izar_models::group` divides the work.
//!
//! The agent sees one worker. If any process dies, all of them exit, and the agent and the controllers treat
//! that like the death of any worker.

mod adapters;
mod cards;

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use izar_common::draft::DraftModel;
use izar_common::manifest::Manifest;
use izar_common::seal::DataKey;
use izar_common::wire::agent::{Device, EngineOptions};
use izar_common::wire::{self, Wire};
use izar_kernels::Logits;
use izar_kernels::cpu::pool::{self, Threads};
use izar_kernels::startup::{self, Event};
use izar_models::group::Group;
use izar_models::{Batch, CausalLm, Error, Loaded, Options, draft};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

/// If the worker itself has failed, its children die first. It gets this long to report the real reason.
const LAST_WORDS: Duration = Duration::from_millis(100);

/// What all processes of a worker load.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Load {
    pub manifest: Manifest,
    pub files: Vec<PathBuf>,
    pub key: Option<DataKey>,
    pub engine: EngineOptions,
    /// See [`Threads`]. They are divided among the processes, whose threads share them if there are more CPUs
    /// than threads.
    pub cpus: Vec<u32>,
    /// Only the first process loads it.
    pub draft: Option<DraftModel>,
}

/// Both ends are the same program, so this can change freely.
#[derive(Debug, Serialize, Deserialize)]
enum Message {
    Load { rank: usize, load: Box<Load> },
    Warning(String),
    Loaded(Result<(), String>),
    Adapters(adapters::Change),
    Step(Batch, adapters::Numbers),
}

/// The model of rank 0. It cannot abort a step, because the others would wait for it.
struct Leader {
    part: Box<dyn CausalLm>,
    sockets: Arc<[UnixStream]>,
    adapters: adapters::Sent,
}

impl Wire for Message {
    const TYPE: u16 = 34;
    const LIMIT: usize = 256 << 20;
}

impl Load {
    /// The threads of one process.
    pub fn threads(&self, rank: usize) -> Threads {
        let all = match self.engine.threads {
            0 => izar_kernels::cpu::cores::count(),
            threads => threads as usize,
        };
        // The cards of a split model are all in one process.
        let processes = if self.engine.cards().is_empty() {
            self.size()
        } else {
            1
        };
        let count = (all / processes).max(1);
        let each = self.cpus.len() / processes;
        Threads {
            count,
            shares_cpus: self.engine.device != Device::Cpu || each > count,
            cpus: self.cpus[rank * each..][..each].to_vec(),
        }
    }

    /// The deployment's options, if the model's engine can honour them.
    pub fn options(&self) -> Result<Options, Error> {
        let capabilities = self.manifest.engine().capabilities();
        let models = capabilities.models;
        if self.size() > 1 && !capabilities.splits {
            return Err(Error::Split(format!("{models} cannot be split; use 1")));
        }
        let draft = self.draft.as_ref().map(draft::footprint).transpose()?;
        Ok(Options {
            draft_model: draft.map(Arc::new),
            ..Options::of(&self.engine)?
        })
    }

    /// Opens the model's files.
    pub fn source(&self) -> Result<izar_formats::model::weights::Source, Error> {
        Ok(izar_formats::model::weights::Source::of(
            &self.manifest,
            &self.files,
            self.key.as_ref(),
        )?)
    }

    /// Loads the model, and starts the other processes if it is split.
    pub fn model(&self) -> Result<Loaded, Error> {
        if self.size() == 1 {
            return self.part(Group::default());
        }
        if self.engine.cards().len() > 1 {
            return cards::load(self);
        }
        let failed = |error| Error::Split(format!("{error:#}"));
        let (group, sockets, children) = self.spawn().map_err(failed)?;
        let loaded = self.part(group)?;
        for socket in &sockets {
            until_loaded(socket).map_err(failed)?;
        }
        let sockets = Arc::from(sockets);
        for child in children {
            exit_with(child, Arc::downgrade(&sockets));
        }
        Ok(Loaded {
            model: Box::new(Leader {
                part: loaded.model,
                adapters: adapters::Sent::default(),
                sockets,
            }),
            ..loaded
        })
    }

    fn spawn(&self) -> anyhow::Result<(Group, Vec<UnixStream>, Vec<Child>)> {
        let memory = File::from(
            memfd_create("izar-split", MFdFlags::MFD_CLOEXEC).context("create shared memory")?,
        );
        let (mut sockets, mut children) = (Vec::new(), Vec::new());
        for rank in 1..self.size() {
            let (ours, theirs) = UnixStream::pair()?;
            // This path is the running program even after an upgrade has replaced its file.
            let child = Command::new("/proc/self/exe")
                .arg0("izar-agent")
                .arg("shard")
                .stdin(OwnedFd::from(theirs))
                .stdout(memory.try_clone()?)
                .spawn();
            children.push(child.context("start a process")?);
            send(
                &ours,
                &Message::Load {
                    rank,
                    load: self.clone().into(),
                },
            )?;
            sockets.push(ours);
        }
        let shared = sockets
            .iter()
            .map(UnixStream::try_clone)
            .collect::<Result<_, _>>()?;
        Ok((
            Group::new(0, self.size(), memory, shared),
            sockets,
            children,
        ))
    }

    fn part(&self, group: Group) -> Result<Loaded, Error> {
        izar_models::load(
            &self.manifest,
            &self.files,
            self.key.as_ref(),
            &Options {
                group,
                ..self.options()?
            },
        )
    }

    /// The number of its processes or cards.
    pub fn size(&self) -> usize {
        self.engine.split.max(1) as usize
    }
}

impl Leader {
    fn send_adapters(&mut self, batch: &Batch) -> adapters::Numbers {
        let tell = |rank: usize, change| {
            // The next all-reduce reports a process that is gone.
            let _ = send(&self.sockets[rank - 1], &Message::Adapters(change));
        };
        self.adapters.prepare(batch, self.sockets.len() + 1, tell)
    }
}

impl CausalLm for Leader {
    fn forward(&mut self, batch: &Batch) -> Logits {
        let step = Message::Step(batch.clone(), self.send_adapters(batch));
        for socket in &*self.sockets {
            // The first all-reduce reports a process that is gone.
            let _ = send(socket, &step);
        }
        self.part.forward(batch)
    }

    fn release_adapters(&mut self) {
        self.send_adapters(&Batch::default());
    }

    fn weight_bytes(&self) -> usize {
        self.part.weight_bytes()
    }
}

/// Computes one part of a model until its worker ends. Standard output is the shared memory.
pub fn run(socket: UnixStream) -> anyhow::Result<()> {
    // Loading takes minutes, in which nothing reads the socket.
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    let Message::Load { rank, load } = receive(&socket)? else {
        anyhow::bail!("the first message is not a load");
    };
    let memory = std::io::stdout().as_fd().try_clone_to_owned()?;
    let threads = load.threads(rank);
    pool::start(&threads);
    threads.bind(0);
    let pool = rayon::ThreadPoolBuilder::new()
        .num_threads(threads.count)
        .use_current_thread();
    pool.start_handler(move |index| threads.bind(index))
        .build_global()?;

    let leader = socket.try_clone()?;
    startup::listen(move |event| {
        if let Event::Warning(reason) = event {
            // If the worker has ended, so does this process.
            let _ = send(&leader, &Message::Warning(reason));
        }
    });
    let group = Group::new(rank, load.size(), memory.into(), vec![socket.try_clone()?]);
    let loaded = load.part(group).map_err(anyhow::Error::new);
    send(
        &socket,
        &Message::Loaded(
            loaded
                .as_ref()
                .map(drop)
                .map_err(|error| format!("{error:#}")),
        ),
    )?;
    let mut model = loaded?.model;
    let mut adapters = adapters::Received::default();
    loop {
        match receive(&socket) {
            Ok(Message::Adapters(change)) => adapters.apply(rank, change),
            Ok(Message::Step(mut batch, numbers)) => {
                adapters.attach(&mut batch, numbers);
                model.forward(&batch);
            }
            _ => return Ok(()),
        }
    }
}

/// Waits until a child has loaded its part, and passes its warnings on.
fn until_loaded(socket: &UnixStream) -> anyhow::Result<()> {
    loop {
        match receive(socket).context("a process died while loading")? {
            Message::Warning(reason) => startup::report(Event::Warning(reason)),
            Message::Loaded(Err(reason)) => anyhow::bail!(reason),
            _ => return Ok(()),
        }
    }
}

/// Ends the worker when a child dies, so that an idle group is restarted too. Once the model has dropped
/// its `sockets`, children are meant to end.
fn exit_with(mut child: Child, sockets: Weak<[UnixStream]>) {
    std::thread::spawn(move || {
        if let Ok(status) = child.wait()
            && !status.success()
            && sockets.strong_count() > 0
        {
            std::thread::sleep(LAST_WORDS);
            log::warn!(status:%; "a process of the split model died");
            log::logger().flush();
            std::process::exit(1);
        }
    });
}

/// Frames are length-prefixed, so that a reader never consumes all-reduce bytes on the same socket.
fn send(mut socket: &UnixStream, message: &Message) -> std::io::Result<()> {
    let frame = wire::to_bytes(message);
    socket.write_all(&[&frame.len().to_ne_bytes(), &frame[..]].concat())
}

fn receive(mut socket: &UnixStream) -> anyhow::Result<Message> {
    let mut length = [0; size_of::<usize>()];
    socket.read_exact(&mut length)?;
    let mut frame = vec![0; usize::from_ne_bytes(length).min(Message::LIMIT)];
    socket.read_exact(&mut frame)?;
    Ok(wire::decode(&frame)?.0)
}
