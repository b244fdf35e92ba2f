//! The daemons as services: they report that they are ready, alive and stopping, use the socket and
//! the credentials that systemd passes, reload certificates without interrupting a stream, and stop
//! feeding the watchdog if one of their loops hangs.

use std::time::Duration;

use izar_tests::cli;
use izar_tests::manager::Manager;
use izar_tests::nodes::{Site, issue, issue_server};
use izar_tests::process;
use izar_tests::waiting::{until, until_true};
use izar_tests::{client, logs};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";

/// The watchdog's limit in stories: longer than the pauses of a busy machine, shorter than a story.
const WATCHDOG: Duration = Duration::from_secs(12);

/// Where an answer is held.
const HELD_AT: u64 = 5;

fn body(tokens: u64) -> Value {
    json!({ "model": "slow", "messages": [{ "role": "user", "content": "Go on." }], "max_tokens": tokens, "stream": true })
}

/// Starts a stream of this many tokens, and waits for its first event.
fn begun(client: &client::Client, tokens: u64) -> client::Answer {
    let mut answer = client.stream(CHAT, &body(tokens)).unwrap();
    assert_eq!(answer.status, 200);
    answer.event().unwrap().expect("a first event");
    answer
}

/// Reads the rest of a stream; returns its text, and whether it ended normally.
fn rest(answer: client::Answer) -> (String, bool) {
    let transcript = answer.transcript().unwrap();
    (
        transcript.text,
        transcript.done && transcript.error.is_none(),
    )
}

#[test]
fn a_controller_reports_its_state_and_uses_the_socket_it_was_given() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    let socket = site.path("given.sock");
    let manager = Manager::new()
        .with_watchdog(WATCHDOG)
        .with_admin_socket(&socket, 0o660);
    // Its configuration names another socket, which is not used.
    site.start_under(&manager, "izar-controller", "c1");
    manager.wait("READY=1");
    let admin = cli::Admin::new(&socket);
    until("a leader, asked through the given socket", || {
        let status = admin.status()?;
        anyhow::ensure!(status["leader"] == "c1", "{status}");
        Ok(())
    });
    assert!(!site.path("c1.sock").exists(), "no other socket is bound");
    manager.wait("STATUS=leader (term ");
    let well = manager.count("WATCHDOG=1");
    manager.wait_count("WATCHDOG=1", well + 3);
    assert_eq!(manager.count("STOPPING=1"), 0);
    site.stop("c1");
    manager.wait("STOPPING=1");
    let said = manager.said();
    let stopping = said.iter().position(|word| word == "STOPPING=1").unwrap();
    assert!(
        said[stopping..]
            .iter()
            .any(|word| word.starts_with("EXTEND_TIMEOUT_USEC=")),
        "{said:?}"
    );
    assert!(
        socket.exists(),
        "the socket is its owner's, and is there for the next start"
    );

    // The next process uses the same socket.
    site.start_under(&manager, "izar-controller", "c1");
    manager.wait_count("READY=1", 2);
    until("a leader again", || {
        anyhow::ensure!(admin.status()?["leader"] == "c1");
        Ok(())
    });
    site.finish(&[]);
}

#[test]
fn a_socket_that_everyone_may_use_is_refused() {
    let _machine = izar_tests::shared();
    let site = Site::new(1, false);
    let manager = Manager::new().with_admin_socket(&site.path("open.sock"), 0o666);
    let mut command = manager.command(&izar_tests::binaries::path("izar-controller"));
    let output = command
        .arg("--config")
        .arg(site.config("c1"))
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success()
            && said.contains("everyone may use")
            && said.contains("SocketMode=0660"),
        "{said}"
    );
    assert_eq!(manager.count("READY=1"), 0);
}

#[test]
fn a_loop_that_hangs_starves_the_watchdog() {
    let _machine = izar_tests::shared();
    for thread in ["raft", "tokio-rt-worker"] {
        let mut site = Site::new(1, false);
        let manager = Manager::new().with_watchdog(WATCHDOG);
        site.start_under(&manager, "izar-controller", "c1");
        site.wait_led(1);
        manager.wait_count("WATCHDOG=1", 2);
        process::wedge(site.pid("c1"), thread);
        until("the record of it", || {
            let lines = logs::read(&site.logs());
            anyhow::ensure!(
                lines.iter().any(|line| line.text.contains("a loop hangs")),
                "{lines:?}"
            );
            Ok(())
        });
        // The process still runs and could report that it is alive, but does not do so within the
        // watchdog's limit.
        until_true("the watchdog to be over", || {
            manager.silence("WATCHDOG=1") > WATCHDOG
        });
        assert!(
            process::runs(site.pid("c1")),
            "{thread} stands still, the process does not end by itself"
        );
        site.kill("c1");
        site.finish(&["a loop hangs"]);
    }
}

