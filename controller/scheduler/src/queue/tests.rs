//! The queue on its own: its order, its limits and its promises, first in single steps, then in
//! simulated overload with virtual time.

use super::*;

mod senders;
mod stalls;

const MS: Duration = Duration::from_millis(1);

fn size(prompt_tokens: u32, max_tokens: u32) -> JobSize {
    JobSize {
        prompt_tokens,
        max_tokens,
        choices: 1,
    }
}

fn request(class: PriorityClass, tenant: &str) -> QueueRequest {
    let tenant = TenantId::new(tenant).unwrap();
    QueueRequest {
        class,
        tenant,
        sender: RequestOriginator::default(),
        weight: 1,
        deadline: None,
        size: size(10, 10),
    }
}

fn room(free_slots: u32) -> DispatchCapacity {
    DispatchCapacity {
        ready_replicas: 1,
        free_slots,
        urgent_reserve: 1,
        max_urgent_jobs: 2,
    }
}

/// A queue that has learned that every job takes 100 ms: 10 for its prompt and 10 for each token.
fn taught(now: Instant) -> DeploymentQueue {
    let mut queue = DeploymentQueue::default();
    for load in [1.0, 2.0, 4.0, 8.0].repeat(30) {
        let job = RunningRequest {
            request: request(PriorityClass::Interactive, "a"),
            estimate: queue.predictor.model.estimate(size(10, 10), load),
            dispatched_at: now,
            load,
            is_counted_as_load: true,
            is_estimate_probe: false,
            charged_period: None,
        };
        let measurement = JobMeasurement {
            answer_tokens: 10,
            first_token_time: 10 * MS,
            total_time: 100 * MS,
        };
        queue.predictor.record_end(&job, Some(measurement), now);
    }
    queue.urgent_predictor = queue.predictor.clone();
    queue
}

fn waits(queue: &mut DeploymentQueue, request: QueueRequest, now: Instant) -> QueueTicket {
    match queue.try_enqueue(request, room(0), now) {
        EnqueueDecision::Queued { ticket, .. } => ticket,
        other => panic!("{other:?}"),
    }
}

fn many(
    queue: &mut DeploymentQueue,
    request: &QueueRequest,
    count: usize,
    now: Instant,
) -> Vec<QueueTicket> {
    (0..count)
        .map(|_| waits(queue, request.clone(), now))
        .collect()
}

fn refused(offer: EnqueueDecision) -> QueueRefusal {
    match offer {
        EnqueueDecision::Refused(refusal) => refusal,
        other => panic!("{other:?}"),
    }
}

/// Dispatches one request after the other until none waits.
fn drain(queue: &mut DeploymentQueue, now: Instant) -> Vec<QueueTicket> {
    let mut order = Vec::new();
    while !queue.is_empty() {
        queue.dispatch_waiting(room(1), now);
        for (ticket, outcome) in queue.take_outcomes() {
            assert_eq!(outcome, QueueWaitOutcome::Dispatched);
            queue.finish(ticket, None, now);
            order.push(ticket);
        }
    }
    order
}

#[test]
fn a_request_is_dispatched_at_once_if_there_is_room_and_waits_otherwise() {
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    let offer = queue.try_enqueue(request(PriorityClass::Interactive, "a"), room(1), now);
    let EnqueueDecision::Dispatched(first) = offer else {
        panic!("{offer:?}")
    };
    // No worker reports the first job yet, so `free_slots` is one too high.
    let second = queue.try_enqueue(request(PriorityClass::Interactive, "a"), room(1), now);
    assert_eq!(
        second,
        EnqueueDecision::Queued {
            ticket: 2,
            ahead: 0
        }
    );
    queue.dispatch_waiting(room(1), now);
    assert_eq!(queue.take_outcomes(), []);
    queue.mark_counted_as_load(first);
    queue.dispatch_waiting(room(1), now);
    assert_eq!(queue.take_outcomes(), [(2, QueueWaitOutcome::Dispatched)]);
    queue.finish(first, None, now);
    queue.finish(2, None, now);
    assert!(queue.is_idle());
}

