//! GPUs fall off the bus, hang, are missing or report errors. Their work continues elsewhere bit
//! for bit, `izar gpus` says what is wrong and how to repair it, and a GPU that was taken out of
//! service returns only after a repair or an operator's release. The agents are real; only the
//! NVIDIA library is fake.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use izar_tests::client::Client;
use izar_tests::gpus::{Server, fault, gpu};
use izar_tests::nodes::Site;
use izar_tests::openai;
use izar_tests::waiting::{until, until_true};
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";
const TOKENS: u64 = 60;
/// Where answers are held during a fault.
const HELD_AT: u64 = 5;
const STREAMS: usize = 6;

/// What agents log when a GPU gets worse.
pub const WORSE: &str = "a GPU's state changed for the worse";
pub const FAULT: &str = "the server's GPUs are not in order";
pub const FENCED: &str = "worker fenced";

/// How long it takes until an Xid 45 counts as isolated.
const ALONE: Duration = Duration::from_secs(6);

/// Every GPU's health applies to every worker, so that it also affects the echo model.
pub const ALL: &str = "guards = \"all\"";

fn body(tokens: u64, stream: bool) -> Value {
    let messages = json!([{ "role": "user", "content": "Count with me." }]);
    json!({ "model": "slow", "messages": messages, "max_tokens": tokens, "stream": stream })
}

pub fn client(site: &Site) -> Client {
    let key = site.admin(1).create_key(&[]).unwrap();
    site.client(1, Some(&key))
}

fn state(site: &Site, agent: &str, index: u64) -> String {
    let gpu = gpu(&site.admin(1), agent, index);
    gpu.map_or_else(
        |error| error.to_string(),
        |gpu| format!("{}: {}", gpu["state"], gpu["reason"]).replace('"', ""),
    )
}

pub fn wait_state(site: &Site, agent: &str, index: u64, expected: &str) {
    until(expected, || {
        let state = state(site, agent, index);
        ensure!(
            state.starts_with(expected),
            "GPU {index} of {agent} is {state}"
        );
        Ok(())
    });
}

fn wait_fault(site: &Site, agent: &str, expected: &str) {
    until(expected, || {
        let fault = fault(&site.admin(1), agent)?;
        ensure!(
            fault.contains(expected) && fault.is_empty() == expected.is_empty(),
            "agent {agent}: `{fault}`"
        );
        Ok(())
    });
}

/// The workers of `slow` that are serving, with their agents.
pub fn serving(site: &Site) -> Vec<String> {
    let agents = site.admin(1).json(&["agents", "list"]).unwrap();
    let mut serving = Vec::new();
    for agent in agents["agents"].as_array().into_iter().flatten() {
        for worker in agent["workers"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|worker| worker["state"] == "ready")
        {
            serving.push(format!("{} on {}", worker["worker"], agent["agent"]).replace('"', ""));
        }
    }
    serving
}

/// Runs `during` while streams are held in the middle, some of them read by the real `openai`
/// packages. Every answer must be complete and the same as without a fault.
pub fn while_streams_run(site: &Site, client: &Client, during: impl FnOnce()) {
    let expected = client.post(CHAT, &body(TOKENS, false)).unwrap().content();
    let begun = AtomicUsize::new(0);
    let readers = openai::readers(&site.pki().join("ca.pem"));
    let begin = || {
        let _ = begun.fetch_add(1, Ordering::Relaxed);
    };
    std::thread::scope(|scope| {
        let hold = site.hold("slow", HELD_AT);
        let answers: Vec<_> = (0..STREAMS)
            .map(|i| {
                let reader = readers.get(i);
                scope.spawn(move || match reader {
                    Some(reader) => reader.read(&[client], &body(TOKENS, true), begin).text,
                    None => {
                        let answer = client.stream(CHAT, &body(TOKENS, true)).unwrap();
                        begin();
                        let transcript = answer.transcript().unwrap();
                        assert!(
                            transcript.done && transcript.error.is_none(),
                            "{transcript:?}"
                        );
                        transcript.text
                    }
                })
            })
            .collect();
        until_true("every stream to have begun, on both servers", || {
            let requests = site.admin(1).json(&["requests", "list"]).unwrap();
            let requests = requests["requests"].as_array().cloned().unwrap_or_default();
            let on = |agent: &str| {
                requests
                    .iter()
                    .any(|r| r["agent"] == agent && r["tokens"] != 0)
            };
            begun.load(Ordering::Relaxed) == STREAMS && on("a1") && on("a2")
        });
        during();
        hold.release();
        for answer in answers {
            assert_eq!(
                answer.join().unwrap(),
                expected,
                "as if nothing had happened"
            );
        }
    });
}

