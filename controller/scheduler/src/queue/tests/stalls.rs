//! Refusals end soon after the fault that caused them.

use super::*;

/// Sends `count` requests with a deadline of 2 s. Returns how many ran; each of them takes `ms`.
fn wave(
    queue: &mut DeploymentQueue,
    now: &mut Instant,
    class: PriorityClass,
    count: u32,
    ms: u32,
) -> usize {
    let hasty = QueueRequest {
        deadline: Some(*now + 2000 * MS),
        ..request(class, "a")
    };
    let capacity = DispatchCapacity {
        max_urgent_jobs: count,
        ..room(count)
    };
    let offer = |_| match queue.try_enqueue(hasty.clone(), capacity, *now) {
        EnqueueDecision::Dispatched(ticket) => Some(ticket),
        _ => None,
    };
    let tickets: Vec<_> = (0..count).filter_map(offer).collect();
    *now += if tickets.is_empty() { 100 } else { ms } * MS;
    for ticket in &tickets {
        queue.finish(*ticket, Some(lesson(ms)), *now);
    }
    tickets.len()
}

fn lesson(ms: u32) -> JobMeasurement {
    JobMeasurement {
        answer_tokens: 10,
        first_token_time: ms * MS / 10,
        total_time: ms * MS,
    }
}

#[test]
fn one_stall_of_a_whole_batch_gets_nothing_refused() {
    for class in PriorityClass::ALL {
        let mut now = Instant::now();
        let mut queue = taught(now);
        assert_eq!(wave(&mut queue, &mut now, class, 32, 20_000), 32);
        assert_eq!(wave(&mut queue, &mut now, class, 32, 100), 32);
    }
}

#[test]
fn slow_workers_get_requests_refused_only_until_they_are_fast_again() {
    let mut now = Instant::now();
    for class in PriorityClass::ALL {
        for mut queue in [taught(now), DeploymentQueue::default()] {
            let ran: usize = (0..100)
                .map(|_| wave(&mut queue, &mut now, class, 4, 20_000))
                .sum();
            assert!(ran <= 20, "{ran} of 400 ran in vain");

            let cured = now;
            while now < cured + 2500 * MS {
                wave(&mut queue, &mut now, class, 4, 100);
            }
            for _ in 0..50 {
                assert_eq!(wave(&mut queue, &mut now, class, 4, 100), 4);
            }
        }
    }
}

#[test]
fn a_backlog_is_estimated_anew_once_the_workers_are_fast_again() {
    let mut queue = DeploymentQueue::default();
    let mut now = Instant::now();
    wave(&mut queue, &mut now, PriorityClass::Interactive, 1, 5000);
    let chat = request(PriorityClass::Interactive, "a");
    while let EnqueueDecision::Queued { .. } = queue.try_enqueue(chat.clone(), room(0), now) {}
    assert!(queue.len() < 30);

    for _ in 0..5 {
        queue.dispatch_waiting(room(1), now);
        now += 10 * MS;
        for (ticket, _) in queue.take_outcomes() {
            queue.finish(ticket, Some(lesson(10)), now);
        }
    }
    let hasty = QueueRequest {
        deadline: Some(now + 11_000 * MS),
        ..chat
    };
    waits(&mut queue, hasty, now);
}
