//! Tests the choice of GPUs, precision and split, for a model with 61 GiB of weights in bf16.

use std::sync::Arc;

use izar_common::health::AgentReport;
use izar_common::health::gpu::{GpuState, GpuStatus};
use izar_common::manifest::{ManifestFileEntry, ModelFormat};
use izar_common::wire::Extensible;
use izar_common::wire::agent::{
    CudaDeviceDescription, CudaInventory, KernelBackend, ModelDiskUsage, WeightQuantization,
};
use izar_common::wire::external::{self, ExternalEngineOffer, ExternalEngineSpec};
use izar_sizing::ModelFootprint;

use super::*;
use crate::sizing::{self, AutoSizingFlags};

const GIB: u64 = 1 << 30;
const MODEL: &str = r#"{"model_type": "qwen2", "hidden_size": 5120, "intermediate_size": 27648, "num_hidden_layers": 64,
    "num_attention_heads": 40, "num_key_value_heads": 8, "vocab_size": 152064, "max_position_embeddings": 131072}"#;

/// The deployment `m` with `--device cuda`, and agents a1, a2, …
struct Cluster {
    config: ReplicatedConfig,
    fleet: FleetView,
}

impl Cluster {
    /// `servers` has the GiB of each agent's GPUs.
    fn new(replicas: u32, servers: &[&[u64]]) -> Self {
        let mut config = config(&format!("m {replicas}"), "");
        let mut fleet = FleetView::new(0);
        let model = config.models.values_mut().next().unwrap();
        model.manifest.kind = ModelFormat::Safetensors;
        let footprint = ModelFootprint::from_json("config.json", MODEL.as_bytes()).unwrap();
        fleet
            .footprints
            .insert(model.revision, Ok(Arc::new(footprint)));
        for (number, sizes) in (1..).zip(servers) {
            let mut report = empty_report();
            report.gpus = sizes.len() as u32;
            let view = |index| GpuStatus {
                index,
                cuda: Some(index as u16),
                ..gpu("gpu-1", GpuState::Healthy)
            };
            report.health.gpus = (0..report.gpus).map(view).collect();
            let gpu = |gib: &u64| {
                Ok(CudaDeviceDescription {
                    name: format!("A100-{gib}GB"),
                    memory_bytes: gib * GIB,
                })
            };
            let gpus = CudaInventory {
                has_driver: true,
                cards: sizes.iter().map(gpu).collect(),
                split_problem: None,
            };
            let agent = AgentView {
                connected: true,
                report: Some(report.into()),
                cards: Some(gpus),
                ..AgentView::default()
            };
            fleet
                .agents
                .insert(format!("a{number}").parse().unwrap(), agent);
        }
        let mut cluster = Self { config, fleet };
        cluster.engine().device = ComputeDevice::AnyCuda;
        cluster.engine().quant = WeightQuantization::Native;
        cluster
    }

    fn engine(&mut self) -> &mut EngineOptions {
        &mut self.config.deployments.get_mut("m").unwrap().engine
    }

    fn a1(&mut self) -> &mut AgentView {
        self.fleet.agents.get_mut("a1").unwrap()
    }

    fn report(&mut self) -> &mut AgentReport {
        self.a1()
            .report
            .as_mut()
            .map(std::sync::Arc::make_mut)
            .unwrap()
    }

    /// Plans once, and lets the agents start the new workers. Returns whether the plan has changed.
    fn step(&mut self, now_ms: u64) -> bool {
        let Some(next) = next_plan(
            &self.config,
            &self.fleet,
            PlannerTimestamps { now_ms, ..TIMES },
        ) else {
            return false;
        };
        for (agent, view) in &mut self.fleet.agents {
            let own = next
                .workers
                .iter()
                .filter(|(_, place)| place.agent == *agent);
            let ready = |(id, _)| {
                fleet(&format!("a {id} ready 0 0 0"), NOW).agents["a"].workers()[0].clone()
            };
            view.report
                .as_mut()
                .map(std::sync::Arc::make_mut)
                .unwrap()
                .workers = own.map(ready).collect();
        }
        self.config.plan = next;
        true
    }

