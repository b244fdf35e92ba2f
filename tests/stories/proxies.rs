//! nginx and haproxy in front of the controllers, configured as documented.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use izar_tests::cluster::{Cluster, Options};
use izar_tests::ports::Port;
use izar_tests::program::Program;
use izar_tests::waiting::until;
use izar_tests::{binaries, openai};
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";

/// The first code block of a page with this language, without comments.
fn block(page: &str, language: &str) -> String {
    let text = std::fs::read_to_string(binaries::repository().join("docs").join(page))
        .expect("the page is there");
    let begin = format!("```{language}\n");
    let block = text
        .split_once(&begin)
        .and_then(|(_, rest)| rest.split_once("```"));
    let (block, _) = block.unwrap_or_else(|| panic!("{page} has no block marked {language}"));
    block
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .map(|line| format!("{line}\n"))
        .collect()
}

/// Replaces the example's addresses and paths with those of this test. Panics if one is missing.
fn fill_in(block: &str, places: &[(&str, String)]) -> String {
    places.iter().fold(block.to_owned(), |text, (from, to)| {
        assert!(text.contains(from), "{from} is not in\n{text}");
        text.replace(from, to)
    })
}

fn controllers(cluster: &Cluster) -> Vec<(&'static str, String)> {
    let addresses = cluster
        .clients()
        .into_iter()
        .map(|(_, client)| client.address().to_string());
    ["c1.example:8443", "c2.example:8443", "c3.example:8443"]
        .into_iter()
        .zip(addresses)
        .collect()
}

fn start(program: &str, options: &[&str], config: &Path) -> Program {
    let mut command = Command::new(program);
    command.args(options).arg(config);
    Program::start(command)
}

fn nginx(cluster: &Cluster, folder: &Path, address: SocketAddr) -> Program {
    let api = cluster.dir().join("api");
    let file = |path: PathBuf| path.to_str().expect("our paths are UTF-8").to_owned();
    let mut places = controllers(cluster);
    places.extend([
        ("listen 443", format!("listen {address}")),
        ("llm.example", "localhost".to_owned()),
        ("/etc/nginx/llm.pem", file(api.join("api.pem"))),
        ("/etc/nginx/llm.key", file(api.join("api.key"))),
        ("/etc/izar/pki/ca.pem", file(cluster.ready().ca)),
    ]);
    // The rest of Debian's nginx.conf, with paths that every user can write to.
    let around = "daemon off;\nmaster_process off;\npid nginx.pid;\nerror_log stderr;\nevents {}\nhttp {\naccess_log off;\n";
    let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary: String = kinds
        .iter()
        .map(|kind| format!("{kind}_temp_path {kind};\n"))
        .collect();
    let config = folder.join("nginx.conf");
    let text = fill_in(&block("load-balancing.md", "nginx"), &places);
    std::fs::write(&config, format!("{around}{temporary}{text}}}\n")).expect("the folder is ours");
    let prefix = folder.to_str().expect("our paths are UTF-8");
    start("nginx", &["-e", "stderr", "-p", prefix, "-c"], &config)
}

fn haproxy(cluster: &Cluster, folder: &Path, address: SocketAddr) -> Program {
    let mut places = controllers(cluster);
    // These controllers trust no proxy; `test_proxies.py` has ones that do.
    places.push(("send-proxy-v2 check-send-proxy", String::new()));
    places.push(("bind :443", format!("bind {address}")));
    places.push((
        "/etc/izar/pki/ca.pem",
        cluster
            .ready()
            .ca
            .to_str()
            .expect("our paths are UTF-8")
            .to_owned(),
    ));
    let config = folder.join("haproxy.cfg");
    std::fs::write(
        &config,
        fill_in(&block("load-balancing.md", "haproxy"), &places),
    )
    .expect("the folder is ours");
    start("haproxy", &["-db", "-f"], &config)
}

#[test]
fn the_documented_proxies_forward_streams_immediately_and_avoid_a_drained_controller() {
    for program in ["nginx", "haproxy"] {
        assert_eq!(
            block("load-balancing.md", program),
            block("zh-CN/load-balancing.md", program),
            "in every language"
        );
        if !izar_tests::prerequisites::has(program) {
            return;
        }
    }
    let _machine = izar_tests::shared();
    let cluster = Options::echo(3, 1).start();
    cluster.deploy_echo("slow", 1, 5, 5);
    let messages = json!([{ "role": "user", "content": "Count with me." }]);
    let body = json!({ "model": "slow", "messages": messages, "max_tokens": 12, "stream": true });
    let folder = tempfile::tempdir().expect("a temporary folder can be made");
    let direct = cluster.client();
    let readers = openai::readers(&cluster.ready().ca);
    let expected = direct
        .stream(CHAT, &body)
        .unwrap()
        .transcript()
        .unwrap()
        .text;

    let ports = [Port::reserve(), Port::reserve()];
    let proxies = [
        nginx(&cluster, folder.path(), ports[0].address),
        haproxy(&cluster, folder.path(), ports[1].address),
    ];
    for port in &ports {
        let client = direct.through(port.address);
        until("the proxy to answer", || {
            let ready = client.get("/readyz")?;
            anyhow::ensure!(ready.status == 200, "{}", ready.text());
            Ok(())
        });
        // A proxy that buffers would keep these events until the answer ends.
        let hold = cluster.hold("slow", 3);
        let mut answer = client.stream(CHAT, &body).unwrap();
        for _ in 0..3 {
            answer.event().unwrap().expect("the stream goes on");
        }
        hold.release();
        assert!(answer.transcript().unwrap().done);
        for reader in &readers {
            assert_eq!(reader.read(&[&client], &body, || ()).text, expected);
        }
    }

    // haproxy checks whether each controller is ready, as documented.
    let (drained, admin) = cluster.admins().remove(0);
    let own = cluster
        .clients()
        .into_iter()
        .find(|(id, _)| *id == drained)
        .expect("it runs")
        .1;
    admin.json(&["drain"]).unwrap();
    let asked = || -> u64 {
        let page = own.metrics().unwrap();
        let lines = page
            .lines()
            .filter(|line| line.starts_with("izar_requests_total") && line.contains("/v1/models"));
        lines
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .sum()
    };
    let through = direct.through(ports[1].address);
    until("haproxy to leave the drained controller alone", || {
        let before = asked();
        (0..6).for_each(|_| assert_eq!(through.get("/v1/models").unwrap().status, 200));
        anyhow::ensure!(asked() == before, "it still asks {drained}");
        Ok(())
    });
    drop(proxies);
    let _: Value = admin.json(&["undrain"]).unwrap();
    cluster.finish(&[]);
}
