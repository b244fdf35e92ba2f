//! A controller is drained and the leader is stopped under load: another one first takes over
//! leadership, and no request fails. This includes Python's HTTP/2 clients, which lose running
//! answers when they receive GOAWAY.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use izar_tests::client::Client;
use izar_tests::cluster::{Cluster, Options};
use izar_tests::prerequisites::Download;
use izar_tests::process;
use izar_tests::program::Program;
use izar_tests::python;
use izar_tests::waiting::until;
use nix::sys::signal::Signal;
use serde_json::json;

/// The `openai` package over HTTP/2. Takes the endpoint, the CA and the key. Three users share a
/// connection: each reads a long answer and then sends ten short requests. Prints `begun` when all
/// long answers are running, and finally the list of errors.
///
/// Uses asyncio instead of threads, because httpx's synchronous client breaks HTTP/2 connections
/// that several threads share, even without a drain.
const OVER_HTTP2: &str = r#"
import asyncio, ssl, sys, httpx, openai

async def main(endpoint, ca, key):
    http = httpx.AsyncClient(http2=True, verify=ssl.create_default_context(cafile=ca))
    api = openai.AsyncOpenAI(base_url=endpoint + "/v1", api_key=key, max_retries=0, http_client=http)

    async def ask(tokens, begun=None):
        messages, chunks = [{"role": "user", "content": "Go on."}], 0
        stream = await api.chat.completions.create(model="slow", messages=messages, max_tokens=tokens, stream=True)
        assert stream.response.http_version == "HTTP/2"
        async for chunk in stream:
            chunks += 1
            if begun and chunks == 2:
                begun.set()
        assert chunks >= tokens, f"{chunks} of {tokens}"

    async def user(begun):
        try:
            await ask(60, begun)
            for _ in range(10):
                await ask(2)
                await asyncio.sleep(0.1)
        except Exception as error:
            begun.set()
            return f"{type(error).__name__}: {error}"

    begun = [asyncio.Event() for _ in range(3)]
    users = [asyncio.create_task(user(event)) for event in begun]
    for event in begun:
        await event.wait()
    print("begun", flush=True)
    print([failed for failed in await asyncio.gather(*users) if failed], flush=True)

asyncio.run(main(*sys.argv[1:]))
"#;

/// Ends the load, even if the story fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Sends requests until `stop`, alternately streamed and whole. Every answer must be complete.
fn ask_on(client: &Client, stop: &AtomicBool, answers: &AtomicUsize) {
    let messages = json!([{ "role": "user", "content": "Go on." }]);
    while !stop.load(Relaxed) {
        let stream = answers.load(Relaxed).is_multiple_of(2);
        let body =
            json!({ "model": "echo", "messages": messages, "max_tokens": 5, "stream": stream });
        if stream {
            let said = client
                .stream("/v1/chat/completions", &body)
                .unwrap()
                .transcript()
                .unwrap();
            assert!(said.done && said.error.is_none(), "{said:?}");
        } else {
            let said = client.post("/v1/chat/completions", &body).unwrap();
            assert_eq!(said.status, 200, "{}", said.text());
        }
        answers.fetch_add(1, Relaxed);
    }
}

/// Runs `act` on a controller while the others constantly get requests, none of which may fail.
fn under_load(cluster: &Cluster, spared: &str, act: impl FnOnce(&dyn Fn(&str))) -> usize {
    let stop = AtomicBool::new(false);
    let answers = AtomicUsize::new(0);
    let clients: Vec<_> = cluster
        .clients()
        .into_iter()
        .filter(|(id, _)| id != spared)
        .collect();
    std::thread::scope(|scope| {
        let _stop = Stop(&stop);
        for (_, client) in clients.iter().chain(&clients) {
            scope.spawn(|| ask_on(client, &stop, &answers));
        }
        let more = |what: &str| {
            let before = answers.load(Relaxed);
            until(what, || {
                anyhow::ensure!(
                    answers.load(Relaxed) > before + 20,
                    "{} answers",
                    answers.load(Relaxed)
                );
                Ok(())
            });
        };
        more("answers before");
        act(&more);
        more("answers after");
    });
    answers.load(Relaxed)
}

