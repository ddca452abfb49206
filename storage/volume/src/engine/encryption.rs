//! Encryption of the hosts' blocks, where they enter and leave the engine.
//!
//! Checksums and parity cover the stored bytes, and a copy keeps its sequence. So recovery, compaction, rebuild and scrub
//! need no key, and a volume without its key is *locked*: it heals, and refuses only host commands.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::id::Sequence;
use weft_proto::units::BLOCK_BYTES;

use super::{Engine, Opening};
use crate::seams::Cipher;

/// Copies of the cipher that are kept for later jobs. Each has expanded keys of its own.
const SPARE_CIPHERS_MAX: usize = 32;

/// The cipher of a job on another thread. `None` if the volume is not encrypted.
pub(crate) type JobCipher = Option<Box<dyn Cipher + Send>>;

/// Whether and how the volume is encrypted.
#[derive(Default)]
pub(crate) struct Encryption {
    pub(crate) is_on: Cell<bool>,
    cipher: OnceCell<Rc<dyn Cipher>>,
    spare: RefCell<Vec<Box<dyn Cipher + Send>>>,
}

impl Encryption {
    #[inline]
    pub(crate) fn is_locked(&self) -> bool {
        self.is_on.get() && self.cipher.get().is_none()
    }

    #[inline]
    fn cipher(&self) -> Option<&dyn Cipher> {
        let cipher = || &**self.cipher.get().expect("a locked volume takes no host command");
        self.is_on.get().then(cipher)
    }

    /// Returns the cipher for a job, or `None` if that cannot leave this thread.
    pub(crate) fn for_job(&self) -> Option<JobCipher> {
        let Some(cipher) = self.cipher() else {
            return Some(None);
        };
        self.spare
            .borrow_mut()
            .pop()
            .or_else(|| cipher.duplicate())
            .map(Some)
    }

    /// Takes back what [`Self::for_job`] has returned.
    pub(crate) fn end_job(&self, cipher: JobCipher) {
        let mut spare = self.spare.borrow_mut();
        if spare.len() < SPARE_CIPHERS_MAX {
            spare.extend(cipher);
        }
    }

    /// Returns the bytes to store for a host's block. The caller's buffer is left alone, since it may be sent again.
    #[inline]
    pub(crate) fn conceal(&self, sequence: Sequence, plain: Bytes) -> Bytes {
        let Some(cipher) = self.cipher() else { return plain };
        let mut stored = AlignedBuf::new(plain.len());
        cipher.encrypt(sequence, &plain, &mut stored);
        stored.freeze()
    }

    /// Decrypts one compressed block, or several uncompressed ones, which have these sequences.
    #[inline]
    pub(crate) fn reveal(&self, sequences: impl IntoIterator<Item = Sequence>, stored: Bytes) -> Bytes {
        let Some(cipher) = self.cipher() else {
            return stored;
        };
        let mut plain = AlignedBuf::new(stored.len());
        let mut sequences = sequences.into_iter();
        for (stored, plain) in stored.chunks(BLOCK_BYTES).zip(plain.chunks_mut(BLOCK_BYTES)) {
            cipher.decrypt(
                sequences.next().expect("a sequence for each block"),
                stored,
                plain,
            );
        }
        plain.freeze()
    }
}

impl Opening {
    /// Makes a new volume encrypted. Of an existing one its root says whether it is.
    pub fn encrypt(&self) {
        self.core().encryption.is_on.set(true);
    }
}

impl Engine {
    /// Whether the volume is encrypted and has no cipher yet. Reads and writes then fail with
    /// [`NotReady`](weft_block::BlockError::NotReady).
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.0.encryption.is_locked()
    }

    /// Gives an encrypted volume its cipher. The caller has made sure that it is the right one.
    pub fn unlock(&self, cipher: Rc<dyn Cipher>) {
        self.0.encryption.cipher.get_or_init(|| cipher);
    }
}