#[test]
fn the_most_urgent_class_comes_first_and_a_batch_does_not_starve() {
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    let batches = many(&mut queue, &request(PriorityClass::Batch, "a"), 3, now);
    let others = many(
        &mut queue,
        &request(PriorityClass::Interactive, "a"),
        25,
        now,
    );
    let order = drain(&mut queue, now);
    let at = |ticket: &QueueTicket| order.iter().position(|found| found == ticket).unwrap() + 1;
    assert_eq!(batches.iter().map(at).collect::<Vec<_>>(), [10, 20, 28]);
    assert!(
        others.is_sorted_by_key(at),
        "in the order of arrival: {order:?}"
    );
}

#[test]
fn within_a_tenant_the_earliest_deadline_comes_first() {
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    let by = |seconds: u64| QueueRequest {
        deadline: Some(now + 1000 * seconds as u32 * MS),
        ..request(PriorityClass::Interactive, "a")
    };
    let [late, soon, none, middle] = [
        by(50),
        by(2),
        request(PriorityClass::Interactive, "a"),
        by(7),
    ]
    .map(|request| waits(&mut queue, request, now));
    assert_eq!(drain(&mut queue, now), [soon, middle, none, late]);
}

#[test]
fn tenants_share_by_weight_and_idle_time_earns_nothing() {
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    many(
        &mut queue,
        &request(PriorityClass::Interactive, "a"),
        60,
        now,
    );
    let heavy = QueueRequest {
        weight: 2,
        ..request(PriorityClass::Interactive, "b")
    };
    let mut order = Vec::new();
    for round in 0..60 {
        if round == 30 {
            // `b` was idle while 30 requests of `a` were dispatched.
            many(&mut queue, &heavy, 60, now);
        }
        queue.dispatch_waiting(room(1), now);
        for (ticket, _) in queue.take_outcomes() {
            queue.finish(ticket, None, now);
            order.push(ticket);
        }
    }
    let of_b = order[30..].iter().filter(|ticket| **ticket > 60).count();
    assert_eq!((of_b, order.len()), (20, 60), "two of three: {order:?}");
}

#[test]
fn a_tenant_is_charged_for_the_actual_length_of_its_answers() {
    let mut queue = taught(Instant::now());
    let now = Instant::now();
    for _ in 0..40 {
        waits(&mut queue, request(PriorityClass::Interactive, "a"), now);
        waits(&mut queue, request(PriorityClass::Interactive, "b"), now);
    }
    let mut of_a = 0;
    for _ in 0..30 {
        queue.dispatch_waiting(room(1), now);
        for (ticket, _) in queue.take_outcomes() {
            let a = ticket % 2 == 1;
            of_a += u32::from(a);
            // The answers of `a` turn out to be twice as long.
            let measurement = JobMeasurement {
                answer_tokens: if a { 30 } else { 10 },
                first_token_time: 10 * MS,
                total_time: 100 * MS,
            };
            queue.finish(ticket, Some(measurement), now);
        }
    }
    assert!(
        (9..=11).contains(&of_a),
        "40 tokens each against 20: {of_a} of 30"
    );
}

