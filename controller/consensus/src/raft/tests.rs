//! Groups of members in one process, with real QUIC connections on loopback and real files.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use izar_common::clock::Hlc;
use izar_common::id::{Hash, NodeIdentity, NodeRole, TurnId};
use izar_common::tls::{Files, NodeTls, pki};
use izar_common::wire::level::OLDEST_SERVED_LEVEL;
use izar_state::turns::TurnOpening;
use izar_state::{ApiKey, ApiKeyCredential, ApiKeyStatus, StateDigest};

use super::*;

/// On a busy machine, elections and restarts can take seconds.
const LIMIT: Duration = Duration::from_secs(180);

/// An election timeout of two seconds, for tests in which a busy machine must not change the leader.
const STABLE_TICKS: usize = 100;

fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

/// A group's certificates, directories and addresses.
struct Group {
    dir: tempfile::TempDir,
    site: SiteId,
    members: Vec<RaftPeer>,
    election_ticks: usize,
}

/// A running member.
struct Running {
    raft: RaftHandle,
    raft_server: Arc<RaftServer>,
    endpoint: Arc<QuicEndpoint>,
    accepting: tokio::task::JoinHandle<()>,
}

impl Group {
    /// Binds each member once to get a free port.
    async fn new(size: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        pki::init(dir.path(), &name("bank")).unwrap();
        let mut group = Self {
            dir,
            site: name("east"),
            members: Vec::new(),
            election_ticks: 10,
        };
        let mut bound = Vec::new();
        for id in 1..=size {
            let node: NodeId = name(&format!("c{id}"));
            group.issue(&node);
            let endpoint = QuicEndpoint::bind(name("127.0.0.1:0"), &group.tls(&node)).unwrap();
            group.members.push(RaftPeer {
                id,
                node,
                address: endpoint.local_addr(),
            });
            bound.push(endpoint);
        }
        for endpoint in bound {
            endpoint.close().await;
        }
        group
    }

    /// Another site of the same cluster, whose controllers have the same names and addresses.
    fn namesake(&self, site: &str) -> Self {
        let group = Self {
            dir: tempfile::tempdir().unwrap(),
            site: name(site),
            members: self.members.clone(),
            election_ticks: self.election_ticks,
        };
        for file in ["ca.pem", "ca.key"] {
            std::fs::copy(self.dir.path().join(file), group.dir.path().join(file)).unwrap();
        }
        group
            .members
            .iter()
            .for_each(|member| group.issue(&member.node));
        group
    }

    fn issue(&self, node: &NodeId) {
        let cluster = name("bank");
        let site = self.site.clone();
        let identity = NodeIdentity {
            cluster,
            site,
            role: NodeRole::Controller,
            node: node.clone(),
        };
        pki::issue(
            self.dir.path(),
            &identity,
            &["127.0.0.1".into()],
            self.dir.path(),
        )
        .unwrap();
    }

    fn tls(&self, node: &NodeId) -> NodeTls {
        let path = |file: String| self.dir.path().join(file);
        let ca = path("ca.pem".into());
        let cert = path(format!("{node}.pem"));
        let key = path(format!("{node}.key"));
        NodeTls::load(&Files { ca, cert, key }).unwrap()
    }

    fn options(&self, index: usize) -> RaftOptions {
        RaftOptions {
            partner: None,
            data_dir: self.dir.path().join(format!("data{index}")),
            cluster: name("bank"),
            site: self.site.clone(),
            node: self.members[index].node.clone(),
            members: self.members.clone(),
            tick_interval: Duration::from_millis(20),
            election_ticks: self.election_ticks,
            heartbeat_ticks: 2,
            program_version: ProgramVersion::current(),
            max_log_bytes: 1 << 30,
            audit_retention_ms: u64::MAX,
        }
    }

    async fn start(&self, index: usize) -> Running {
        self.start_as(index, ProgramVersion::current()).await
    }

    async fn start_as(&self, index: usize, program_version: ProgramVersion) -> Running {
        let RaftPeer { node, address, .. } = &self.members[index];
        let tls = self.tls(node);
        let bind = async || QuicEndpoint::bind(*address, &tls).ok();
        let endpoint = Arc::new(until("the address is free", bind).await);
        let (raft, raft_server) = RaftHandle::start(
            RaftOptions {
                program_version,
                ..self.options(index)
            },
            endpoint.clone(),
            Arc::default(),
        )
        .unwrap();
        let raft_server = Arc::new(raft_server);
        let accepting = tokio::spawn(accept(endpoint.clone(), raft_server.clone()));
        Running {
            raft,
            raft_server,
            endpoint,
            accepting,
        }
    }

