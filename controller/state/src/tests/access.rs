//! Quotas, nonces and contexts: their bounds under any order of commands, and what depends on time.

use izar_common::id::ContextId;

use super::*;
use crate::base::names::{CalendarDay, QuotaAccountId, RequestNonce, TurnConversationLink};
use crate::base::text::{SealedTextChange, SealedTextId};
use crate::conversations::background::{BackgroundRequest, BackgroundRequestStopReason};
use crate::turns::release::TurnTokenReservationRelease;
use crate::turns::{TurnQuotaCheckInputs, quota};

const CONTEXT: ContextId = ContextId(TurnId(1));
const HOUR_MS: u64 = 3_600_000;

fn limited(policy: Policy) -> ReplicatedState {
    let mut state = state();
    let key = name("k");
    check(&mut state, Command::SetPolicy { key, policy }, Ok(()));
    state
}

/// Opens a turn of 3 prompt tokens and at most 4 more.
fn open_on(turn: u128, day: u32, link: Option<TurnConversationLink>) -> Command {
    let Command::OpenTurn(mut opening) = open_turn(turn, "k", 1) else {
        unreachable!()
    };
    opening.admission_terms = TurnQuotaCheckInputs {
        day_began_ms: 0,
        replicated: Default::default(),
        day: CalendarDay(day),
        tokens: 7,
        rate_ms: 0,
        nonce: None,
        link,
    };
    Command::OpenTurn(opening)
}

fn after(parent: Option<TurnId>) -> Option<TurnConversationLink> {
    Some(TurnConversationLink {
        context: CONTEXT,
        parent,
        branches: false,
    })
}

fn append(turn: u128) -> Command {
    let Command::CloseTurn { turn, outcome } = close_turn(turn) else {
        unreachable!()
    };
    Command::AppendTurn {
        turn,
        outcome,
        sealed: vec![0; 10],
    }
}

fn cancel(turn: u128, completion_tokens: u32) -> Command {
    let usage = TokenUsage {
        prompt_tokens: 3,
        completion_tokens,
        ..TokenUsage::default()
    };
    Command::CloseTurn {
        turn: TurnId(turn),
        outcome: TurnOutcome::Cancelled {
            usage,
            details: Box::default(),
        },
    }
}

fn resume(turn: u128) -> Command {
    Command::ResumeTurn {
        turn: TurnId(turn),
        key: name("k"),
        origin: origin(1),
    }
}

fn erase(turn: Option<u128>) -> Command {
    Command::Erase {
        project: name("default"),
        turn: turn.map(TurnId),
    }
}

/// Opens a turn of a tree in which turn `n` follows turn `n / 2`.
fn branch(turn: u128) -> Command {
    let parent = (turn > 1).then_some(TurnId(turn / 2));
    open_on(
        turn,
        1,
        Some(TurnConversationLink {
            context: CONTEXT,
            parent,
            branches: true,
        }),
    )
}

fn submit(turn: u128) -> Command {
    let request = BackgroundRequest {
        tenant: name("default"),
        project: name("default"),
        key: name("k"),
        turn: TurnId(turn),
        parent: (turn > 1).then_some(TurnId(turn / 2)),
        idempotency: None,
        bytes: 1,
        expires_ms: 0,
        stop: None,
    };
    Command::Submit {
        request,
        sealed: vec![0],
    }
}

fn stored(state: &ReplicatedState) -> Vec<conversations::ConversationExchange> {
    state
        .context(&name("default"), CONTEXT, 0)
        .unwrap_or_default()
}

fn abandon() -> Command {
    Command::CloseOrphans {
        node: name("c1"),
        before_incarnation: u64::MAX,
    }
}

fn accepts(state: &mut ReplicatedState, ms: u64, mut command: Command) -> bool {
    if let Command::OpenTurn(opening) = &mut command {
        opening.admission_terms.rate_ms = ms;
    }
    let index = state.applied_index() + 1;
    let batch = CommandBatch {
        origin: origin(1),
        seq: index,
        oldest_in_flight_seq: index,
        proposed_at: Hlc::from_ms(ms),
        commands: vec![command],
    };
    state.apply(index, &batch).replies == [CommandReply::Done]
}