#[test]
fn a_full_queue_refuses_and_says_when_there_is_room() {
    let now = Instant::now();
    let mut queue = taught(now);
    for tenant in ["a", "b"] {
        many(
            &mut queue,
            &request(PriorityClass::Batch, tenant),
            MAX_WAITING_PER_TENANT,
            now,
        );
        let full = refused(queue.try_enqueue(request(PriorityClass::Batch, tenant), room(0), now));
        assert_eq!(full.reason, QueueRefusalReason::TenantFull);
        assert!(full.retry_after >= Duration::from_secs(1), "{full:?}");
    }
    assert_eq!(queue.len(), MAX_WAITING_REQUESTS);
    // The two tenants have half of the queue each; a third one has less than both.
    let third = queue.try_enqueue(request(PriorityClass::Batch, "c"), room(0), now);
    assert!(matches!(third, EnqueueDecision::Queued { .. }), "{third:?}");
    let [(displaced, QueueWaitOutcome::Refused(refusal))] = queue.take_outcomes()[..] else {
        panic!("one is displaced")
    };
    assert_eq!(refusal.reason, QueueRefusalReason::Displaced);
    assert!(
        [MAX_WAITING_PER_TENANT, MAX_WAITING_REQUESTS].contains(&(displaced as usize)),
        "the newest of a tenant: {displaced}"
    );
    assert_eq!(queue.len(), MAX_WAITING_REQUESTS);
}

#[test]
fn a_more_urgent_request_displaces_the_same_tenants_newest_batch() {
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    let tickets = many(
        &mut queue,
        &request(PriorityClass::Batch, "a"),
        MAX_WAITING_PER_TENANT,
        now,
    );
    waits(&mut queue, request(PriorityClass::Interactive, "a"), now);
    let [(displaced, QueueWaitOutcome::Refused(refusal))] = queue.take_outcomes()[..] else {
        panic!("one is displaced")
    };
    assert_eq!(
        (displaced, refusal.reason),
        (*tickets.last().unwrap(), QueueRefusalReason::Displaced)
    );
}

#[test]
fn a_deadline_that_cannot_be_met_is_refused_at_once() {
    let now = Instant::now();
    let mut queue = taught(now);
    let by = |ms: u32| QueueRequest {
        deadline: Some(now + ms * MS),
        ..request(PriorityClass::Interactive, "a")
    };
    let alone = refused(queue.try_enqueue(by(50), room(4), now));
    assert_eq!(
        (alone.reason, alone.retry_after),
        (QueueRefusalReason::Deadline, Duration::from_secs(1))
    );
    assert!(
        alone.expected_duration >= 90 * MS && alone.expected_duration <= 110 * MS,
        "{alone:?}"
    );
    assert!(matches!(
        queue.try_enqueue(by(150), room(4), now),
        EnqueueDecision::Dispatched(_)
    ));
    // 40 jobs of 100 ms wait for one place: that is four seconds, plus some caution.
    many(
        &mut queue,
        &request(PriorityClass::Interactive, "a"),
        40,
        now,
    );
    let behind = refused(queue.try_enqueue(
        QueueRequest {
            deadline: Some(now + 11_000 * MS),
            ..by(0)
        },
        room(0),
        now + 9_000 * MS,
    ));
    assert_eq!(behind.reason, QueueRefusalReason::Deadline);
    assert!(
        (2..=5).contains(&behind.retry_after.as_secs()),
        "{behind:?}"
    );
    assert!(matches!(
        queue.try_enqueue(by(9_000), room(0), now),
        EnqueueDecision::Queued { .. }
    ));
}

#[test]
fn only_slow_urgent_answers_get_an_urgent_request_refused() {
    for class in PriorityClass::ALL {
        let now = Instant::now();
        let mut queue = taught(now);
        for _ in 0..30 {
            let offer = queue.try_enqueue(request(class, "a"), room(1), now);
            let EnqueueDecision::Dispatched(ticket) = offer else {
                panic!("{offer:?}")
            };
            let slow = JobMeasurement {
                answer_tokens: 10,
                first_token_time: 2000 * MS,
                total_time: 5000 * MS,
            };
            queue.finish(ticket, Some(slow), now);
        }
        let check = QueueRequest {
            deadline: Some(now + 200 * MS),
            ..request(PriorityClass::Urgent, "b")
        };
        let offer = queue.try_enqueue(check, room(0), now);
        let is_dispatched = matches!(offer, EnqueueDecision::Dispatched(_));
        assert_eq!(is_dispatched, class != PriorityClass::Urgent, "{offer:?}");
    }
}

