//! A controller's disk is wiped, or its server replaced. It receives the group's state before it
//! votes or acknowledges anything, and nothing that was acknowledged is lost.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use izar_config::Config;
use izar_consensus::raft::rebuild::replay_stopped_member;
use izar_tests::client::Client;
use izar_tests::logs;
use izar_tests::nodes::Site;
use izar_tests::waiting::{until, until_true};
use serde_json::json;

const CHAT: &str = "/v1/chat/completions";

/// Three controllers and an agent with a model that answers at once.
fn site() -> (Site, String) {
    let mut site = Site::new(3, false);
    let key = furnish(&mut site);
    (site, key)
}

/// Ends the load when the scope ends, even after a panic.
struct Ending<'a>(&'a AtomicBool);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Starts the site; returns an API key that all controllers know.
fn furnish(site: &mut Site) -> String {
    site.start_controllers();
    site.start_agent("a1");
    site.admin(1).deploy_echo("echo", 1, 0, 1);
    (1..=3).for_each(|i| site.admin(i).wait_ready("echo", 1));
    let key = site.admin(1).create_key(&["--note", "stays"]).unwrap();
    let clients: Vec<Client> = (1..=3).map(|i| site.client(i, Some(&key))).collect();
    until_true("the key to be known", || {
        clients.iter().all(|client| ask(client).is_ok())
    });
    key
}

/// Sends a request; returns its id if it was answered.
fn ask(client: &Client) -> anyhow::Result<String> {
    let messages = json!([{ "role": "user", "content": "Remember this." }]);
    let answer = client.post(
        CHAT,
        &json!({ "model": "echo", "messages": messages, "max_tokens": 8 }),
    )?;
    ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());
    Ok(answer.header("x-request-id").unwrap_or_default().to_owned())
}

fn leader(site: &Site, controller: usize) -> usize {
    site.admin(controller).wait_leader()[1..].parse().unwrap()
}

/// Kills a controller and deletes its data.
fn wipe(site: &mut Site, controller: usize) {
    let node = format!("c{controller}");
    site.kill(&node);
    std::fs::remove_dir_all(site.data(&node)).unwrap();
}

/// Waits until all controllers list the same turns, none of them open, and returns their ids.
fn agreed(site: &Site) -> BTreeSet<String> {
    until("all controllers to list the same turns", || {
        let lists: Vec<_> = (1..=3)
            .map(|i| site.admin(i).turns_by_id())
            .collect::<Result<_, _>>()?;
        ensure!(
            lists.iter().all(|list| *list == lists[0]),
            "the lists differ"
        );
        ensure!(
            lists[0].values().all(|turn| turn.outcome != "running"),
            "turns are open"
        );
        Ok(lists[0].keys().cloned().collect())
    })
}

