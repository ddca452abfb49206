//! The host's secrets in the process that serves a FUSE file. An ioctl on the file replaces them.
//!
//! They are stored nowhere. An extended attribute would not do: Linux sets none while a write waits, and a write waits
//! for as long as the secrets are outdated.
#![expect(unsafe_code, reason = "an ioctl has no safe wrapper")]

use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, ensure};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Setter, opcode};
use weft_auth::Keys;
use weft_initiator::Keyring;

use crate::Target;

/// The host secret and the controller secret as a JSON array, followed by spaces.
type Message = [u8; 512];

/// The ioctl that carries a [`Message`].
pub(super) const REPLACE: Opcode = opcode::write::<Message>(b'W', 0xc0);

#[derive(Clone)]
pub(super) struct Secrets(Arc<Mutex<Option<Keys>>>);

impl Secrets {
    pub(super) fn of(target: &Target) -> anyhow::Result<Self> {
        let keys = parse([target.dhchap_secret.clone(), target.dhchap_ctrl_secret.clone()])?;
        Ok(Self(Arc::new(Mutex::new(keys))))
    }

    /// Returns a keyring with which each connect uses the latest secrets.
    pub(super) fn keyring(&self) -> Keyring {
        let shared = Arc::clone(&self.0);
        Keyring::new(move || {
            let keys = shared.lock().unwrap_or_else(PoisonError::into_inner);
            Some(Vec::from_iter(keys.clone()))
        })
    }

    pub(super) fn replace(&self, message: &[u8]) -> anyhow::Result<()> {
        let texts = serde_json::from_slice(message).ok();
        let keys = parse(texts.context("malformed secrets")?)?;
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = keys;
        Ok(())
    }
}

/// Errors do not quote a secret.
fn parse(texts: [Option<String>; 2]) -> anyhow::Result<Option<Keys>> {
    let [host, controller] = texts.map(|text| text.as_deref().map(str::parse).transpose().ok());
    let controller = controller.context("malformed controller secret")?;
    let host = host.context("malformed host secret")?;
    Ok(host.map(|host| Keys { host, controller }))
}

/// Gives the secrets of `target` to the process that serves `file`.
pub(crate) fn send(file: &Path, target: &Target) -> anyhow::Result<()> {
    let text = serde_json::to_vec(&[&target.dhchap_secret, &target.dhchap_ctrl_secret])?;
    let mut message: Message = [b' '; _];
    ensure!(text.len() <= message.len(), "the host's secrets are too long");
    message[..text.len()].copy_from_slice(&text);
    let open = File::open(file).context("cannot open the FUSE file")?;
    // SAFETY: the kernel only reads the argument, and takes its size from the opcode, which has that of `Message`.
    match unsafe { rustix::ioctl::ioctl(open, Setter::<REPLACE, Message>::new(message)) } {
        // The process is of release 0.1.
        Err(Errno::NOSYS | Errno::NOTTY) => {
            if target.dhchap_secret.is_some() {
                tracing::warn!(
                    "this mount is older than Weft 0.2, and keeps its secrets; if they have changed, unmount the \
                     volume and mount it again"
                );
            }
            Ok(())
        }
        sent => sent.context("cannot pass the host's secrets to the mount"),
    }
}
