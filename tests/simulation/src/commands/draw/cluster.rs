//! Generators of the commands about the cluster and the other site.

use izar_common::id::NodeRole;
use izar_common::tls::Revocation;
use izar_state::ReplicatedState;
use izar_state::cluster::histories;
use izar_state::command::Command;
use izar_state::fixture::name;
use izar_state::sites::{self, DrillFault, FailureDrill, SiteLife};
use rand::{random, random_range};

use super::{Draw, Drawn, either, one};

impl Draw {
    fn to_partner(&self, command: sites::PartnerSiteCommand) -> Drawn {
        self.state(ReplicatedState::lives)?;
        one(Command::Sites(command))
    }

    pub fn revoke_certificates(&self) -> Drawn {
        one(Command::RevokeCertificates(Revocation {
            role: NodeRole::Agent,
            node: name("agent"),
            before_s: (self.now_ms / 1_000).cast_signed(),
        }))
    }

    pub fn note_foreign_backups(&self) -> Drawn {
        one(Command::History(
            histories::BackupLineageCommand::NoteForeign(random_range(0..3)),
        ))
    }

    pub fn note_weights(&self) -> Drawn {
        let revisions = self.config.models.keys().filter(|_| random());
        one(Command::History(
            histories::BackupLineageCommand::NoteWeights(revisions.copied().collect()),
        ))
    }

    pub fn accept_lack(&self) -> Drawn {
        self.to_partner(sites::PartnerSiteCommand::AcceptLack {
            lack: either("lack"),
            accepted: random(),
        })
    }

    pub fn await_lacks(&self) -> Drawn {
        self.to_partner(sites::PartnerSiteCommand::AwaitLacks {
            life: self.state(ReplicatedState::lives)?.from,
            lacks: (0..random_range(0..3))
                .map(|_| either::<String>("lack"))
                .collect(),
        })
    }

    pub fn resend(&self) -> Drawn {
        self.to_partner(sites::PartnerSiteCommand::Resend(vec![
            self.exchange()?.qualified_context_id(),
        ]))
    }

    /// It names no bucket, because sending rows again would hide those that replication has lost.
    pub fn repair(&self) -> Drawn {
        self.to_partner(sites::PartnerSiteCommand::Repair(Default::default()))
    }

    /// The configuration allows no drills, so only the row is written.
    pub fn plan_drill(&self) -> Drawn {
        self.to_partner(sites::PartnerSiteCommand::Drill(FailureDrill {
            fault: DrillFault::Link,
            from_ms: self.now_ms,
            until_ms: self.now_ms + 1_000,
        }))
    }

    pub fn note_rival(&self) -> Drawn {
        self.to_partner(sites::PartnerSiteCommand::NoteRival(SiteLife(random())))
    }

    /// An operator may do so only for a life that is running, which is certain while none was replaced.
    pub fn take_back(&self) -> Drawn {
        let life = self
            .state(ReplicatedState::lives)
            .filter(|_| !crate::ledger::ledger().was_a_site_lost())?
            .to;
        self.to_partner(sites::PartnerSiteCommand::TakeBack(life))
    }
}