#[test]
fn wiping_every_controllers_disk_in_turn_under_load_loses_nothing() {
    let _machine = izar_tests::shared();
    let (mut site, key) = site();
    let ended = AtomicBool::new(false);
    let answered = Mutex::new(BTreeSet::new());
    // A restarted controller listens on another port.
    let clients: [Mutex<Client>; 3] = [1, 2, 3].map(|i| Mutex::new(site.client(i, Some(&key))));
    std::thread::scope(|scope| {
        for client in &clients {
            let ended = &ended;
            let answered = &answered;
            let key = &key;
            // Requests that fail while a controller is down were not acknowledged.
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    let client = client.lock().unwrap().with_key(Some(key));
                    if let Ok(id) = ask(&client) {
                        answered.lock().unwrap().insert(id);
                    }
                }
            });
        }
        let back = |site: &mut Site, controller: usize| {
            site.start("izar-controller", &format!("c{controller}"));
            site.wait_led(controller);
            *clients[controller - 1].lock().unwrap() = site.client(controller, Some(&key));
        };
        let count = || answered.lock().unwrap().len();
        // Each member once, both leaders and followers: in the end, every disk has been replaced.
        let first = leader(&site, 1);
        for victim in [first, first % 3 + 1, (first + 1) % 3 + 1] {
            wipe(&mut site, victim);
            let before = count();
            until_true("the others to serve", || count() > before + 20);
            back(&mut site, victim);
            let before = count();
            until_true("requests to be answered afterwards", || {
                count() > before + 20
            });
        }
        // With one of the others down, the member that was restored last belongs to every majority.
        let last = (first + 1) % 3 + 1;
        let other = last % 3 + 1;
        site.kill(&format!("c{other}"));
        let before = count();
        until_true("the last one to decide with another", || {
            count() > before + 20
        });
        back(&mut site, other);
        ended.store(true, Ordering::Relaxed);
    });
    let listed = agreed(&site);
    let answered = answered.into_inner().unwrap();
    let lost: Vec<&String> = answered.difference(&listed).collect();
    assert!(
        lost.is_empty(),
        "{} of {} acknowledged turns are lost",
        lost.len(),
        answered.len()
    );
    let audit = site.data("c1").join("audit");
    let trail: String = std::fs::read_dir(audit)
        .unwrap()
        .flatten()
        .filter(|f| f.path().is_file())
        .map(|f| String::from_utf8_lossy(&std::fs::read(f.path()).unwrap()).into_owned())
        .collect();
    assert_eq!(
        trail.matches("member_readmitted").count(),
        3,
        "each is in the audit trail"
    );
    site.finish(&["this member had lost its data"]);
}

#[test]
fn a_controller_that_was_down_for_longer_than_the_log_covers_takes_another_ones_state() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(3, false);
    for node in ["c1", "c2", "c3"] {
        site.edit_config(node, "[log]", "[raft]\nlog_mib = 1\n\n[log]");
    }
    let key = furnish(&mut site);
    let absent = leader(&site, 1) % 3 + 1;
    let node = format!("c{absent}");
    let before = ask(&site.client(absent, Some(&key))).unwrap();
    site.kill(&node);
    let clients: Vec<Client> = (1..=3)
        .filter(|i| *i != absent)
        .map(|i| site.client(i, Some(&key)))
        .collect();
    let ended = AtomicBool::new(false);
    let answered = Mutex::new(BTreeSet::from([before]));
    std::thread::scope(|scope| {
        let _end = Ending(&ended);
        for client in clients.iter().chain(&clients) {
            let ended = &ended;
            let answered = &answered;
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    if let Ok(id) = ask(client) {
                        answered.lock().unwrap().insert(id);
                    }
                }
            });
        }
        // Three megabytes.
        site.note_backups(absent % 3 + 1, 750);
        let count = || answered.lock().unwrap().len();
        let before = count();
        until_true("requests to be answered afterwards", || {
            count() > before + 20
        });
        site.start("izar-controller", &node);
        // It restarts by itself, and only then can it answer a linearizable read.
        until_true("it to take the state", || {
            site.admin(absent).json(&["tenants", "list"]).is_ok()
        });
        let client = site.client(absent, Some(&key));
        until_true("it to decide with the others", || ask(&client).is_ok());
    });
    let listed = agreed(&site);
    let answered = answered.into_inner().unwrap();
    let lost: Vec<&String> = answered.difference(&listed).collect();
    assert!(
        lost.is_empty(),
        "{} of {} acknowledged turns are lost",
        lost.len(),
        answered.len()
    );
    // Now it belongs to every majority.
    site.kill(&format!("c{}", absent % 3 + 1));
    let client = site.client(absent, Some(&key));
    until_true("it to decide with one other", || ask(&client).is_ok());
    site.start("izar-controller", &format!("c{}", absent % 3 + 1));
    site.wait_led(absent % 3 + 1);
    agreed(&site);
    // All at once, because the remaining ones would continue to make decisions.
    site.stop("a1");
    (1..=3).for_each(|i| site.kill(&format!("c{i}")));
    let digests: BTreeSet<String> = (1..=3)
        .map(|i| {
            let config = Config::load(&site.config(&format!("c{i}"))).unwrap();
            let options = izar_consensus::raft::RaftOptions::new(&config);
            replay_stopped_member(&options)
                .unwrap()
                .state
                .digest()
                .hash
                .to_string()
        })
        .collect();
    assert_eq!(digests.len(), 1, "all have the same state");
    site.finish(&["was away for longer than"]);
}

