//! A site leaves over a bad link, is stopped, and returns. The other site may try to leave at the same time.

use anyhow::{Result, bail, ensure};
use rand::prelude::*;

use super::World;
use super::joining::check_is_unlimited;
use crate::fixture::name;
use crate::partner::PartnerReplicationFeed;
use crate::partner::leaves::{SiteAdmission, SiteLeavePhase};
use crate::partner::standing::PartnerStanding;
use crate::sites::PartnerSiteCommand;
use crate::sites::leave::SiteLeaveStep;

/// Far more steps than a leave or a return takes.
const MAX_STEPS: usize = 20_000;

impl World {
    /// Returns the site that has handed over, and may be stopped.
    pub fn leave(&mut self, at: usize) -> Result<usize> {
        for step in 0..MAX_STEPS {
            let is_leaving = |at: usize| self.sites[at].state.own_leave().is_some();
            if !is_leaving(0) && !is_leaving(1) {
                self.take_leave_step(at, SiteLeaveStep::Begin { grace_s: 0 });
            }
            if step < 20 && self.random.random_bool(0.02) {
                self.take_leave_step(1 - at, SiteLeaveStep::Begin { grace_s: 0 });
            }
            self.step_during_leave()?;

            let Some(left) = (0..2).find(|at| self.sites[*at].state.is_handed_over()) else {
                continue;
            };
            let stayer = &self.sites[1 - left];
            ensure!(
                stayer.state.partner_standing() == Some(PartnerStanding::Away),
                "a site may be stopped, but its partner does not know that it is away"
            );
            check_is_unlimited(stayer)?;
            for (fact, _) in &self.sites[left].unconfirmed {
                fact.check(stayer)?;
            }
            return Ok(left);
        }
        bail!("the leave never ends")
    }

    pub fn come_back(&mut self, at: usize) -> Result<()> {
        // It goes on answering the other site for a while, and is then stopped.
        for step in 0..self.random.random_range(0..200) {
            self.off = (step >= 100).then_some(at);
            if self.off.is_some() {
                self.administer(1 - at);
                self.serve(1 - at);
            } else {
                self.step_during_leave()?;
            }
            let standing = self.sites[1 - at].state.partner_standing();
            ensure!(
                standing == Some(PartnerStanding::Away),
                "a site counts as {standing:?} before it is started again"
            );
        }

        self.off = None;
        self.sites[at].restart()?;
        let Some(number) = self.sites[at].state.own_leave().map(|leave| leave.number) else {
            bail!("a restart has ended the leave");
        };
        let start = SiteLeaveStep::NoteStart {
            number,
            node: name("c1"),
            members: 1,
        };
        self.take_leave_step(at, start);
        for _ in 0..MAX_STEPS {
            self.step_during_leave()?;
            if self.sites[at].state.site_admission() == SiteAdmission::Open {
                ensure!(
                    self.sites[1 - at].state.partner_standing() == Some(PartnerStanding::Joined),
                    "a site serves while its partner takes it for absent"
                );
                return Ok(());
            }
        }
        bail!("the site never returns")
    }

    fn step_during_leave(&mut self) -> Result<()> {
        self.disturb_link()?;
        let at = self.random.random_range(0..2);
        if self.random.random_bool(0.3) {
            self.serve(at);
        }
        self.advance_leave(at);
        let is_open = |at: usize| self.sites[at].state.site_admission() == SiteAdmission::Open;
        ensure!(is_open(0) || is_open(1), "both sites are out of service");
        self.check_step()
    }

    /// What the leader does during a leave.
    fn advance_leave(&mut self, at: usize) {
        let site = &self.sites[at];
        let Some(leave) = site.state.own_leave() else {
            return;
        };
        let is_sent = |feed| site.state.unacknowledged_count(feed) == 0;
        let is_due = match leave.phase {
            SiteLeavePhase::Closed => {
                // The texts that wait in their own feed were lost with a site.
                let feeds = [
                    PartnerReplicationFeed::Decisions,
                    PartnerReplicationFeed::Traffic,
                ];
                site.running.is_empty() && feeds.into_iter().all(is_sent)
            }
            SiteLeavePhase::Returning => !site.state.has_own_outage(),
            _ => true,
        };
        if is_due {
            let (number, from) = (leave.number, leave.phase);
            self.take_leave_step(at, SiteLeaveStep::Advance { number, from });
        }
    }

    fn take_leave_step(&mut self, at: usize, step: SiteLeaveStep) {
        self.order(at, PartnerSiteCommand::Leave(step));
    }
}