/// Two servers with two GPUs each, and a model with a worker on each server.
fn two_servers(gpu: &str) -> (Site, [Server; 2], Client) {
    let mut site = Site::new(1, false);
    site.start_controllers();
    let servers = ["a1", "a2"].map(|agent| Server::start(&mut site, agent, "gpus 2", gpu));
    for agent in ["a1", "a2"] {
        wait_state(&site, agent, 1, "healthy");
    }
    site.admin(1).deploy_echo("slow", 2, 5, 10);
    site.admin(1).wait_ready("slow", 2);
    let client = client(&site);
    (site, servers, client)
}

#[test]
fn answers_continue_elsewhere_when_a_gpu_falls_off_the_bus() {
    let _machine = izar_tests::shared();
    let (site, [first, _second], client) = two_servers("");
    let admin = site.admin(1);
    while_streams_run(&site, &client, || {
        let fell = Instant::now();
        first.say("gpu1 lost\ngpu1 xid 79");
        until("the GPU to be seen cordoned and its server empty", || {
            let gpu = gpu(&admin, "a1", 1)?;
            ensure!(
                gpu["state"] == "cordoned" && gpu["repair"] == "restart",
                "{gpu}"
            );
            ensure!(
                serving(&site)
                    .iter()
                    .all(|worker| worker.ends_with("on a2")),
                "{:?}",
                serving(&site)
            );
            Ok(())
        });
        let took = fell.elapsed();
        println!("fenced and seen after {} ms", took.as_millis());
    });
    wait_fault(&site, "a1", "GPU 1 is cordoned");
    let told = admin.run(&["gpus"]).stdout;
    assert!(
        told.contains("restart the server") && told.contains("agent a1 gets no work"),
        "{told}"
    );
    // The lost worker is replaced elsewhere.
    admin.wait_ready("slow", 2);
    assert!(
        serving(&site)
            .iter()
            .all(|worker| worker.ends_with("on a2")),
        "{:?}",
        serving(&site)
    );
    let page = client.metrics().unwrap();
    let has = |name: &str, value: &str| {
        page.lines().any(|line| {
            line.starts_with(name) && line.contains("gpu-a1-1") && line.ends_with(value)
        })
    };
    assert!(
        has("DCGM_FI_DEV_XID_ERRORS", " 79") && has("izar_gpu_share", " 0"),
        "{page}"
    );

    // The card was reseated without restarting the server. An operator has to release it, and it is
    // on probation.
    first.say("gpu1 found");
    let empty = admin.run(&["gpus", "release", "a1", "1", "--reason", " "]);
    assert!(
        !empty.success && empty.stderr.contains("reason"),
        "{}",
        empty.stderr
    );
    until("the GPU to be held", || {
        ensure!(gpu(&admin, "a1", 1)?["held"] == true, "not yet");
        Ok(())
    });
    admin
        .json(&["gpus", "release", "a1", "1", "--reason", "seated anew"])
        .unwrap();
    wait_state(&site, "a1", 1, "probation");
    wait_fault(&site, "a1", "");

    // Twice in a week is too often, even though the GPU came back.
    first.say("gpu1 xid 79");
    wait_state(
        &site,
        "a1",
        1,
        "quarantined: it fell off the bus twice within 7 days",
    );
    wait_fault(&site, "a1", "GPU 1 is quarantined");
    admin
        .json(&["gpus", "release", "a1", "1", "--reason", "another card"])
        .unwrap();
    wait_state(&site, "a1", 1, "probation");
    let none = admin.run(&["gpus", "release", "a1", "0", "--reason", "no reason"]);
    assert!(
        !none.success
            && none
                .stderr
                .contains("GPU gpu-a1-0 is neither cordoned nor quarantined"),
        "{}",
        none.stderr
    );
    site.finish(&[WORSE, FAULT, FENCED, "an operator released a GPU"]);
}

