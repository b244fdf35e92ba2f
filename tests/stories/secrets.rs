//! Prompts, answers and keys stay between the user and the cluster: they appear on no network link,
//! in no file and in no log.

use std::path::{Path, PathBuf};

use izar_tests::client::Client;
use izar_tests::nodes::{self, Site};
use izar_tests::relay::{Relay, contains};
use izar_tests::waiting::until;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use serde_json::json;

const CHAT: &str = "/v1/chat/completions";

/// Files below a folder that contain any of the needles, except sockets.
fn files_with(folder: &Path, needles: &[&[u8]], found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap().flatten() {
        let path = entry.path();
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            files_with(&path, needles, found);
        } else if kind.is_file() {
            let bytes = std::fs::read(&path).unwrap();
            if needles.iter().any(|needle| contains(&bytes, needle)) {
                found.push(path);
            }
        }
    }
}

fn holders(folder: &Path, needles: &[&[u8]]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    files_with(folder, needles, &mut found);
    found
}

#[test]
fn prompts_and_keys_never_appear_in_clear_text_on_a_wire_or_disk() {
    let _machine = izar_tests::shared();
    // As on a machine where core files are enabled. They would appear in the daemons' working
    // directory, which is the story's folder.
    let (_, most) = getrlimit(Resource::RLIMIT_CORE).unwrap();
    setrlimit(Resource::RLIMIT_CORE, most, most).unwrap();
    // The debug level logs most, but still no content.
    let mut site = Site::with_log_level(3, true, "debug");
    site.start_controllers();
    site.start_agent("a1");
    site.admin(1).deploy_echo("echo", 1, 5, 1);
    let canary = format!(
        "canary-{:016x}-{:016x}",
        rand::random::<u64>(),
        rand::random::<u64>()
    );
    let key = site.admin(2).create_key(&["--note", "canary"]).unwrap();
    let wrong = format!("sk-wrong-{:016x}", rand::random::<u64>());

    let mut relays = Vec::new();
    let mut answers = Vec::new();
    for i in 1..=3 {
        site.admin(i).wait_ready("echo", 1);
        let direct = site.client(i, Some(&key));
        let relay = Relay::tcp(&format!("https of c{i}"), direct.address());
        answers.push(ask_everything(
            &direct.through(relay.address),
            &canary,
            &wrong,
        ));
        relays.push(relay);
    }
    the_relays_can_see(&site, &canary, &key);

    let needles: Vec<&[u8]> = [&canary, &key, &wrong]
        .into_iter()
        .chain(&answers)
        .map(|needle| needle.as_bytes())
        .collect();
    for relay in relays.iter().chain(&site.relays) {
        assert!(
            relay.len() > 2000,
            "{} passed {} bytes: the story went around it",
            relay.name,
            relay.len()
        );
        assert!(
            !needles.iter().any(|needle| relay.saw(needle)),
            "{} saw a secret",
            relay.name
        );
    }
    for i in 1..=3 {
        until("every turn to be recorded", || {
            let finished = site
                .admin(i)
                .turns()?
                .iter()
                .filter(|t| t.outcome == "finished")
                .count();
            anyhow::ensure!(finished == 4 * 3 + 1, "{finished} turns on c{i}");
            Ok(())
        });
    }
    let folder = site.path("");
    assert!(
        !holders(&folder, &[b"c1".as_slice()]).is_empty(),
        "the search finds what is there"
    );
    assert_eq!(
        holders(&folder, &needles),
        [] as [PathBuf; 0],
        "while the cluster runs"
    );
    for node in ["c1", "c2"] {
        site.stop(node);
    }
    abort_all(&mut site);
    assert_eq!(
        holders(&folder, &needles),
        [] as [PathBuf; 0],
        "after everything was written out"
    );
    // The agent may notice the end of its worker before its own.
    site.finish(&["the worker died (signal: 6"]);
}

/// Ends a controller, a worker and its agent with a signal that writes a core file if the system
/// allows it.
fn abort_all(site: &mut Site) {
    let workers = izar_tests::process::children(site.pid("a1"));
    assert!(!workers.is_empty(), "the agent has a worker");
    for pid in workers
        .iter()
        .copied()
        .chain([site.pid("c3"), site.pid("a1")])
    {
        let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
        let core = limits
            .lines()
            .find_map(|line| line.strip_prefix("Max core file size"))
            .unwrap();
        assert_eq!(
            core.split_whitespace().next(),
            Some("1"),
            "the only limit that a program in core_pattern heeds"
        );
    }
    for pid in workers {
        izar_tests::process::signal(pid, Signal::SIGABRT).unwrap();
    }
    site.abort("a1");
    site.abort("c3");
}

