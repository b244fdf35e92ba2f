//! Key rotation: the other keys that a master key accepts while it is being replaced.
//!
//! Sealed values do not name their key, so each accepted one is tried. A value that is sealed again
//! therefore keeps its length, which is all that the replicated state knows of a text.

use super::{Error, MasterKey};

impl MasterKey {
    /// Accepts these keys for opening too. Sealing still uses this key.
    pub fn with_accepted(mut self, others: impl IntoIterator<Item = Self>) -> Self {
        for mut other in others {
            self.decrypt_only_keys.append(&mut other.decrypt_only_keys);
            self.decrypt_only_keys.push(other);
        }
        self
    }

    /// All accepted keys, this one first.
    pub fn accepted(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.decrypt_only_keys)
    }

    /// Whether an accepted key has this fingerprint.
    pub fn accepts(&self, fingerprint: &str) -> bool {
        self.accepted().any(|key| key.fingerprint() == fingerprint)
    }

    /// Re-encrypts a value from another accepted key with this one. Returns `None` if this key has sealed it already.
    pub fn reseal(&self, aad: &[u8], sealed: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let Err(error) = self.open_with_own_key(aad, sealed) else {
            return Ok(None);
        };
        let plain = self.open_with_others(aad, sealed).ok_or(error)?;
        Ok(Some(self.seal(aad, &plain)))
    }

    pub(super) fn open_with_others(&self, aad: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let mut others = self.decrypt_only_keys.iter();
        others.find_map(|key| key.open_with_own_key(aad, sealed).ok())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;
    use crate::seal::stream::MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES;

    fn key(byte: u8) -> MasterKey {
        MasterKey::from_bytes([byte; 32])
    }

    #[test]
    fn a_resealed_value_keeps_its_length_and_only_the_new_key_opens_it() {
        let tenant = "ward".parse().unwrap();
        let [old, new, unknown] = [1, 2, 3].map(|byte| key(byte).derive_for_tenant(&tenant));
        let both = key(2).with_accepted([key(1)]).derive_for_tenant(&tenant);

        let sealed = old.seal(b"here", b"secret");
        assert_eq!(both.open(b"here", &sealed).unwrap(), b"secret");
        let resealed = both.reseal(b"here", &sealed).unwrap().unwrap();
        assert_eq!(resealed.len(), sealed.len());
        assert_eq!(new.open(b"here", &resealed).unwrap(), b"secret");
        assert!(old.open(b"here", &resealed).is_err());

        assert_eq!(both.reseal(b"here", &resealed).unwrap(), None);
        assert!(both.reseal(b"there", &sealed).is_err());
        assert!(both.reseal(b"here", &unknown.seal(b"here", b"")).is_err());
    }

    #[test]
    fn a_stream_opens_with_any_accepted_key_but_not_with_a_mix() {
        let plain = vec![7; MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES + 1];
        let streams = [1, 2, 3, 4].map(|byte| {
            let mut sealing = key(byte).seal_stream("test", b"", Vec::new());
            sealing.write_all(&plain).unwrap();
            sealing.finish().unwrap()
        });
        let ring = key(1).with_accepted([key(2).with_accepted([key(3)])]);
        let opens = |sealed: &Vec<u8>| {
            let mut opened = Vec::new();
            let mut opening = ring.open_stream("test", b"", &sealed[..]);
            opening.read_to_end(&mut opened).is_ok() && opened == plain
        };
        assert_eq!(streams.each_ref().map(opens), [true, true, true, false]);

        let second = 4 + MAX_SEALED_STREAM_CHUNK_PLAINTEXT_BYTES + 16;
        let mixed = [&streams[0][..second], &streams[1][second..]].concat();
        assert!(!opens(&mixed));
    }
}