#[test]
fn an_urgent_request_needs_a_margin_only_beside_another() {
    let now = Instant::now();
    let mut queue = DeploymentQueue::default();
    let check = || QueueRequest {
        deadline: Some(now + 200 * MS),
        ..request(PriorityClass::Urgent, "a")
    };
    let measurement = JobMeasurement {
        answer_tokens: 1,
        first_token_time: 170 * MS,
        total_time: 170 * MS,
    };
    for _ in 0..12 {
        let offer = queue.try_enqueue(check(), room(1), now);
        let EnqueueDecision::Dispatched(ticket) = offer else {
            panic!("{offer:?}")
        };
        queue.finish(ticket, Some(measurement), now);
    }
    let offers = [check(), check()].map(|check| queue.try_enqueue(check, room(1), now));
    assert!(
        matches!(
            offers,
            [EnqueueDecision::Dispatched(_), EnqueueDecision::Refused(_)]
        ),
        "{offers:?}"
    );
}

#[test]
fn an_old_estimate_lets_one_request_through() {
    let now = Instant::now();
    let mut queue = taught(now);
    let later = now + Duration::from_secs(11);
    let hasty = QueueRequest {
        deadline: Some(later + 50 * MS),
        ..request(PriorityClass::Interactive, "a")
    };
    assert!(matches!(
        queue.try_enqueue(hasty.clone(), room(4), later),
        EnqueueDecision::Dispatched(_)
    ));
    assert_eq!(
        refused(queue.try_enqueue(hasty, room(4), later)).reason,
        QueueRefusalReason::Deadline
    );
}

#[test]
fn a_waiting_request_is_refused_once_it_can_no_longer_be_in_time() {
    let now = Instant::now();
    let mut queue = taught(now);
    let ticket = waits(
        &mut queue,
        QueueRequest {
            deadline: Some(now + 500 * MS),
            ..request(PriorityClass::Interactive, "a")
        },
        now,
    );
    let due = queue.next_deadline().unwrap();
    assert!(
        due > now + 300 * MS && due < now + 420 * MS,
        "a job takes 100 ms: {:?}",
        due - now
    );
    queue.dispatch_waiting(room(0), due);
    assert_eq!(queue.take_outcomes(), []);
    queue.dispatch_waiting(room(1), due + MS);
    let verdicts = queue.take_outcomes();
    assert!(
        matches!(&verdicts[..], [(found, QueueWaitOutcome::Refused(QueueRefusal { reason: QueueRefusalReason::Deadline, .. }))] if *found == ticket),
        "{verdicts:?}"
    );
    assert_eq!((queue.len(), queue.next_deadline()), (0, None));
}

#[test]
fn a_new_request_never_makes_an_accepted_one_of_its_tenant_late() {
    let now = Instant::now();
    let mut queue = taught(now);
    let by = |ms: u32| QueueRequest {
        deadline: Some(now + ms * MS),
        ..request(PriorityClass::Interactive, "a")
    };
    let EnqueueDecision::Dispatched(_) = queue.try_enqueue(by(10_000), room(1), now) else {
        panic!("there is room")
    };
    let mut accepted = Vec::new();
    for deadline in [900, 800, 700, 600, 500] {
        if let EnqueueDecision::Queued { ticket, .. } =
            queue.try_enqueue(by(deadline), room(0), now)
        {
            accepted.push((ticket, deadline));
        }
    }
    let latest = accepted
        .iter()
        .map(|(_, deadline)| *deadline)
        .max()
        .unwrap();
    assert!(
        accepted.len() >= 3 && accepted.len() as u32 * 100 + 200 <= latest,
        "{accepted:?}"
    );
}

