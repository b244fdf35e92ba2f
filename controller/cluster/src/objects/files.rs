//! The parts of uploaded files in the store.
//!
//! Each part is one object, sealed under a key of its own. The part's text on the controllers is then a pointer with
//! that key, sealed like any text. So backups, repair and a new master key deal only with texts, and an object without
//! its pointer cannot be read.
//!
//! A pointer never leaves its site: the other site and a tenant's backup get the full text.

use bytes::Bytes;
use izar_common::blob::{self, Sha256Hasher};
use izar_common::id::Hash;
use izar_common::seal::DataKey;
use izar_state::base::text::SealedTextId;
use izar_state::command::CommandRejection;
use izar_state::items::objects::{ObjectStoreCommand, ObjectStoreFolder, ObjectStoreNamespaceId};
use izar_state::items::{ItemKind, MAX_ITEM_PART_BYTES, ProjectItem, ProjectItemPart};
use serde::{Deserialize, Serialize};

use super::health::ObjectStoreActivityKind;
use super::{Error, ObjectStore};

/// More than sealing adds to a part, and than a sealed pointer with a key from the KMS has.
const MAX_SEAL_OVERHEAD_BYTES: usize = 2 << 10;

/// Stands for the content of a part, as JSON. It never has the length of that content, so no upload can
/// pass for one.
#[derive(Serialize, Deserialize)]
struct ObjectStorePointer {
    space: ObjectStoreNamespaceId,
    key: Hash,
}

impl ObjectStore {
    /// Whether the content of a new item goes to the store.
    pub fn should_store(&self, item: &ProjectItem) -> bool {
        self.is_active()
            && self
                .raft
                .state()
                .read(|state| state.belongs_in_object_store(item))
    }

    /// Stores a part of a new file, whose label must have been committed. Cancellation-safe.
    pub async fn put_part(
        &self,
        item: &ProjectItem,
        index: u16,
        content: &[u8],
    ) -> Result<(), Error> {
        let pointer = self.derive_pointer(item, index, content).await?;
        self.write_object(item, index, &pointer, content).await?;
        let text = pointer.encode(content.len());
        let sealed = self.seal(item, index, &text).await?;
        let part = ProjectItemPart {
            item: item.clone(),
            index,
            // That of the full text, which counts against the tenant's limit at both sites.
            bytes: (sealed.len() - text.len() + content.len()) as u32,
            at_ms: 0,
        };
        self.propose(ObjectStoreCommand::Put(part, sealed)).await
    }

    /// Returns the content of a part, given its opened text.
    pub async fn resolve_content(
        &self,
        item: &ProjectItem,
        index: u16,
        text: Vec<u8>,
    ) -> Result<Vec<u8>, Error> {
        let Some(pointer) =
            content_bytes(item, index).and_then(|bytes| ObjectStorePointer::decode(&text, bytes))
        else {
            return Ok(text);
        };
        let content = self.read_object(item, index, &pointer).await?;
        let bucket = self.bucket()?;
        content.ok_or_else(|| {
            bucket
                .damaged_error(&pointer.object_name(item, index))
                .into()
        })
    }

    /// Returns the sealed text that a part would have without a store, given the one that it has.
    pub async fn full_text(&self, part: &ProjectItemPart, sealed: Bytes) -> Result<Bytes, Error> {
        let ProjectItemPart { item, index, .. } = part;
        if content_bytes(item, *index).is_none()
            || sealed.len() > MAX_SEAL_OVERHEAD_BYTES
            || self.space_ids().is_empty()
        {
            return Ok(sealed);
        }
        let text = self
            .keyring
            .open(&item.tenant, &part.text_id().0, &sealed)
            .await?;
        let content = self.resolve_content(item, *index, text).await?;
        Ok(self.seal(item, *index, &content).await?.into())
    }

    /// Replaces the sealed text of a part by a pointer.
    pub(super) async fn move_part(
        &self,
        part: &ProjectItemPart,
        sealed: &[u8],
    ) -> Result<(), Error> {
        let item = &part.item;
        let index = part.index;
        let text = self
            .keyring
            .open(&item.tenant, &part.text_id().0, sealed)
            .await?;
        let content = self.resolve_content(item, index, text).await?;
        let own_pointer = self.derive_pointer(item, index, &content).await?;

        // After a restore, the other site sends everything again. That must not double the store.
        let mut existing = None;
        for space in self.space_ids() {
            let earlier = ObjectStorePointer {
                space,
                ..own_pointer
            };
            if space != own_pointer.space
                && self.read_object(item, index, &earlier).await?.is_some()
            {
                existing = Some(earlier);
            }
        }
        if existing.is_none() {
            self.write_object(item, index, &own_pointer, &content)
                .await?;
        }
        let text = existing.unwrap_or(own_pointer).encode(content.len());
        let sealed = self.seal(item, index, &text).await?;
        self.propose(ObjectStoreCommand::Moved(part.clone(), sealed))
            .await
    }

