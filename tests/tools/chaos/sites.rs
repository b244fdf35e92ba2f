//! Faults of `--sites 2`: whole sites are killed and the link is cut, on a link with a round trip of 50 ms that
//! loses one datagram in 200. What a site has acknowledged as replicated is looked up at the other one while
//! the first is still down.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use izar_tests::cli::Admin;
use izar_tests::client::Client;
use izar_tests::cluster::Cluster;
use izar_tests::waiting::{until, until_true};
use rand::prelude::*;
use serde_json::{Value, json};

use crate::{Run, StopAll};

const NAMES: [&str; 2] = ["a", "b"];
/// The daily calls of the key that both sites use during a partition.
const QUOTA: usize = 7;

/// Kills sites and cuts the link.
pub struct Disasters<'a> {
    run: &'a Run<'a>,
    cluster: &'a Cluster,
    /// Those of site a, then those of site b.
    controllers: Vec<(Admin, Client)>,
    /// The key of a project with strict replication.
    strict: String,
    random: StdRng,
}

impl<'a> Disasters<'a> {
    pub fn run_all(run: &'a Run<'a>, cluster: &'a Cluster, random: StdRng) -> Result<()> {
        let admin = cluster.admin();
        // It is about noon in this zone, so no quota resets during the run.
        let hour = izar_common::clock::wall_ms() / 3_600_000 % 24;
        izar(
            &admin,
            &format!(
                "tenants set default --time-zone Etc/GMT{:+}",
                hour as i64 - 12
            ),
        )?;
        izar(&admin, "projects set strict --replicated strict")?;
        let controllers = cluster
            .admins()
            .into_iter()
            .zip(cluster.clients())
            .map(|((_, admin), (_, client))| (admin, client))
            .collect();
        let mut all = Self {
            run,
            cluster,
            controllers,
            strict: admin.create_key(&["--project", "strict"])?,
            random,
        };

        let mut plan = [
            vec![true; run.arguments.losses],
            vec![false; run.arguments.partitions],
        ]
        .concat();
        plan.shuffle(&mut all.random);
        all.heal();
        for is_loss in plan {
            if is_loss {
                all.lose_site()?
            } else {
                all.partition()?
            }
        }
        Ok(())
    }

    fn lose_site(&mut self) -> Result<()> {
        let lost = self.random.random_range(0..2);
        let (admin, client) = self.pick(lost);
        let (other_admin, other) = self.pick(1 - lost);
        let [client, other] = [client, other].map(|client| client.with_key(Some(&self.strict)));
        let pause = Duration::from_millis(self.random.random_range(500..1200));
        let stop = AtomicBool::new(false);

        let attempts = || std::iter::repeat(()).take_while(|()| !stop.load(Relaxed));
        let (stored, revoked) = scope(|scope| {
            let _stop = StopAll(&stop);
            let stored: Vec<_> = (0..4)
                .map(|_| {
                    scope.spawn(|| {
                        attempts()
                            .map_while(|()| self.store(&client).ok())
                            .collect::<Vec<_>>()
                    })
                })
                .collect();
            let revoked = scope.spawn(|| {
                attempts()
                    .map_while(|()| revoke(&admin, &izar(&admin, "keys create").ok()?).ok())
                    .collect::<Vec<_>>()
            });
            sleep(pause);
            self.set(json!({"off": NAMES[lost]}));
            until_true("the site to be gone", || {
                self.cluster.processes("controller").len() == self.controllers.len() / 2
            });
            stop.store(true, Relaxed);
            let stored: Vec<_> = stored
                .into_iter()
                .flat_map(|thread| thread.join().expect("no panic"))
                .collect();
            (stored, revoked.join().expect("no panic"))
        });
        let killed = Instant::now();

        let turns = izar(&other_admin, "turns list --limit 2000")?;
        let keys = izar(&other_admin, "keys list")?;
        let has = |list: &Value, is_it: &dyn Fn(&Value) -> bool| {
            list.as_array().is_some_and(|all| all.iter().any(is_it))
        };
        for (turn, path) in &stored {
            ensure!(
                has(&turns["turns"], &|known| known["turn"] == *turn
                    && known["outcome"] == "finished"),
                "the record of {turn} is lost"
            );
            ensure!(other.get(path)?.status == 200, "the text of {turn} is lost");
        }
        let confirmed: Vec<_> = revoked
            .iter()
            .filter(|key| key["pending_at"].is_null())
            .collect();
        for key in &confirmed {
            ensure!(
                has(&keys["keys"], &|known| known["id"] == key["id"]
                    && known["status"] == "revoked"),
                "the revocation of {key} is lost"
            );
        }
        self.count([
            ("site losses", 1),
            ("strict turns found", stored.len()),
            ("revocations found", confirmed.len()),
        ]);

        // The site stays down until every client has been served without it.
        until_true("the clients to move", || {
            self.run.tally().answered.values().all(|at| *at > killed)
        });
        self.heal();
        Ok(())
    }