#[test]
fn a_hanging_library_takes_its_server_out_of_service_until_it_responds() {
    let _machine = izar_tests::shared();
    let (site, [first, _second], client) = two_servers("");
    while_streams_run(&site, &client, || {
        first.say("hang temperature 600s");
        wait_fault(&site, "a1", "has not answered for 10 s");
        until("its workers to be away", || {
            ensure!(
                serving(&site)
                    .iter()
                    .all(|worker| worker.ends_with("on a2")),
                "{:?}",
                serving(&site)
            );
            Ok(())
        });
    });
    assert_eq!(client.post(CHAT, &body(2, false)).unwrap().status, 200);
    first.say("hang temperature 0s");
    wait_fault(&site, "a1", "");
    site.finish(&[FAULT, FENCED]);
}

#[test]
fn a_server_with_missing_gpus_gets_no_work_and_says_why() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    let server = Server::start(&mut site, "a1", "gpus 2", "expected = 3");
    wait_fault(&site, "a1", "2 of 3 expected GPUs found");
    site.admin(1).deploy_echo("slow", 1, 5, 5);
    until("the reason to be said", || {
        let listed = site.admin(1).json(&["models", "list"])?;
        let unmet = listed["deployments"][0]["unmet"]
            .as_str()
            .unwrap_or_default();
        ensure!(
            unmet.contains("a1: is unhealthy (2 of 3 expected GPUs found)"),
            "{listed}"
        );
        Ok(())
    });
    server.say("gpus 3");
    site.admin(1).wait_ready("slow", 1);
    assert_eq!(
        client(&site).post(CHAT, &body(2, false)).unwrap().status,
        200
    );
    site.finish(&[FAULT]);
}

#[test]
fn a_server_whose_library_does_not_load_says_so() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    site.write_agent("a1");
    let text = std::fs::read_to_string(site.config("a1")).unwrap();
    std::fs::write(
        site.config("a1"),
        text + "\n[gpu]\nnvml = \"nowhere.so\"\nkernel_log = \"/dev/null\"\n",
    )
    .unwrap();
    site.start("izar-agent", "a1");
    wait_fault(&site, "a1", "nowhere.so cannot be loaded");
    // A library that cannot list GPUs does not mean that the server has none.
    let _other = Server::start_without(&mut site, "a2", "gpus 2", "", &["nvmlDeviceGetUUID"]);
    wait_fault(&site, "a2", "has another version");
    site.finish(&[FAULT]);
}

#[test]
fn controllers_know_which_gpus_share_nvlink() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    let _server = Server::start(&mut site, "a1", "gpus 3\ngpu0 nvlink 1\ngpu2 nvlink 1", "");
    wait_state(&site, "a1", 2, "healthy");
    let peers = [0, 1, 2].map(|index| gpu(&site.admin(1), "a1", index).unwrap()["nvlink"].clone());
    assert_eq!(peers, [json!([2]), json!([]), json!([0])]);
    site.finish(&[]);
}

#[test]
fn nvlink_errors_count_after_an_inactive_link() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    // Link 1 is inactive, and the driver knows nothing of links 2 to 16.
    let scenario = "gpus 1\ngpu0 link 0 0\ngpu0 link 1 off\ngpu0 link 17 0";
    let server = Server::start(&mut site, "a1", scenario, "");
    wait_state(&site, "a1", 0, "healthy");

    // The errors must keep coming, because they count only for 10 s.
    let mut errors = 0_u64;
    until("the errors of the last link to count", || {
        errors += 2_000;
        server.say(&format!("gpu0 link 17 {errors}"));
        let state = state(&site, "a1", 0);
        ensure!(
            state.starts_with("degraded") && state.contains("checksum errors on NVLink"),
            "the GPU is {state}"
        );
        Ok(())
    });
    site.finish(&[WORSE]);
}

