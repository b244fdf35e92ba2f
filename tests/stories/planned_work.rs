//! Planned work: a new revision, an agent that is drained, another name for a model. No request
//! fails, no answer changes, and impossible requests are explained.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::ensure;
use izar_tests::binaries::repository;
use izar_tests::cluster::{Cluster, Options};
use izar_tests::nodes::Site;
use izar_tests::openai;
use izar_tests::process;
use izar_tests::waiting::{until, until_true};
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";
const TOKENS: u64 = 40;
/// Where an answer is held.
const HELD_AT: u64 = 5;

fn body(model: &str, tokens: u64, stream: bool) -> Value {
    let messages = json!([{ "role": "user", "content": "Count with me." }]);
    json!({ "model": model, "messages": messages, "max_tokens": tokens, "stream": stream })
}

fn deployment(cluster: &Cluster, name: &str) -> anyhow::Result<Value> {
    let listed = cluster.admin().json(&["models", "list"])?;
    let found = listed["deployments"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|d| d["name"] == name)
        .cloned();
    found.ok_or_else(|| anyhow::anyhow!("{name} is not deployed"))
}

/// Sends requests to every controller while `during` runs, streamed and not, some through the real
/// `openai` packages. Every answer must be complete.
fn under_load(cluster: &Cluster, during: impl FnOnce()) -> usize {
    let ended = AtomicBool::new(false);
    let answered = AtomicUsize::new(0);
    let readers = openai::readers(&cluster.ready().ca);
    std::thread::scope(|scope| {
        let asking: Vec<_> = cluster
            .clients()
            .into_iter()
            .enumerate()
            .flat_map(|(i, (_, client))| {
                [
                    (client.clone(), true, readers.get(i)),
                    (client, false, None),
                ]
            })
            .map(|(client, stream, reader)| {
                let ended = &ended;
                let answered = &answered;
                scope.spawn(move || {
                    while !ended.load(Ordering::Relaxed) {
                        if let Some(reader) = reader {
                            let heard = reader.read(&[&client], &body("slow", TOKENS, true), || ());
                            assert_eq!(heard.finish.as_deref(), Some("length"), "{heard:?}");
                        } else if stream {
                            let transcript = client
                                .stream(CHAT, &body("slow", TOKENS, true))
                                .unwrap()
                                .transcript();
                            let transcript = transcript.unwrap();
                            assert!(
                                transcript.done && transcript.error.is_none(),
                                "{transcript:?}"
                            );
                        } else {
                            let response = client.post(CHAT, &body("slow", TOKENS, false)).unwrap();
                            assert_eq!(response.status, 200, "{}", response.text());
                        }
                        answered.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        let before = answered.load(Ordering::Relaxed);
        until_true("requests to be answered", || {
            answered.load(Ordering::Relaxed) > before + 4
        });
        during();
        let after = answered.load(Ordering::Relaxed);
        until_true("requests to be answered afterwards", || {
            answered.load(Ordering::Relaxed) > after + 8
        });
        ended.store(true, Ordering::Relaxed);
        asking
            .into_iter()
            .for_each(|thread| thread.join().expect("every request was answered"));
    });
    answered.into_inner()
}

#[test]
fn a_new_revision_takes_over_without_a_failed_request() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(3, 2).start();
    cluster.deploy_echo("slow", 2, 5, 20);
    let old = deployment(&cluster, "slow").unwrap()["revision"].clone();
    under_load(&cluster, || {
        // Other timing makes another revision of the echo model.
        let admin = cluster.admin();
        admin
            .json(&[
                "models",
                "import",
                "--echo",
                "--name",
                "slow",
                "--first-ms",
                "5",
                "--next-ms",
                "10",
            ])
            .unwrap();
        admin
            .json(&["models", "deploy", "slow", "--replicas", "2"])
            .unwrap();
        until("the new revision to have taken over", || {
            let deployment = deployment(&cluster, "slow")?;
            let workers = deployment["workers"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            ensure!(
                deployment["revision"] != old && deployment["ready"] == 2,
                "{deployment}"
            );
            ensure!(
                workers.len() == 2 && workers.iter().all(|w| w["retiring"] == false),
                "{deployment}"
            );
            Ok(())
        });
    });
    cluster.finish(&[]);
}

#[test]
fn an_answer_that_cannot_move_is_shown_and_awaited_until_the_operator_sets_a_limit() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(1, 2).start();
    cluster.deploy_echo("slow", 1, 5, 10);
    let client = cluster.client();
    let admin = cluster.admin();
    let hold = cluster.hold("slow", HELD_AT);
    let answer = client.stream(CHAT, &body("slow", TOKENS, true)).unwrap();
    admin.wait_held(1, HELD_AT);

    // Other timing makes another revision, which cannot continue the answer.
    admin.deploy_echo("slow", 1, 5, 11);
    let old_worker = until("the old worker to say what it waits for", || {
        let deployment = deployment(&cluster, "slow")?;
        let mut workers = deployment["workers"].as_array().into_iter().flatten();
        let awaited = workers.find(|worker| worker["immovable_answers"] == 1);
        awaited
            .cloned()
            .ok_or_else(|| anyhow::anyhow!("{deployment}"))
    });
    assert_eq!(
        old_worker["detail"],
        "waiting for answers that cannot move: 1"
    );

    let agent = old_worker["agent"].as_str().unwrap();
    let refused = admin
        .json(&["agents", "drain", agent, "--timeout", "0"])
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("slow.0 is waiting for answers that cannot move: 1"),
        "{refused}"
    );

    let refusal = |option: &str, value: &str| {
        let refused = admin.json(&["agents", "drain", agent, option, value]);
        refused.unwrap_err().to_string()
    };
    assert!(refusal("--within", "2d").contains("--within: at most 1d"));
    admin.json(&["models", "undeploy", "slow"]).unwrap();
    let refused = refusal("--timeout", "0");
    assert!(refused.contains("of removed deployments"), "{refused}");

    admin
        .json(&["agents", "drain", agent, "--within", "0"])
        .unwrap();
    let error = answer.transcript().unwrap().error.expect("it was cut");
    assert_eq!(error["code"], "interrupted", "{error}");
    assert!(error.to_string().contains("planned work"), "{error}");
    hold.release();
    cluster.finish(&[]);
}

#[test]
fn answers_of_a_drained_agent_continue_elsewhere() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(1, 2).start();
    cluster.deploy_echo("slow", 2, 5, 10);
    let client = cluster.client();
    let admin = cluster.admin();
    let ask = |stream| body("slow", 80, stream);
    let expected = client.post(CHAT, &ask(false)).unwrap().content();
    let victim = cluster
        .workers("slow")
        .remove(0)
        .agent
        .expect("a worker has an agent");
    let begun = AtomicUsize::new(0);
    let readers = openai::readers(&cluster.ready().ca);
    let begin = || {
        let _ = begun.fetch_add(1, Ordering::Relaxed);
    };
    std::thread::scope(|scope| {
        let hold = cluster.hold("slow", HELD_AT);
        let read: Vec<_> = readers
            .iter()
            .map(|reader| scope.spawn(|| reader.read(&[&client], &ask(true), begin).text))
            .collect();
        let answers: Vec<_> = (0..6)
            .map(|_| {
                scope.spawn(|| {
                    let answer = client.stream(CHAT, &ask(true)).unwrap();
                    begin();
                    answer.transcript().unwrap()
                })
            })
            .collect();
        until_true("every answer to have begun", || {
            begun.load(Ordering::Relaxed) == 6 + readers.len()
        });
        let drained = admin
            .json(&["agents", "drain", &victim, "--within", "1"])
            .unwrap();
        assert_eq!(drained["planned"], 0, "{drained}");
        hold.release();
        for answer in answers {
            let transcript = answer.join().unwrap();
            assert!(
                transcript.done && transcript.error.is_none(),
                "{transcript:?}"
            );
            assert_eq!(transcript.text, expected, "as if nothing had happened");
        }
        for text in read {
            assert_eq!(
                text.join().unwrap(),
                expected,
                "the same for the users of the openai packages"
            );
        }
    });
    let deployment = deployment(&cluster, "slow").unwrap();
    assert_eq!(
        (&deployment["ready"], &deployment["unmet"]),
        (&json!(2), &json!("")),
        "{deployment}"
    );
    let refused = admin
        .json(&["agents", "remove", &victim])
        .unwrap_err()
        .to_string();
    assert!(refused.contains("is connected; stop it first"), "{refused}");
    // The second agent cannot be drained as well, because no agent would be left.
    let other = if victim == "a1" { "a2" } else { "a1" };
    admin
        .json(&["agents", "drain", other, "--no-wait"])
        .unwrap();
    until("what cannot move to be said", || {
        let deployment = self::deployment(&cluster, "slow")?;
        let unmet = deployment["unmet"].as_str().unwrap_or_default();
        ensure!(
            unmet.contains(other) && unmet.contains("being drained"),
            "{deployment}"
        );
        Ok(())
    });
    assert_eq!(
        client.post(CHAT, &ask(false)).unwrap().content(),
        expected,
        "it serves on"
    );
    let refused = admin
        .json(&["agents", "remove", other])
        .unwrap_err()
        .to_string();
    assert!(refused.contains("with izar agents drain"), "{refused}");
    for agent in ["a1", "a2"] {
        admin.json(&["agents", "uncordon", agent]).unwrap();
    }
    until("the replicas to spread again", || {
        let deployment = self::deployment(&cluster, "slow")?;
        let workers = deployment["workers"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        ensure!(
            workers.len() == 2 && workers[0]["agent"] != workers[1]["agent"],
            "{deployment}"
        );
        Ok(())
    });
    let unknown = admin
        .json(&["agents", "drain", "a9"])
        .unwrap_err()
        .to_string();
    assert!(unknown.contains("there is no agent a9"), "{unknown}");
    cluster.finish(&[]);
}

#[test]
fn unmet_deployments_are_shown_and_names_are_checked() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(1, 1).start();
    let client = cluster.client();
    let admin = cluster.admin();
    admin
        .json(&["models", "deploy", "echo", "--name", "big", "--gpus", "3"])
        .unwrap();
    until("the reason", || {
        let deployment = deployment(&cluster, "big")?;
        let unmet = deployment["unmet"].as_str().unwrap_or_default();
        ensure!(
            unmet == "1 without a place: a1: has 0 free GPUs of 3 needed",
            "{deployment}"
        );
        Ok(())
    });
    admin
        .json(&[
            "models", "deploy", "echo", "--name", "big", "--label", "rack=r7",
        ])
        .unwrap();
    until_true("another reason", || {
        deployment(&cluster, "big").is_ok_and(|d| {
            d["unmet"]
                .as_str()
                .unwrap_or_default()
                .contains("label rack=r7")
        })
    });
    admin
        .json(&[
            "models",
            "deploy",
            "echo",
            "--name",
            "big",
            "--replicas",
            "0",
        ])
        .unwrap();
    let none = client.post(CHAT, &body("big", 4, false)).unwrap();
    assert_eq!(none.status, 503, "{}", none.text());
    assert!(
        none.error_message().contains("none is wanted"),
        "{}",
        none.text()
    );

    let refused = |arguments: &[&str]| admin.json(arguments).unwrap_err().to_string();
    assert!(
        refused(&["models", "alias", "gpt-4o", "nothing"])
            .contains("there is no deployment nothing")
    );
    assert!(
        refused(&["models", "alias", "big", "echo"])
            .contains("big is already the name of a deployment")
    );
    admin.json(&["models", "alias", "gpt-4o", "echo"]).unwrap();
    let named = client.post(CHAT, &body("gpt-4o", 4, false)).unwrap();
    assert_eq!(named.status, 200, "{}", named.text());
    let models = client.get("/v1/models").unwrap().json();
    assert!(
        models["data"]
            .as_array()
            .unwrap()
            .iter()
            .any(|model| model["id"] == "gpt-4o"),
        "{models}"
    );
    assert!(refused(&["models", "undeploy", "echo"]).contains("alias gpt-4o points to echo"));
    assert!(
        refused(&["models", "deploy", "echo", "--name", "gpt-4o"]).contains("gpt-4o is an alias")
    );
    let scaled = admin.json(&["models", "scale", "gpt-4o", "2"]).unwrap();
    let changes = json!([{ "setting": "replicas", "from": 1, "to": 2 }]);
    assert_eq!(
        (&scaled["name"], &scaled["changes"]),
        (&json!("echo"), &changes),
        "{scaled}"
    );
    admin.json(&["models", "unalias", "gpt-4o"]).unwrap();
    assert_eq!(
        client.post(CHAT, &body("gpt-4o", 4, false)).unwrap().status,
        404
    );
    assert!(refused(&["models", "unalias", "gpt-4o"]).contains("there is no alias gpt-4o"));

    admin
        .json(&["tenants", "set", "bank", "--weight", "3"])
        .unwrap();
    assert!(
        refused(&["projects", "set", "desk", "--tenant", "nobody"])
            .contains("there is no tenant nobody")
    );
    let project = admin
        .json(&[
            "projects", "set", "desk", "--tenant", "bank", "--class", "batch",
        ])
        .unwrap();
    assert_eq!(
        (&project["tenant"], &project["class"]),
        (&json!("bank"), &json!("batch"))
    );
    let key = admin.create_key(&["--project", "desk"]).unwrap();
    let asked = client
        .with_key(Some(&key))
        .post(CHAT, &body("echo", 4, false))
        .unwrap();
    assert_eq!(asked.status, 200, "{}", asked.text());
    cluster.finish(&[]);
}

#[test]
fn any_controller_explains_a_request_even_after_it_ended() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(3, 2).start();
    cluster.deploy_echo("slow", 2, 5, 15);
    let mut admins = cluster.admins();
    let client = cluster.clients().remove(0).1;
    let hold = cluster.hold("slow", HELD_AT);
    let mut answer = client.stream(CHAT, &body("slow", TOKENS, true)).unwrap();
    let id = answer.header("x-request-id").unwrap().to_owned();
    answer.event().unwrap();
    admins[0].1.wait_held(1, HELD_AT);
    let running = admins[0].1.json(&["requests", "list"]).unwrap()["requests"][0].clone();
    let worker = running["worker"]
        .as_str()
        .expect("it has a worker")
        .to_owned();
    let victim = cluster
        .workers("slow")
        .into_iter()
        .find(|w| w.id == worker)
        .expect("its worker runs");
    process::kill_hard(victim.pid);
    hold.release();
    let transcript = answer.transcript().unwrap();
    assert!(
        transcript.done && transcript.error.is_none(),
        "{transcript:?}"
    );
    // The other controller knows only the request's record, and asks the one that knows more.
    let other = admins.remove(1).1;
    until("the whole story", || {
        let story = other.json(&["explain", &id])?;
        ensure!(story["record"]["outcome"] == "finished", "{story}");
        let events = story["stories"][0]["events"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let whats: Vec<&str> = events
            .iter()
            .filter_map(|event| event["what"].as_str())
            .collect();
        ensure!(
            whats == ["placed", "first_token", "lost", "placed", "ended"],
            "{story}"
        );
        ensure!(
            story["stories"][0]["node"] == "c1" && events[2]["worker"] == worker.as_str(),
            "{story}"
        );
        Ok(())
    });
    let refused = client
        .post(
            CHAT,
            &json!({ "model": "slow", "messages": [{ "role": "user", "content": "x".repeat(200_000) }] }),
        )
        .unwrap();
    assert_eq!(refused.status, 400, "{}", refused.text());
    let story = other
        .json(&["explain", refused.header("x-request-id").unwrap()])
        .unwrap();
    assert_eq!(
        story["stories"][0]["events"][0]["code"], "context_length_exceeded",
        "{story}"
    );
    let words = other.run(&["explain", &id]).stdout;
    assert!(
        words.contains("moves to another worker") && words.contains("finished after"),
        "{words}"
    );
    let turns = other.json(&["turns", "list"]).unwrap();
    let listed = turns["turns"]
        .as_array()
        .unwrap()
        .iter()
        .find(|turn| turn["turn"] == id.as_str())
        .unwrap();
    let lasted = format!("{} ms from arrival to end", listed["duration_ms"]);
    assert!(
        words.contains(&lasted),
        "one duration in both: {listed}, {words}"
    );
    let unknown = other
        .json(&["explain", "chatcmpl-00000000000000000000000000000001"])
        .unwrap_err()
        .to_string();
    assert!(
        unknown.contains("no controller has a record of request"),
        "{unknown}"
    );
    cluster.finish(&["worker failed and will be started again"]);
}

/// The model has the name under which it was published. Once it is removed, no controller that
/// still has its files may bring them back.
#[test]
fn a_removed_model_leaves_no_file_on_any_controller_or_agent() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(3, false);
    site.start_controllers();
    site.start_agent("a1");
    let admin = site.admin(1);
    let golden = repository().join("tests/golden/llama");
    let listed = || admin.json(&["models", "list"]);
    admin
        .json(&[
            "models",
            "import",
            golden.to_str().unwrap(),
            "--name",
            "org/Tiny",
        ])
        .unwrap();
    admin.json(&["models", "deploy", "org/Tiny"]).unwrap();
    until("the model to be served", || {
        let listed = listed()?;
        ensure!(listed["deployments"][0]["ready"] == 1, "{listed}");
        Ok(())
    });
    let wait_for_files = |wanted: usize| {
        until("the files to come or go", || {
            let files =
                |node: &str| anyhow::Ok(std::fs::read_dir(site.data(node).join("blobs"))?.count());
            let found = [files("c1")?, files("c2")?, files("c3")?, files("a1")?];
            ensure!(found == [wanted; 4], "{found:?} files, not {wanted}");
            Ok(())
        });
    };
    // The configuration, the weights and the tokenizer.
    wait_for_files(3);

    let refused = admin.run(&["models", "remove", "org/Tiny", "--yes"]);
    assert!(
        !refused.success && refused.stderr.contains("is used by org/Tiny"),
        "{}",
        refused.stderr
    );
    admin.json(&["models", "undeploy", "org/Tiny"]).unwrap();
    until("its last worker to end", || {
        admin
            .json(&["models", "remove", "org/Tiny", "--yes"])
            .map(drop)
    });
    wait_for_files(0);
    assert_eq!(listed().unwrap()["models"], json!([]));
    site.finish(&[]);
}
