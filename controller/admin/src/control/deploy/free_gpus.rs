//! Puts a new deployment whose request names no device on GPUs, if free ones can run all its replicas.
//!
//! Whether GPUs suit the model is left to the sizing and the planner. An existing deployment never moves by itself,
//! because that would change its answers.

use izar_common::engines::ModelEngineKind;
use izar_common::wire::agent::ComputeDevice;
use izar_scheduler::fleet::FleetView;
use izar_scheduler::planner::{self, PlacementFeasibility};
use izar_state::{Deployment, ReplicatedConfig};

use super::{Deploy, build_deployment};
use crate::control::error::Error;

/// Like [`build_deployment`], with the choice of a device.
pub fn build_preferring_gpus(
    request: &Deploy,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> Result<(Deployment, Vec<String>), Error> {
    let (id, model) = request.resolve_target(config)?;
    let is_device_open = request.device.is_none()
        && config.deployment_of_any_site(&id).is_none()
        && model.manifest.engine() != ModelEngineKind::Echo;
    let on_gpus = is_device_open.then(|| build_on_free_gpus(request, config, fleet));
    match on_gpus.flatten() {
        Some(built) => Ok(built),
        None => build_deployment(request, config, fleet),
    }
}

fn build_on_free_gpus(
    request: &Deploy,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> Option<(Deployment, Vec<String>)> {
    let gpu_request = Deploy {
        device: Some(ComputeDevice::AnyCuda),
        ..request.clone()
    };
    let (deployment, mut notes) = build_deployment(&gpu_request, config, fleet).ok()?;
    // An external engine has a default of its own.
    if deployment.engine.external.is_some() {
        return None;
    }
    // A deployment without replicas will get some later.
    let trial = Deployment {
        replicas: deployment.replicas.max(1),
        ..deployment.clone()
    };
    let mut after = config.clone();
    after.deployments.insert(trial.id.clone(), trial.clone());
    if planner::predict_placement(&after, fleet, &trial) != PlacementFeasibility::Placed {
        return None;
    }
    notes.push(format!(
        "{} takes free GPUs; to keep a model on CPUs, deploy it with --device cpu",
        deployment.id
    ));
    Some((deployment, notes))
}

#[cfg(test)]
mod tests {
    use izar_common::wire::agent::EngineOptions;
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

        /// Saves the deployment `chat`, and returns its options and the notes.
        fn deploy(&mut self, mut body: Value) -> (EngineOptions, Vec<String>) {
            body["model"] = "qwen".into();
            body["name"] = "chat".into();
            let request: Deploy = parse_json(body.to_string().as_bytes()).unwrap();
            let (desired, said) =
                build_preferring_gpus(&request, &self.config, &self.fleet).unwrap();
            let engine = desired.engine.clone();
            self.config.deployments.insert(desired.id.clone(), desired);
            (engine, said)
        }
    }

    #[test]
    fn a_new_deployment_takes_free_gpus_and_an_existing_one_stays() {
        let (engine, said) = Site::new(&[40, 40]).deploy(json!({}));
        assert_eq!((engine.device, engine.split), (ComputeDevice::AnyCuda, 2));
        assert!(said.concat().contains("takes free GPUs"), "{said:?}");
        let (named, _) = Site::new(&[40, 40]).deploy(json!({"device": "cuda"}));
        assert_eq!(engine, named);

        let mut site = Site::new(&[40, 40]);
        let (on_cpu, _) = site.deploy(json!({"device": "cpu"}));
        assert_eq!(site.deploy(json!({})).0, on_cpu);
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
    fn the_cpu_is_taken_if_it_is_meant_or_the_gpus_would_not_do() {
        let cases: [(&[u64], Value); 5] = [
            (&[80], json!({"device": "cpu"})),
            (&[80], json!({"kernels": "avx2"})),
            (&[80], json!({"replicas": 2})),
            (&[16], json!({})),
            (&[], json!({})),
        ];
        for (gpus, body) in cases {
            let (engine, _) = Site::new(gpus).deploy(body.clone());
            assert_eq!(engine.device, ComputeDevice::Cpu, "{gpus:?}, {body}");
        }
    }
}
