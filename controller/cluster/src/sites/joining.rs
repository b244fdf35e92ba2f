//! Prepares the first meeting with the partner: checks that it can read this site's settings, and finds out which site
//! is older. `izar_state::sites::joining` has the rules.

use izar_backup::erasures;
use izar_common::wire::Extensible;
use izar_state::ReplicatedState;
use izar_state::sites::joining::FirstMeeting;
use izar_state::sites::{PartnerSiteCommand, SiteLife};

use super::PartnerLinkShared;
use super::contacts::PartnerConnection;
use super::protocol::{self, PartnerRequest, PartnerRequestError, PartnerResponse};

impl PartnerLinkShared {
    /// The command with which a site meets its first partner.
    pub(super) async fn join_command(
        &self,
        life: SiteLife,
        contact: &PartnerConnection,
    ) -> Result<PartnerSiteCommand, PartnerRequestError> {
        // Such a meeting would replicate nothing, and would switch this site's features off.
        let needed = self.raft.state().read(ReplicatedState::level_of_settings);
        let status = &contact.status;
        if status.level < needed {
            return Err(PartnerRequestError::other(format!(
                "site {} runs version {} at feature level {}, and this site's settings need level {needed}, \
                 so it cannot join yet; upgrade it to {}, start all its controllers, and run there: izar level",
                self.settings.site,
                status.version,
                status.level,
                env!("CARGO_PKG_VERSION")
            )));
        }

        // A restore may have left wipes from before the sites met. They must erase this site's own data, and only that.
        let is_partner_older = self.is_partner_older(contact).await?;
        if is_partner_older && erasures::has_pending(&self.data_dir) {
            return Err(PartnerRequestError::other(
                "this site joins once it has repeated the erasures of its restore",
            ));
        }
        Ok(PartnerSiteCommand::Join(Extensible(FirstMeeting {
            life,
            first_met: status.first_met,
            level: status.level,
            is_partner_older,
        })))
    }

    /// Responds to [`PartnerRequest::FirstSetting`].
    pub(super) async fn first_setting(&self) -> Result<PartnerResponse, PartnerRequestError> {
        self.raft
            .read_index()
            .await
            .map_err(PartnerRequestError::other)?;
        let first_ms = self.raft.state().read(ReplicatedState::first_setting_ms);
        Ok(PartnerResponse::FirstSetting(first_ms))
    }

    async fn is_partner_older(
        &self,
        contact: &PartnerConnection,
    ) -> Result<bool, PartnerRequestError> {
        let state = self.raft.state();
        match protocol::send_request(&contact.connection, &PartnerRequest::FirstSetting).await? {
            PartnerResponse::FirstSetting(first_ms) => {
                Ok(state.read(|state| state.is_younger_than(first_ms, contact.ahead_ms)))
            }
            _ => Err(PartnerRequestError::Version),
        }
    }
}
