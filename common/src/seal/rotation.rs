//! The other keys that a master key accepts while it is being replaced.
//!
//! Sealed values do not name their key, so each accepted one is tried. A value that is sealed again
//! therefore keeps its length, which is all that the replicated state knows of a text.

use super::{Error, MasterKey};

impl MasterKey {
    /// Also opens what these keys open. It still seals with its own.
    pub fn accepting(mut self, others: impl IntoIterator<Item = Self>) -> Self {
        for mut other in others {
            self.others.append(&mut other.others);
            self.others.push(other);
        }
        self
    }

    /// All accepted keys, this one first.
    pub fn accepted(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.others)
    }

    /// Whether an accepted key has this fingerprint.
    pub fn accepts(&self, fingerprint: &str) -> bool {
        self.accepted().any(|key| key.fingerprint() == fingerprint)
    }

    /// Moves a value from another accepted key to this one. Returns `None` if it is there already.
    pub fn reseal(&self, aad: &[u8], sealed: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let Err(error) = self.open_own(aad, sealed) else {
            return Ok(None);
        };
        let plain = self.open_with_others(aad, sealed).ok_or(error)?;
        Ok(Some(self.seal(aad, &plain)))
    }

    pub(super) fn open_with_others(&self, aad: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let mut others = self.others.iter();
        others.find_map(|key| key.open_own(aad, sealed).ok())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;
    use crate::seal::stream::CHUNK_BYTES;

    fn key(byte: u8) -> MasterKey {
        MasterKey::from_bytes([byte; 32])
    }

    #[test]
    fn a_resealed_value_keeps_its_length_and_only_the_new_key_opens_it() {
        let tenant = "ward".parse().unwrap();
        let [old, new, unknown] = [1, 2, 3].map(|byte| key(byte).of_tenant(&tenant));
        let both = key(2).accepting([key(1)]).of_tenant(&tenant);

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
        let plain = vec![7; CHUNK_BYTES + 1];
        let streams = [1, 2, 3, 4].map(|byte| {
            let mut sealing = key(byte).seal_stream("test", b"", Vec::new());
            sealing.write_all(&plain).unwrap();
            sealing.finish().unwrap()
        });
        let ring = key(1).accepting([key(2).accepting([key(3)])]);
        let opens = |sealed: &Vec<u8>| {
            let mut opened = Vec::new();
            let mut opening = ring.open_stream("test", b"", &sealed[..]);
            opening.read_to_end(&mut opened).is_ok() && opened == plain
        };
        assert_eq!(streams.each_ref().map(opens), [true, true, true, false]);

        let second = 4 + CHUNK_BYTES + 16;
        let mixed = [&streams[0][..second], &streams[1][second..]].concat();
        assert!(!opens(&mixed));
    }
}