    /// The key is a secret function of the part and its content, so that a repeated write replaces the same
    /// object. Readers never derive it.
    async fn derive_pointer(
        &self,
        item: &ProjectItem,
        index: u16,
        content: &[u8],
    ) -> Result<ObjectStorePointer, Error> {
        self.check_writable()?;
        let space = self.own_space().await?;
        let mut hasher = Sha256Hasher::default();
        hasher.update(b"key of an object");
        hasher.update(&SealedTextId::part(item.id, index).0);
        hasher.update(content);
        let key = self.audit.key().digest(&item.tenant, hasher.finish());
        Ok(ObjectStorePointer { space, key })
    }

    async fn write_object(
        &self,
        item: &ProjectItem,
        index: u16,
        pointer: &ObjectStorePointer,
        content: &[u8],
    ) -> Result<(), Error> {
        let sealed = DataKey(pointer.key.0)
            .cipher()
            .seal(&SealedTextId::part(item.id, index).0, content);
        Ok(self
            .bucket()?
            .put(&pointer.object_name(item, index), sealed.into())
            .await?)
    }

    /// `None` if the object is missing or damaged.
    async fn read_object(
        &self,
        item: &ProjectItem,
        index: u16,
        pointer: &ObjectStorePointer,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.health.check(ObjectStoreActivityKind::Reading)?;
        let name = pointer.object_name(item, index);
        let sealed = self
            .bucket()?
            .get_whole(&name, MAX_ITEM_PART_BYTES + MAX_SEAL_OVERHEAD_BYTES)
            .await;
        let sealed = sealed
            .inspect_err(|error| log::warn!(error:%; "cannot read a file from the object store"))?;
        let cipher = DataKey(pointer.key.0).cipher();
        Ok(sealed.and_then(|sealed| {
            cipher
                .open(&SealedTextId::part(item.id, index).0, &sealed)
                .ok()
        }))
    }

    async fn seal(&self, item: &ProjectItem, index: u16, plain: &[u8]) -> Result<Vec<u8>, Error> {
        let config = self.raft.config().borrow().clone();
        let unknown = || CommandRejection::UnknownTenant(item.tenant.clone());
        let tenant = config.tenants.get(&item.tenant).ok_or_else(unknown)?;
        Ok(self
            .keyring
            .seal(tenant, &SealedTextId::part(item.id, index).0, plain)
            .await?)
    }
}

impl ObjectStorePointer {
    /// An object under another key has another name, because older backups may still point to this one.
    fn object_name(&self, item: &ProjectItem, index: u16) -> String {
        let version = blob::hash(&self.key.0).to_string();
        format!(
            "{}/{}/{index}-{version:.16}",
            self.space,
            ObjectStoreFolder::of_item(item)
        )
    }

    fn encode(&self, content_bytes: usize) -> Vec<u8> {
        let mut text = serde_json::to_vec(self).expect("strings and numbers are JSON");
        if text.len() == content_bytes {
            text.push(b' ');
        }
        text
    }

    fn decode(text: &[u8], content_bytes: usize) -> Option<Self> {
        if text.len() == content_bytes {
            return None;
        }
        serde_json::from_slice(text).ok()
    }
}

/// The size of a part of a file's content. `None` for labels and for other items.
fn content_bytes(item: &ProjectItem, index: u16) -> Option<usize> {
    let before = usize::from(index.checked_sub(1)?) * MAX_ITEM_PART_BYTES;
    let rest = (item.bytes as usize).saturating_sub(before);
    matches!(item.kind, ItemKind::File { .. }).then_some(rest.min(MAX_ITEM_PART_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pointer_is_read_back_for_content_of_any_length_and_no_content_passes_for_one() {
        for bytes in 0..256 {
            let space = ObjectStoreNamespaceId(u64::MAX >> (bytes / 4));
            let key = blob::hash(&[bytes as u8]);
            let pointer = ObjectStorePointer { space, key };
            for bytes in [bytes, pointer.encode(0).len()] {
                let text = pointer.encode(bytes);
                let back = ObjectStorePointer::decode(&text, bytes).unwrap();
                assert_eq!((back.space, back.key), (space, key));
                assert!(ObjectStorePointer::decode(&text, text.len()).is_none());
            }
        }
    }

    #[test]
    fn a_pointer_keeps_its_format() {
        let pointer = ObjectStorePointer {
            space: ObjectStoreNamespaceId(7),
            key: Hash([0x11; 32]),
        };
        let golden = format!(r#"{{"space":7,"key":"{}"}}"#, "1".repeat(64));
        assert_eq!(pointer.encode(1), golden.as_bytes());
    }
}
