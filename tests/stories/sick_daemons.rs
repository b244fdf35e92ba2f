//! A daemon lives, but its disk hangs, nothing reads its log, or its descriptors run short. The site serves on.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use izar_tests::client::{Answer, Client};
use izar_tests::nodes::Site;
use izar_tests::process;
use izar_tests::waiting::{HANG_LIMIT, until, until_true};
use serde_json::json;

/// Deploys a model, and returns a client that has chatted with it.
fn serve(site: &Site, controller: usize) -> Client {
    let admin = site.admin(controller);
    admin.deploy_echo("echo", 1, 0, 0);
    admin.wait_ready("echo", 1);
    let key = admin.create_key(&[]).unwrap();
    let client = site.plaintext_client(controller, Some(&key));
    let body =
        json!({"model": "echo", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2});
    let response = client.post("/v1/chat/completions", &body).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    client
}

/// Starts a daemon whose standard error is full, and returns the end that nobody reads.
fn start_with_stalled_log(site: &mut Site, program: &str, node: &str) -> UnixStream {
    let (reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(b"\n").is_ok() {}
    writer.set_nonblocking(false).unwrap();
    site.start_after("exec 2>&0", OwnedFd::from(writer).into(), program, node);
    reader
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_and_fails_healthz() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(3, false);
    site.start_controllers();
    site.start_agent("a1");
    let sick = until("a leader", || {
        let leads = |i: &usize| {
            site.admin(*i)
                .status()
                .is_ok_and(|it| it["role"] == "leader")
        };
        anyhow::Context::context((1..=3).find(leads), "there is none")
    });
    let node = format!("c{sick}");
    let probe = site.plaintext_client(sick, None);
    assert_eq!(probe.get("/healthz").unwrap().status, 200);

    process::wedge(site.pid(&node), "raft-log");
    let healthy = sick % 3 + 1;
    let client = serve(&site, healthy);
    assert_ne!(site.admin(healthy).status().unwrap()["leader"], node);

    // The writer was held while it rested, so it has broken no promise. This loop never rests.
    process::wedge(site.pid(&node), "raft");
    until_true("/healthz to name the loop", || {
        let response = probe.get("/healthz").unwrap();
        response.status == 503 && response.text().contains("raft")
    });
    assert_eq!(client.get("/healthz").unwrap().status, 200);
}

#[test]
fn daemons_serve_and_stop_while_nothing_reads_their_logs() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    let log = start_with_stalled_log(&mut site, "izar-controller", "c1");
    site.wait_led(1);
    site.write_agent("a1");
    let _unread = start_with_stalled_log(&mut site, "izar-agent", "a1");
    serve(&site, 1);
    site.stop("a1");

    log.set_read_timeout(Some(HANG_LIMIT)).unwrap();
    let mut lines = BufReader::new(log).lines();
    assert!(lines.any(|line| line.unwrap().contains("agent connected")));
    site.finish(&[]);
}

#[test]
fn idle_connections_leave_descriptors_for_storage() {
    const LIMIT: usize = 160;
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    // The soft limit alone would be refused.
    let limits = format!("ulimit -Sn 64; ulimit -Hn {LIMIT}");
    site.start_after(
        &limits,
        std::process::Stdio::null(),
        "izar-controller",
        "c1",
    );
    site.wait_led(1);
    site.start_agent("a1");
    let client = serve(&site, 1);

    let mut early = client.connect().unwrap();
    let idle: Vec<_> = [client.address(), site.quic(1)]
        .iter()
        .flat_map(|address| (0..LIMIT).map(move |_| TcpStream::connect(address).unwrap()))
        .collect();
    assert!(client.get("/healthz").is_err(), "a further one is closed");

    let body =
        json!({"model": "echo", "input": "Hi", "max_output_tokens": 2, "store": true}).to_string();
    let key = client.key().unwrap();
    let head =
        format!("host: localhost\r\nauthorization: Bearer {key}\r\ncontent-type: application/json");
    let length = body.len();
    write!(
        early,
        "POST /v1/responses HTTP/1.1\r\n{head}\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .unwrap();
    assert_eq!(Answer::read_head(early).unwrap().status, 200);
    site.admin(1).create_key(&[]).unwrap();
    // The log would have a warning if descriptors had run out.
    site.finish(&["too low for limits.connections"]);
    drop(idle);
}
