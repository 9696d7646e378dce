//! Connects this computer to an existing vault, with its recovery phrase or with a code from another computer.
//!
//! The phrase does not say where the cluster is. Its address comes from the user, from the recovery sheet, or from a
//! search of BitTorrent's public DHT if the user agrees to one. The *recovery sheet* (`paper`) is the printed page with
//! the phrase and some nodes' addresses. A *passphrase* is something else: it encrypts the key file on this computer.

use std::time::Duration;

use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::cluster::join::JoinError;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::message::Message;
use potluck_engine::session::access::phrase_check;
use potluck_engine::session::{Environment, Session, SessionError, State, setup};
use potluck_engine::tasks::waiting;
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::keys::VaultSecret;
use potluck_engine::vault::sheet::{RecoverySheet, SheetError};
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::printed_paper::{ADDRESSES_HEADING, RECOVERY_HEADING};
use super::prompter::{Prompter, RecoveryPhraseAnswer, TextQuestion, Wizard, YesNoQuestion, reject};
use super::{DeviceCode, SetupOptions};
use crate::system::error::SystemError;
use crate::system::host::{HostContext, Passphrase, SetupEvent, refuse_sudo};
use crate::system::join::{PassphraseUse, protection};

const ADDRESS_ADVICE: &str = "Nothing is lost by that. Take this computer to any member's house, and give the address of \
the machine there. Or ask a member for an address: the member's page shows it under \"The way in\"";

const SEARCH_TERMS: &str = "No known address leads to your club. If the club publishes its address in BitTorrent's \
    public directory, the DHT, Potluck can look it up there. Strangers then see this computer's address and an \
    identifier of your backups, but neither your words nor your files.";

const DHT_HINT: &str = "BitTorrent's public DHT was not searched: if your club publishes its address there, add --dht";

/// After this time, no further address from the DHT is dialled.
const DHT_SEARCH_TIMEOUT: Duration = Duration::from_secs(120);

/// The parts of a recovery sheet that the user has entered.
struct EnteredSheet {
    secret: VaultSecret,
    /// The complete sheet, if it lists at least one node.
    sheet: Option<RecoverySheet>,
    /// The address that the user has typed.
    address: Option<NodeAddress>,
    /// The addresses on a sheet that the web UI has printed. They are used if no other address is known.
    printed: Option<NodeAddress>,
}

/// Parses a typed address. Returns `None` for empty input.
fn address(typed: &str) -> Result<Option<NodeAddress>, SystemError> {
    let typed = Some(typed.trim()).filter(|typed| !typed.is_empty());
    typed.map(str::parse).transpose().or_else(reject)
}

/// Parses the answer as a whole sheet, or else as the 24 words alone.
fn parse_sheet(answer: RecoveryPhraseAnswer) -> Result<EnteredSheet, SystemError> {
    let (secret, sheet) = match (answer.text.parse::<RecoverySheet>(), VaultSecret::from_words(&answer.text)) {
        (Ok(sheet), _) => (sheet.secret.clone(), Some(sheet).filter(|sheet| !sheet.nodes.is_empty())),
        (_, Ok(secret)) => (secret, None),
        (Err(SheetError::Words(why)), _) | (_, Err(why)) => {
            return Err(SystemError::Unparsable(Message::plain(format!("the words cannot be read: {why}"))));
        }
    };
    Ok(EnteredSheet { secret, sheet, address: address(&answer.address)?, printed: printed_addresses(&answer.text) })
}

/// Extracts the addresses from the text of the web UI's sheet, where each is on its own line between two headings.
fn printed_addresses(text: &str) -> Option<NodeAddress> {
    let (_, rest) = text.split_once(ADDRESSES_HEADING)?;
    let lines = rest.lines().take_while(|line| !line.contains(RECOVERY_HEADING));
    let bare = lines.map(|line| line.trim_matches(|sign: char| sign.is_whitespace() || "•*-".contains(sign)));
    Vec::from_iter(bare.filter(|line| line.parse::<NodeAddress>().is_ok())).join(",").parse().ok()
}

