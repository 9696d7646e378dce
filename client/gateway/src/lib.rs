//! Opens a vault's present files to programs that speak S3, WebDAV or restic's REST protocol.
//!
//! `server` bounds the connections, `keys` says who calls, and `caller` what a key may do. The three protocols only
//! translate: the engine's `Objects` decides what is fresh and what is stored.

mod body;
mod caller;
mod fault;
mod interim;
mod keys;
mod metrics;
mod restic;
mod s3;
mod server;
mod settings;
mod tls;
mod webdav;

pub use self::keys::{Key, Keys, Rights};
pub use self::server::{Doors, serve};
pub use self::settings::{Protocol, Settings, SetupError};
pub use self::tls::Certificate;

/// Feeds bytes to every parser of this crate, for the fuzzer. It panics if one breaks its promise.
pub fn parse_all(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    restic::check_parser(&text);
    s3::check_parsers(bytes, &text);
    webdav::check_parser(bytes);
}
