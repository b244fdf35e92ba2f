//! Workers and agents are killed, stopped or disconnected while they answer. Every answer continues
//! exactly, the client notices a pause at most, and the lost processes return.

use std::sync::atomic::{AtomicUsize, Ordering};

use izar_tests::client::Client;
use izar_tests::cluster::{Cluster, Options, Process};
use izar_tests::far::Far;
use izar_tests::hold::Hold;
use izar_tests::openai;
use izar_tests::prerequisites::Download;
use izar_tests::process;
use izar_tests::waiting::{until, until_true};
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";
const TOKENS: u64 = 80;
/// Where answers are held during a fault. Requests for two tokens get through.
const HELD_AT: u64 = 5;

/// Number of simultaneous streamed requests, and of others.
const EACH: usize = 6;

fn body(tokens: u64, stream: bool) -> Value {
    let messages = json!([{ "role": "user", "content": "Count with me." }]);
    json!({ "model": "slow", "messages": messages, "max_tokens": tokens, "stream": stream })
}

/// The whole answer to a request without streaming. Panics on any error.
fn whole(client: &Client, tokens: u64) -> String {
    let response = client.post(CHAT, &body(tokens, false)).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()["choices"][0]["message"]["content"]
        .as_str()
        .expect("a message has content")
        .to_owned()
}

/// Deploys the model `slow` on a cluster with this many agents.
fn slow_model(agents: usize, replicas: usize) -> Cluster {
    let cluster = Options::echo(1, agents).start();
    cluster.deploy_echo("slow", replicas, 5, 10);
    cluster
}

/// Starts requests, runs `during` while all are held in the middle, and compares all answers with an
/// undisturbed one. The real `openai` packages read the first streams.
fn while_requests_run(cluster: &Cluster, during: impl FnOnce(&Hold)) {
    let client = cluster.client();
    let expected = whole(&client, TOKENS);
    let begun = AtomicUsize::new(0);
    let readers = openai::readers(&cluster.ready().ca);
    std::thread::scope(|scope| {
        let hold = cluster.hold("slow", HELD_AT);
        let mut answers = Vec::new();
        for i in 0..2 * EACH {
            let client = &client;
            let begun = &begun;
            let reader = readers.get(i);
            answers.push(scope.spawn(move || {
                if let Some(reader) = reader {
                    let begin = || {
                        let _ = begun.fetch_add(1, Ordering::Relaxed);
                    };
                    reader.read(&[client], &body(TOKENS, true), begin).text
                } else if i < EACH {
                    let answer = client.stream(CHAT, &body(TOKENS, true)).unwrap();
                    begun.fetch_add(1, Ordering::Relaxed);
                    let transcript = answer.transcript().unwrap();
                    assert!(
                        transcript.done && transcript.error.is_none(),
                        "{transcript:?}"
                    );
                    assert!(
                        transcript.events.len() as u64 >= TOKENS,
                        "an event for each token: {transcript:?}"
                    );
                    transcript.text
                } else {
                    whole(client, TOKENS)
                }
            }));
        }
        cluster.admin().wait_held(2 * EACH, HELD_AT);
        until_true("every stream to have begun", || {
            begun.load(Ordering::Relaxed) == EACH
        });
        during(&hold);
        hold.release();
        for answer in answers {
            let answer = answer.join().expect("a client was answered well");
            assert_eq!(answer, expected, "as if nothing had happened");
        }
    });
}

#[test]
fn answers_of_a_killed_worker_continue_in_another() {
    let _machine = izar_tests::shared();
    let cluster = slow_model(2, 2);
    let victim = cluster.workers("slow").remove(0);
    let client = cluster.client();
    while_requests_run(&cluster, |_| {
        process::kill_hard(victim.pid);
        (0..10).for_each(|_| drop(whole(&client, 2)));
    });
    cluster.wait_successor(&victim);
    cluster.admin().wait_ready("slow", 2);
    whole(&client, 2);
    every_turn_is_closed(&cluster, 2 * EACH + 12);
    cluster.finish(&["worker failed and will be started again"]);
}

#[test]
fn answers_of_the_only_worker_wait_for_its_replacement() {
    let _machine = izar_tests::shared();
    let cluster = slow_model(1, 1);
    let victim = cluster.workers("slow").remove(0);
    while_requests_run(&cluster, |_| process::kill_hard(victim.pid));
    cluster.wait_successor(&victim);
    every_turn_is_closed(&cluster, 2 * EACH + 1);
    cluster.finish(&["worker failed and will be started again"]);
}

#[test]
fn answers_of_a_stopped_worker_continue_in_another() {
    let _machine = izar_tests::shared();
    let cluster = slow_model(2, 2);
    let victim = cluster.workers("slow").remove(0);
    while_requests_run(&cluster, |_| process::stop(victim.pid));
    cluster.wait_successor(&victim);
    cluster.finish(&["worker failed and will be started again"]);
}