#[test]
fn an_urgent_request_uses_the_reserve_or_is_refused_at_once() {
    let now = Instant::now();
    let mut queue = taught(now);
    many(
        &mut queue,
        &request(PriorityClass::Interactive, "a"),
        3,
        now,
    );
    let urgent = || request(PriorityClass::Urgent, "b");
    let first = queue.try_enqueue(urgent(), room(0), now);
    assert!(
        matches!(first, EnqueueDecision::Dispatched(_)),
        "it uses the reserve: {first:?}"
    );
    // The reserve has one place, and no worker reports the first job yet.
    let EnqueueDecision::Dispatched(ticket) = first else {
        unreachable!()
    };
    queue.mark_counted_as_load(ticket);
    let second = queue.try_enqueue(urgent(), room(0), now);
    let EnqueueDecision::Dispatched(other) = second else {
        panic!("{second:?}")
    };
    queue.mark_counted_as_load(other);
    let third = refused(queue.try_enqueue(urgent(), room(0), now));
    assert_eq!(
        (third.reason, third.retry_after),
        (QueueRefusalReason::WaitTooLong, Duration::from_secs(1)),
        "two run at once at most"
    );
    queue.finish(ticket, None, now);
    assert!(matches!(
        queue.try_enqueue(urgent(), room(0), now),
        EnqueueDecision::Dispatched(_)
    ));
}

#[test]
fn a_request_that_leaves_frees_its_place_and_gets_no_verdict() {
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    let first = waits(&mut queue, request(PriorityClass::Interactive, "a"), now);
    let second = waits(&mut queue, request(PriorityClass::Interactive, "a"), now);
    queue.cancel(first);
    queue.cancel(first);
    assert_eq!(queue.len(), 1);
    assert_eq!(drain(&mut queue, now), [second]);
}

#[test]
fn without_workers_all_waiting_requests_are_refused() {
    let mut queue = DeploymentQueue::default();
    let now = Instant::now();
    let tickets = many(&mut queue, &request(PriorityClass::Batch, "a"), 3, now);
    queue.refuse_all(QueueRefusalReason::NoWorker);
    let verdicts = queue.take_outcomes();
    assert_eq!(
        verdicts
            .iter()
            .map(|(ticket, _)| *ticket)
            .collect::<Vec<_>>(),
        tickets
    );
    assert!(queue.is_idle() && queue.next_deadline().is_none());
}

mod overload {
    use super::*;

    /// Small random numbers from a seed (xorshift), the same on every machine.
    struct Dice(u64);

    impl Dice {
        fn next(&mut self) -> f64 {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            (self.0 >> 11) as f64 / (1u64 << 53) as f64
        }
        fn range(&mut self, least: f64, most: f64) -> f64 {
            least + (most - least) * self.next()
        }
        /// Time between two requests of independent users.
        fn gap(&mut self, rate: f64) -> f64 {
            -(1.0 - self.next()).ln() / rate
        }
    }

    struct Tenant {
        name: &'static str,
        weight: u32,
        /// Its fraction of all requests.
        part: f64,
    }

    const RESERVE: u32 = 2;

    struct Plan {
        seed: u64,
        places: u32,
        /// Load relative to the capacity.
        load: f64,
        tenants: &'static [Tenant],
        /// Fractions of the requests that have a deadline, are urgent, or are of class batch.
        deadlines: f64,
        urgent: f64,
        batch: f64,
        seconds: f64,
    }

    #[derive(Default, Debug)]
    struct Seen {
        offered: u32,
        accepted: u32,
        met: u32,
        late: u32,
        refused_later: u32,
        left: u32,
        /// Tokens per tenant, not counting the first seconds.
        tokens: BTreeMap<&'static str, f64>,
        busy_s: f64,
        /// Dispatched requests by class, and urgent ones that took too long.
        classes: [u32; 3],
        slow_urgent: u32,
        verdicts: HashMap<QueueTicket, u32>,
    }

    struct Arrived {
        tenant: &'static str,
        size: JobSize,
        deadline: Option<Instant>,
        answer: u32,
        leaves: bool,
        class: PriorityClass,
        arrived: Instant,
    }