/// A member, and the rows from which another one restarts before every command.
struct Twins {
    state: ReplicatedState,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The texts on its disk.
    texts: BTreeSet<SealedTextId>,
}

impl Twins {
    fn new(state: ReplicatedState) -> Self {
        let rows = state.rows().map(|row| (row.key, row.value)).collect();
        Self {
            state,
            rows,
            texts: BTreeSet::new(),
        }
    }

    /// Applies a command to both; they must agree.
    fn accepts(&mut self, command: Command) -> bool {
        let mut restarted = ReplicatedState::from_rows(
            name("east"),
            self.state.applied_index(),
            self.rows.values(),
        )
        .unwrap();
        let applied = apply(&mut self.state, vec![command.clone()]);
        assert_eq!(
            apply(&mut restarted, vec![command]).replies,
            applied.replies
        );
        assert_eq!(restarted.digest(), self.state.digest());
        for RowChange { key, value, .. } in applied.changes {
            match value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
        for change in applied.text_changes {
            match change {
                SealedTextChange::Put(text) => self.texts.insert(text.id),
                SealedTextChange::Erase(id) => self.texts.remove(&id),
                SealedTextChange::Expect(..) => false,
            };
        }
        assert!(self.texts.iter().eq(&self.state.text_ids()));
        let tenant = name("default");
        assert_eq!(
            restarted.context_bytes(&tenant),
            self.state.context_bytes(&tenant)
        );
        applied.replies == [CommandReply::Done]
    }
}

#[test]
fn a_rate_allows_its_burst_and_then_one_request_per_interval() {
    let mut state = limited(Policy {
        requests_per_second: Some(10),
        burst: Some(3),
        ..Policy::default()
    });
    let mut turns = 0..;
    let mut allowed = |ms| {
        turns
            .by_ref()
            .take(9)
            .filter(|turn| accepts(&mut state, ms, open_on(*turn, 1, None)))
            .count()
    };
    assert_eq!([1000, 1099, 1100, 9000].map(&mut allowed), [3, 0, 1, 3]);
    assert_eq!(
        [HOUR_MS, 10_000].map(allowed),
        [3, 3],
        "a clock that ran ahead locks nobody out"
    );
}

#[test]
fn a_new_day_has_a_new_quota_and_a_late_clock_does_not_renew_the_old_one() {
    let mut state = limited(Policy {
        calls_per_day: Some(1),
        ..Policy::default()
    });
    for (turn, day, expected) in [
        (1, 1, true),
        (2, 1, false),
        (3, 2, true),
        (4, 1, false),
        (5, 2, false),
    ] {
        assert_eq!(accepts(&mut state, 0, open_on(turn, day, None)), expected);
    }
}

#[test]
fn a_turn_that_is_opened_again_is_not_refused_for_its_own_call() {
    let mut state = limited(Policy {
        calls_per_day: Some(1),
        ..Policy::default()
    });
    check(&mut state, open_on(1, 1, None), Ok(()));
    let exists = CommandRejection::TurnExists(TurnId(1));
    check(&mut state, open_on(1, 1, None), Err(exists));
}

#[test]
fn resuming_a_turn_never_lowers_its_bill() {
    let mut state = state();
    let tokens = |state: &ReplicatedState| {
        state
            .account_usage(&QuotaAccountId::Key(name("k")), CalendarDay(1))
            .tokens()
    };
    apply(
        &mut state,
        vec![open_on(1, 1, None), cancel(1, 3), resume(1), cancel(1, 0)],
    );
    assert_eq!(tokens(&state), 6);
    apply(
        &mut state,
        vec![open_on(2, 1, None), resume(2), cancel(2, 0)],
    );
    assert_eq!(tokens(&state), 6 + 7, "the first attempt never reported");
    apply(&mut state, vec![resume(2), close_turn(2)]);
    assert_eq!(tokens(&state), 6 + 5);
}

#[test]
fn released_tokens_serve_others_and_must_be_reserved_again_to_resume() {
    let mut twins = Twins::new(limited(Policy {
        tokens_per_day: Some(11),
        ..Policy::default()
    }));
    let release = |closing| {
        Command::ReleaseTokens(izar_common::wire::Extensible(TurnTokenReservationRelease {
            turn: TurnId(1),
            closing,
            most_tokens: 4,
        }))
    };
    let report = Command::ReportProgram {
        program: crate::cluster::level::ProgramVersion::current(),
        members: vec![name("c1")],
    };
    assert!(twins.accepts(report) && twins.accepts(open_on(1, 1, None)));
    assert!(!twins.accepts(release(0)), "it still runs");
    for command in [abandon(), resume(1), cancel(1, 0)] {
        assert!(twins.accepts(command));
    }
    assert!(!twins.accepts(release(1)), "it has run again since");
    assert!(!twins.accepts(open_on(2, 1, None)));

    let (closing, _) = twins.state.unsettled_turns().next().unwrap();
    assert!(twins.accepts(release(closing)));
    assert_eq!(twins.state.unsettled_turns().count(), 0);
    assert!(twins.accepts(open_on(2, 1, None)) && !twins.accepts(resume(1)));
}

#[test]
fn a_nonce_is_refused_before_and_after_it_is_forgotten() {
    let mut state = state();
    let request = Command::CountRequest(quota::TurnlessRateLimitCharge {
        key: name("k"),
        nonce: Some(RequestNonce {
            signed_ms: HOUR_MS,
            digest: 7,
        }),
        rate_ms: 0,
    });
    assert!(accepts(&mut state, HOUR_MS - 300_000, request.clone()));
    for ms in [HOUR_MS, HOUR_MS + 300_000, HOUR_MS + 400_000] {
        accepts(&mut state, ms, Command::Expire);
        assert!(!accepts(&mut state, ms, request.clone()));
    }
    assert!(!state.has_expired(u64::MAX), "it is forgotten");
}

#[test]
fn a_context_expires_a_day_after_its_last_turn_but_not_during_one() {
    let mut state = state();
    apply(
        &mut state,
        vec![
            open_on(1, 1, after(None)),
            append(1),
            open_on(2, 1, after(Some(TurnId(1)))),
        ],
    );
    accepts(&mut state, 25 * HOUR_MS, Command::Expire);
    assert!(accepts(&mut state, 25 * HOUR_MS, append(2)));
    let turns = |hours| {
        state
            .context(&name("default"), CONTEXT, hours * HOUR_MS)
            .map(|chain| chain.len())
    };
    assert_eq!([48, 49].map(turns), [Some(2), None]);
    accepts(&mut state, 49 * HOUR_MS, Command::Expire);
    assert_eq!(state.context_bytes(&name("default")), 0);
}

#[test]
fn a_full_context_refuses_the_next_turn_and_keeps_the_others() {
    let mut state = state();
    let mut head = None;
    for turn in 1..=1000 {
        apply(
            &mut state,
            vec![open_on(turn, 1, after(head)), append(turn)],
        );
        head = Some(TurnId(turn));
    }
    check(
        &mut state,
        open_on(1001, 1, after(head)),
        Err(CommandRejection::ContextFull),
    );
}

#[test]
fn a_running_turn_that_is_erased_or_cancelled_is_never_stored() {
    let cancel = Command::StopBackground {
        project: name("default"),
        turn: TurnId(1),
        stop: BackgroundRequestStopReason::Cancelled,
    };
    for commands in [
        vec![branch(1), erase(None)],
        vec![branch(1), abandon(), erase(None)],
        vec![submit(1), branch(1), erase(Some(1))],
        vec![submit(1), branch(1), cancel],
    ] {
        let mut twins = Twins::new(state());
        assert!(commands.into_iter().all(|command| twins.accepts(command)));
        assert!(!twins.accepts(append(1)));
        assert!(twins.accepts(abandon()) && !twins.accepts(resume(1)));
    }
}

proptest! {
    #[test]
    fn no_order_of_commands_exceeds_a_quota(
        calls in 0..12_u64,
        tokens in 0..80_u64,
        steps in prop::collection::vec((0..7, 0..12_u128, 0..5_u32), 0..80),
    ) {
        let mut twins = Twins::new(limited(Policy {
            calls_per_day: Some(calls),
            tokens_per_day: Some(tokens),
            concurrent_requests: Some(3),
            ..Policy::default()
        }));
        // The most tokens that each turn can have delivered.
        let mut delivered = BTreeMap::new();
        for (action, turn, got) in steps {
            let (command, most) = match action {
                0..3 => (open_on(turn, 1, None), Some(7)),
                3 => (close_turn(turn), Some(5)),
                4 => (cancel(turn, got), Some(3 + u64::from(got))),
                5 => (resume(turn), None),
                _ => (abandon(), None),
            };
            if twins.accepts(command) {
                delivered.extend(most.map(|most| (turn, most)));
            }
            let spent = twins.state.account_usage(&QuotaAccountId::Key(name("k")), CalendarDay(1));
            prop_assert_eq!(spent.calls, delivered.len() as u64);
            prop_assert!(spent.tokens() >= delivered.values().sum());
            prop_assert!(spent.calls <= calls && spent.tokens() <= tokens);
            prop_assert!(twins.state.open_turn_count() <= 3);
        }
    }

    #[test]
    fn a_context_holds_every_acknowledged_turn_once_and_no_other(
        steps in prop::collection::vec((0..9, 1..8_u128), 0..120),
    ) {
        let (mut twins, mut acknowledged) = (Twins::new(state()), Vec::new());
        for (action, turn) in steps {
            let command = match action {
                0..2 => open_on(turn, 1, after(acknowledged.last().copied())),
                // From a controller that has missed some turns.
                2 => open_on(turn, 1, after(acknowledged.first().copied())),
                3 => cancel(turn, 1),
                4 => resume(turn),
                5 => abandon(),
                _ => append(turn),
            };
            if twins.accepts(command) && action > 5 && !acknowledged.contains(&TurnId(turn)) {
                acknowledged.push(TurnId(turn));
            }
            let chain = twins.state.context(&name("default"), CONTEXT, 0).unwrap_or_default();
            prop_assert!(chain.iter().map(|exchange| &exchange.turn).eq(&acknowledged));
            prop_assert!(chain.windows(2).all(|two| two[1].link.parent == Some(two[0].turn)));
            prop_assert!(twins.state.open_turn_count() <= 1);
        }
    }

    #[test]
    fn no_backup_brings_back_an_erased_turn_or_loses_another(
        erased in prop::collection::vec(prop::option::weighted(0.9, 1..12_u128), 0..4),
    ) {
        let mut live = Twins::new(state());
        for turn in 1..12 {
            for command in [submit(turn), branch(turn), append(turn)] {
                prop_assert!(live.accepts(command));
            }
        }
        let backup = ReplicatedState::from_rows(name("east"), live.state.applied_index(), live.rows.values());
        let of_tenant = stored(&live.state).into_iter().map(|exchange| (exchange, vec![0; 10]));
        let import = Command::ImportExchanges(of_tenant.collect());
        for turn in &erased {
            live.accepts(erase(*turn));
        }

        let is_erased = |turn: u128| (0..4).any(|up| erased.contains(&Some(turn >> up)));
        let expected: Vec<_> = (1..12).filter(|turn| !is_erased(*turn) && !erased.contains(&None)).collect();
        let list = Command::RepeatErasures(live.state.erasures().collect());
        for mut state in [live.state, backup.unwrap(), state()] {
            apply(&mut state, vec![list.clone(), import.clone()]);
            let turns: Vec<_> = stored(&state).iter().map(|exchange| exchange.turn.0).collect();
            prop_assert_eq!(&turns, &expected);
        }
    }
}