/// Asks for the recovery phrase, and opens its vault. The `known` address is used if the user gives none.
///
/// If the vault's newest state is unreadable, this returns an earlier one.
pub(super) async fn open<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    known: Option<NodeAddress>,
) -> Result<(Session, State, Passphrase), P::Error> {
    refuse_sudo()?;
    let vault = host.chosen_vault()?;
    let known = host.environment.node.clone().or(known);
    let need = match vault.needs_passphrase().map_err(SystemError::from)? {
        Some(true) => Some(PassphraseUse::Opening),
        _ => (!vault.is_set_up()).then_some(PassphraseUse::Protecting),
    };
    let passphrase = need.map(|need| wizard.prompter.passphrase(need, &vault, false)).transpose()?.flatten();

    let needs_address = || known.is_none() && !vault.is_set_up();
    let ask_phrase =
        |prompter: &P, rejection: Option<&SystemError>| prompter.ask_recovery_phrase(needs_address(), rejection);
    let mut paper = wizard.ask(ask_phrase, parse_sheet)?;
    let mut searches_dht = if host.environment.has_dht() { options.searches_dht } else { Some(false) };
    let may_ask_for_dht = searches_dht.is_none();
    // Try to open the vault. After a failure, ask for other words or another address, and try again.
    let (session, state) = loop {
        let node = paper.address.clone().or(known.clone()).or(paper.printed.clone());
        let environment = Environment { node, ..host.environment.clone() };
        let at_address = HostContext { environment: &environment, ..host };
        let mut found = Box::pin(open_vault(at_address, &vault, &paper, &passphrase)).await;
        if is_cluster_unreachable(&found)
            && agrees_to_search(host, wizard, &mut searches_dht)?
            && let Some(by_dht) = Box::pin(open_vault_by_dht(host, &vault, &paper, &passphrase)).await.transpose()
        {
            found = by_dht.map(Some);
        }
        let rejection = match found {
            Ok(Some(found)) => break found,
            Ok(None) => (!wizard.is_interactive).then_some(SystemError::NoAddress),
            Err(why @ (SessionError::WrongPhrase | SessionError::Join(JoinError::UnknownVault))) => {
                let other = wizard.ask_again(Some(why.into()), ask_phrase, parse_sheet)?;
                paper = EnteredSheet { address: other.address.or(paper.address), ..other };
                continue;
            }
            Err(SessionError::Join(JoinError::Unreachable { last, .. })) => {
                Some(SystemError::Unreachable(Message::new(
                    format!("No machine of your club answers. {ADDRESS_ADVICE}."),
                    format!(
                        "no machine of your club answers ({last}). {ADDRESS_ADVICE}, and 'potluck cluster status' lists it as \"open\""
                    ),
                )))
            }
            Err(why @ SessionError::Join(JoinError::Unconfirmed | JoinError::ForeignCluster)) => Some(why.into()),
            Err(why) => return Err(SystemError::from(why).into()),
        };
        // An empty answer means "try again", which is only useful if there is an address or the DHT to try.
        let may_repeat =
            environment.node.is_some() || paper.sheet.is_some() || may_ask_for_dht || searches_dht == Some(true);
        let validate = |typed: Zeroizing<String>| match address(&typed)? {
            None if !may_repeat => reject("without an address, the club cannot be found"),
            address => Ok(address),
        };
        let ask_address =
            |prompter: &P, rejection: Option<&SystemError>| prompter.ask_text(TextQuestion::MemberAddress, rejection);
        match wizard.ask_again(rejection, ask_address, validate)? {
            Some(address) => paper.address = Some(address),
            // A user who has no other address may want the DHT search after all.
            None if may_ask_for_dht && searches_dht == Some(false) => searches_dht = None,
            None => {}
        }
    };
    host.words.get_or_init(|| paper.secret.clone());
    phrase_check::check_phrase(&vault, &paper.secret, session.now_ms()).map_err(SystemError::from)?;
    Ok((session, state, passphrase))
}

/// Returns whether none of the addresses led to the vault's cluster.
fn is_cluster_unreachable(found: &Result<Option<(Session, State)>, SessionError>) -> bool {
    matches!(found, Ok(None) | Err(SessionError::Join(JoinError::Unreachable { .. } | JoinError::ForeignCluster)))
}

/// Asks for `consent` to search the DHT, unless that is already decided. The recovery phrase does not reveal whether
/// its cluster uses the DHT, so a non-interactive run does not search.
fn agrees_to_search<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    consent: &mut Option<bool>,
) -> Result<bool, P::Error> {
    let agrees = match *consent {
        Some(agrees) => agrees,
        None if wizard.is_interactive => wizard.confirm(YesNoQuestion::SearchDht { terms: SEARCH_TERMS })?,
        None => {
            host.listener.report(SetupEvent::Warning(Message::details_only(DHT_HINT)));
            false
        }
    };
    *consent = Some(agrees);
    Ok(agrees)
}

