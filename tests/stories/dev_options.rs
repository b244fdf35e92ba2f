//! A developer serves a model folder with `izar dev`, and chooses its precision and limits. Workers
//! get the developer's environment, which is how they find the libraries of a card.

use izar_tests::binaries::repository;
use izar_tests::cluster::Options;
use serde_json::json;

#[test]
fn commands_find_the_cluster_as_soon_as_its_ready_file_appears() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(1, 1).start();
    let (_, runtime_folder) = &cluster.environment()[0];
    let registration = (std::fs::read_dir(runtime_folder).unwrap())
        .map(Result::unwrap)
        .find(|file| file.file_name().to_string_lossy().starts_with("izar-dev."))
        .unwrap();
    let ready_file = std::fs::read_to_string(registration.path()).unwrap();

    let registered = registration.metadata().unwrap().modified().unwrap();
    let written = std::fs::metadata(ready_file).unwrap().modified().unwrap();
    assert!(registered <= written, "the ready file came first");
    cluster.finish(&[]);
}

#[test]
fn the_options_and_the_environment_of_izar_dev_reach_the_worker() {
    let _machine = izar_tests::shared();
    let model = repository().join("tests/golden/llama");
    let cluster = Options::model(model.to_str().unwrap(), 1, 1)
        .with_arguments(&["--quant", "f16", "--max-context", "64", "--max-batch", "2"])
        .with_variable("LD_LIBRARY_PATH", "/opt/cuda/lib64")
        .with_variable("CUDA_PATH", "/opt/cuda")
        .start();

    let listed = cluster.admin().json(&["models", "list"]).unwrap();
    let deployment = &listed["deployments"][0];
    assert_eq!(deployment["quant"], "f16", "{listed}");
    assert_eq!(deployment["max_context"], 64, "{listed}");
    assert_eq!(deployment["max_batch"], 2, "{listed}");

    for (prompt_tokens, status) in [(32, 200), (100, 400)] {
        let body = json!({"model": "llama", "prompt": vec![7; prompt_tokens], "max_tokens": 2});
        let answer = cluster.client().post("/v1/completions", &body).unwrap();
        assert_eq!(answer.status, status, "{}", answer.text());
    }

    cluster.wait_workers("llama", 1);
    for role in ["agent", "worker"] {
        let pid = cluster.processes(role)[0].pid;
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap();
        for wanted in ["LD_LIBRARY_PATH=/opt/cuda/lib64", "CUDA_PATH=/opt/cuda"] {
            let mut variables = environment.split(|&byte| byte == 0);
            let is_set = variables.any(|variable| variable == wanted.as_bytes());
            assert!(is_set, "the {role} lacks {wanted}");
        }
    }
    cluster.finish(&[]);
}
