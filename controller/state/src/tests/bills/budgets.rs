//! Monthly budgets are exact, wherever the month's tallies are, and at two sites.

use rand::prelude::*;

use super::*;
use crate::base::names::{QuotaAccountId, QuotaUnit};
use crate::base::rejection::{CommandRejection, QuotaExceeded};

/// What each call of [`Site::spend`] reserves and uses.
const CALL_TOKENS: u64 = 1_000;

fn accounts() -> [QuotaAccountId; 2] {
    QuotaAccountId::project_and_tenant(&name("default"), &name("default"))
}

impl Site {
    fn set_budget(&self, account: &QuotaAccountId, calls: u64) {
        self.run(vec![Command::SetMonthlyBudget {
            account: account.clone(),
            tokens: Some(calls * CALL_TOKENS),
        }]);
    }

    /// Makes up to `calls` calls, and returns how many were served.
    fn spend(&self, calls: usize) -> usize {
        let served = (0..calls).take_while(|_| self.accepts(self.turn("k", 997)));
        served.count()
    }

    fn refusal(&self) -> QuotaExceeded {
        let Command::OpenTurn(opening) = &self.turn("k", 997)[0] else {
            unreachable!("a turn opens first");
        };
        match self
            .state
            .read(|state| state.check_opening(opening, Hlc::from_ms(self.now_ms)))
        {
            Err(CommandRejection::Quota(exceeded)) => exceeded,
            other => panic!("{other:?}"),
        }
    }

    fn month_tokens(&self, account: &QuotaAccountId) -> u64 {
        let balance = |state: &ReplicatedState| {
            state.quota_balance(account, QuotaUnit::MonthlyTokens, self.today())
        };
        self.state.read(balance).unwrap().taken()
    }
}

fn two_sites(account: &QuotaAccountId, calls: u64) -> [Site; 2] {
    let [east, west] = ["east", "west"].map(|id| Site::new(id, level::FEATURE_LEVEL_6));
    east.set_budget(account, calls);
    connect([(&east, 1), (&west, 2)]);
    [east, west]
}

#[test]
fn a_budget_counts_archived_days_from_before_it_was_set_and_resets_with_the_month() {
    for account in accounts() {
        let mut site = Site::new("east", level::FEATURE_LEVEL_6);
        for _ in 0..30 {
            assert_eq!(site.spend(1), 1);
            site.now_ms += DAY_MS;
        }
        site.set_budget(&account, 33);
        assert_eq!((site.copy().spend(9), site.spend(9)), (3, 3));
        let needed = CALL_TOKENS;
        assert_eq!(
            site.refusal(),
            QuotaExceeded::MonthlyTokens {
                account,
                left: 0,
                needed
            }
        );
        site.now_ms += DAY_MS;
        assert_eq!(site.spend(40), 33);
    }
}

#[test]
fn reserved_tokens_are_a_shortage_and_used_ones_are_not() {
    let site = Site::new("east", level::FEATURE_LEVEL_6);
    site.set_budget(&accounts()[1], 1);
    let shortage = || {
        let refusal = site.refusal();
        site.state
            .read(|state| state.token_shortage(&refusal, site.today(), site.now_ms))
    };
    let mut opening = site.turn("k", 2);
    let end = opening.split_off(1);
    site.run(opening);
    assert!(shortage().unwrap().is_held_here);
    site.run(end);
    assert_eq!(shortage(), None);
}

#[test]
fn a_partition_over_a_months_end_and_a_declared_loss_serve_exactly_the_budget() {
    for account in accounts() {
        let [mut east, mut west] = two_sites(&account, 10);
        assert_eq!((east.spend(9), west.spend(1)), (5, 1));
        let QuotaExceeded::Share(request) = east.refusal() else {
            panic!("the budget is not used up");
        };
        west.run(vec![Command::Sites(PartnerSiteCommand::HandOver(*request))]);
        connect([(&east, 1), (&west, 2)]);

        // The transfer lasts for the month, and no longer.
        let mut spend_later = |days, calls| {
            [&mut east, &mut west].map(|site| {
                site.now_ms += days * DAY_MS;
                site.run(vec![Command::Expire]);
                site.spend(calls)
            })
        };
        assert_eq!(spend_later(30, 9), [2, 2]);
        assert_eq!(spend_later(1, 1), [1, 1]);
        connect([(&east, 1), (&west, 2)]);

        assert_eq!(west.spend(9), 4);
        east.run(vec![Command::Sites(PartnerSiteCommand::DeclareLost(name(
            "west",
        )))]);
        east.now_ms += 3 * DAY_MS;
        assert_eq!(
            east.spend(20),
            8,
            "the survivor has all that it knows to be left"
        );
        connect([(&east, 1), (&west, 2)]);
        for site in [east, west] {
            assert_eq!(site.spend(1), 0);
            let overdrafts = site
                .state
                .read(|state| state.quota_overdrafts(CalendarDay(0)));
            let texts: Vec<_> = overdrafts.iter().map(ToString::to_string).collect();
            assert_eq!(
                texts,
                [format!(
                    "{account} exceeded its quota in 2027-02, with 14000 of 10000 tokens"
                )]
            );
        }
    }
}

/// Tallies leave memory, return to it, and arrive from the other site in both forms.
#[test]
fn the_months_total_equals_the_report_whenever_it_was_first_computed() {
    for seed in 0..6 {
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let account = &accounts()[seed as usize % 2];
        let mut sites = two_sites(account, 1_000);
        let start_ms = sites[0].now_ms;
        for _ in 0..80 {
            let site = &mut sites[random.random_range(0..2)];
            site.now_ms = start_ms + random.random_range(0..31) * DAY_MS;
            site.run(site.turn("k", random.random_range(0..900)));
            if random.random_bool(0.15) {
                connect([(&sites[0], 1), (&sites[1], 2)]);
            }
            for site in &sites {
                let lines = site.report(UsageGranularity::Month, None).lines;
                let reported: u64 = lines
                    .iter()
                    .map(|line| line.prompt_tokens + line.completion_tokens)
                    .sum();
                let totals = [
                    site.month_tokens(account),
                    site.copy().month_tokens(account),
                ];
                assert_eq!(totals, [reported; 2]);
            }
        }
    }
}