    /// Plans until nothing changes, and returns each worker's agent and first GPU.
    fn settle(&mut self) -> String {
        assert!(
            (0..50).any(|round| !self.step(NOW + round * MIN_WORKER_RETIRING_TIME_MS)),
            "the plan never settles"
        );
        let places = self.config.plan.workers.values();
        let mut places: Vec<_> = places
            .map(|place| format!("{}:{}", place.agent, place.engine.gpus().start))
            .collect();
        places.sort();
        places.join(" ")
    }

    fn blocked(&self) -> String {
        blocked_reason(&self.config, &self.fleet, &self.config.deployments["m"]).unwrap_or_default()
    }

    /// The precision, the split and the stated cache in GiB that a new deployment would get.
    fn choice(&self) -> Option<(WeightQuantization, u32, u64)> {
        let deployment = &self.config.deployments["m"];
        let footprint = self.fleet.footprint(&deployment.revision).unwrap();
        let auto = AutoSizingFlags {
            quant: true,
            split: true,
            cache: true,
        };
        let choice = sizing::choose_options(footprint, &deployment.engine, auto, |engine| {
            let wanted = Deployment {
                engine: engine.clone(),
                ..deployment.clone()
            };
            memory_per_replica(
                &self.config,
                &self.fleet,
                &wanted,
                WorkersCountedForMemoryFit::OtherDeployments,
            )
        })?;
        Some((
            choice.engine.quant,
            choice.engine.split,
            choice.engine.cache_bytes / GIB,
        ))
    }
}

#[test]
fn replicas_spread_over_servers_and_then_over_gpus_that_are_large_enough() {
    let mut cluster = Cluster::new(4, &[&[40, 80, 80, 80], &[], &[80, 80]]);
    assert_eq!(cluster.settle(), "a1:1 a1:2 a3:0 a3:1");

    let mut cluster = Cluster::new(3, &[&[80], &[], &[40]]);
    let why = cluster.blocked();
    for part in [
        "2 without a place",
        "a1: has no GPU left (1 in use",
        "a2: has no GPU;",
        "a3: has 39424 MiB free",
    ] {
        assert!(why.contains(part), "{why}");
    }
    assert_eq!(cluster.settle(), "a1:0");
}

#[test]
fn healthy_gpus_come_first_and_then_those_that_other_programs_leave_free() {
    for (replicas, expected) in [(1, "a1:4"), (2, "a1:3 a1:4"), (5, "a1:1 a1:3 a1:4")] {
        let mut cluster = Cluster::new(replicas, &[&[80; 5]]);
        let gpus = &mut cluster.report().health.gpus;
        gpus[0].state = GpuState::Cordoned;
        gpus[1].state = GpuState::Degraded;
        gpus[2].memory_used_bytes = Some(30 * GIB);
        gpus[3].memory_used_bytes = Some(5 * GIB);
        assert_eq!(cluster.settle(), expected);
    }
}

#[test]
fn a_split_gets_gpus_of_one_type_and_prefers_nvlink() {
    let mut cluster = Cluster::new(1, &[&[80; 4]]);
    cluster.engine().split = 2;
    cluster.report().health.gpus[2].nvlink = vec![3];
    cluster.report().health.gpus[3].nvlink = vec![2];
    assert_eq!(cluster.settle(), "a1:2");

    let mut cluster = Cluster::new(2, &[&[40, 80, 80, 40]]);
    cluster.engine().split = 2;
    assert_eq!(cluster.settle(), "a1:1");
    assert!(
        cluster
            .blocked()
            .contains("lacks 2 free and healthy GPUs in a row")
    );
}

