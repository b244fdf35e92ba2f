//! Damaged weights are fetched again, by agents and by controllers.

use anyhow::ensure;
use izar_common::blob::hash_file;
use izar_tests::nodes::Site;
use izar_tests::waiting::{until, until_true};
use izar_tests::{process, tiny};
use serde_json::json;

use super::{Harm, seeded};

#[test]
fn a_worker_never_loads_damaged_weights() {
    let _machine = izar_tests::shared();
    let mut random = seeded();
    let mut site = Site::new(3, false);
    site.start_controllers();
    site.start_agent("a1");
    let model = tiny::copy(&site.path("tiny"), None);
    tiny::deploy(&site.admin(1), &model, "tiny", 1);
    let key = site.admin(1).create_key(&[]).unwrap();
    let client = site.client(1, Some(&key));
    let body = json!({"model": "tiny", "prompt": "Ward 7", "temperature": 0, "max_tokens": 8});
    let answer = || {
        until("an answer", || {
            let answer = client.post("/v1/completions", &body)?;
            ensure!(answer.status == 200, "{}", answer.text());
            Ok(answer.json()["choices"].clone())
        })
    };
    let expected = answer();

    // The agent asks the controller with the lowest address first.
    let first = (1..=3).min_by_key(|number| site.quic(*number)).unwrap();
    let (hash, _) = hash_file(&model.join("model.safetensors")).unwrap();
    let path = |node: &str| site.data(node).join("blobs").join(hash.to_string());
    let is_intact = |node| hash_file(&path(node)).is_ok_and(|(found, _)| found == hash);
    let wait_intact = || {
        until_true("intact weights on every node", || {
            ["a1", "c1", "c2", "c3"].into_iter().all(is_intact)
        })
    };
    wait_intact();
    for harm in Harm::ALL {
        let workers = process::children(site.pid("a1"));
        harm.apply(&path(&format!("c{first}")), &mut random);
        harm.apply(&path("a1"), &mut random);
        workers.into_iter().for_each(process::kill_hard);
        wait_intact();
        assert_eq!(answer(), expected);
    }
    site.finish(&["a stored file is damaged", "worker fail", "no leader"]);
}
