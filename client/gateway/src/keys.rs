//! The access keys with which programs authenticate to the gateway, managed by `potluck serve key`. They are stored in
//! one private file. Each request reads that file, so revoking a key takes effect at once.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use potluck_engine::human::hex;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::vault::path;
use potluck_proto::text;
use potluck_sys::durable;
use rand::TryRng;
use serde::{Deserialize, Serialize};

use crate::settings::{self, GatewaySetupError, file_error};

/// The name of the folder in which the gateway stores its own data, such as multipart uploads. Clients cannot access
/// it.
pub(crate) const RESERVED_FOLDER: &str = ".potluck-gateway";

/// The number of characters in a secret. No Base64 text has this length, which matters because rclone would mistake a
/// secret that is valid Base64 for one that it has obscured.
const SECRET_LEN: usize = 37;

/// Limits on the number of keys, and on the bytes of a key's name and folder. They keep the file small, because a
/// backup scans only small files for secrets.
const MAX_KEYS: usize = 100;
const NAME_LIMIT: usize = 64;
const FOLDER_LIMIT: usize = 255;

/// What an access key may do. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AccessRights {
    /// Read and list.
    ReadOnly,
    /// Add files.
    AppendOnly,
    /// Change and remove them.
    ReadWrite,
}

/// One program's credentials.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessKey {
    /// A label that the user has chosen.
    pub name: String,
    /// The user name, or S3's access key.
    pub id: String,
    /// The password. S3's signatures need it in the clear.
    pub secret: String,
    /// What the key may do.
    pub rights: AccessRights,
    /// The folder to which the key is confined, with a trailing slash; empty for the whole vault.
    pub folder: String,
    /// Whether the key can also read all backups over WebDAV, in the folder `.snapshots`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshots: bool,
}

impl AccessKey {
    /// Returns the path of the key's folder in the vault.
    pub(crate) fn root_path(&self) -> Bytes {
        self.folder.clone().into()
    }
}

/// Compares two strings in constant time, so that the timing does not reveal a secret. It compares their hashes,
/// because those have a fixed length, and `==` on a `blake3::Hash` takes constant time.
pub(crate) fn constant_time_eq(first: &str, second: &str) -> bool {
    blake3::hash(first.as_bytes()) == blake3::hash(second.as_bytes())
}

/// Returns `len` random bytes as hexadecimal digits.
pub(crate) fn random_hex(len: usize) -> std::io::Result<String> {
    let mut bytes = vec![0; len];
    rand::rngs::SysRng.try_fill_bytes(&mut bytes).map_err(std::io::Error::other)?;
    Ok(hex(&bytes))
}

/// The contents of the key file. The field's name is the marker by which backups recognise and skip the file.
#[derive(Default, Serialize, Deserialize)]
struct KeyFile {
    #[serde(rename = "potluck_gateway_keys")]
    all: Vec<AccessKey>,
}

/// The file with one vault's access keys on this machine.
#[derive(Clone)]
pub struct AccessKeyStore(PathBuf);

impl AccessKeyStore {
    /// Returns the key store of this vault.
    #[must_use]
    pub fn for_vault(vault: &VaultFolder) -> Self {
        Self(vault.path().join("gateway-keys.json"))
    }

    /// Returns all keys, the oldest first.
    pub fn list(&self) -> Result<Vec<AccessKey>, GatewaySetupError> {
        let KeyFile { mut all } = settings::read_json(&self.0)?.unwrap_or_default();
        for key in &mut all {
            key.folder = folder(&key.folder)?;
        }
        Ok(all)
    }

    pub(crate) fn find(&self, id: &str) -> Result<Option<AccessKey>, GatewaySetupError> {
        Ok(self.list()?.into_iter().find(|key| constant_time_eq(&key.id, id)))
    }

    /// Creates a key that is confined to the folder `path`.
    pub fn add(&self, name: &str, rights: AccessRights, path: &str) -> Result<AccessKey, GatewaySetupError> {
        self.insert(name, rights, path, false)
    }

    /// Creates a key for the whole vault that can also read its backups.
    pub fn add_with_snapshots(&self, name: &str, rights: AccessRights) -> Result<AccessKey, GatewaySetupError> {
        self.insert(name, rights, "/", true)
    }

    fn insert(
        &self,
        name: &str,
        rights: AccessRights,
        path: &str,
        snapshots: bool,
    ) -> Result<AccessKey, GatewaySetupError> {
        let name = text::trimmed(name);
        let folder = folder(path)?;
        let _lock = self.lock()?;
        let mut all = self.list()?;
        let refuse = |why: String| Err(GatewaySetupError::Usage(why));
        if !(1..=NAME_LIMIT).contains(&name.len()) || name.contains(char::is_control) {
            return refuse(format!("a key's name is one line of 1 to {NAME_LIMIT} bytes"));
        }
        if all.iter().any(|key| text::same_name(&key.name, name)) {
            return refuse(format!("there is a key {name:?} already: choose another name, or remove that key"));
        }
        if all.len() >= MAX_KEYS {
            return refuse(format!("there are {MAX_KEYS} keys already: remove one"));
        }
        let id = format!("PL{}", random_hex(9).map_err(file_error(&self.0))?.to_uppercase());
        let secret = random_hex(20).map_err(file_error(&self.0))?[..SECRET_LEN].into();
        let key = AccessKey { name: name.into(), id, secret, rights, folder, snapshots };
        all.push(key.clone());
        settings::write_json(&self.0, &KeyFile { all }).map(|()| key)
    }

    /// Removes the key with this name or id; `None` if there is none.
    pub fn remove(&self, name: &str) -> Result<Option<AccessKey>, GatewaySetupError> {
        let name = text::trimmed(name);
        let _lock = self.lock()?;
        let mut all = self.list()?;
        let key = all.extract_if(.., |key| key.id == name || text::same_name(&key.name, name)).next();
        settings::write_json(&self.0, &KeyFile { all }).map(|()| key)
    }

    /// Locks the key file against other commands, waiting up to five seconds. Dropping the result unlocks it.
    fn lock(&self) -> Result<std::fs::File, GatewaySetupError> {
        let path = self.0.with_extension("lock");
        let file = durable::open_empty(&path).map_err(file_error(&path))?;
        for _ in 0..500 {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        }
        Err(file_error(&path)("it cannot be locked. No key was changed"))
    }
}

/// Normalises and validates the folder of an access key.
fn folder(path: &str) -> Result<String, GatewaySetupError> {
    let key = path::dir(path).map_err(|why| GatewaySetupError::Usage(why.to_string()))?;
    if key.len() > FOLDER_LIMIT || key.starts_with(RESERVED_FOLDER.as_bytes()) {
        return Err(GatewaySetupError::Usage(format!(
            "a key's folder has at most {FOLDER_LIMIT} bytes, and is not {RESERVED_FOLDER}"
        )));
    }
    Ok(String::from_utf8_lossy(&key).into())
}