#[test]
fn a_gpu_is_shared_only_by_workers_whose_caches_have_a_stated_size_and_fit() {
    for device in [ComputeDevice::Cuda(0), ComputeDevice::AnyCuda] {
        let mut cluster = Cluster::new(4, &[&[80]]);
        cluster.engine().device = device;
        cluster.engine().quant = WeightQuantization::Int4;
        assert_eq!(cluster.settle(), "a1:0");
        cluster.engine().cache_bytes = 10 * GIB;
        assert_eq!(cluster.settle(), "a1:0 a1:0");
    }
}

#[test]
fn no_worker_goes_where_cuda_does_not_work() {
    for device in [ComputeDevice::Cuda(0), ComputeDevice::AnyCuda] {
        let mut cluster = Cluster::new(1, &[&[80, 80]]);
        cluster.engine().device = device;
        cluster.engine().split = 2;
        cluster.a1().cards.as_mut().unwrap().split_problem = Some("no NCCL".into());
        assert!(cluster.blocked().contains("no NCCL"));
        cluster.a1().cards = Some(CudaInventory::unusable("the driver is too old".into()));
        assert!(
            cluster
                .blocked()
                .contains("a1: cannot use its GPUs (the driver is too old)")
        );
        assert_eq!(cluster.settle(), "");

        cluster.a1().cards = None;
        assert_eq!(
            [cluster.settle(), cluster.blocked()],
            ["", ""],
            "its answer is awaited"
        );
    }
}

#[test]
fn a_failing_worker_tries_the_gpus_of_its_only_server_in_turn() {
    let mut cluster = Cluster::new(1, &[&[80; 3]]);
    assert_eq!(cluster.settle(), "a1:0");
    let agent = "a1".parse().unwrap();
    for next in ["a1:1", "a1:2", "a1:0"] {
        for restarts in 0..4 {
            let mut report = cluster.report().clone();
            report.workers[0].state = WorkerState::Backoff;
            report.workers[0].restarts = restarts;
            cluster
                .fleet
                .handle_report(&agent, report, 5_000 * u64::from(restarts));
        }
        assert_eq!(cluster.settle(), next);
    }
}

#[test]
fn a_failing_worker_leaves_a_server_without_gpus() {
    let mut cluster = Cluster::new(1, &[&[80], &[80]]);
    cluster.engine().device = ComputeDevice::Cuda(0);
    assert_eq!(cluster.settle(), "a1:0");
    cluster.a1().cards = Some(CudaInventory::unusable("no driver".into()));
    assert_eq!(
        cluster.settle(),
        "a1:0",
        "a worker that serves is left alone"
    );
    cluster.report().workers[0].state = WorkerState::Backoff;
    assert_eq!(cluster.settle(), "a2:0");
}

#[test]
fn full_gpus_are_renewed_one_at_a_time_and_can_be_joined() {
    let mut cluster = Cluster::new(4, &[&[80; 4]]);
    cluster.settle();
    for gpu in &mut cluster.report().health.gpus {
        gpu.memory_used_bytes = Some(79 * GIB);
    }
    cluster.engine().max_batch = 8;
    for round in 0..20 {
        assert_eq!(cluster.blocked(), "");
        cluster.step(NOW + round * MIN_WORKER_RETIRING_TIME_MS);
        assert!(ready_replica_counts(&cluster.config, &cluster.fleet)[0].1 >= 3);
    }
    assert!(
        cluster
            .config
            .plan
            .workers
            .values()
            .all(|place| place.engine.max_batch == 8)
    );

    for gpu in &mut cluster.report().health.gpus {
        gpu.memory_used_bytes = None;
    }
    cluster.engine().split = 2;
    assert_eq!(cluster.settle(), "a1:0 a1:2");
}