/// Sends the canary in every place where a user's text may be; returns an answer.
fn ask_everything(client: &Client, canary: &str, wrong: &str) -> String {
    let messages =
        json!([{ "role": "system", "content": canary }, { "role": "user", "content": canary }]);
    let chat = |stream: bool| json!({ "model": "echo", "messages": messages, "max_tokens": 12, "stream": stream });
    let whole = client.post(CHAT, &chat(false)).unwrap();
    assert_eq!(whole.status, 200, "{}", whole.text());
    assert!(
        client
            .stream(CHAT, &chat(true))
            .unwrap()
            .transcript()
            .unwrap()
            .done
    );
    let completion = json!({ "model": "echo", "prompt": canary, "max_tokens": 4, "stop": [canary], "user": canary });
    assert_eq!(
        client.post("/v1/completions", &completion).unwrap().status,
        200
    );
    let developer =
        json!([{ "role": "developer", "content": [{ "type": "text", "text": canary }] }]);
    let parts = json!({ "model": "echo", "messages": developer, "max_tokens": 2 });
    assert_eq!(client.post(CHAT, &parts).unwrap().status, 200);

    // Refused requests are not logged either.
    let broken = format!("{{\"model\": \"echo\", \"messages\": [\"{canary}");
    assert_eq!(
        client.post_bytes(CHAT, broken.as_bytes()).unwrap().status,
        400
    );
    let mut bad = chat(false);
    bad["temperature"] = json!(canary);
    assert_eq!(client.post(CHAT, &bad).unwrap().status, 400);
    bad = chat(false);
    bad["model"] = json!(canary);
    assert_eq!(client.post(CHAT, &bad).unwrap().status, 404);
    assert_eq!(
        client
            .with_key(Some(wrong))
            .post(CHAT, &chat(false))
            .unwrap()
            .status,
        401
    );
    assert_eq!(client.get(&format!("/{canary}")).unwrap().status, 404);
    whole.content()
}

/// Over the plaintext listener, a relay does see the same question. This proves that the other
/// relays would have found it.
fn the_relays_can_see(site: &Site, canary: &str, key: &str) {
    let direct = site.plaintext_client(1, Some(key));
    let relay = Relay::tcp("plaintext of c1", direct.address());
    let body = json!({ "model": "echo", "messages": [{ "role": "user", "content": canary }], "max_tokens": 2 });
    assert_eq!(
        direct
            .through(relay.address)
            .post(CHAT, &body)
            .unwrap()
            .status,
        200
    );
    assert!(
        relay.saw(canary.as_bytes()) && relay.saw(key.as_bytes()),
        "a relay records what passes"
    );
}

/// Changes the peppers in the controller's configuration and restarts it.
fn restart_with(site: &mut Site, from: &str, to: &str) {
    site.edit_config("c1", from, to);
    site.stop("c1");
    site.start("izar-controller", "c1");
    site.wait_led(1);
    site.admin(1).wait_ready("echo", 1);
}

#[test]
fn changing_the_pepper_keeps_keys_streams_and_repeated_requests_valid() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    site.start_agent("a1");
    site.admin(1).deploy_echo("echo", 1, 5, 1);
    site.admin(1).wait_ready("echo", 1);
    let key = site.admin(1).create_key(&[]).unwrap();
    let messages = json!([{ "role": "user", "content": "Stay as you are." }]);
    let body = |stream: bool| json!({ "model": "echo", "messages": messages, "max_tokens": 12, "stream": stream });
    let ask = |site: &Site| {
        site.client(1, Some(&key))
            .with_header("idempotency-key", "a")
            .post(CHAT, &body(false))
            .unwrap()
    };
    let first = ask(&site);
    assert_eq!(first.status, 200, "{}", first.text());
    let mut answer = site
        .client(1, Some(&key))
        .stream(CHAT, &body(true))
        .unwrap();
    while answer.last_id.is_none() {
        answer.event().unwrap().expect("an event with an id");
    }
    let id = answer.last_id.clone().unwrap();
    let rest = answer.transcript().unwrap().text;

    nodes::write_secret(&site.path("new-pepper"));
    let line = |name: &str, file: &str| format!("{name} = \"{}\"\n", site.path(file).display());
    let old = line("pepper", "pepper");
    let new = line("pepper", "new-pepper");
    let accepts = old.clone() + &line("next_pepper", "new-pepper");
    let uses = new.clone() + &line("previous_pepper", "pepper");
    restart_with(&mut site, &old, &accepts);
    restart_with(&mut site, &accepts, &uses);
    let pepper =
        |site: &Site| site.admin(1).json(&["keys", "list"]).unwrap()["keys"][0]["pepper"].clone();
    assert_eq!(pepper(&site), "previous");
    assert_eq!(
        site.client(1, Some(&key))
            .read_on(&id)
            .unwrap()
            .transcript()
            .unwrap()
            .text,
        rest
    );
    let again = ask(&site);
    assert_eq!(
        (again.header("x-request-id"), &again.body),
        (first.header("x-request-id"), &first.body),
        "the same answer"
    );
    until("the key to move to the new pepper", || {
        anyhow::ensure!(pepper(&site) == "current", "{}", pepper(&site));
        Ok(())
    });
    restart_with(&mut site, &uses, &new);
    assert_eq!(
        site.client(1, Some(&key))
            .post(CHAT, &body(false))
            .unwrap()
            .status,
        200,
        "without the previous one"
    );
    site.finish(&[]);
}
