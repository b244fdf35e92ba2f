//! The invariants in `docs/sites.md` that hold at every step, and that a change wins against the value that it replaced.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use izar_common::id::{ApiKeyId, ContextId, TurnId};
use rand::prelude::*;

use super::World;
use super::site::Site;
use crate::access::keys::{ApiKeyCredential, ApiKeyStatus};
use crate::base::names::{CalendarDay, CrossSiteRowId};
use crate::base::text::SealedTextId;
use crate::fixture::name;
use crate::partner::PartnerReplicationFeed;
use crate::sites::PartnerSiteCommand;
use crate::sites::digest::AntiEntropyExpiryCutoff;
use crate::sites::feed::ReplicationBacklog;
use crate::sites::merge::SiteSharedRow;

/// Something that stays true at its site, and at both once it is reported as replicated.
#[derive(Debug, Clone)]
pub enum Fact {
    Revoked(ApiKeyId),
    Retired(ApiKeyId, Vec<u8>),
    /// No setting has this value any more.
    Replaced(u32),
    /// The conversation has this turn, perhaps without its text.
    Appended(ContextId, TurnId),
    Stored(ContextId, TurnId),
    Erased(ContextId, TurnId),
}

impl Fact {
    pub fn check(
        &self,
        Site {
            state,
            config,
            disk,
            ..
        }: &Site,
    ) -> Result<()> {
        let has = |project, id, turn| {
            state
                .context(&name(project), id, 0)
                .unwrap_or_default()
                .iter()
                .any(|exchange| exchange.turn == turn)
        };
        let has_text = |turn| disk.texts.contains(&SealedTextId::exchange(turn));
        let holds = match self {
            Self::Revoked(id) => config
                .keys
                .get(id)
                .is_none_or(|key| key.status == ApiKeyStatus::Revoked),
            Self::Retired(id, secret) => match config.keys.get(id).map(|key| &key.credential) {
                Some(ApiKeyCredential::Pair { secrets }) => !secrets.contains(secret),
                _ => true,
            },
            Self::Replaced(old) => {
                let tenant = &config.tenants["default"];
                let deployed = config
                    .deployments
                    .values()
                    .map(|deployment| deployment.constraints.gpus);
                deployed
                    .chain([tenant.weight, tenant.context_mib])
                    .all(|value| value != *old)
            }
            Self::Appended(id, turn) => has("kept", *id, *turn),
            Self::Stored(id, turn) => has("kept", *id, *turn) && has_text(*turn),
            Self::Erased(id, turn) => {
                !has("erased", *id, *turn) && (!has_text(*turn) || state.has_pending_erasures())
            }
        };
        ensure!(
            holds || config.is_catching_up,
            "no longer true at {}: {self:?}",
            state.site()
        );
        Ok(())
    }
}

impl World {
    /// Checks all new facts, and a sample of the others.
    pub fn check_step(&mut self) -> Result<()> {
        let known = self.confirmed.len();
        for Site {
            state, unconfirmed, ..
        } in &mut self.sites
        {
            let Some(partner) = state.partner().filter(|partner| partner.lives().is_some()) else {
                continue;
            };
            let is_confirmed = |(fact, record): &mut (Fact, u64)| match fact {
                Fact::Appended(..) => partner.trail_acknowledged >= *record,
                Fact::Stored(_, turn) => {
                    partner.trail_acknowledged >= *record && !state.is_text_unsent(*turn)
                }
                _ => state.unacknowledged_count(PartnerReplicationFeed::Decisions) == 0,
            };
            self.confirmed.extend(
                unconfirmed
                    .extract_if(.., is_confirmed)
                    .map(|(fact, _)| fact),
            );
        }
        for site in &self.sites {
            let own = site
                .unconfirmed
                .choose(&mut self.random)
                .map(|(fact, _)| fact);
            let mut facts = self.confirmed[known..]
                .iter()
                .chain(self.confirmed.choose(&mut self.random))
                .chain(own);
            facts.try_for_each(|fact| fact.check(site))?;
        }

        self.check_quota()?;
        if !self.has_wrong_clocks && !self.has_restores {
            (0..2).try_for_each(|at| self.check_lag(at))?;
        }
        Ok(())
    }