#[test]
fn only_the_first_worker_waits_for_the_models_sizes() {
    let mut cluster = Cluster::new(1, &[&[80, 80]]);
    let footprints = std::mem::take(&mut cluster.fleet.footprints);
    assert_eq!([cluster.settle(), cluster.blocked()], ["", ""]);
    cluster.fleet.footprints = footprints;
    assert_eq!(cluster.settle(), "a1:0");

    cluster.fleet.footprints.clear();
    cluster.report().workers[0].state = WorkerState::Fenced;
    assert_eq!(cluster.settle(), "a1:1");
}

#[test]
fn weights_are_rounded_only_if_more_gpus_do_not_help() {
    let choice = |gpus: &[u64]| Cluster::new(1, &[gpus]).choice();
    assert_eq!(choice(&[80; 8]), Some((WeightQuantization::Native, 1, 0)));
    assert_eq!(choice(&[40; 8]), Some((WeightQuantization::Native, 2, 0)));
    assert_eq!(choice(&[32; 8]), Some((WeightQuantization::Native, 4, 0)));
    assert_eq!(choice(&[32; 3]), Some((WeightQuantization::Native, 3, 0)));
    assert_eq!(choice(&[48]), Some((WeightQuantization::Int8, 1, 0)));
    assert_eq!(choice(&[32]), Some((WeightQuantization::Int4, 1, 0)));
    assert_eq!(choice(&[16]), None);
}

#[test]
fn an_uneven_split_is_chosen_only_if_no_even_one_fits_the_healthy_gpus() {
    let mut cluster = Cluster::new(1, &[&[32; 4]]);
    assert_eq!(cluster.choice(), Some((WeightQuantization::Native, 4, 0)));
    cluster.report().health.gpus[0].state = GpuState::Cordoned;
    assert_eq!(cluster.choice(), Some((WeightQuantization::Native, 3, 0)));
}

#[test]
fn a_split_is_even_if_all_ranks_get_equally_many_heads_and_experts() {
    let even_splits = |heads: u32, kv_heads: u32, experts: u32| {
        let config = format!(
            r#"{{"model_type": "qwen3_moe", "hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 2,
            "num_attention_heads": {heads}, "num_key_value_heads": {kv_heads}, "head_dim": 64, "vocab_size": 512,
            "num_experts": {experts}, "num_experts_per_tok": 2, "moe_intermediate_size": 64,
            "max_position_embeddings": 4096}}"#
        );
        let footprint = ModelFootprint::from_json("config.json", config.as_bytes()).unwrap();
        Vec::from_iter((1..=16).filter(|&split| footprint.is_even_split(split)))
    };
    assert_eq!(even_splits(40, 8, 240), [1, 2, 4, 8]);
    assert_eq!(even_splits(28, 4, 112), [1, 2, 4]);
    assert_eq!(even_splits(12, 2, 48), [1, 2, 4, 6, 12]);
    assert_eq!(even_splits(32, 4, 60), [1, 2, 4]);
}

#[test]
fn a_mixture_keeps_8_bits_outside_of_routed_experts() {
    let mixture = r#"{"model_type": "qwen3_moe", "hidden_size": 2048, "intermediate_size": 6144, "num_hidden_layers": 48,
        "num_attention_heads": 32, "num_key_value_heads": 4, "head_dim": 128, "vocab_size": 151936, "num_experts": 128,
        "num_experts_per_tok": 8, "moe_intermediate_size": 768, "max_position_embeddings": 40960}"#;
    let smallest = |config: &str| {
        let footprint = ModelFootprint::from_json("config.json", config.as_bytes()).unwrap();
        sizing::candidate_precisions(&footprint, &EngineOptions::default())
    };
    assert_eq!(
        smallest(mixture),
        [WeightQuantization::Int8, WeightQuantization::Int4Experts]
    );
    assert_eq!(
        smallest(MODEL),
        [WeightQuantization::Int8, WeightQuantization::Int4]
    );
}