#[test]
fn certificates_are_reloaded_while_a_stream_runs() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    let controller = Manager::new();
    let agent = Manager::new();
    site.start_under(&controller, "izar-controller", "c1");
    site.wait_led(1);
    site.write_agent("a1");
    site.start_under(&agent, "izar-agent", "a1");
    agent.wait("READY=1");
    site.admin(1).deploy_echo("slow", 1, 5, 5);
    site.admin(1).wait_ready("slow", 1);
    agent.wait("STATUS=1 of 1 controllers connected; 1 of 1 workers ready");
    let key = site.admin(1).create_key(&[]).unwrap();
    let shown = || site.client(1, None).server_certificate().unwrap();
    let first = shown();
    let (whole, well) = rest(site.client(1, Some(&key)).stream(CHAT, &body(100)).unwrap());
    assert!(well);
    let hold = site.hold("slow", HELD_AT);
    let running = begun(&site.client(1, Some(&key)), 100);

    // New certificates for the controller, the agent and the API. They are too young to be loaded
    // without a reload.
    issue(&site.pki(), "controller", "c1", &site.pki());
    issue(&site.pki(), "agent", "a1", &site.pki());
    issue_server(&site.pki(), "api", &site.pki());
    assert_eq!(shown(), first, "nobody has asked for it yet");
    for (manager, node) in [(&controller, "c1"), (&agent, "a1")] {
        process::signal(site.pid(node), Signal::SIGHUP).unwrap();
        manager.wait("RELOADING=1");
        manager.wait_count("READY=1", 2);
        manager.wait("MONOTONIC_USEC=");
    }
    let second = shown();
    assert_ne!(second, first);

    // An invalid certificate changes nothing, and the log says why.
    std::fs::write(site.pki().join("api.pem"), "rubbish").unwrap();
    let checked = cli::run(
        "izar-controller",
        &[
            "--config",
            site.config("c1").to_str().unwrap(),
            "--check-files",
        ],
    );
    assert!(
        !checked.success && checked.stderr.contains("api.pem"),
        "{checked:?}"
    );
    process::signal(site.pid("c1"), Signal::SIGHUP).unwrap();
    controller.wait_count("READY=1", 3);
    until("the refusal to be logged", || {
        let lines = logs::read(&site.logs());
        let told = |line: &logs::Line| {
            line.text.contains("certificates not reloaded") && line.text.contains("api.pem")
        };
        anyhow::ensure!(lines.iter().any(told), "{lines:?}");
        Ok(())
    });
    assert_eq!(shown(), second, "the old one stays");

    hold.release();
    let (text, well) = rest(running);
    assert!(
        well && whole.ends_with(&text) && !text.is_empty(),
        "the stream went on: {text:?}"
    );
    // The agent connects to the controller with both new certificates.
    site.stop("a1");
    site.start_under(&agent, "izar-agent", "a1");
    site.admin(1).wait_ready("slow", 1);
    site.finish(&["certificates not reloaded"]);
}