#[test]
fn no_request_fails_while_controllers_are_drained_and_the_leader_is_stopped() {
    if !Download::Python.is_available() {
        return;
    }
    let _machine = izar_tests::shared();
    let cluster = Options::echo(3, 1).start();
    cluster.wait_serving(3, "echo", 1);
    cluster.deploy_echo("slow", 1, 5, 10);
    let first = cluster.admin().wait_leader();
    let admin = |id: &str| {
        cluster
            .admins()
            .into_iter()
            .find(|(other, _)| other == id)
            .expect("it runs")
            .1
    };
    let own = cluster
        .clients()
        .into_iter()
        .find(|(id, _)| *id == first)
        .unwrap()
        .1;
    let ready = cluster.ready();
    let http2 = [
        &format!("https://{}", own.address()),
        ready.ca.to_str().unwrap(),
        &ready.key,
    ];
    let hold = cluster.hold("slow", 5);
    let mut over_http2 = Program::start(python::program(python::interpreter(), OVER_HTTP2, &http2));
    assert_eq!(over_http2.line(), "begun");
    let mut asked = under_load(&cluster, &first, |more| {
        let drained = admin(&first).json(&["drain"]).unwrap();
        hold.release();
        assert_eq!(
            (drained["draining"].as_bool(), drained["node"].as_str()),
            (Some(true), Some(first.as_str()))
        );
        assert!(
            drained["leader"].is_string() && drained["leader"] != first.as_str(),
            "another one leads: {drained}"
        );
        let ready = own.get("/readyz").unwrap();
        assert!(
            ready.status == 503 && ready.text().contains("draining"),
            "{}",
            ready.text()
        );
        assert_eq!(
            own.get("/v1/models").unwrap().status,
            200,
            "who asks all the same is served"
        );
        more("answers while it drains");
        assert_eq!(over_http2.line(), "[]", "no call over HTTP/2 fails");
        assert_eq!(admin(&first).json(&["undrain"]).unwrap()["draining"], false);
        assert_eq!(own.get("/readyz").unwrap().status, 200);
    });

    // The new leader is stopped without draining it first.
    let watching = admin(&first);
    let second = watching.wait_leader();
    assert_ne!(second, first);
    let term = watching.status().unwrap()["term"].as_u64().unwrap();
    let victim = cluster
        .processes("controller")
        .into_iter()
        .find(|c| c.id == second)
        .unwrap();
    asked += under_load(&cluster, &second, |_| {
        process::signal(victim.pid, Signal::SIGTERM).unwrap();
        cluster.wait_successor(&victim);
    });
    cluster.wait_serving(3, "echo", 1);
    let status = watching.status().unwrap();
    assert_ne!(status["leader"].as_str(), Some(second.as_str()), "{status}");
    assert_eq!(
        status["term"].as_u64(),
        Some(term + 1),
        "it was handed over, in one election: {status}"
    );
    let turns = watching.turns_by_id().unwrap();
    assert!(
        turns.len() >= asked.min(5000),
        "{} turns for {asked} answers",
        turns.len()
    );

    // All controllers drain. The last one that serves requires `--force`, and the current leader
    // keeps leading.
    let mut admins = cluster.admins();
    let (last, last_admin) = admins.pop().expect("there are three");
    for (id, admin) in &admins {
        assert_eq!(admin.json(&["drain"]).unwrap()["draining"], true, "{id}");
    }
    let refused = last_admin.json(&["drain"]).unwrap_err().to_string();
    assert!(
        refused.contains("no other controller serves (c") && refused.contains("izar drain --force"),
        "{refused}"
    );
    assert_eq!(
        last_admin.status().unwrap()["draining"],
        false,
        "{last} serves on"
    );
    let drained = last_admin.json(&["drain", "--force"]).unwrap();
    assert_eq!(
        (&drained["draining"], &drained["leader"]),
        (&json!(true), &json!(last)),
        "it led, and goes on"
    );
    let term = last_admin.status().unwrap()["term"].clone();
    under_load(&cluster, "", |more| more("answers while all drain"));
    assert_eq!(
        last_admin.status().unwrap()["term"],
        term,
        "nobody was elected meanwhile"
    );
    cluster.finish(&[]);
}

#[test]
fn a_restarted_controller_serves_the_first_request() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(3, 2).start();
    cluster.wait_serving(3, "echo", 2);
    for victim in cluster.processes("controller") {
        let own = cluster
            .clients()
            .into_iter()
            .find(|(id, _)| *id == victim.id)
            .expect("it runs")
            .1;
        process::kill_hard(victim.pid);
        let messages = json!([{ "role": "user", "content": "Already?" }]);
        let body = json!({ "model": "echo", "messages": messages, "max_tokens": 3 });
        // Nothing answers until it listens.
        let said = until("a first answer", || own.post("/v1/chat/completions", &body));
        assert_eq!(said.status, 200, "{}: {}", victim.id, said.text());
        cluster.wait_successor(&victim);
    }
    cluster.finish(&[]);
}