#[test]
fn errors_of_the_gpu_fence_its_workers_but_those_of_programs_do_not() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    // If the driver lacks functions for fields, throttling and events, it is old, and the GPU is
    // not faulty.
    let missing = [
        "nvmlDeviceGetFieldValues",
        "nvmlDeviceGetCurrentClocksThrottleReasons",
        "nvmlDeviceGetSupportedEventTypes",
        "nvmlEventSetWait_v2",
    ];
    let mut old = Server::start_without(&mut site, "a1", "gpus 2", ALL, &missing);
    let new = Server::start(&mut site, "a2", "gpus 1\ngpu0 field 145 none", ALL);
    wait_state(&site, "a1", 1, "healthy");
    wait_state(&site, "a2", 0, "healthy");
    site.admin(1).deploy_echo("slow", 2, 5, 5);
    site.admin(1).wait_ready("slow", 2);

    for (xid, count) in [(13, 1), (31, 2), (43, 3), (63, 4)] {
        new.say(&format!("gpu0 xid {xid}"));
        until("the Xid to be counted", || {
            let gpu = gpu(&site.admin(1), "a2", 0)?;
            ensure!(gpu["xids"] == count && gpu["state"] == "healthy", "{gpu}");
            Ok(())
        });
    }
    assert_eq!(serving(&site).len(), 2);
    new.say("gpu0 xid 94");
    wait_state(&site, "a2", 0, "degraded: 3 program errors within an hour");
    until("the worker's share", || {
        let agents = site.admin(1).json(&["agents", "list"])?;
        ensure!(agents["agents"][1]["workers"][0]["share"] == 50, "{agents}");
        Ok(())
    });

    // The driver asks for a reset, and later withdraws that.
    new.say("gpu0 field 230 1");
    wait_state(&site, "a2", 0, "cordoned: the driver asks for a reset");
    new.say("gpu0 field 230 0");
    wait_state(&site, "a2", 0, "probation");
    new.say("gpu0 uncorrected 1");
    wait_state(&site, "a2", 0, "cordoned: 1 uncorrected memory errors");

    // The kernel log reports an error that the library missed.
    old.log(
        "NVRM: Xid (PCI:0000:11:00): 119, pid=7, name=python, Timeout waiting for RPC from GSP!",
    );
    wait_state(&site, "a1", 1, "cordoned: Xid 119");
    assert!(state(&site, "a1", 0).starts_with("healthy"));
    until_true("nobody to serve", || serving(&site).is_empty());
    let refused = client(&site).post(CHAT, &body(2, false)).unwrap();
    assert_eq!(refused.status, 503, "{}", refused.text());
    assert!(
        refused
            .error_message()
            .contains("on an unhealthy GPU or server"),
        "{}",
        refused.text()
    );
    site.finish(&[WORSE, FAULT, FENCED]);
}

/// Errors after which a GPU must not be used any more: the scenario's lines, the expected state,
/// and the lines that make its readings normal again.
const FENCING: [(&str, &str, &str); 9] = [
    ("gpu1 xid 48", "cordoned: Xid 48", ""),
    (
        "gpu1 uncorrected 1\ngpu1 double_bit",
        "cordoned: 1 uncorrected memory errors",
        "",
    ),
    (
        "gpu1 field 145 1\ngpu1 xid 64",
        "cordoned",
        "gpu1 field 145 0",
    ),
    // One line for each link, but one incident.
    (
        "gpu1 xid 74\ngpu1 xid 74\ngpu1 xid 74",
        "cordoned: Xid 74",
        "",
    ),
    ("gpu1 xid 95", "cordoned: Xid 95", ""),
    ("gpu1 xid 119", "cordoned: Xid 119", ""),
    (
        "gpu1 field 230 1\ngpu1 xid 154",
        "cordoned: the driver asks for a reset",
        "gpu1 field 230 0",
    ),
    (
        "gpu1 lost\nwait lost",
        "cordoned: it cannot be reached",
        "gpu1 found\nwait well",
    ),
    ("gpu2 xid 62", "cordoned: Xid 62", ""),
];