    /// Seconds that a job takes: 20 ms, plus 0.1 ms for each token of the prompt and 5 ms for each
    /// token of the answer, give or take a fifth.
    fn service(request: &Arrived, noise: f64) -> (f64, f64) {
        let first = 0.020 + 0.0001 * f64::from(request.size.prompt_tokens);
        (
            first * noise,
            (first + 0.005 * f64::from(request.answer - 1)) * noise,
        )
    }

    /// Events in the order of their times.
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Event {
        End(QueueTicket),
        Leave(QueueTicket),
        Arrival,
        Due,
    }

    fn play(plan: &Plan) -> Seen {
        let begin = Instant::now();
        let mut dice = Dice(plan.seed | 1);
        let at = |seconds: f64| begin + Duration::from_secs_f64(seconds);
        let mut queue = DeploymentQueue::default();
        let mut seen = Seen::default();
        let mut events: BTreeSet<(Instant, Event)> = BTreeSet::from([(begin, Event::Arrival)]);
        let mut requests: HashMap<QueueTicket, Arrived> = HashMap::new();
        let mut running: HashMap<QueueTicket, (Instant, f64, f64)> = HashMap::new();
        // The average request has 120 tokens of prompt and 24 of answer.
        let rate = plan.load * f64::from(plan.places) / (0.032 + 0.005 * 23.0);
        let mut next_arrival = 0.0;
        while let Some((now, event)) = events.pop_first() {
            if now > at(plan.seconds) && requests.is_empty() {
                break;
            }
            let capacity = |running: usize| DispatchCapacity {
                ready_replicas: 1,
                free_slots: plan.places.saturating_sub(running as u32),
                urgent_reserve: (plan.places + RESERVE)
                    .saturating_sub(running as u32)
                    .min(RESERVE),
                max_urgent_jobs: RESERVE,
            };
            match event {
                Event::Arrival => {
                    if now < at(plan.seconds) {
                        next_arrival += dice.gap(rate);
                        events.insert((at(next_arrival), Event::Arrival));
                    }
                    let mut pick = dice.next();
                    let tenant = plan.tenants.iter().find(|tenant| {
                        pick -= tenant.part;
                        pick < 0.0
                    });
                    let tenant = tenant.unwrap_or(&plan.tenants[0]);
                    let class = match dice.next() {
                        part if part < plan.urgent => PriorityClass::Urgent,
                        part if part < plan.urgent + plan.batch => PriorityClass::Batch,
                        _ => PriorityClass::Interactive,
                    };
                    let urgent = class == PriorityClass::Urgent;
                    let answer = if urgent {
                        8
                    } else {
                        dice.range(4.0, 45.0) as u32
                    };
                    let size = JobSize {
                        prompt_tokens: dice.range(20.0, 220.0) as u32,
                        max_tokens: answer,
                        choices: 1,
                    };
                    let hasty = class == PriorityClass::Interactive && dice.next() < plan.deadlines;
                    let deadline =
                        hasty.then(|| now + Duration::from_secs_f64(dice.range(0.2, 4.0)));
                    let leaves = dice.next() < 0.02;
                    let request = Arrived {
                        tenant: tenant.name,
                        size,
                        deadline,
                        answer,
                        leaves,
                        class,
                        arrived: now,
                    };
                    let entry = QueueRequest {
                        class,
                        tenant: TenantId::new(tenant.name).unwrap(),
                        sender: RequestOriginator {
                            project: format!("p{}", seen.offered % 5 / 4).parse().unwrap(),
                            user: Some(u64::from(seen.offered % 3)),
                        },
                        weight: tenant.weight,
                        deadline,
                        size,
                    };
                    seen.offered += 1;
                    let ticket = match queue.try_enqueue(entry, capacity(running.len()), now) {
                        EnqueueDecision::Refused(refusal) => {
                            assert!(refusal.retry_after >= Duration::from_secs(1), "{refusal:?}");
                            continue;
                        }
                        EnqueueDecision::Dispatched(ticket) => {
                            *seen.verdicts.entry(ticket).or_default() += 1;
                            begin_job(ticket, &request, now, &mut running, &mut events, &mut dice);
                            queue.mark_counted_as_load(ticket);
                            ticket
                        }
                        EnqueueDecision::Queued { ticket, .. } => {
                            if request.leaves {
                                events.insert((now + 50 * MS, Event::Leave(ticket)));
                            }
                            ticket
                        }
                    };
                    seen.accepted += u32::from(deadline.is_some());
                    requests.insert(ticket, request);
                }
                Event::End(ticket) => {
                    let (begun, first, whole) = running.remove(&ticket).unwrap();
                    let request = requests.remove(&ticket).unwrap();
                    let measurement = JobMeasurement {
                        answer_tokens: request.answer,
                        first_token_time: Duration::from_secs_f64(first),
                        total_time: now - begun,
                    };
                    queue.finish(ticket, Some(measurement), now);
                    seen.classes[request.class as usize] += 1;
                    let slow = now > request.arrived + URGENT_CLASS_ANSWER_TIMEOUT;
                    seen.slow_urgent += u32::from(request.class == PriorityClass::Urgent && slow);
                    seen.busy_s += if now < at(plan.seconds) { whole } else { 0.0 };
                    if let Some(deadline) = request.deadline {
                        *(if now <= deadline {
                            &mut seen.met
                        } else {
                            &mut seen.late
                        }) += 1;
                    }
                    if now > at(plan.seconds / 4.0) && now < at(plan.seconds) {
                        let tokens = f64::from(request.size.prompt_tokens + request.answer);
                        *seen.tokens.entry(request.tenant).or_default() += tokens;
                    }
                }
                Event::Leave(ticket) => {
                    if requests.contains_key(&ticket) && !running.contains_key(&ticket) {
                        queue.cancel(ticket);
                        let request = requests.remove(&ticket).unwrap();
                        // The client gave up, so the promise does not count.
                        seen.accepted -= u32::from(request.deadline.is_some());
                        seen.left += 1;
                        *seen.verdicts.entry(ticket).or_default() += 1;
                    }
                }
                Event::Due => {}
            }
            queue.dispatch_waiting(capacity(running.len()), now);
            for (ticket, outcome) in queue.take_outcomes() {
                *seen.verdicts.entry(ticket).or_default() += 1;
                match outcome {
                    QueueWaitOutcome::Dispatched => {
                        begin_job(
                            ticket,
                            &requests[&ticket],
                            now,
                            &mut running,
                            &mut events,
                            &mut dice,
                        );
                        queue.mark_counted_as_load(ticket);
                    }
                    QueueWaitOutcome::Refused(_) => {
                        let request = requests.remove(&ticket).unwrap();
                        seen.refused_later += u32::from(request.deadline.is_some());
                    }
                }
            }
            assert!(
                running.len() as u32 <= plan.places + RESERVE,
                "no more is dispatched than there are places"
            );
            assert!(queue.len() <= MAX_WAITING_REQUESTS);
            if let Some(due) = queue.next_deadline() {
                events.insert((due.max(now) + MS, Event::Due));
            }
        }
        assert!(
            queue.is_idle(),
            "every request got a verdict: {} wait",
            queue.len()
        );
        assert!(
            seen.verdicts.values().all(|count| *count == 1),
            "each exactly one"
        );
        seen
    }