    fn check_lag(&self, at: usize) -> Result<()> {
        let received = self.sites[1 - at].state.partner().unwrap().trail_received;
        let real_ms = self.sites[at]
            .disk
            .trail
            .get(received as usize)
            .map_or(0, |(written_ms, _)| self.now_ms - written_ms);
        ensure!(
            ReplicationBacklog::of(&self.sites[at].state, self.now_ms).lag_ms >= real_ms,
            "the lag shown is too small"
        );
        Ok(())
    }

    /// Checks the sites after they have exchanged everything.
    pub fn check_end(&mut self) -> Result<()> {
        self.check_step()?;
        for at in 0..2 {
            self.sites[at].restart()?;
            let site = &self.sites[at];
            let other = &self.sites[1 - at];
            ensure!(
                !site.state.is_catching_up() && !site.state.is_partner_lost(),
                "a site never recovered"
            );
            self.confirmed
                .iter()
                .try_for_each(|fact| fact.check(site))?;
            let original: Vec<_> = site
                .disk
                .trail
                .iter()
                .map(|(_, frame)| &frame[..])
                .collect();
            let copy = other.disk.copies.get(&site.state.lives().unwrap().from);
            ensure!(
                copy.is_some_and(|copy| original.concat().ends_with(copy)),
                "the copy of the audit trail differs"
            );
        }

        // A wrong clock can expire a conversation at one site. So can time, while a branch of it is on its way to
        // the other site, which has kept it alive. Nothing else may need a repair.
        let may_need_repair = self.has_wrong_clocks || self.differ_in_expired_turns();
        self.check_equal(!may_need_repair)?;
        for at in 0..2 {
            let cutoff = AntiEntropyExpiryCutoff {
                expires_ms: self.now_ms,
                day: CalendarDay(0),
            };
            let [ours, theirs] = self
                .sites
                .each_ref()
                .map(|site| site.state.shared_digest(cutoff));
            let differences = ours.differences(&theirs);
            ensure!(
                differences.is_empty() || may_need_repair,
                "equal rows have different digests"
            );
            self.order(
                at,
                PartnerSiteCommand::Repair(differences.iter().map(|(bucket, _)| *bucket).collect()),
            );
            self.settle()?;
        }
        self.check_equal(true)
    }

    /// Whether the sites lack some of each other's rows, and all are turns that they had until these expired.
    fn differ_in_expired_turns(&self) -> bool {
        let rows = self
            .sites
            .each_ref()
            .map(|site| self.living_rows(site, true));
        let mut have_expired = Vec::new();
        for (at, site) in self.sites.iter().enumerate() {
            let lacking = rows[1 - at]
                .keys()
                .filter(|name| !rows[at].contains_key(*name));
            have_expired.extend(lacking.map(|name| {
                match name {
                    CrossSiteRowId::Exchange(.., turn) => site
                        .disk
                        .former_texts
                        .contains(&SealedTextId::exchange(*turn)),
                    _ => false,
                }
            }));
        }
        !have_expired.is_empty() && !have_expired.contains(&false)
    }

    fn check_equal(&self, with_brief: bool) -> Result<()> {
        let [ours, theirs] = self
            .sites
            .each_ref()
            .map(|site| self.living_rows(site, with_brief));
        for name in ours.keys().chain(theirs.keys()) {
            ensure!(
                ours.get(name) == theirs.get(name),
                "the sites differ in {name:?}"
            );
        }
        let [ours, theirs] = self.sites.each_ref().map(|site| site.state.config_rows());
        let kind = ours.first_shared_difference(theirs);
        ensure!(kind.is_none(), "the sites differ in their {kind:?}");
        Ok(())
    }

    fn living_rows(
        &self,
        site: &Site,
        with_brief: bool,
    ) -> BTreeMap<CrossSiteRowId, Option<SiteSharedRow>> {
        let living = |name| match site.state.shared_row(&name)? {
            SiteSharedRow::Exchange(exchange, _) => (exchange.expires_ms > self.now_ms
                && (with_brief || exchange.project.as_str() != "brief"))
                .then_some((name, None)),
            SiteSharedRow::Nonce(nonce)
                if self.has_wrong_clocks || nonce.signed_ms + 300_000 < self.now_ms =>
            {
                None
            }
            row => Some((name, Some(row))),
        };
        site.state.shared_row_names().filter_map(living).collect()
    }
}
