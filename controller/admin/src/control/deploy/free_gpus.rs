//! Warns of a new deployment that goes to CPUs only because its request names no device.
//!
//! The default stays the CPU, because scripts rely on it. Whether GPUs suit the model is left to the sizing and the
//! planner of a real deployment, so the flags in the warning are ones that work.

use izar_common::wire::agent::{ComputeDevice, EngineOptions};
use izar_scheduler::fleet::FleetView;
use izar_scheduler::planner::{self, PlacementFeasibility};
use izar_state::{Deployment, ReplicatedConfig};

use super::{Deploy, build_deployment};

/// The warning, if free GPUs could run all replicas. `request` makes `desired` out of the configuration `before`.
pub fn warning(
    request: &Deploy,
    desired: &Deployment,
    before: &ReplicatedConfig,
    fleet: &FleetView,
) -> Option<String> {
    let id = &desired.id;
    let is_on_cpu_by_default = request.device.is_none()
        && before.deployment_of_any_site(id).is_none()
        && desired.engine.external.is_none();
    if !is_on_cpu_by_default || desired.replicas == 0 {
        return None;
    }

    let gpu_request = Deploy {
        device: Some(ComputeDevice::AnyCuda),
        ..request.clone()
    };
    let (on_gpus, _) = build_deployment(&gpu_request, before, fleet).ok()?;
    let mut after = before.clone();
    after.deployments.insert(id.clone(), on_gpus.clone());
    if planner::predict_placement(&after, fleet, &on_gpus) != PlacementFeasibility::Placed {
        return None;
    }

    // A saved deployment keeps what was chosen for the CPU, so the flags replace all of that. Those that the request
    // has are left out, because a command takes each only once.
    let EngineOptions {
        quant,
        split,
        cache_bytes,
        max_batch,
        ..
    } = on_gpus.engine;
    let cache_mib = cache_bytes.div_ceil(1 << 20);
    let flag = |name: &str, value: &dyn std::fmt::Display| format!("--{name} {value}");
    let flags = [
        Some(flag("device", &"cuda")),
        request.quant.is_none().then(|| flag("quant", &quant)),
        request.split.is_none().then(|| flag("split", &split)),
        request
            .cache_bytes
            .is_none()
            .then(|| flag("cache-mib", &cache_mib)),
        (max_batch != desired.engine.max_batch).then(|| flag("max-batch", &max_batch)),
    ];
    let flags = flags.into_iter().flatten().collect::<Vec<_>>().join(" ");
    Some(format!(
        "{id} goes to CPUs, although GPUs are free; to use them, add `{flags}` to the same command"
    ))
}

#[cfg(test)]
mod tests {
    use izar_scheduler::fixture;
    use serde_json::{Value, json};

    use super::*;
    use crate::control::proposals::parse_json;
    use crate::control::sizing::tests::fleet_with_gpus;

    struct Site {
        config: ReplicatedConfig,
        fleet: FleetView,
    }

    impl Site {
        /// One agent whose GPUs have this many GiB each, and a model of 61 GiB that is not deployed.
        fn new(gpus: &[u64]) -> Self {
            let mut config = fixture::config("m 1", "");
            let fleet = fleet_with_gpus(&mut config, gpus);
            config.deployments.clear();
            config.models.values_mut().next().unwrap().manifest.name = "qwen".into();
            Self { config, fleet }
        }

        /// Saves the deployment `chat`, and returns its options and the warning.
        fn deploy(&mut self, mut body: Value) -> (EngineOptions, Option<String>) {
            body["model"] = "qwen".into();
            body["name"] = "chat".into();
            let request: Deploy = parse_json(body.to_string().as_bytes()).unwrap();
            let (desired, _) = build_deployment(&request, &self.config, &self.fleet).unwrap();
            let said = warning(&request, &desired, &self.config, &self.fleet);
            let engine = desired.engine.clone();
            self.config.deployments.insert(desired.id.clone(), desired);
            (engine, said)
        }
    }

    #[test]
    fn the_flags_in_the_warning_give_what_a_new_deployment_on_gpus_gets() {
        let mut site = Site::new(&[40, 40]);
        let (engine, said) = site.deploy(json!({}));
        assert_eq!(engine.device, ComputeDevice::Cpu);
        let said = said.unwrap();
        let advice =
            "add `--device cuda --quant native --split 2 --cache-mib 0` to the same command";
        assert!(said.ends_with(advice), "{said}");
        assert_eq!(site.deploy(json!({})).1, None, "it is no longer new");

        let moved =
            site.deploy(json!({"device": "cuda", "quant": "native", "split": 2, "cache_bytes": 0}));
        assert_eq!(
            moved,
            Site::new(&[40, 40]).deploy(json!({"device": "cuda"}))
        );
    }

    #[test]
    fn only_a_new_deployment_on_gpus_gets_the_batch_that_its_cache_holds() {
        let batch = |gpus: &[u64], body: Value| Site::new(gpus).deploy(body).0.max_batch;
        // A request of 4,096 tokens takes 1 GiB, and the weights and the steps about 65.
        let on_gpus = || json!({"device": "cuda"});
        assert_eq!(batch(&[80], on_gpus()), 32);
        assert_eq!(batch(&[141], on_gpus()), 64);
        assert_eq!(batch(&[512], on_gpus()), 256);
        assert_eq!(batch(&[512, 141], on_gpus()), 64);
        assert_eq!(batch(&[], on_gpus()), 32);
        let fixed_cache = json!({"device": "cuda", "cache_bytes": 100_u64 << 30});
        assert_eq!(batch(&[512], fixed_cache), 96);
        assert_eq!(batch(&[512], json!({"device": "cpu"})), 32);

        let mut site = Site::new(&[512]);
        let (stated, _) = site.deploy(json!({"device": "cuda", "max_batch": 32}));
        assert_eq!(stated.max_batch, 32);
        assert_eq!(site.deploy(on_gpus()).0, stated);
    }

    #[test]
    fn the_warning_repeats_no_flag_of_the_request() {
        let (_, said) = Site::new(&[80]).deploy(json!({"quant": "int8", "max_context": 512}));
        let said = said.unwrap();
        let advice =
            "add `--device cuda --split 1 --cache-mib 0 --max-batch 256` to the same command";
        assert!(said.ends_with(advice), "{said}");
    }

    #[test]
    fn there_is_no_warning_if_the_cpu_is_meant_or_the_gpus_would_not_do() {
        let cases: [(&[u64], Value); 6] = [
            (&[80], json!({"device": "cpu"})),
            (&[80], json!({"kernels": "avx2"})),
            (&[80], json!({"replicas": 0})),
            (&[80], json!({"replicas": 2})),
            (&[16], json!({})),
            (&[], json!({})),
        ];
        for (gpus, body) in cases {
            let (_, said) = Site::new(gpus).deploy(body.clone());
            assert_eq!(said, None, "{gpus:?}, {body}");
        }
    }
}
