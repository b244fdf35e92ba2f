//! A controller is killed while it streams. Its clients repeat their requests elsewhere, or send
//! only the last event's id, and read the rest exactly once.

use izar_tests::client::{Answer, Client};
use izar_tests::cluster::Options;
use izar_tests::openai;
use izar_tests::prerequisites::Download;
use izar_tests::process;
use izar_tests::waiting::until;
use serde_json::{Value, json};

/// Enough for two seconds, so that some clients resume an answer that still runs.
const TOKENS: u64 = 140;
/// Where answers are held until their controller is dead.
const HELD_AT: u64 = 10;

const CHAT: &str = "/v1/chat/completions";

/// Takes the wrapper's folder, the endpoints, the CA and the key; prints the answer.
const PROGRAM: &str = r#"
import ssl, sys, httpx
folder, endpoints, ca, key = sys.argv[1:]
sys.path.insert(0, folder)
from izar_streams import Streams
client = httpx.Client(verify=ssl.create_default_context(cafile=ca))
streams = Streams([url + "/v1" for url in endpoints.split(",")], api_key=key, http_client=client)
question = [{"role": "user", "content": "Count with me."}]
for chunk in streams.chat(model="slow", messages=question, max_tokens=140, n=1):
    print(chunk.choices[0].delta.content or "", end="")
"#;

fn body(n: u64) -> Value {
    let messages = json!([{ "role": "user", "content": "Count with me." }]);
    json!({ "model": "slow", "messages": messages, "max_tokens": TOKENS, "stream": true, "n": n })
}

/// The text of each choice, and the id of the last event.
#[derive(Debug, Default, PartialEq)]
struct Heard {
    texts: Vec<String>,
    last_id: Option<String>,
    done: bool,
}

/// Reads until the stream ends or is interrupted, and appends the text to what arrived before.
fn listen(client: &Client, n: u64, heard: Heard) -> Heard {
    let answer = match &heard.last_id {
        None => client.stream(CHAT, &body(n)),
        Some(id) => client.stream_after(id, CHAT, &body(n)),
    };
    hear(answer, n, heard)
}

fn hear(answer: anyhow::Result<Answer>, n: u64, mut heard: Heard) -> Heard {
    heard.texts.resize(n as usize, String::new());
    let Ok(mut answer) = answer else { return heard };
    if answer.status != 200 {
        panic!("{}", answer.finish().unwrap().text());
    }
    while let Ok(Some(data)) = answer.event() {
        if data == "[DONE]" {
            heard.done = true;
            break;
        }
        let event: Value = serde_json::from_str(&data).unwrap();
        if !event["error"].is_null() {
            break;
        }
        let choice = &event["choices"][0];
        let index = choice["index"].as_u64().unwrap_or(0) as usize;
        heard.texts[index] += choice["delta"]["content"].as_str().unwrap_or_default();
        heard.last_id.clone_from(&answer.last_id);
    }
    heard
}