#[test]
fn a_cpu_gets_int8_and_a_full_context_as_far_as_its_memory_allows() {
    let choice = |replicas, gib| {
        let mut cluster = Cluster::new(replicas, &[&[]]);
        cluster.engine().device = ComputeDevice::Cpu;
        cluster.report().memory_bytes = gib * GIB;
        cluster.choice()
    };
    assert_eq!(choice(1, 128), Some((WeightQuantization::Int8, 1, 32)));
    assert_eq!(choice(2, 128), Some((WeightQuantization::Int8, 1, 12)));
    assert_eq!(choice(1, 32), Some((WeightQuantization::Int4, 1, 4)));
    assert_eq!(choice(1, 16), None);
}

#[test]
fn a_cpu_s_cache_grows_for_the_batch_within_a_quarter_of_the_free_memory() {
    let footprint = ModelFootprint::from_json("config.json", MODEL.as_bytes()).unwrap();
    // The weights take 32.4 GiB, and a context 2.
    let cache_gib = |max_batch, kernels, free_gib: u64| {
        let engine = EngineOptions {
            quant: WeightQuantization::Int8,
            max_context: 8192,
            max_batch,
            kernels,
            ..EngineOptions::default()
        };
        let free = free_gib * GIB;
        let choice = sizing::fit_into_memory(&footprint, &engine, true, free).unwrap();
        let grown = sizing::grow_cache_for_batch(&footprint, choice, free);
        assert_eq!(grown.cache_bytes, grown.engine.cache_bytes);
        grown.cache_bytes / GIB
    };
    let auto = KernelBackend::Auto;
    assert_eq!(cache_gib(32, auto, 512), 64);
    assert_eq!(cache_gib(1, auto, 512), 2);
    assert_eq!(cache_gib(32, auto, 130), 24);
    assert_eq!(cache_gib(32, auto, 76), 5, "a second worker still fits");
    assert_eq!(cache_gib(32, auto, 60), 6, "a second one never did");
    assert_eq!(cache_gib(32, auto, 36), 2);
    assert_eq!(cache_gib(32, KernelBackend::Reference, 512), 2);
}

#[test]
fn a_grown_cache_leaves_room_for_the_rollout_of_a_calibrated_deployment() {
    let footprint = ModelFootprint::from_json("config.json", MODEL.as_bytes()).unwrap();
    let engine = EngineOptions {
        quant: WeightQuantization::Int4,
        max_context: 8192,
        ..EngineOptions::default()
    };
    let free = 2 * (footprint.fixed_bytes(&engine) + 3 * GIB);
    let choice = sizing::fit_into_memory(&footprint, &engine, true, free).unwrap();
    let mut grown = sizing::grow_cache_for_batch(&footprint, choice.clone(), free).engine;
    assert!(grown.cache_bytes > choice.cache_bytes);

    grown.is_calibrated = true;
    let worker = sizing::min_memory_bytes(&footprint, &grown) + footprint.importance_bytes(&grown);
    assert!(2 * worker <= free);
}

#[test]
fn a_replica_without_memory_names_the_cache_to_lower() {
    let mut cluster = Cluster::new(1, &[&[]]);
    cluster.engine().device = ComputeDevice::Cpu;
    cluster.engine().quant = WeightQuantization::Int8;
    cluster.engine().cache_bytes = 40 * GIB;
    cluster.report().memory_bytes = 100 * GIB;
    assert_eq!(cluster.settle(), "a1:0");

    let mut second = cluster.config.deployments["m"].clone();
    second.id = "n".parse().unwrap();
    second.engine.cache_bytes = 2 * GIB;
    let why = blocked_reason(&cluster.config, &cluster.fleet, &second).unwrap();
    assert!(why.ends_with("lower --cache-mib of m from 40960"), "{why}");

    second.engine.quant = WeightQuantization::F32;
    let why = blocked_reason(&cluster.config, &cluster.fleet, &second).unwrap();
    assert!(why.ends_with("MiB needed"), "no cache would help: {why}");
}