#[test]
fn a_stopped_agent_finishes_its_answers_and_accepts_no_more() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    site.write_agent("a1");
    site.edit_config("a1", "[log]", "[stop]\ndrain_ms = 170000\n\n[log]");
    let manager = Manager::new().with_watchdog(WATCHDOG);
    site.start_under(&manager, "izar-agent", "a1");
    manager.wait("READY=1");
    site.admin(1).deploy_echo("slow", 1, 5, 5);
    site.admin(1).wait_ready("slow", 1);
    let well = manager.count("WATCHDOG=1");
    manager.wait_count("WATCHDOG=1", well + 3);
    let key = site.admin(1).create_key(&[]).unwrap();
    let client = site.client(1, Some(&key));
    let (whole, _) = rest(client.stream(CHAT, &body(60)).unwrap());
    let hold = site.hold("slow", HELD_AT);
    let running = begun(&client, 60);
    process::signal(site.pid("a1"), Signal::SIGTERM).unwrap();
    manager.wait("STOPPING=1");
    until("the controller to send it nothing more", || {
        let ready = site.admin(1).ready_replicas("slow")?;
        anyhow::ensure!(ready == 0, "{ready} replicas are ready");
        Ok(())
    });
    // No other worker could have continued the answer.
    hold.release();
    let (text, well) = rest(running);
    assert!(
        well && whole.ends_with(&text) && !text.is_empty(),
        "{text:?}"
    );
    site.stop("a1");
    let said = manager.said();
    let stopping = said.iter().position(|word| word == "STOPPING=1").unwrap();
    assert!(
        said[stopping..]
            .iter()
            .any(|word| word.starts_with("EXTEND_TIMEOUT_USEC=")),
        "{said:?}"
    );

    site.start_under(&manager, "izar-agent", "a1");
    site.admin(1).wait_ready("slow", 1);
    assert_eq!(rest(client.stream(CHAT, &body(60)).unwrap()), (whole, true));
    site.finish(&[]);
}

#[test]
fn keys_and_secrets_come_from_credentials_and_a_missing_one_is_reported_with_a_fix() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    let folder = site.path("").display().to_string();
    let pki = site.pki();
    let folder = folder.trim_end_matches('/');
    let secrets =
        format!("[secrets]\npepper = \"{folder}/pepper\"\nmaster_key = \"{folder}/master.key\"\n");
    site.edit_config("c1", &secrets, "");
    site.edit_config("c1", &format!("key = \"{folder}/pki/c1.key\"\n"), "");
    site.edit_config(
        "c1",
        &format!("key = \"{folder}/pki/api.key\"\n"),
        "key = \"credential:api.key\"\n",
    );
    let config = site.config("c1");
    let config = config.to_str().unwrap();

    // Started by hand, without a service manager.
    let checked = cli::run("izar-controller", &["--config", config, "--check-config"]);
    assert!(
        checked.success && checked.stdout.contains("c1.toml: ok"),
        "{checked:?}"
    );
    let refused = cli::refused_start("izar-controller", &["--config", config]);
    for said in [&checked.stdout, &refused] {
        assert!(
            said.contains(
                "the credential node.key is missing: make it with `systemd-creds encrypt"
            ),
            "{said}"
        );
    }
    assert!(
        checked
            .stdout
            .contains("secrets.master_key: the credential master-key is missing"),
        "{checked:?}"
    );

    // With some of the credentials.
    let manager = Manager::new();
    manager.put_credential("node.key", &pki.join("c1.key"));
    manager.put_credential("api.key", &pki.join("api.key"));
    manager.put_credential("pepper", &site.path("pepper"));
    let mut command = manager.command(&izar_tests::binaries::path("izar-controller"));
    let output = command
        .args(["--config", config, "--check-files"])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains("the credential master-key is missing"),
        "{said}"
    );
    assert!(
        !said.contains("node.key") && !said.contains("pepper is"),
        "the others are there: {said}"
    );

    // With all of them.
    manager.put_credential("master-key", &site.path("master.key"));
    site.start_under(&manager, "izar-controller", "c1");
    manager.wait("READY=1");
    site.wait_led(1);
    let agent = Manager::new();
    site.write_agent("a1");
    site.edit_config("a1", &format!("key = \"{folder}/pki/a1.key\"\n"), "");
    agent.put_credential("node.key", &pki.join("a1.key"));
    site.start_under(&agent, "izar-agent", "a1");
    agent.wait("READY=1");
    site.admin(1).deploy_echo("slow", 1, 5, 5);
    site.admin(1).wait_ready("slow", 1);
    let key = site.admin(1).create_key(&[]).unwrap();
    assert!(rest(site.client(1, Some(&key)).stream(CHAT, &body(5)).unwrap()).1);
    site.finish(&[]);
}

#[test]
fn an_agent_starts_without_a_controller_and_serves_once_there_is_one() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.write_agent("a1");
    let manager = Manager::new();
    site.start_under(&manager, "izar-agent", "a1");
    manager.wait("EXTEND_TIMEOUT_USEC=");
    manager.wait("STATUS=0 of 1 controllers connected");
    assert_eq!(manager.count("READY=1"), 0, "it waits for a while");
    manager.wait("READY=1");
    site.start_controllers();
    manager.wait("STATUS=1 of 1 controllers connected");
    site.finish(&[]);
}