#[test]
fn streams_of_a_killed_controller_continue_on_another_exactly_once() {
    if !Download::Python.is_available() {
        return;
    }
    let _machine = izar_tests::shared();
    let cluster = Options::echo(3, 2).start();
    cluster.deploy_echo("slow", 2, 5, 15);
    cluster.wait_serving(3, "slow", 2);
    let clients = cluster.clients();
    let victim = cluster
        .processes("controller")
        .into_iter()
        .find(|c| c.id == clients[0].0)
        .unwrap();
    let through = &clients[0].1;
    let other = &clients[1].1;
    let expected: Vec<Heard> = (1..=2)
        .map(|n| listen(other, n, Heard::default()))
        .collect();
    let admin = cluster
        .admins()
        .into_iter()
        .find(|(id, _)| *id == victim.id)
        .unwrap()
        .1;
    let ready = cluster.ready();
    let endpoints: Vec<String> = clients
        .iter()
        .map(|(_, client)| format!("https://{}", client.address()))
        .collect();
    let tokens = TOKENS.to_string();
    let chat = [
        "chat",
        "--endpoint",
        &endpoints.join(","),
        "--ca",
        ready.ca.to_str().unwrap(),
        "--key",
        &ready.key,
        "--model",
        "slow",
        "--max-tokens",
        &tokens,
        "--once",
        "Count with me.",
    ];
    let wrapper = izar_tests::binaries::repository().join("clients/python");
    let readers = openai::readers(&ready.ca);
    let python = [
        wrapper.to_str().unwrap(),
        &endpoints.join(","),
        ready.ca.to_str().unwrap(),
        &ready.key,
    ];
    let (broken, chatted, streamed, read): (Vec<(u64, Heard)>, _, _, Vec<_>) =
        std::thread::scope(|scope| {
            let hold = cluster.hold("slow", HELD_AT);
            let streaming = scope.spawn(|| {
                izar_tests::python::run(izar_tests::python::interpreter(), PROGRAM, &python)
            });
            let chatting = scope.spawn(|| izar_tests::cli::run("izar", &chat));
            let listening: Vec<_> = (0..8)
                .map(|i| {
                    (
                        1 + i % 2,
                        scope.spawn(move || listen(through, 1 + i % 2, Heard::default())),
                    )
                })
                .collect();
            // The packages do not resume by themselves; their users send the `event_id` of the last
            // chunk.
            let reading: Vec<_> = readers
                .iter()
                .map(|reader| {
                    scope.spawn(|| {
                        reader
                            .read(&[through, other, other, other], &body(1), || ())
                            .text
                    })
                })
                .collect();
            admin.wait_held(10 + readers.len(), HELD_AT);
            process::kill_hard(victim.pid);
            hold.release();
            let broken = listening
                .into_iter()
                .map(|(n, heard)| (n, heard.join().unwrap()))
                .collect();
            let read = reading
                .into_iter()
                .map(|read| read.join().unwrap())
                .collect();
            (
                broken,
                chatting.join().unwrap(),
                streaming.join().unwrap(),
                read,
            )
        });
    assert!(
        read.iter().all(|text| *text == expected[0].texts[0]),
        "the openai packages: {read:?}"
    );
    assert_eq!(
        streamed.stdout, expected[0].texts[0],
        "so does the wrapper of the openai package: {}",
        streamed.stderr
    );
    assert_eq!(
        chatted.stdout.trim_end(),
        expected[0].texts[0],
        "izar chat reads on by itself: {}",
        chatted.stderr
    );
    for (i, (n, heard)) in broken.into_iter().enumerate() {
        assert!(
            !heard.done && heard.last_id.is_some(),
            "it broke off in the middle: {heard:?}"
        );
        let whole = until("another controller to go on", || {
            let before = Heard {
                last_id: heard.last_id.clone(),
                texts: heard.texts.clone(),
                done: false,
            };
            let whole = match (i % 4 < 2, &heard.last_id) {
                (true, Some(id)) => hear(other.read_on(id), n, before),
                _ => listen(other, n, before),
            };
            anyhow::ensure!(whole.done, "not at its end: {whole:?}");
            Ok(whole)
        });
        assert_eq!(whole.texts, expected[n as usize - 1].texts, "exactly once");
    }
    cluster.wait_successor(&victim);
    until("every turn to be closed", || {
        let turns = cluster.admins()[1].1.turns_by_id()?;
        let ended: Vec<&str> = turns.values().map(|turn| turn.outcome.as_str()).collect();
        anyhow::ensure!(
            ended.len() == 12 + readers.len() && ended.iter().all(|outcome| *outcome == "finished"),
            "{ended:?}"
        );
        Ok(())
    });
    cluster.finish(&[]);
}

#[test]
fn the_load_generator_resumes_streams_by_itself_and_every_answer_is_exact() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(3, 2).start();
    cluster.deploy_echo("slow", 2, 5, 15);
    cluster.wait_serving(3, "slow", 2);
    let victim = cluster.processes("controller").remove(0);
    let ready = cluster.ready();
    let endpoints: Vec<String> = cluster
        .clients()
        .iter()
        .map(|(_, client)| format!("https://{}", client.address()))
        .collect();
    let endpoints = endpoints.join(",");
    let ca = ready.ca.to_str().unwrap();
    let mut bench = vec![
        "bench",
        "api",
        "--endpoint",
        &endpoints,
        "--ca",
        ca,
        "--key",
        &ready.key,
        "--model",
        "slow",
    ];
    bench.extend([
        "--stream",
        "--max-tokens",
        "50",
        "--concurrency",
        "12",
        "--requests",
        "24",
        "--warmup",
        "0",
        "--json",
    ]);
    let report = std::thread::scope(|scope| {
        let hold = cluster.hold("slow", HELD_AT);
        let running = scope.spawn(|| izar_tests::cli::run("izar", &bench));
        cluster.admin().wait_held(4, HELD_AT);
        process::kill_hard(victim.pid);
        hold.release();
        running.join().unwrap()
    });
    assert!(report.success, "{}", report.stderr);
    let report: Value = serde_json::from_str(&report.stdout).unwrap();
    assert_eq!(
        (&report["requests"], &report["errors"]),
        (&json!(24), &json!({})),
        "{report}"
    );
    let read_on = &report["read_on"];
    assert!(read_on["exact"].as_u64() > Some(0), "{report}");
    assert_eq!(
        (&read_on["different"], &read_on["unknown"]),
        (&json!(0), &json!(0)),
        "{report}"
    );
    cluster.wait_successor(&victim);
    cluster.finish(&[]);
}