#[test]
fn a_controller_without_data_waits_for_all_others() {
    let _machine = izar_tests::shared();
    let (mut site, key) = site();
    let acknowledged: BTreeSet<String> = (1..=3)
        .map(|i| ask(&site.client(i, Some(&key))).unwrap())
        .collect();
    wipe(&mut site, 2);
    site.kill("c3");
    site.start("izar-controller", "c2");
    let waits = "every other member must answer, and c3 does not";
    let said = |site: &Site| {
        logs::read(&site.logs())
            .iter()
            .any(|line| line.text.contains(waits))
    };
    until_true("it to say that it waits", || said(&site));
    until_true("c1 to have no leader, because c2 does not help it", || {
        site.admin(1).status().unwrap()["leader"].is_null()
    });
    site.stop("c2");
    site.start("izar-controller", "c3");
    site.wait_led(3);
    site.start("izar-controller", "c2");
    site.wait_led(2);
    assert!(acknowledged.is_subset(&agreed(&site)));
    site.finish(&[
        waits,
        "this member had lost its data",
        "no leader; the cluster cannot commit changes",
    ]);
}

#[test]
fn a_directory_that_was_only_half_restored_is_restored_again() {
    let _machine = izar_tests::shared();
    let (mut site, key) = site();
    let before = ask(&site.client(1, Some(&key))).unwrap();
    let whole = std::fs::read(site.data("c2").join("izar.json")).unwrap();
    wipe(&mut site, 2);
    // What a daemon leaves behind if it is killed while it receives the group's state.
    let dir = site.data("c2");
    std::fs::create_dir_all(dir.join("audit")).unwrap();
    let halfway = String::from_utf8(whole)
        .unwrap()
        .replace("\"ready\": true", "\"ready\": false,\n  \"joining\": true");
    std::fs::write(dir.join("izar.json"), halfway).unwrap();
    std::fs::write(dir.join("audit/00000001.log"), "half").unwrap();
    std::fs::write(dir.join("state.redb"), "half").unwrap();
    site.start("izar-controller", "c2");
    site.wait_led(2);
    assert!(agreed(&site).contains(&before));
    site.finish(&["this member had lost its data"]);
}

#[test]
fn two_controllers_replaced_at_once_do_not_start_a_new_cluster_while_the_third_is_down() {
    let _machine = izar_tests::shared();
    let (mut site, _) = site();
    wipe(&mut site, 1);
    wipe(&mut site, 2);
    site.kill("c3");
    let said = |site: &Site, text: &str| {
        logs::read(&site.logs())
            .iter()
            .any(|line| line.text.contains(text))
    };
    site.start("izar-controller", "c1");
    site.start("izar-controller", "c2");
    let waits = "c3 does not answer, and may have the group's";
    until_true("both to say that they wait", || {
        logs::read(&site.logs())
            .iter()
            .filter(|line| line.text.contains(waits))
            .count()
            >= 2
    });
    // The third one returns with all data, but cannot decide anything alone, and the others do not
    // help it.
    site.start("izar-controller", "c3");
    until_true("them to see that it has the group's", || {
        said(&site, "the group has no leader")
    });
    let status = until("its admin socket to answer", || site.admin(3).status());
    assert!(status["leader"].is_null(), "{status}");
    let keys = site
        .admin(3)
        .json(&["keys", "list", "--stale"])
        .unwrap()
        .to_string();
    assert!(keys.contains("stays"), "what was decided is there: {keys}");
    site.finish(&[
        waits,
        "the group has no leader",
        "no leader; the cluster cannot commit changes",
    ]);
}
