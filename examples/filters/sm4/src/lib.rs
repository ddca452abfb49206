//! `--filter sm4:key=ID` encrypts a volume with the block cipher SM4 in the XTS mode of IEEE 1619, for sites that may not
//! use AES.
//!
//! A key is a file of 32 random bytes, in the directory that the agent's variable `WEFT_SM4_KEYS` names, by default
//! `/etc/weft/sm4`. The file's name is its ID: the first 16 hexadecimal digits of its SHA-256. So the parameter reveals no
//! secret, and a wrong key is refused rather than used.

use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};
use sm4::Sm4;
use sm4::cipher::KeyInit as _;
use weft_filter::{Block, Factory, Filter, Setup};
use xts_mode::{Xts128, get_tweak_default};

/// Pass it to `weft_node::main_with_filters`.
pub const SM4: Factory = Factory::new("sm4", 1, |setup| {
    let directory = std::env::var_os("WEFT_SM4_KEYS").map_or("/etc/weft/sm4".into(), PathBuf::from);
    create(setup, &directory)
});

struct Sm4Xts(Xts128<Sm4>);

/// Returns the ID of a key.
#[must_use]
pub fn key_id(key: &[u8]) -> String {
    Sha256::digest(key)[..8]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn create(setup: &Setup, directory: &Path) -> Result<Box<dyn Filter>, String> {
    setup.expect_only(&["key"])?;
    let id: String = setup
        .get("key")?
        .ok_or("give the ID of a key, as in sm4:key=ID")?;
    // Users choose the parameter, so it must not be able to name another file.
    if id.len() != 16 || !id.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err(format!("key={id}: an ID has 16 hexadecimal digits"));
    }
    let path = directory.join(&id);
    let key =
        std::fs::read(&path).map_err(|error| format!("cannot read the key {}: {error}", path.display()))?;
    if key.len() != 32 || key_id(&key) != id {
        return Err(format!(
            "{} is not the key of 32 bytes with that ID; copy it again",
            path.display()
        ));
    }
    let cipher = |half| Sm4::new_from_slice(half).map_err(|error| error.to_string());
    Ok(Box::new(Sm4Xts(Xts128::new(
        cipher(&key[..16])?,
        cipher(&key[16..])?,
    ))))
}

impl Filter for Sm4Xts {
    fn transforms(&self) -> bool {
        true
    }

    fn encode(&self, number: u64, block: &mut Block) {
        self.0.encrypt_sector(block, get_tweak_default(number.into()));
    }

    fn decode(&self, number: u64, block: &mut Block) {
        self.0.decrypt_sector(block, get_tweak_default(number.into()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WITH_TEST_KEYS: Factory = Factory::new("sm4", 1, |setup| create(setup, &directory()));

    fn directory() -> PathBuf {
        std::env::temp_dir().join(format!("weft-sm4-{}", std::process::id()))
    }

    #[test]
    fn it_conforms_and_refuses_a_wrong_key() {
        let key: [u8; 32] = std::array::from_fn(|index| index as u8);
        let id = key_id(&key);
        std::fs::create_dir(directory()).unwrap();
        std::fs::write(directory().join(&id), key).unwrap();
        weft_filter::conformance(&WITH_TEST_KEYS, &[("key", &id)]);

        std::fs::write(directory().join(&id), [1; 32]).unwrap();
        let refusal = |id: &str| {
            create(&Setup::new("v", [("key", id)]), &directory())
                .err()
                .unwrap()
        };
        assert!(refusal(&id).contains("is not the key"));
        assert!(refusal("../../etc/passwd").contains("16 hexadecimal digits"));
        std::fs::remove_dir_all(directory()).unwrap();
    }
}