    fn begin_job(
        ticket: QueueTicket,
        request: &Arrived,
        now: Instant,
        running: &mut HashMap<QueueTicket, (Instant, f64, f64)>,
        events: &mut BTreeSet<(Instant, Event)>,
        dice: &mut Dice,
    ) {
        let (first, whole) = service(request, dice.range(0.8, 1.2));
        running.insert(ticket, (now, first, whole));
        events.insert((now + Duration::from_secs_f64(whole), Event::End(ticket)));
    }

    /// Simulates a plan with several seeds and checks the targets.
    fn check(plan: Plan) {
        for seed in [11, 0x5eed, 0xfeed_beef] {
            let plan = Plan { seed, ..plan };
            let seen = play(&plan);
            let met = f64::from(seen.met) / f64::from(seen.accepted);
            let used = seen.busy_s / (plan.seconds * f64::from(plan.places));
            println!(
                "seed {seed}, {} places: {} offered, {} accepted with a deadline, {:.4} met, {} late, {} refused later, \
                 {} left, places used {used:.3}, dispatched {:?}, {} urgent ones slow, tokens {:?}",
                plan.places,
                seen.offered,
                seen.accepted,
                met,
                seen.late,
                seen.refused_later,
                seen.left,
                seen.classes,
                seen.slow_urgent,
                seen.tokens
            );
            if plan.urgent > 0.0 {
                let [urgent, interactive, batch] = seen.classes;
                assert!(
                    urgent > 0 && seen.slow_urgent * 1000 <= urgent,
                    "seed {seed}: {} late",
                    seen.slow_urgent
                );
                assert!(
                    batch * DISPATCHES_PER_BATCH_CLASS_REQUEST * 10 >= interactive * 9,
                    "seed {seed}: one of {DISPATCHES_PER_BATCH_CLASS_REQUEST} is a batch"
                );
            }
            assert!(
                met >= 0.95,
                "seed {seed}: {met} of the accepted meet their deadlines"
            );
            assert!(
                used > 0.9,
                "seed {seed}: caution leaves places empty: {used}"
            );
            let all: f64 = seen.tokens.values().sum();
            let weights: u32 = plan.tenants.iter().map(|tenant| tenant.weight).sum();
            for tenant in plan.tenants {
                let fair = f64::from(tenant.weight) / f64::from(weights);
                let got = seen.tokens[tenant.name] / all;
                assert!(
                    got >= 0.9 * fair,
                    "seed {seed}: {} got {got:.3}, its share is {fair:.3}",
                    tenant.name
                );
            }
        }
    }

