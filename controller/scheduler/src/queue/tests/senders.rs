//! Projects and end users take turns.

use super::*;

fn from(project: &str, user: u64) -> QueueRequest {
    let sender = RequestOriginator {
        project: project.parse().unwrap(),
        user: Some(user),
    };
    QueueRequest {
        sender,
        ..request(PriorityClass::Interactive, "a")
    }
}

fn by(deadline: Instant, request: QueueRequest) -> QueueRequest {
    QueueRequest {
        deadline: Some(deadline),
        ..request
    }
}

#[test]
fn projects_take_turns_and_then_their_users() {
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    let script = many(&mut queue, &from("p", 1), 4, now);
    let user = waits(&mut queue, from("p", 2), now);
    let other = many(&mut queue, &from("q", 1), 2, now);
    assert_eq!(
        drain(&mut queue, now),
        [
            script[0], other[0], user, other[1], script[1], script[2], script[3]
        ]
    );
}

#[test]
fn inventing_users_gains_a_project_nothing() {
    let order = |users: u64| {
        let mut queue = DeploymentQueue::default();
        let now = Instant::now();
        for number in 0..30 {
            waits(&mut queue, from("p", number % users), now);
        }
        many(&mut queue, &from("q", 1), 10, now);
        drain(&mut queue, now)
    };
    assert_eq!(order(30), order(1));
}

#[test]
fn explicit_deadlines_keep_their_order_across_projects_and_users() {
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    let sent = [
        ("q", 1, 60),
        ("p", 2, 50),
        ("p", 1, 40),
        ("p", 1, 30),
        ("p", 1, 20),
    ];
    let [e, d, c, b, a] = sent.map(|(project, user, s)| {
        waits(
            &mut queue,
            by(now + s * 1000 * MS, from(project, user)),
            now,
        )
    });
    let none = waits(&mut queue, from("r", 1), now);
    assert_eq!(drain(&mut queue, now), [a, b, none, c, d, e]);
}

#[test]
fn the_backlog_of_a_script_gets_nobody_else_refused() {
    let now = Instant::now();
    let mut queue = taught(now);
    many(&mut queue, &from("p", 1), 300, now);
    let later = now + 20_000 * MS;
    let hasty = |request| by(later + 2000 * MS, request);
    let own = refused(queue.try_enqueue(hasty(from("p", 1)), room(0), later));
    assert_eq!(own.reason, QueueRefusalReason::Deadline);

    let others = [from("q", 1), from("p", 2)].map(|it| waits(&mut queue, hasty(it), later));
    assert_eq!(drain(&mut queue, later)[1..3], others);
}

#[test]
fn a_script_that_fills_its_tenants_part_makes_room_for_others() {
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    let mut script = many(&mut queue, &from("p", 1), MAX_WAITING_PER_TENANT, now);
    for other in [from("q", 1), from("p", 2)] {
        waits(&mut queue, other, now);
        let [(displaced, QueueWaitOutcome::Refused(_))] = queue.take_outcomes()[..] else {
            panic!("one is displaced")
        };
        assert_eq!(Some(displaced), script.pop());
    }
    let own = refused(queue.try_enqueue(from("p", 1), room(0), now));
    assert_eq!(own.reason, QueueRefusalReason::TenantFull);
}