#[test]
fn answers_on_a_killed_agent_continue_elsewhere() {
    let _machine = izar_tests::shared();
    let cluster = slow_model(2, 2);
    let victim = cluster.processes("agent").remove(0);
    let orphans: Vec<Process> = cluster
        .processes("worker")
        .into_iter()
        .filter(|p| p.agent.as_deref() == Some(&victim.id))
        .collect();
    assert!(!orphans.is_empty(), "the agent has workers");
    let client = cluster.client();
    while_requests_run(&cluster, |_| {
        process::kill_hard(victim.pid);
        // Until the agent's death is noticed, requests may be sent there; another agent then serves
        // them.
        (0..10).for_each(|_| drop(whole(&client, 2)));
    });
    until_true("the dead agent's workers to end", || {
        orphans.iter().all(|worker| !process::runs(worker.pid))
    });
    cluster.wait_successor(&victim);
    cluster.admin().wait_ready("slow", 2);
    whole(&client, 2);
    every_turn_is_closed(&cluster, 2 * EACH + 12);
    cluster.finish(&["agent is given up"]);
}

#[test]
fn answers_on_a_stopped_agent_continue_elsewhere_and_it_can_return() {
    let _machine = izar_tests::shared();
    let cluster = slow_model(2, 2);
    let victim = cluster.processes("agent").remove(0);
    while_requests_run(&cluster, |_| process::stop(victim.pid));
    process::cont(victim.pid);
    cluster.admin().wait_ready("slow", 2);
    cluster.finish(&["agent is given up"]);
}

/// The computing thread hangs while the process lives, so only the missing steps reveal it.
pub fn an_answer_of_a_worker_that_hangs_in_a_step_continues_in_another() {
    if !Download::SmolLm2.is_available() {
        return;
    }
    let cluster = Options::model("smollm2-135m", 1, 2).start();
    cluster.admin().wait_ready("smollm2-135m", 2);
    let client = cluster.client();
    let messages =
        json!([{ "role": "user", "content": "Tell me a long story about a river and a mill." }]);
    let body = json!({ "model": "smollm2-135m", "messages": messages, "max_tokens": 300, "temperature": 0, "stream": true });
    let expected = client.stream(CHAT, &body).unwrap().transcript().unwrap();
    let told = std::thread::scope(|scope| {
        let telling = scope.spawn(|| client.stream(CHAT, &body).unwrap().transcript().unwrap());
        let worker = until("the answer to have some tokens", || {
            let requests = cluster.admin().json(&["requests", "list"])?;
            let request = &requests["requests"][0];
            // The previous answer may still be in the list while it is being closed.
            let tokens = request["tokens"].as_u64().unwrap_or(0);
            anyhow::ensure!(
                request["state"] == "answering" && (10..200).contains(&tokens),
                "{requests}"
            );
            Ok(request["worker"].as_str().expect("it is placed").to_owned())
        });
        let victim = cluster
            .processes("worker")
            .into_iter()
            .find(|process| process.id == worker)
            .expect("it runs");
        process::wedge(victim.pid, "executor");
        assert!(!telling.is_finished(), "it is held in the middle");
        telling.join().unwrap()
    });
    assert!(told.done && told.error.is_none(), "{told:?}");
    assert_eq!(told.text, expected.text, "as if nothing had happened");
    cluster.admin().wait_ready("smollm2-135m", 2);
    let hung = izar_tests::logs::surprises(&cluster.logs(), &[]);
    assert!(
        hung.iter()
            .any(|line| line.text.contains("the worker hangs")),
        "{hung:?}"
    );
    cluster.finish(&["worker failed and will be started again"]);
}

/// The link drops everything in both directions until the agent is given up. Once it works again,
/// the agent sends what it computed meanwhile and still computes, but another agent has taken over
/// these answers, so nobody uses that.
#[test]
fn answers_behind_a_cut_link_continue_elsewhere_and_late_ones_are_ignored() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(1, 1).start();
    let far = Far::start(&cluster, "far");
    cluster.admin().deploy_echo("slow", 2, 5, 10);
    cluster.admin().wait_ready("slow", 2);
    while_requests_run(&cluster, |hold| {
        let requests = cluster.admin().json(&["requests", "list"]).unwrap();
        let there = requests["requests"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|r| r["agent"] == "far")
            .count();
        assert!(there > 0, "{requests}");
        far.cut();
        hold.raise(TOKENS / 2);
        until_true("the agent to be given up", || {
            let page = cluster.client().metrics().unwrap();
            page.lines()
                .any(|line| line == "izar_agents_given_up_total 1")
        });
        far.heal();
        until_true("the agent to be back", || {
            let listed = cluster.admin().json(&["agents", "list"]).unwrap();
            let mut agents = listed["agents"].as_array().into_iter().flatten();
            agents.any(|agent| agent["agent"] == "far" && agent["connected"] == true)
        });
    });
    cluster.admin().wait_ready("slow", 2);
    every_turn_is_closed(&cluster, 2 * EACH + 1);
    far.stop();
    cluster.finish(&["agent is given up"]);
}

fn every_turn_is_closed(cluster: &Cluster, asked: usize) {
    until("every turn to be closed", || {
        let turns = cluster.admin().turns_by_id()?;
        let open = turns.values().filter(|t| t.outcome == "running").count();
        anyhow::ensure!(open == 0, "{open} open turns");
        anyhow::ensure!(
            turns.len() == asked,
            "{} turns of {asked} requests",
            turns.len()
        );
        anyhow::ensure!(
            turns.values().all(|t| t.outcome == "finished"),
            "a turn did not finish"
        );
        Ok(())
    });
}