pub fn every_fault_fences_without_any_client_noticing() {
    let mut site = Site::new(1, false);
    site.start_controllers();
    // On the first server, one GPU reports no double-bit errors, one supports no events at all, and
    // one was lost before the agent started. The other GPUs' events must still arrive.
    let first = "gpus 5\ngpu2 events 8\ngpu3 events 0\ngpu4 lost";
    let mut first = Server::start(&mut site, "a1", first, ALL);
    let _second = Server::start(&mut site, "a2", "gpus 1", ALL);
    wait_state(&site, "a1", 3, "healthy");
    wait_state(&site, "a2", 0, "healthy");
    let admin = site.admin(1);
    admin.deploy_echo("slow", 2, 5, 20);
    admin.wait_ready("slow", 2);
    let client = client(&site);
    let expected = client.post(CHAT, &body(TOKENS, false)).unwrap().content();
    let over = AtomicBool::new(false);
    let streams = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..STREAMS {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    let transcript = client
                        .stream(CHAT, &body(TOKENS, true))
                        .unwrap()
                        .transcript()
                        .unwrap();
                    assert!(
                        transcript.done && transcript.error.is_none(),
                        "{transcript:?}"
                    );
                    assert_eq!(transcript.text, expected, "as if nothing had happened");
                    streams.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        // Dropped if a step below fails, so that the streams end as well.
        let _end = End(&over);
        what_fences_nothing(&site, &first);
        for (what, state, well) in FENCING {
            fences(&site, &first, what, state);
            if !well.is_empty() {
                first.say(well);
            }
            let index = u64::from(what.starts_with("gpu2")) + 1;
            let _ = admin.run(&[
                "gpus",
                "release",
                "a1",
                &index.to_string(),
                "--reason",
                "looked at",
            ]);
            wait_state(&site, "a1", index, "probation");
        }
        // While the library hangs waiting for events, the kernel log reports the error.
        first.say("hang wait 600s");
        wait_streams(&site);
        let told = Instant::now();
        first.log("NVRM: Xid (PCI:0000:11:00): 46, pid=7, name=python, GPU stopped processing");
        is_fenced(&site, 1, "cordoned: Xid 46", told);
    });
    println!("{} streams", streams.load(Ordering::Relaxed));
    site.finish(&[
        WORSE,
        FAULT,
        FENCED,
        "an operator released a GPU",
        "a GPU reports no events",
    ]);
}

/// Ends the story's streams when it is dropped.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Waits until the first server has running streams.
fn wait_streams(site: &Site) {
    until("streams on the first server", || {
        let requests = site.admin(1).json(&["requests", "list"])?;
        let mut running = requests["requests"].as_array().into_iter().flatten();
        ensure!(
            running.any(|r| r["agent"] == "a1" && r["tokens"] != 0),
            "{requests}"
        );
        Ok(())
    });
}

fn fences(site: &Site, server: &Server, what: &str, state: &str) {
    wait_streams(site);
    let told = Instant::now();
    server.say(what);
    is_fenced(site, u64::from(what.starts_with("gpu2")) + 1, state, told);
    until("it to be held", || {
        let index = u64::from(what.starts_with("gpu2")) + 1;
        ensure!(gpu(&site.admin(1), "a1", index)?["held"] == true, "not yet");
        Ok(())
    });
}

/// Waits until a GPU of the first server has the expected state and no worker serves there, and
/// prints how long that took.
fn is_fenced(site: &Site, index: u64, expected: &str, told: Instant) {
    until(expected, || {
        let state = state(site, "a1", index);
        ensure!(state.starts_with(expected), "GPU {index} is {state}");
        ensure!(
            serving(site).iter().all(|worker| worker.ends_with("on a2")),
            "{:?}",
            serving(site)
        );
        Ok(())
    });
    let took = told.elapsed();
    println!("{expected}: fenced and seen after {} ms", took.as_millis());
}

