//! Ends a partner for good. A site is retired by its name, so none of its lives and backups can return.
//!
//! The partner's row stays, because it has this site's life and the positions of its feeds. But
//! [`ReplicatedState::partner`] hides it, so everything else works as at a single site.

use izar_common::id::SiteId;

use super::outbox;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CrossSiteRejection;
use crate::partner::PartnerReplicationFeed;
use crate::partner::standing::RetiredSite;
use crate::{AuditEvent, ReplicatedState};

/// How many names one log entry takes out of each feed of a retired partner. There can be millions.
const RETIRED_FEED_ROWS_PER_ENTRY: usize = if cfg!(test) { 3 } else { 1_000 };

impl ReplicatedState {
    /// Whether a site is this site's partner, or was lost while it was.
    pub fn is_or_was_partner(&self, site: &SiteId) -> bool {
        let is_current = self.partner().is_some_and(|partner| partner.site == *site);
        is_current || (site != self.site() && self.losses().any(|loss| loss.site == *site))
    }

    pub(super) fn retire_site(
        &mut self,
        journal: &mut ApplyJournal,
        site: &SiteId,
    ) -> Result<(), CrossSiteRejection> {
        if self.is_site_retired(site) {
            return Ok(());
        }
        if !self.is_or_was_partner(site) {
            let partner = self.partner_mut()?;
            return Err(CrossSiteRejection::OtherPartner(partner.site.clone()));
        }
        if self.partner().is_some_and(|partner| partner.site == *site) {
            self.declare_lost(journal, site)?;
            self.record_displaced_life(journal);
            journal.save(self.partner_mut()?);
        }
        let retired = RetiredSite {
            site: site.clone(),
            at_ms: journal.proposed_at.ms(),
        };
        self.update_standing(journal, |notes| notes.retired.push(retired));
        self.audit(journal, AuditEvent::SiteRetired { site: site.clone() });
        Ok(())
    }

    /// Drops some of the names that still wait for a retired partner.
    pub(crate) fn shrink_retired_feeds(&mut self, journal: &mut ApplyJournal) {
        if self.partner.is_none() || self.partner().is_some() {
            return;
        }
        for feed in PartnerReplicationFeed::ALL {
            if outbox::queue_length(&self.bulk, feed) > 0 {
                let page = self.outbox_entries(feed, 0);
                let last = page.take(RETIRED_FEED_ROWS_PER_ENTRY).last();
                let through = last.map_or(0, |queued| queued.position);
                outbox::dequeue_range(&mut self.bulk, journal, feed, 0, through);
            }
            self.end_resync(journal, feed);
        }
    }
}
