//! Applications have files of requests answered through the Batch API. Most tests are in `tests/python`.

use izar_tests::nodes::Site;
use izar_tests::waiting::until;
use serde_json::json;

#[test]
fn batches_wait_for_feature_level_two() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    std::fs::create_dir_all(site.data("c1")).unwrap();
    std::fs::write(site.data("c1").join("hold-level"), "").unwrap();
    site.start_controllers();
    let key = site.admin(1).create_key(&[]).unwrap();
    let order = json!({"input_file_id": "file-0", "endpoint": "/v1/completions", "completion_window": "24h"});
    let is_refused = |reason: &str| {
        until(reason, || {
            let answer = site.client(1, Some(&key)).post("/v1/batches", &order)?;
            anyhow::ensure!(answer.text().contains(reason), "{}", answer.text());
            Ok(())
        })
    };
    is_refused("needs feature level 2");
    site.admin(1).json(&["level", "release"]).unwrap();
    is_refused("no object `file-0`");
    site.finish(&[]);
}