#[test]
fn a_cache_that_is_too_large_for_a_gpu_is_named() {
    let mut cluster = Cluster::new(1, &[&[40]]);
    cluster.engine().cache_bytes = 40 * GIB;
    let why = cluster.blocked();
    assert!(why.ends_with("MiB needed"), "no cache would help: {why}");

    cluster.engine().quant = WeightQuantization::Int4;
    let why = cluster.blocked();
    assert!(why.ends_with("lower --cache-mib of m from 40960"), "{why}");
}

#[test]
fn calibrating_needs_host_memory_also_for_a_gpu() {
    let mut cluster = Cluster::new(1, &[&[80]]);
    cluster.engine().quant = WeightQuantization::Int4;
    cluster.engine().is_calibrated = true;
    cluster.report().memory_bytes = GIB;
    let why = cluster.blocked();
    assert!(why.contains("921 MiB of free memory"), "{why}");

    cluster.report().memory_bytes = 16 * GIB;
    assert_eq!(cluster.settle(), "a1:0");
}

/// A small V4.1 with the published n-gram tables, of 188.8 GiB, on servers with one GPU and this many GiB each.
fn with_ngram_tables(host_gib: &[u64]) -> Cluster {
    let mut config =
        include_str!("../../../../../tests/golden/deepseek-v4.1-fp4/config.json").to_owned();
    for (small, published) in [
        (
            r#"engram_vocab_size": 50"#,
            r#"engram_vocab_size": 16000000"#,
        ),
        (
            r#"engram_max_ngram_size": 3"#,
            r#"engram_max_ngram_size": 4"#,
        ),
        (r#"engram_n_heads": 2"#, r#"engram_n_heads": 8"#),
        (r#"engram_head_dim": 32"#, r#"engram_head_dim": 256"#),
        (" 240,\n", " 384006168,\n"),
        (" 306\n", " 384016682\n"),
    ] {
        config = config.replace(small, published);
    }
    let footprint = ModelFootprint::from_json("config.json", config.as_bytes());

    let gpus: &[u64] = &[80];
    let mut cluster = Cluster::new(1, &vec![gpus; host_gib.len()]);
    let revision = cluster.config.deployments["m"].revision;
    let footprint = Ok(Arc::new(footprint.unwrap()));
    cluster.fleet.footprints.insert(revision, footprint);
    for (view, gib) in cluster.fleet.agents.values_mut().zip(host_gib) {
        Arc::make_mut(view.report.as_mut().unwrap()).memory_bytes = gib * GIB;
    }
    cluster
}

const NGRAM_TABLE_BYTES: u64 = (384_006_168 + 384_016_682) * 264;

fn table_shortfall(cluster: &Cluster) -> Option<(u64, u64)> {
    let deployment = &cluster.config.deployments["m"];
    let shortfall =
        crate::planner::ngram_table_shortfall(&cluster.config, &cluster.fleet, deployment)?;
    Some((shortfall.free_bytes / GIB, shortfall.needed_bytes))
}

#[test]
fn a_server_without_memory_for_the_tables_gets_a_warning_and_the_worker() {
    let mut cluster = with_ngram_tables(&[16]);
    assert_eq!(table_shortfall(&cluster), Some((14, NGRAM_TABLE_BYTES)));
    assert_eq!(cluster.settle(), "a1:0");
    assert_eq!(table_shortfall(&cluster), Some((14, NGRAM_TABLE_BYTES)));

    let hardware = sizing::hardware::ServerDeviceGroup::of_fleet(&cluster.fleet);
    let revision = cluster.config.deployments["m"].revision;
    let footprint = cluster.fleet.footprint(&revision).unwrap();
    let options = sizing::report::SizingReportOptions::default();
    let report = sizing::report::SizingReport::new(footprint, hardware, options).unwrap();
    for server in report.servers {
        let layout = server.layouts.iter().find(|layout| layout.default).unwrap();
        assert_eq!(layout.ngram_table_bytes, NGRAM_TABLE_BYTES);
        assert_eq!(layout.ngram_tables_fit, Some(false));
    }
}

#[test]
fn a_server_with_memory_for_the_tables_is_preferred_and_keeps_it_for_them() {
    let mut cluster = with_ngram_tables(&[16, 256, 16]);
    assert_eq!(table_shortfall(&cluster), None);
    assert_eq!(cluster.settle(), "a2:0");
    assert_eq!(table_shortfall(&cluster), None);

    let revision = cluster.config.deployments["m"].revision;
    let view = cluster.fleet.agents.get_mut("a2").unwrap();
    let worker = &mut Arc::make_mut(view.report.as_mut().unwrap()).workers[0];
    worker.deployment = "m".parse().unwrap();
    worker.revision = revision;
    let mut other = cluster.config.deployments["m"].clone();
    other.id = "other".parse().unwrap();
    other.engine.device = ComputeDevice::Cpu;
    let counted = crate::planner::WorkersCountedForMemoryFit::OtherDeployments;
    let free = crate::planner::memory_per_replica(&cluster.config, &cluster.fleet, &other, counted);
    assert_eq!(free, [256 * GIB / 100 * 90 - NGRAM_TABLE_BYTES]);
}

#[test]
fn a_model_larger_than_a_gpu_needs_the_server_s_memory_for_its_experts_and_a_disk() {
    let mut cluster = Cluster::new(1, &[&[40]]);
    let manifest = &mut cluster.config.models.values_mut().next().unwrap().manifest;
    manifest.files.push(ManifestFileEntry {
        name: "model.safetensors".into(),
        hash: Hash([7; 32]),
        bytes: 600 * GIB,
    });
    let option = "kt-num-gpu-experts".to_owned();
    let offer = ExternalEngineOffer {
        kind: external::ExternalEngineKind::Sglang,
        attached: false,
        options: [option.clone()].into(),
        address: None,
        port: 0,
    };
    cluster.engine().external = Some(Box::new(ExternalEngineSpec {
        name: "sglang".into(),
        kind: offer.kind,
        attached: false,
        options: BTreeMap::new(),
        nodes: 1,
        group: None,
    }));
    cluster.a1().engine_offers.engines = [("sglang".into(), Extensible(offer))].into();
    cluster.report().memory_bytes = 512 * GIB;
    assert!(cluster.blocked().contains("free on cuda:0 of 614400 MiB"));

    cluster.engine().external.as_mut().unwrap().options = [(option, "8".into())].into();
    assert!(cluster.blocked().contains("free memory of 614400 MiB"));

    cluster.report().memory_bytes = 1024 * GIB;
    let disk = |held_gib: u64| ModelDiskUsage {
        spare_bytes: Some(100 * GIB),
        files: [(Hash([7; 32]).short(), held_gib * GIB)].into(),
    };
    cluster.a1().model_disk = Some(disk(400).into());
    assert!(cluster.blocked().contains("102400 MiB of model files"));
    cluster.a1().model_disk = Some(disk(550).into());
    assert_eq!(cluster.settle(), "a1:0");
}

#[test]
fn a_larger_default_batch_costs_no_context() {
    let config = MODEL.replace("131072", "1048576");
    let footprint = ModelFootprint::from_json("config.json", config.as_bytes()).unwrap();
    let engine = EngineOptions {
        device: ComputeDevice::AnyCuda,
        quant: WeightQuantization::Native,
        ..EngineOptions::default()
    };
    let batch = |cache_gib: u64| {
        let free_bytes = footprint.fixed_bytes(&engine) + cache_gib * GIB;
        sizing::default_batch(&footprint, &engine, free_bytes)
    };
    // The full context takes 256 GiB, as do 256 requests. Their steps take 0.9 GiB more than those of 32.
    assert_eq!(batch(200), 32);
    assert_eq!(batch(256), 32);
    assert_eq!(batch(258), 256);
}