    const EQUAL: &[Tenant] = &[
        Tenant {
            name: "a",
            weight: 1,
            part: 0.5,
        },
        Tenant {
            name: "b",
            weight: 1,
            part: 0.5,
        },
    ];
    /// The first tenant sends far more than its share, the others slightly more.
    const GREEDY: &[Tenant] = &[
        Tenant {
            name: "a",
            weight: 1,
            part: 0.5,
        },
        Tenant {
            name: "b",
            weight: 1,
            part: 0.2,
        },
        Tenant {
            name: "c",
            weight: 1,
            part: 0.3,
        },
    ];
    const WEIGHTED: &[Tenant] = &[
        Tenant {
            name: "a",
            weight: 1,
            part: 0.5,
        },
        Tenant {
            name: "b",
            weight: 3,
            part: 0.5,
        },
    ];

    const TWICE: Plan = Plan {
        seed: 0,
        places: 0,
        load: 2.0,
        tenants: EQUAL,
        deadlines: 0.75,
        urgent: 0.0,
        batch: 0.0,
        seconds: 60.0,
    };

    #[test]
    fn at_twice_the_capacity_promises_hold_and_tenants_get_their_shares() {
        for (places, tenants) in [
            (4, EQUAL),
            (32, EQUAL),
            (16, GREEDY),
            (32, GREEDY),
            (16, WEIGHTED),
        ] {
            check(Plan {
                places,
                tenants,
                ..TWICE
            });
        }
    }

    #[test]
    fn promises_hold_when_every_request_has_a_deadline() {
        for (places, tenants) in [(8, EQUAL), (16, GREEDY), (32, WEIGHTED)] {
            check(Plan {
                places,
                tenants,
                deadlines: 1.0,
                ..TWICE
            });
        }
    }

    #[test]
    fn promises_hold_beside_urgent_requests_and_batches() {
        for (places, tenants) in [(8, EQUAL), (32, GREEDY)] {
            check(Plan {
                places,
                tenants,
                urgent: 0.05,
                batch: 0.3,
                ..TWICE
            });
        }
    }
}