/// Errors that programs cause, and those that are only recorded.
fn what_fences_nothing(site: &Site, server: &Server) {
    let begun = Instant::now();
    for (line, index, xids, state) in [
        // An isolated Xid 45 is a program's error. That is known once no other Xid has followed.
        ("gpu0 xid 45", 0, 1, "healthy"),
        ("gpu2 xid 92", 2, 1, "healthy"),
        (
            "gpu1 field 144 1\ngpu1 xid 63",
            1,
            1,
            "degraded: a bad row of its memory",
        ),
        (
            "gpu2 xid 13\ngpu2 xid 13\ngpu2 xid 31\ngpu2 xid 13",
            2,
            3,
            "healthy",
        ),
    ] {
        server.say(line);
        until(line, || {
            let gpu = gpu(&site.admin(1), "a1", index)?;
            let now = self::state(site, "a1", index);
            ensure!(gpu["xids"] == xids && now.starts_with(state), "{gpu}");
            Ok(())
        });
    }
    // Two more, after the seconds in which another Xid would have explained the first.
    until("the lone 45 to be an error of a program", || {
        if gpu(&site.admin(1), "a1", 0)?["xids"] == 1 && begun.elapsed() > ALONE {
            server.say("gpu0 xid 94\ngpu0 xid 31");
        }
        let state = self::state(site, "a1", 0);
        ensure!(state.starts_with("degraded: 3 program errors"), "{state}");
        Ok(())
    });
    let burst = gpu(&site.admin(1), "a1", 2).unwrap();
    assert!(
        burst["xids"] == 3 && burst["state"] == "healthy",
        "a line for each processor is one error: {burst}"
    );
    server.say("gpu1 field 144 0");
    assert_eq!(serving(site).len(), 2, "{:?}", serving(site));
}

#[test]
fn restrictions_on_a_gpu_outlive_its_agent() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    let server = Server::start(&mut site, "a1", "gpus 4", "");
    wait_state(&site, "a1", 2, "healthy");
    server.say("gpu0 xid 54\ngpu1 xid 95\ngpu3 xid 79");
    wait_state(&site, "a1", 0, "quarantined: Xid 54");
    wait_state(&site, "a1", 1, "cordoned: Xid 95");
    for index in [0, 1, 3] {
        until("it to be held", || {
            ensure!(gpu(&site.admin(1), "a1", index)?["held"] == true, "not yet");
            Ok(())
        });
    }
    site.stop("a1");
    site.start("izar-agent", "a1");
    until("the agent to be back", || {
        let gpu = gpu(&site.admin(1), "a1", 2)?;
        ensure!(gpu["state"] == "healthy" && gpu["xids"] == 0, "{gpu}");
        Ok(())
    });
    wait_state(&site, "a1", 0, "quarantined: Xid 54");
    wait_state(&site, "a1", 1, "cordoned: Xid 95");
    // The necessary repair is remembered as well: a GPU that fell off the bus makes its whole
    // server unusable.
    wait_fault(&site, "a1", "GPU 3 is cordoned: Xid 79");
    until("what repairs it to be said", || {
        let gpu = gpu(&site.admin(1), "a1", 3)?;
        ensure!(gpu["repair"] == "restart", "{gpu}");
        Ok(())
    });
    site.finish(&[WORSE, FAULT]);
}

#[test]
fn in_observe_mode_gpu_health_has_no_effect() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    let server = Server::start(
        &mut site,
        "a1",
        "gpus 1",
        "mode = \"observe\"\nguards = \"all\"",
    );
    wait_state(&site, "a1", 0, "healthy");
    site.admin(1).deploy_echo("slow", 1, 5, 5);
    site.admin(1).wait_ready("slow", 1);
    server.say("gpu0 xid 79");
    wait_state(&site, "a1", 0, "cordoned: Xid 79");
    assert_eq!(
        client(&site).post(CHAT, &body(2, false)).unwrap().status,
        200
    );
    assert_eq!(serving(&site).len(), 1);
    assert_eq!(gpu(&site.admin(1), "a1", 0).unwrap()["held"], false);
    site.finish(&[WORSE, FAULT]);
}
