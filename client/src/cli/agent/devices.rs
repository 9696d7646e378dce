//! Adds and revokes devices for the web UI. That needs the recovery phrase, which the agent only relays to this
//! process.

use anyhow::Context as _;
use potluck_engine::message::Message;
use potluck_engine::nightly::unattended_key_folder;
use potluck_engine::session::Session;
use potluck_engine::vault::keys::VaultSecret;
use potluck_proto::cert::Rights;

use crate::cli::context::CommandContext;
use crate::cli::terminal::prompt;

/// The expiry time of a device that never expires.
const NO_EXPIRY: u64 = 0;

/// Adds a device that may back up, and prints its token as a JSON string. The token's short form is preferred.
pub(super) async fn add(context: &CommandContext<'_>, name: &str) -> anyhow::Result<()> {
    let session = open_as_owner(context).await?;
    let token = Box::pin(session.devices().add(name.trim(), Rights::READ.union(Rights::WRITE), NO_EXPIRY)).await?;
    let text =
        session.devices().create_short_token(&token).await.map_or_else(|| token.to_string(), |short| short.to_string());
    session.close().await;
    Ok(context.screen.object(&text.into())?)
}

/// Revokes a device, and prints `null`.
pub(super) async fn revoke(context: &CommandContext<'_>, name: &str) -> anyhow::Result<()> {
    let session = open_as_owner(context).await?;
    Box::pin(session.devices().revoke(name)).await?;
    session.close().await;
    Ok(context.screen.object(&serde_json::Value::Null)?)
}

/// Opens the vault with a key that needs no passphrase. If that key lacks the owner's rights, the recovery phrase on
/// standard input provides them.
async fn open_as_owner(context: &CommandContext<'_>) -> anyhow::Result<Session> {
    let phrase = prompt::read_bounded(std::io::stdin().lock())?;
    let session =
        Box::pin(Session::open(&context.environment, unattended_key_folder(&context.vault_folder()?)?, None)).await?;
    if !session.is_owner() {
        let secret = VaultSecret::from_words(&phrase);
        session
            .access()
            .provide_phrase(secret.context(Message::plain("this needs the 24 words of your recovery sheet"))?)?;
    }
    Ok(session)
}
