//! Clients that are idle for a while lose no call. They keep their connection for at least 75 s, and
//! if their controller drains, it closes the connection without breaking the next call.

use std::time::{Duration, Instant};

use izar_tests::client::Client;
use izar_tests::cluster::Options;
use izar_tests::prerequisites::Download;
use izar_tests::program::Program;
use izar_tests::python;

/// Many connection pools reuse connections that were idle for up to 75 s. That is also longer than
/// HTTP/2 servers usually wait for the reply to a PING, which Python's clients do not read while
/// they are idle.
const IDLE: Duration = Duration::from_secs(76);
/// Longer than a draining controller waits before it closes an idle connection.
const DRAINED: Duration = Duration::from_secs(8);

/// Takes the endpoint, the CA, an API key and the version of HTTP. For each line of input it reads a
/// streamed answer. Prints the client's port, which identifies the connection, or what failed.
const PROGRAM: &str = r#"
import ssl, sys, httpx

endpoint, ca, key, version = sys.argv[1:]
context, limits = ssl.create_default_context(cafile=ca), httpx.Limits(keepalive_expiry=600)
headers = {"Authorization": "Bearer " + key}
http = httpx.Client(http2=version == "HTTP/2", verify=context, limits=limits, headers=headers)
body = {"model": "echo", "messages": [{"role": "user", "content": "Go on."}], "max_tokens": 5, "stream": True}
for _ in sys.stdin:
    try:
        with http.stream("POST", endpoint + "/v1/chat/completions", json=body) as answer:
            port = answer.extensions["network_stream"].get_extra_info("client_addr")[1]
            complete = answer.read().endswith(b"data: [DONE]\n\n")
        good = (answer.status_code, answer.http_version, complete) == (200, version, True)
        print(port if good else answer.text, flush=True)
    except httpx.HTTPError as error:
        print(type(error).__name__, error, flush=True)
"#;

/// Reads an answer; returns the port of the connection that was used.
fn ask(program: &mut Program) -> u16 {
    program.tell("ask");
    let line = program.line();
    line.parse()
        .unwrap_or_else(|_| panic!("a call failed: {line}"))
}

#[test]
fn idle_clients_keep_their_connection_and_lose_no_call_to_a_drain() {
    if !Download::Python.is_available() {
        return;
    }
    let machine = izar_tests::shared();
    let cluster = Options::echo(3, 1).start();
    cluster.wait_serving(3, "echo", 1);
    let ready = cluster.ready();
    let start = |client: &Client, version: &str| {
        let endpoint = format!("https://{}", client.address());
        let arguments = [&endpoint, ready.ca.to_str().unwrap(), &ready.key, version];
        Program::start(python::program(python::interpreter(), PROGRAM, &arguments))
    };
    let stays = &cluster.clients()[0].1;
    let drains = &cluster.clients()[1].1;
    let mut idle = ["HTTP/1.1", "HTTP/2"].map(|version| start(stays, version));
    let ports = idle.each_mut().map(ask);
    let idle_since = Instant::now();
    let mut moved = start(drains, "HTTP/2");
    let port = ask(&mut moved);

    cluster.admins()[1].1.json(&["drain"]).unwrap();
    assert_eq!(ask(&mut moved), port, "it may stay for a moment");
    // Idle time is what this story is about, so it has to sleep. Meanwhile, others may have the
    // machine for themselves.
    drop(machine);
    std::thread::sleep(DRAINED);
    assert_ne!(ask(&mut moved), port, "the old connection was closed");
    std::thread::sleep(IDLE.saturating_sub(idle_since.elapsed()));
    let _machine = izar_tests::shared();
    assert_eq!(idle.each_mut().map(ask), ports, "on the same connections");
    cluster.finish(&[]);
}