/// Like `open_vault`, but tries the addresses that the DHT returns. Returns `None` if none of them leads to the vault.
async fn open_vault_by_dht(
    host: HostContext<'_>,
    vault: &VaultFolder,
    paper: &EnteredSheet,
    passphrase: &Passphrase,
) -> Result<Option<(Session, State)>, SessionError> {
    let deadline = Instant::now() + DHT_SEARCH_TIMEOUT;
    let mut tried = Vec::new();
    while Instant::now() < deadline {
        let hints = host.environment.dht_addresses(paper.secret.keys().vault().0);
        let mut hints = waiting(host.observer, "BitTorrent's DHT to say where your club is", hints).await;
        hints.retain(|hint| !tried.contains(hint));
        if hints.is_empty() {
            break;
        }
        // Try them one at a time, because a stranger's cluster may answer sooner than ours.
        for hint in hints.into_iter().take_while(|_| Instant::now() < deadline) {
            tried.push(hint.clone());
            let environment = &Environment { node: Some(hint.into()), ..host.environment.clone() };
            match Box::pin(open_vault(HostContext { environment, ..host }, vault, paper, passphrase)).await {
                Err(SessionError::Join(_) | SessionError::Disconnected(_)) => {}
                found => return found,
            }
        }
    }
    Ok(None)
}

/// Opens the local vault, or recovers it from the cluster. Returns `None` if there is no address to try.
async fn open_vault(
    host: HostContext<'_>,
    vault: &VaultFolder,
    EnteredSheet { secret, sheet, .. }: &EnteredSheet,
    passphrase: &Passphrase,
) -> Result<Option<(Session, State)>, SessionError> {
    const WAIT: &str = "all machines to tell what they know of your backups";
    let environment = host.environment;
    let protection = protection(passphrase);
    if vault.is_set_up() {
        phrase_check::check_phrase(vault, secret, (environment.clock)())?;
        let session = host.open(vault, passphrase).await?;
        session.access().provide_phrase(secret.clone())?;
        session.copies().read_from_registered().await;
        let state = match waiting(host.observer, WAIT, session.state()).await {
            // An unreadable head from a thief must not lock the owner out.
            Err(why) => session.history().past().await.last_readable().await.ok_or(why)?,
            state => state?,
        };
        return Ok(Some((session, state)));
    }
    let (session, found) = match sheet {
        Some(sheet) => {
            waiting(host.observer, WAIT, Session::recover(environment, vault.clone(), sheet, protection)).await?
        }
        None if environment.node.is_none() => return Ok(None),
        None => {
            let found = Session::recover_at(environment, vault.clone(), secret.clone(), protection);
            waiting(host.observer, WAIT, found).await?
        }
    };
    Ok(Some((session, found.state)))
}

/// Sets this computer up as the device that `code` describes. Does nothing if it already is that device.
pub(super) async fn use_code(host: HostContext<'_>, code: DeviceCode) -> Result<(), SystemError> {
    refuse_sudo()?;
    let vault = host.chosen_vault()?;
    let environment = host.environment;
    let token = match code {
        DeviceCode::Long(token) => *token,
        DeviceCode::Short(short) => {
            waiting(host.observer, "this computer's keys", setup::fetch_device_token(environment, short)).await?
        }
    };
    let joined = Box::pin(async {
        if !vault.is_set_up() {
            Session::join_vault(environment, vault, &token, Protection::Bare).await?.0.close().await;
        } else if vault.device()? != token.cert.device() {
            Session::replace_device(environment, vault, &token, Protection::Bare).await?.0.close().await;
        }
        Ok::<_, SessionError>(())
    });
    Ok(waiting(host.observer, "a machine to show your backups", joined).await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::setup::{PaperBlock, PrintedPaper};

    #[test]
    fn a_pasted_sheet_from_the_web_ui_yields_its_addresses() {
        let secret = VaultSecret::from_bytes([0; 32]);
        let cluster = potluck_proto::id::ClusterId([1; 32]);
        let PrintedPaper { words, blocks, .. } =
            PrintedPaper::of_sheet(&RecoverySheet { secret, cluster, nodes: Vec::new() });
        // Browsers copy a list with its numbers and bullets, or without them.
        for (form, bullet) in [("X\n", ""), ("    N. X\n", "  • ")] {
            let line = |(number, word): (u32, &&str)| form.replace('N', &number.to_string()).replace('X', word);
            let list = String::from_iter((1..).zip(&words).map(line));
            let addresses = format!("{bullet}nas.example.org\n{bullet}203.0.113.7:4702\n{bullet}");
            let texts = blocks.iter().map(|block| match *block {
                PaperBlock::Heading(text) | PaperBlock::Paragraph(text) => text,
                PaperBlock::Words => list.as_str(),
                PaperBlock::Addresses => addresses.as_str(),
            });
            let text = Vec::from_iter(texts).join("\n");
            let read = parse_sheet(RecoveryPhraseAnswer { text: text.into(), address: String::new() }).unwrap();
            assert_eq!(read.printed.unwrap().to_string(), "nas.example.org:4701,203.0.113.7:4702");
        }
    }
}
