//! Izar chooses cards, precision and cache, and says so when it cannot. The agents are real, and their
//! NVML is fake; echo workers stand in for CUDA's, which `tests/gpu/test_placement.py` runs.

mod plans;
mod sleep;

use std::path::Path;

use izar_tests::binaries::repository;
use izar_tests::cli::{Admin, Output};
use izar_tests::gpus::Server;
use izar_tests::nodes::Site;
use izar_tests::waiting::until_true;
use serde_json::{Value, json};

use crate::gpu_health::{FENCED, WORSE, client, wait_state};

fn run(admin: &Admin, line: &str) -> Output {
    admin.run(&line.split(' ').collect::<Vec<_>>())
}

/// Runs a command that must succeed, and returns what it printed.
fn izar(admin: &Admin, line: &str) -> String {
    let output = run(admin, line);
    assert!(output.success, "{line}: {}{}", output.stdout, output.stderr);
    output.stdout
}

#[track_caller]
fn assert_refused(output: Output, part: &str) {
    assert!(
        !output.success && output.stderr.contains(part),
        "{}{}",
        output.stdout,
        output.stderr
    );
}

/// The only deployment.
fn deployment(admin: &Admin) -> Value {
    admin.json(&["models", "list"]).unwrap()["deployments"][0].clone()
}

fn started_site(controllers: usize) -> Site {
    let mut site = Site::new(controllers, false);
    site.start_controllers();
    site
}

/// Imports the golden Llama as `tiny`, with another context length.
fn import_tiny(site: &Site, context: u32) {
    let folder = site.path("tiny");
    std::fs::create_dir(&folder).unwrap();
    for file in std::fs::read_dir(repository().join("tests/golden/llama"))
        .unwrap()
        .flatten()
    {
        std::fs::copy(file.path(), folder.join(file.file_name())).unwrap();
    }
    let path = folder.join("config.json");
    let mut config: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    config["max_position_embeddings"] = context.into();
    std::fs::write(path, config.to_string()).unwrap();
    izar(
        &site.admin(1),
        &format!("models import {} --name tiny", folder.display()),
    );
}

fn question(model: &str) -> Value {
    json!({ "model": model, "messages": [{ "role": "user", "content": "Hello" }], "max_tokens": 3 })
}

#[test]
fn four_replicas_use_four_gpus_and_one_whose_gpu_fails_moves_to_a_fifth() {
    let _machine = izar_tests::shared();
    let mut site = started_site(1);
    site.start_agent("a1");
    let server = Server::start(&mut site, "g1", "gpus 8", "");
    wait_state(&site, "g1", 7, "healthy");
    let admin = site.admin(1);
    let serving = || {
        let view = deployment(&admin);
        let ready = view["workers"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|worker| worker["state"] == "ready" && worker["agent"] == "g1");
        ready
            .map(|worker| (worker["cards"][0].clone(), worker["pid"].clone()))
            .unzip::<_, _, Vec<_>, Vec<_>>()
    };

    izar(&admin, "models import --echo --name m");
    let said = izar(&admin, "models deploy m --dry-run");
    assert!(!said.contains("takes free GPUs"), "echo needs none: {said}");
    izar(&admin, "models deploy m --device cuda --replicas 4 --wait");
    let (cards, pids) = serving();
    assert_eq!(cards, [0, 1, 2, 3]);

    server.say("gpu0 xid 95");
    until_true("the replica to move", || serving().0 == [1, 2, 3, 4]);
    assert_eq!(serving().1[..3], pids[1..], "the others were not restarted");
    assert!(izar(&admin, "models list").contains("on g1 cuda:4: ready"));
    let answer = client(&site)
        .post("/v1/chat/completions", &question("m"))
        .unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text());
    site.finish(&[WORSE, FENCED]);
}

#[test]
fn no_weights_go_to_a_server_that_cannot_run_them_on_a_gpu() {
    let _machine = izar_tests::shared();
    let mut site = started_site(1);
    site.start_agent("a1");
    let _server = Server::start(&mut site, "g1", "gpus 2", "");
    wait_state(&site, "g1", 1, "healthy");
    import_tiny(&site, 256);
    let admin = site.admin(1);
    until_true("a1 to connect", || {
        izar(&admin, "agents list").contains("a1")
    });

    let said = izar(&admin, "models deploy tiny --dry-run");
    assert!(!said.contains("takes free GPUs"), "{said}");
    assert_refused(
        run(&admin, "models deploy tiny --device cuda --split auto"),
        "auto needs a connected server",
    );
    for device in ["cuda:0", "cuda"] {
        let said = izar(&admin, &format!("models deploy tiny --device {device}"));
        for part in [
            "cannot run tiny",
            "native on cuda",
            "with 1 replica ",
            "a1: has no GPU",
            "g1: cannot use its GPUs",
        ] {
            assert!(said.contains(part), "{said}");
        }
    }
    assert_refused(
        run(&admin, "models deploy tiny --wait"),
        "tiny is not ready: 1 without a place",
    );
    let has_files = |folder: &Path| {
        std::fs::read_dir(folder)
            .unwrap()
            .flatten()
            .any(|file| file.file_name().len() == 64)
    };
    assert_eq!(
        ["c1", "a1", "g1"].map(|node| has_files(&site.data(node).join("blobs"))),
        [true, false, false]
    );

    let planned = admin.json(&["models", "plan", "tiny"]).unwrap();
    assert_eq!(planned["servers"][0]["gpus"], 0);
    let said = izar(&admin, "models plan tiny");
    assert!(said.contains("warning: g1: cannot use its GPUs"), "{said}");
    let folder = site.path("tiny").display().to_string();
    assert_eq!(admin.json(&["models", "plan", &folder]).unwrap(), planned);
    let said = izar(&admin, "models deploy tiny --device cpu --wait");
    assert!(said.contains("quant: native -> int8"), "{said}");

    izar(&admin, "agents cordon g1");
    let said = izar(&admin, "models plan tiny");
    assert!(said.contains("the GPUs of g1 cannot be used now"), "{said}");
    site.finish(&[]);
}

#[test]
fn defaults_keep_the_quality_and_the_context() {
    let _machine = izar_tests::shared();
    let mut site = started_site(1);
    site.start_agent("a1");
    import_tiny(&site, 1 << 20);
    let admin = site.admin(1);

    let one_context = "models deploy tiny --replicas 0 --cache-type f32 --max-batch 1";
    let said = izar(&admin, one_context);
    assert!(
        said.contains("int8 on cpu") && !said.contains("note"),
        "{said}"
    );
    let full_mib = deployment(&admin)["cache_bytes"].as_u64().unwrap() >> 20;
    assert!(full_mib > 512, "{full_mib}");

    izar(
        &admin,
        "models deploy tiny --quant int4 --rounding plain --cache-mib 1",
    );
    let said = izar(&admin, "models deploy tiny --replicas 1 --wait");
    assert!(
        said.contains("int4 on cpu, plain rounding")
            && said.contains(&format!("--cache-mib {full_mib}")),
        "{said}"
    );
    let (_, rest) = said.split_once("a context of about ").unwrap();
    let (tokens, _) = rest.split_once(' ').unwrap();
    // The worker's own figure is the one that the command has named.
    let failed = run(&admin, "models deploy tiny --max-context 100000 --wait");
    assert_refused(
        failed,
        &format!("hold the keys and values of {tokens} tokens"),
    );
    site.finish(&["worker fail"]);
}
