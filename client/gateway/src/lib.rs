//! The gateway behind `potluck serve`: gives programs access to a vault's live files over S3, WebDAV or restic's REST
//! protocol.
//!
//! `server` accepts connections, `keys` authenticates clients, and `caller` enforces each access key's rights. `s3`,
//! `webdav` and `restic` only translate requests. Consistency and storage are left to the engine's `ObjectStore`, and a
//! write is acknowledged only after its commit.

mod body;
mod caller;
mod error;
mod interim;
mod keys;
mod metrics;
mod restic;
mod s3;
mod server;
mod settings;
mod store;
mod tls;
mod webdav;

pub use self::keys::{AccessKey, AccessKeyStore, AccessRights};
pub use self::server::{Listeners, serve};
pub use self::settings::{GatewayProtocol, GatewaySettings, GatewaySetupError};
pub use self::tls::SelfIssuedCertificate;

/// Feeds bytes to every parser of this crate, for the fuzzer. Panics if a parser violates an invariant.
pub fn parse_all(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    restic::check_parser(&text);
    s3::check_parsers(bytes, &text);
    webdav::check_parser(bytes);
}
