//! An operator holds the feature level and releases it, and a deployment's options survive a restore.
//!
//! `tests/released/upgrade` does the same with the programs of the last release.

use izar_common::wire::level::{NEWEST_FEATURE_LEVEL, OLDEST_SERVED_LEVEL};
use izar_tests::cli;
use izar_tests::nodes::Site;
use izar_tests::waiting::{until, until_true};
use serde_json::{Value, json};

const LIMIT: [&str; 5] = ["models", "set", "echo", "--max-answer-tokens", "5"];

fn level(site: &Site, controller: usize) -> Value {
    site.admin(controller).json(&["level"]).unwrap()
}

fn answer_tokens(site: &Site, key: &str, max_tokens: Option<u32>) -> Value {
    let messages = json!([{ "role": "user", "content": "Go on." }]);
    let body = json!({ "model": "echo", "messages": messages, "max_tokens": max_tokens });
    let answer = until("an answer", || {
        let answer = site
            .client(1, Some(key))
            .post("/v1/chat/completions", &body)?;
        anyhow::ensure!(answer.status == 200, "{}", answer.text());
        Ok(answer.json())
    });
    assert_eq!(answer["choices"][0]["finish_reason"], "length");
    answer["usage"]["completion_tokens"].clone()
}

#[test]
fn the_level_rises_only_when_the_last_hold_is_released() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(3, false);
    std::fs::create_dir_all(site.data("c3")).unwrap();
    std::fs::write(site.data("c3").join("hold-level"), "").unwrap();
    site.start_controllers();
    let admin = site.admin(1);
    until_true("all but c3 to agree", || {
        let status = admin.status().unwrap();
        let agreed = [0, 1, 2].map(|at| status["members"][at]["program"]["level"].clone());
        agreed
            == [
                NEWEST_FEATURE_LEVEL,
                NEWEST_FEATURE_LEVEL,
                OLDEST_SERVED_LEVEL,
            ]
            && status["upgrade"]["held_by"] == json!(["c3"])
    });

    // This takes back the agreement of c2.
    site.admin(2).json(&["level", "hold"]).unwrap();
    let released = site.admin(3).json(&["level", "release"]).unwrap();
    assert_eq!(released["level"], OLDEST_SERVED_LEVEL);

    let released = site.admin(2).json(&["level", "release"]).unwrap();
    assert_eq!(released["level"], NEWEST_FEATURE_LEVEL);
    site.finish(&[]);
}

#[test]
fn a_new_site_makes_its_first_change_at_the_served_level_despite_holds() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(3, false);
    for node in ["c1", "c2", "c3"] {
        std::fs::create_dir_all(site.data(node)).unwrap();
        std::fs::write(site.data(node).join("hold-level"), "").unwrap();
    }
    site.start_controllers();
    site.admin(1).create_key(&[]).unwrap();
    assert_eq!(level(&site, 1)["usable"], OLDEST_SERVED_LEVEL);
    site.finish(&[]);
}

#[test]
fn a_deployment_limits_its_answers_also_after_a_restore() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    site.start_agent("a1");
    let admin = site.admin(1);
    admin.deploy_echo("echo", 1, 0, 1);
    let key = admin.create_key(&[]).unwrap();
    admin.json(&LIMIT).unwrap();
    let lengths = [None, Some(3), Some(9)].map(|asked| answer_tokens(&site, &key, asked));
    assert_eq!(lengths, [5, 3, 5]);

    let [folder, config] =
        [site.path("backups"), site.config("c1")].map(|path| path.display().to_string());
    std::fs::create_dir(&folder).unwrap();
    let backup = admin.json(&["backup", "--to", &folder]).unwrap();
    let file = backup["kept_as"].as_str().unwrap();
    site.stop("c1");
    std::fs::remove_dir_all(site.data("c1")).unwrap();
    let restored = cli::run("izar", &["restore", file, "--config", &config]);
    assert!(restored.success, "{}", restored.stderr);
    site.start_controllers();
    assert_eq!(answer_tokens(&site, &key, Some(9)), 5);

    admin
        .json(&["models", "set", "echo", "--max-answer-tokens", "0"])
        .unwrap();
    assert_eq!(answer_tokens(&site, &key, Some(9)), 9);
    site.finish(&[]);
}
