//! Full texts in the trail, for projects that ask for them: sealed under a key of the project, which its
//! erasure destroys.

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use izar_admin_types::audit::AuditedTurnTexts;
use izar_common::id::{Hash, ProjectId, TenantId, TurnId};
use izar_common::seal::{DataKey, MasterKey};
use izar_state::audit::{AuditCommand, AuditTextEncryptionKey, AuditedTextPart};
use izar_state::command::{Command, CommandReply};

use super::AuditTrail;
use crate::kms;

/// Plain bytes in a record. In Base64, they must fit into an envelope for the other site.
const AUDITED_TEXT_PART_BYTES: usize = 512 << 10;

/// The turn that a text belongs to.
#[derive(Debug, Clone, Copy)]
pub struct AuditedTextTurnRef<'a> {
    pub tenant: &'a TenantId,
    pub project: &'a ProjectId,
    pub turn: TurnId,
}

impl AuditTrail {
    /// Returns once the text is committed.
    pub async fn record_text(
        &self,
        owner: AuditedTextTurnRef<'_>,
        is_answer: bool,
        plain: &[u8],
    ) -> anyhow::Result<()> {
        let key = self.text_key(owner).await?;
        let cipher = self.open_text_key(&key).await?;
        for (part, plain) in (0..).zip(plain.chunks(AUDITED_TEXT_PART_BYTES)) {
            let sealed = cipher.seal(&text_part_aad(owner.turn, is_answer, part), plain);
            self.propose(AuditCommand::Text(AuditedTextPart {
                turn: owner.turn,
                project: owner.project.clone(),
                is_answer,
                part,
                sealed_with: key.id,
                sealed: STANDARD.encode(sealed),
            }))
            .await?;
        }
        Ok(())
    }

    /// Decrypts the parts of one turn, oldest first. Returns `None` if they have been erased.
    pub async fn read_texts(
        &self,
        parts: &[AuditedTextPart],
    ) -> anyhow::Result<Option<AuditedTurnTexts>> {
        let config = self.0.raft.config().borrow().clone();
        let mut request = Vec::new();
        let mut answers = Vec::<Vec<u8>>::new();
        for text in parts {
            let Some(key) = config.text_keys.get(&text.sealed_with) else {
                return Ok(None);
            };
            let aad = text_part_aad(text.turn, text.is_answer, text.part);
            let plain = self
                .open_text_key(key)
                .await?
                .open(&aad, &STANDARD.decode(&text.sealed)?)?;
            match (text.is_answer, text.part, answers.last_mut()) {
                (false, 0, _) => request = plain,
                (false, ..) => request.extend(plain),
                (true, 1.., Some(answer)) => answer.extend(plain),
                (true, ..) => answers.push(plain),
            }
        }
        let string = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
        Ok(Some(AuditedTurnTexts {
            request: string(&request),
            answers: answers.iter().map(string).collect(),
        }))
    }

    /// Finds the project's newest key, or creates one.
    ///
    /// An old master key opens the keys of its time in any old backup, so new texts must not use them.
    /// A key's id therefore begins with the fingerprint of the master key under which it was created.
    async fn text_key(
        &self,
        owner: AuditedTextTurnRef<'_>,
    ) -> anyhow::Result<AuditTextEncryptionKey> {
        let config = self.0.raft.config().borrow().clone();
        let keys = config.text_keys.values();
        let project_keys =
            keys.filter(|key| (&key.tenant, &key.project) == (owner.tenant, owner.project));
        let master = self.0.keyring.fingerprint();
        let is_safe = |key: &&AuditTextEncryptionKey| {
            !config.master_keys.is_successor(&master) || key.id.0.starts_with(master.as_bytes())
        };
        if let Some(key) = project_keys
            .filter(is_safe)
            .max_by_key(|key| key.created_ms)
        {
            return Ok(key.clone());
        }
        let tenant = config
            .tenants
            .get(owner.tenant)
            .context("its tenant is unknown")?;
        let mut id = Hash(rand::random());
        id.0[..master.len()].copy_from_slice(master.as_bytes());
        let key = AuditTextEncryptionKey {
            id,
            tenant: owner.tenant.clone(),
            project: owner.project.clone(),
            created_ms: self.0.raft.clock().now().ms(),
            sealed: self
                .0
                .keyring
                .seal(tenant, &id.0, &DataKey::generate().0)
                .await?,
        };
        self.propose(AuditCommand::AddTextKey(key.clone())).await?;
        Ok(key)
    }

    async fn open_text_key(&self, key: &AuditTextEncryptionKey) -> Result<MasterKey, kms::Error> {
        let bytes = self
            .0
            .keyring
            .open(&key.tenant, &key.id.0, &key.sealed)
            .await?;
        let bytes = bytes.try_into().map_err(|_| kms::Error::Damaged)?;
        Ok(MasterKey::from_bytes(bytes))
    }

    async fn propose(&self, order: AuditCommand) -> anyhow::Result<()> {
        match self.0.raft.propose(Command::Audit(order)).await? {
            CommandReply::Done => Ok(()),
            CommandReply::Rejected(rejection) => Err(rejection.into()),
        }
    }
}

/// The associated data of a part. It binds the part to its position, so that it cannot be opened anywhere else.
fn text_part_aad(turn: TurnId, is_answer: bool, part: u32) -> Vec<u8> {
    format!("{turn} {is_answer} {part}").into_bytes()
}
