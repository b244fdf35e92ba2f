//! A throttled card causes no error. A worker that is far slower than its peer is found by
//! comparison: its streams continue on the peer, token for token, and it gets no more jobs for a
//! while.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::ensure;
use izar_tests::nodes::Site;
use izar_tests::openai;
use izar_tests::waiting::{until, until_true};
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";
const STREAMS: usize = 6;

fn body(stream: bool) -> Value {
    let messages = json!([{ "role": "user", "content": "Count with me." }]);
    json!({ "model": "slow", "messages": messages, "max_tokens": 40, "stream": stream })
}

/// Number of running requests on an agent.
fn running(site: &Site, agent: &str) -> usize {
    let requests = site.admin(1).json(&["requests", "list"]).unwrap();
    requests["requests"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|request| request["agent"] == agent)
        .count()
}

pub fn a_worker_far_slower_than_its_peer_is_taken_out_of_service_without_any_error() {
    let mut site = Site::new(1, false);
    site.start_controllers();
    // A fortieth of the other's speed.
    site.write_agent("a1");
    site.start_with("izar-agent", "a1", "IZAR_ECHO_SLOWDOWN", "40");
    site.start_agent("a2");
    let admin = site.admin(1);
    admin.deploy_echo("slow", 2, 5, 20);
    admin.wait_ready("slow", 2);
    let key = admin.create_key(&[]).unwrap();
    let client = site.client(1, Some(&key));
    let over = AtomicBool::new(false);
    let answers = AtomicUsize::new(0);
    let readers = openai::readers(&site.pki().join("ca.pem"));
    let texts: Vec<String> = std::thread::scope(|scope| {
        let ask = |reader: Option<&openai::Reader>| {
            let mut texts = Vec::new();
            while !over.load(Ordering::Relaxed) {
                texts.push(match reader {
                    Some(reader) => reader.read(&[&client], &body(true), || ()).text,
                    None => {
                        let transcript = client
                            .stream(CHAT, &body(true))
                            .unwrap()
                            .transcript()
                            .unwrap();
                        assert!(
                            transcript.done && transcript.error.is_none(),
                            "{transcript:?}"
                        );
                        transcript.text
                    }
                });
                answers.fetch_add(1, Ordering::Relaxed);
            }
            texts
        };
        let readers = (0..STREAMS).map(|i| readers.get(i));
        let asking: Vec<_> = readers
            .map(|reader| scope.spawn(move || ask(reader)))
            .collect();
        let end = End(&over);
        until_true("streams on the slow server", || running(&site, "a1") > 0);
        until("the slow worker to be noticed", || {
            let agents = admin.json(&["agents", "list"])?;
            let worker = &agents["agents"][0]["workers"][0];
            ensure!(
                worker["detail"]
                    .as_str()
                    .is_some_and(|why| why.starts_with("slow: ")),
                "{agents}"
            );
            Ok(())
        });
        until_true("its streams to have gone on elsewhere", || {
            running(&site, "a1") == 0
        });
        let before = answers.load(Ordering::Relaxed);
        until("the others to answer all", || {
            assert_eq!(
                running(&site, "a1"),
                0,
                "nothing is begun there while the other has room"
            );
            ensure!(
                answers.load(Ordering::Relaxed) > before + 2 * STREAMS,
                "not yet"
            );
            Ok(())
        });
        drop(end);
        asking
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect()
    });
    let expected = client.post(CHAT, &body(false)).unwrap().content();
    assert!(
        texts.iter().all(|text| *text == expected),
        "every answer is as if nothing had happened"
    );
    let page = client.metrics().unwrap();
    assert!(
        page.lines()
            .any(|line| line.starts_with("izar_worker_slow") && line.ends_with(" 1")),
        "{page}"
    );
    site.finish(&[
        "a worker is far slower than its peers",
        "worker failed and will be started again",
    ]);
}

/// Ends the streams, even if the story fails.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