    fn partition(&mut self) -> Result<()> {
        let sites = [self.pick(0), self.pick(1)];
        let first = self.random.random_range(0..2);
        let (admin, client) = &sites[first];
        let (other_admin, _) = &sites[1 - first];
        let limited = admin.create_key(&["--calls-per-day", &QUOTA.to_string()])?;
        let doomed = izar(admin, "keys create")?;
        let (_, erased) = self.store(client)?;
        self.heal();

        self.set(json!({"cut": true}));
        let weights = [(); 2].map(|()| self.random.random_range(2..1000));
        let spend = |client: &Client| {
            (0..2 * QUOTA)
                .take_while(|_| self.store(&client.with_key(Some(&limited))).is_ok())
                .count()
        };

        let (mut calls, kept) = scope(|scope| {
            let spending = sites
                .each_ref()
                .map(|(_, client)| scope.spawn(|| spend(client)));
            let mut kept = Vec::new();
            for ((admin, client), weight) in sites.iter().zip(weights) {
                izar(admin, &format!("tenants set default --weight {weight}"))?;
                kept.push(self.store(client)?.1);
            }
            izar(
                admin,
                &format!(
                    "contexts remove default {} --yes",
                    erased.replace("/v1/responses/resp_", "ctx_")
                ),
            )?;
            revoke(admin, &doomed)?;
            izar(
                other_admin,
                &format!("keys set {} --calls-per-day 5", text(&doomed["id"])),
            )?;
            anyhow::Ok((
                spending
                    .map(|thread| thread.join().expect("no panic"))
                    .iter()
                    .sum::<usize>(),
                kept,
            ))
        })?;
        sleep(Duration::from_millis(self.random.random_range(0..3000)));
        self.heal();

        ensure!(
            izar(admin, "tenants list")? == izar(other_admin, "tenants list")?,
            "the tenants differ"
        );
        for (_, client) in &sites {
            calls += usize::from(self.store(&client.with_key(Some(&limited))).is_ok());
            ensure!(
                client
                    .with_key(doomed["key"].as_str())
                    .get("/v1/models")?
                    .status
                    == 401,
                "a revoked key works"
            );
            ensure!(
                client.get(&erased)?.status == 404,
                "an erased turn is readable"
            );
            for path in &kept {
                ensure!(client.get(path)?.status == 200, "{path} is missing");
            }
        }
        ensure!(
            calls == QUOTA,
            "{calls} calls were answered with a quota of {QUOTA}"
        );
        self.count([("partitions", 1)]);
        Ok(())
    }

    /// Ends all faults, and waits until the sites serve and agree.
    fn heal(&self) {
        self.set(json!({}));
        let begun = Instant::now();
        for (admin, client) in &self.controllers {
            until("the controller to be ready", || {
                ensure!(client.get("/readyz")?.status == 200);
                Ok(())
            });
            until("the other site to catch up", || {
                let waited_ms = begun.elapsed().as_millis() as u64;
                let report = &izar(admin, "sites")?["partner"];
                let is_current = report["outgoing"]["lag_ms"].as_u64() < Some(waited_ms);
                ensure!(
                    report["connected"] == true
                        && report["synchronous"] == true
                        && is_current
                        && report["repairs"] == 0,
                    "{report}"
                );
                Ok(())
            });
        }
        self.cluster.wait_serving(
            self.controllers.len(),
            self.run.served,
            self.run.arguments.agents as u64,
        );
        until("the digests to be equal", || {
            izar(&self.controllers[0].0, "sites compare")
        });
    }

    fn set(&self, mut faults: Value) {
        faults["round_trip_ms"] = json!(50);
        faults["loss"] = json!(0.005);
        self.cluster.set_faults(&faults);
    }

    /// A random controller of a site.
    fn pick(&mut self, site: usize) -> (Admin, Client) {
        let each = self.controllers.len() / 2;
        self.controllers[site * each + self.random.random_range(0..each)].clone()
    }

    /// Stores an answer. Returns its turn, and the path to fetch it.
    fn store(&self, client: &Client) -> Result<(String, String)> {
        let response = client.post("/v1/responses", &json!({"model": self.cluster.model(), "input": "Hello", "max_output_tokens": 16, "store": true}))?;
        ensure!(response.status == 200, "{}", response.text());
        Ok((
            response
                .header("x-request-id")
                .context("no request id")?
                .to_owned(),
            format!("/v1/responses/{}", text(&response.json()["id"])),
        ))
    }

    fn count<const N: usize>(&self, counts: [(&'static str, usize); N]) {
        for (what, count) in counts {
            *self.run.tally().by_fault.entry(what).or_default() += count as u64;
        }
    }
}

/// Returns the key also if the command has failed because the revocation is pending at the other site.
fn revoke(admin: &Admin, key: &Value) -> Result<Value> {
    let done = admin.run(&["--json", "keys", "revoke", text(&key["id"])]);
    ensure!(!done.stdout.is_empty(), "{}", done.stderr);
    Ok(serde_json::from_str(&done.stdout)?)
}

fn izar(admin: &Admin, words: &str) -> Result<Value> {
    admin.json(&words.split(' ').collect::<Vec<_>>())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