    async fn start_all(&self) -> Vec<Running> {
        let mut all = Vec::new();
        for index in 0..self.members.len() {
            all.push(self.start(index).await);
        }
        all
    }
}

async fn accept(endpoint: Arc<QuicEndpoint>, raft_server: Arc<RaftServer>) {
    while let Some(connection) = endpoint.accept().await {
        let raft_server = raft_server.clone();
        tokio::spawn(async move {
            while let Ok((open, stream)) = connection.accept_uni().await {
                let raft_server = raft_server.clone();
                let peer = connection.peer().node.clone();
                tokio::spawn(async move { raft_server.on_stream(peer, open, stream).await });
            }
        });
    }
}

impl Running {
    async fn stop(self) {
        self.raft_server.shutdown().await;
        self.endpoint.close().await;
        self.accepting.await.unwrap();
    }
    async fn done(&self, command: Command) {
        let proposed = async || self.raft.propose(command.clone()).await.ok();
        assert_eq!(
            until("the command is decided", proposed).await,
            CommandReply::Done,
            "{command:?}"
        );
    }
}

/// Repeats `ask` until it returns an answer; panics after `LIMIT`.
async fn until<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let asking = async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LIMIT, asking)
        .await
        .unwrap_or_else(|_| panic!("waited {LIMIT:?} in vain until {what}"))
}

/// Waits until all members agree on a leader; returns its position.
async fn leader(members: &[&Running]) -> usize {
    until("all see one leader", async || {
        let seen: Vec<_> = members
            .iter()
            .map(|member| member.raft.leadership().borrow().clone())
            .collect();
        let agreed = seen
            .iter()
            .all(|one| one.leader.is_some() && one.leader == seen[0].leader);
        seen.iter().position(|one| one.is_leader).filter(|_| agreed)
    })
    .await
}

/// Waits until all members have the same state at the same index, and returns its digest.
async fn same_digest(members: &[&Running]) -> StateDigest {
    until("all have the same state", async || {
        let digests: Vec<StateDigest> = members
            .iter()
            .map(|member| member.raft.state().digest())
            .collect();
        let level = digests
            .iter()
            .all(|digest| digest.applied == digests[0].applied);
        level.then(|| {
            assert!(
                digests.iter().all(|digest| *digest == digests[0]),
                "states differ: {digests:?}"
            );
            digests[0]
        })
    })
    .await
}

fn key(id: &str) -> Command {
    let status = ApiKeyStatus::Active;
    let created = Hlc::from_ms(1);
    let secret_hash = izar_common::blob::hash(id.as_bytes());
    let project = name("default");
    let note = String::new();
    let pepper = Hash([0; 32]);
    Command::CreateKey(ApiKey {
        tenant: "default".parse().unwrap(),
        id: name(id),
        project,
        credential: ApiKeyCredential::Bearer {
            secret_hash,
            pepper,
        },
        policy: Default::default(),
        max_concurrent: 8,
        roles: Default::default(),
        status,
        created,
        note,
    })
}

fn turn(id: u128, origin: &ControllerIncarnation) -> Command {
    Command::OpenTurn(TurnOpening {
        turn: TurnId(id),
        tenant: name("default"),
        project: name("default"),
        key: name("k"),
        deployment: name("m"),
        revision: Hash([7; 32]),
        prompt_tokens: 3,
        max_tokens: 4,
        stream: true,
        origin: origin.clone(),
        idempotency: None,
        provisional: false,
        admission_terms: Default::default(),
        details: Default::default(),
    })
}

/// Opens many turns at once. Each must be committed once.
async fn open_turns(member: &Running, ids: std::ops::Range<u128>) {
    let mut opening = tokio::task::JoinSet::new();
    for id in ids {
        let raft = member.raft.clone();
        opening.spawn(async move { raft.propose(turn(id, raft.origin())).await });
    }
    while let Some(reply) = opening.join_next().await {
        assert_eq!(reply.unwrap(), Ok(CommandReply::Done));
    }
}

fn has_turns(member: &Running, ids: std::ops::Range<u128>) -> bool {
    member
        .raft
        .state()
        .read(|state| ids.into_iter().all(|id| state.turn(&TurnId(id)).is_some()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_member_commits_and_keeps_its_state_over_a_restart() {
    let group = Group::new(1).await;
    let one = group.start(0).await;
    one.done(key("k")).await;
    assert!(one.raft.config().borrow().keys.contains_key("k"));
    open_turns(&one, 0..100).await;
    one.raft.read_index().await.unwrap();
    let before = one.raft.state().digest();
    assert_eq!(one.raft.origin().incarnation, 1);
    one.stop().await;

    let one = group.start(0).await;
    assert_eq!(one.raft.origin().incarnation, 2);
    assert_eq!(
        one.raft.state().digest(),
        before,
        "a clean stop leaves nothing to replay"
    );
    assert!(one.raft.config().borrow().keys.contains_key("k"));
    open_turns(&one, 100..110).await;
    assert!(has_turns(&one, 0..110));
    let leadership = one.raft.leadership();
    assert!(leadership.borrow().is_leader);
    one.stop().await;
    assert!(
        !leadership.borrow().is_leader,
        "a stopped member does not lead"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_can_propose_and_all_members_reach_the_same_state() {
    let group = Group::new(3).await;
    let all = group.start_all().await;
    let members: Vec<&Running> = all.iter().collect();
    let led = leader(&members).await;
    let a = &all[(led + 1) % 3];
    let b = &all[(led + 2) % 3];
    a.done(key("k")).await;
    a.raft.read_index().await.unwrap();
    tokio::join!(
        open_turns(a, 0..300),
        open_turns(b, 300..600),
        open_turns(&all[led], 600..900)
    );
    b.raft.read_index().await.unwrap();
    assert!(
        has_turns(b, 0..900),
        "a read sees everything that was committed before it"
    );
    let digest = same_digest(&members).await;
    let entries = digest.applied;
    assert!(
        entries < 900,
        "commands share entries: {entries} for 901 commands"
    );
    for member in all {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_leader_is_replaced_and_catches_up_when_it_returns() {
    let group = Group::new(3).await;
    let mut all = group.start_all().await;
    let led = leader(&all.iter().collect::<Vec<_>>()).await;
    all[led].done(key("k")).await;
    open_turns(&all[(led + 1) % 3], 0..200).await;
    // Other proposals are in progress at a follower while the leader stops.
    let lost = all.remove(led);
    let a = &all[0];
    let b = &all[1];
    tokio::join!(open_turns(a, 200..400), lost.stop());
    leader(&[a, b]).await;
    open_turns(b, 400..500).await;
    a.raft.read_index().await.unwrap();
    assert!(has_turns(a, 0..500), "what was acknowledged is there");

    let returned = group.start(led).await;
    returned.raft.read_index().await.unwrap();
    assert!(has_turns(&returned, 0..500));
    open_turns(&returned, 500..510).await;
    same_digest(&[a, b, &returned]).await;
    for member in all.into_iter().chain([returned]) {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_under_load_and_nothing_is_lost() {
    let mut group = Group::new(3).await;
    group.election_ticks = STABLE_TICKS;
    let all = group.start_all().await;
    let members: Vec<&Running> = all.iter().collect();
    let mut led = leader(&members).await;
    let nodes: Vec<NodeId> = group
        .members
        .iter()
        .map(|member| member.node.clone())
        .collect();
    all[led].done(key("k")).await;
    for round in 0..5 {
        let ids = round * 200..round * 200 + 200;
        let from = &all[led];
        let term = all[led].raft.leadership().borrow().term;
        // With a choice, a slow follower would get a rival, and their votes could split. In turn, it
        // is the follower that proposes and the one that does not.
        let successor = [nodes[(led + 1 + round as usize % 2) % 3].clone()];
        let (next, ()) = tokio::join!(
            from.raft.transfer_leadership(LIMIT, &successor),
            open_turns(&all[(led + 1) % 3], ids)
        );
        let next = next.expect("another one leads");
        assert_eq!(next, successor[0]);
        led = leader(&members).await;
        assert_eq!(group.members[led].node, next);
        assert_eq!(
            all[led].raft.leadership().borrow().term,
            term + 1,
            "there was exactly one election"
        );
        assert_eq!(
            from.raft.transfer_leadership(LIMIT, &nodes).await,
            Some(next),
            "there is nothing to hand over"
        );
    }
    assert_eq!(
        all[led].raft.transfer_leadership(LIMIT, &[]).await,
        None,
        "no other member may lead"
    );
    let term = all[led].raft.leadership().borrow().term;
    all[led].raft.transfer_leadership(LIMIT, &nodes).await;
    led = leader(&members).await;
    assert!(
        all[led].raft.leadership().borrow().term > term,
        "the leader chose a successor itself"
    );
    all[led].raft.read_index().await.unwrap();
    assert!(has_turns(&all[led], 0..1000));
    for member in all {
        member.stop().await;
    }
    let group = Group::new(1).await;
    let alone = group.start(0).await;
    alone.done(key("k")).await;
    assert_eq!(
        alone.raft.transfer_leadership(LIMIT, &nodes).await,
        None,
        "there is no other member"
    );
    alone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_nothing_is_committed_and_the_group_recovers() {
    let group = Group::new(3).await;
    let mut all = group.start_all().await;
    leader(&all.iter().collect::<Vec<_>>()).await;
    all[0].done(key("k")).await;
    open_turns(&all[0], 0..50).await;
    for _ in 0..2 {
        all.pop().unwrap().stop().await;
    }
    let alone = &all[0];
    until("the lone member sees no leader", async || {
        alone
            .raft
            .leadership()
            .borrow()
            .leader
            .is_none()
            .then_some(())
    })
    .await;
    let (proposed, read) = tokio::join!(alone.raft.propose(key("late")), alone.raft.read_index());
    assert!(proposed.is_err() && read.is_err());
    assert_eq!(alone.raft.wait_for_leader().now_or_never(), Some(false));
    all.pop().unwrap().stop().await;

    let all = group.start_all().await;
    let members: Vec<&Running> = all.iter().collect();
    leader(&members).await;
    all[2].raft.read_index().await.unwrap();
    assert!(has_turns(&all[2], 0..50));
    all[2].done(key("k2")).await;
    same_digest(&members).await;
    for member in all {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_election_is_awaited_while_a_majority_is_connected() {
    let mut group = Group::new(3).await;
    // Nobody stands for election within the test.
    group.election_ticks = 10_000;
    let stays = group.start(0).await;
    let leaves = group.start(1).await;
    let since = stays.raft.leadership().borrow().leaderless_since.unwrap();
    until("a majority is connected", async || {
        stays.raft.transport.has_majority().then_some(())
    })
    .await;
    assert!(!stays.raft.wait_for_leader().await);
    assert!(since.elapsed() >= LEADER_WAIT_TIMEOUT);
    leaves.stop().await;
    until("the majority is gone", async || {
        (!stays.raft.transport.has_majority()).then_some(())
    })
    .await;
    stays.stop().await;

    group.election_ticks = 10;
    let all = group.start_all().await;
    until("the wait ends with a leader", async || {
        all[0].raft.wait_for_leader().await.then_some(())
    })
    .await;
    for member in all {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_of_another_site_at_a_members_address_does_not_count() {
    let east = Group::new(3).await;
    let west = east.namesake("west");
    let mine = east.start(0).await;
    let theirs = [west.start(1).await, west.start(2).await];
    leader(&[&theirs[0], &theirs[1]]).await;
    theirs[0].done(key("k")).await;
    // This member has connected to both, and both have connected to it.
    until("both are refused", async || {
        (mine.endpoint.refused_count() >= 2).then_some(())
    })
    .await;
    until("they refuse it", async || {
        theirs
            .iter()
            .all(|one| one.endpoint.refused_count() >= 1)
            .then_some(())
    })
    .await;
    assert_eq!(mine.raft.unreachable_peers().len(), 2);
    assert_eq!(
        (
            mine.raft.leadership().borrow().leader.clone(),
            mine.raft.state().applied()
        ),
        (None, 0)
    );
    for member in [mine].into_iter().chain(theirs) {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_level_rises_with_the_last_upgrade_and_then_keeps_older_members_out() {
    let mut group = Group::new(3).await;
    group.election_ticks = STABLE_TICKS;
    let old = ProgramVersion {
        version: "0.0.9".into(),
        level: OLDEST_SERVED_LEVEL,
    };
    let mut all = vec![group.start(0).await];
    for index in 1..3 {
        all.push(group.start_as(index, old.clone()).await);
    }
    let members: Vec<&Running> = all.iter().collect();
    let new = [group.members[0].node.clone()];
    let led = leader(&members).await;
    if led != 0 {
        assert_eq!(
            all[led]
                .raft
                .transfer_leadership(LIMIT, &new)
                .await
                .as_ref(),
            new.first()
        );
    }
    let report = |program_version: ProgramVersion| Command::ReportProgram {
        program: program_version,
        members: group
            .members
            .iter()
            .map(|member| member.node.clone())
            .collect(),
    };
    for (member, program_version) in
        all.iter()
            .zip([ProgramVersion::current(), old.clone(), old.clone()])
    {
        member.done(report(program_version)).await;
    }
    let known = |members: &[&Running], level: u16| {
        let all_know =
            |state: &ReplicatedState| state.programs().len() == 3 && state.level() == level;
        members
            .iter()
            .all(|member| member.raft.state().read(all_know))
            .then_some(())
    };
    until("every member has reported its version", async || {
        known(&members, OLDEST_SERVED_LEVEL)
    })
    .await;
    all[0].done(key("k")).await;
    same_digest(&members).await;

    for index in 1..3 {
        all.remove(1).stop().await;
        all.push(group.start(index).await);
    }
    let members: Vec<&Running> = all.iter().collect();
    leader(&members).await;
    for member in &members {
        member.done(report(ProgramVersion::current())).await;
    }
    until("the level rises after the last upgrade", async || {
        known(&members, ProgramVersion::current().level)
    })
    .await;
    same_digest(&members).await;

    // The older version can no longer start, and the error says so.
    let last = all.remove(2);
    let endpoint = all[0].endpoint.clone();
    last.stop().await;
    let refused = RaftHandle::start(
        RaftOptions {
            program_version: old,
            ..group.options(2)
        },
        endpoint,
        Arc::default(),
    );
    let refused = refused
        .err()
        .map(|error| format!("{error:#}"))
        .expect("it is refused");
    let level = format!("feature level {}", ProgramVersion::current().level);
    assert!(
        refused.contains(&level) && refused.contains("(version 0.0.9)"),
        "{refused}"
    );
    for member in all {
        member.stop().await;
    }
}

#[tokio::test]
async fn a_data_directory_of_another_member_or_without_its_log_is_refused() {
    let group = Group::new(1).await;
    let one = group.start(0).await;
    one.done(key("k")).await;
    let endpoint = one.endpoint.clone();
    one.stop().await;
    let refused = |options: RaftOptions| {
        let started = RaftHandle::start(options, endpoint.clone(), Arc::default());
        match started {
            Err(error) => format!("{error:#}"),
            Ok(_) => panic!("the start is not refused"),
        }
    };
    let mine = group.options(0);
    assert!(
        refused(RaftOptions {
            site: name("west"),
            ..mine.clone()
        })
        .contains("belongs to site east")
    );
    let other = RaftPeer {
        id: 2,
        ..group.members[0].clone()
    };
    let moved = RaftOptions {
        members: vec![other],
        ..mine.clone()
    };
    assert!(refused(moved).contains("use izar controllers to change it"));
    std::fs::remove_file(mine.data_dir.join(RAFT_LOG_FILE)).unwrap();
    assert!(refused(mine).contains("receives the group's state"));
}

/// Prints how many commands are committed per second, with fsync and all members on this machine.
/// Only a hang makes it fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_commands_are_committed_in_a_row() {
    const COMMANDS: u128 = 20_000;
    const AT_ONCE: u128 = 500;
    const ALONE: u128 = 300;
    for size in [1, 3] {
        let mut group = Group::new(size).await;
        group.election_ticks = STABLE_TICKS;
        let all = group.start_all().await;
        let led = leader(&all.iter().collect::<Vec<_>>()).await;
        let entry = &all[(led + 1) % all.len()];
        entry.done(key("k")).await;
        let begun = Instant::now();
        let mut lanes = tokio::task::JoinSet::new();
        for lane in 0..AT_ONCE {
            let raft = entry.raft.clone();
            lanes.spawn(async move {
                for id in (lane..COMMANDS).step_by(AT_ONCE as usize) {
                    assert_eq!(
                        raft.propose(turn(id, raft.origin())).await,
                        Ok(CommandReply::Done)
                    );
                }
            });
        }
        while let Some(done) = lanes.join_next().await {
            done.unwrap();
        }
        let rate = COMMANDS as f64 / begun.elapsed().as_secs_f64();
        let mut alone = Vec::new();
        for id in 0..ALONE {
            let begun = Instant::now();
            assert_eq!(
                entry
                    .raft
                    .propose(turn(COMMANDS + id, entry.raft.origin()))
                    .await,
                Ok(CommandReply::Done)
            );
            alone.push(begun.elapsed());
        }
        alone.sort_unstable();
        let p50 = alone[ALONE as usize / 2];
        let p99 = alone[ALONE as usize * 99 / 100];
        println!(
            "{size} member(s): {rate:.0} commands/s with {AT_ONCE} at once; one by one p50 {p50:?}, p99 {p99:?}"
        );
        for member in all {
            member.stop().await;
        }
    }
}
