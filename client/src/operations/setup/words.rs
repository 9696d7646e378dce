//! Gets a vault that exists onto this computer: by its words, or by a code from another computer.

use std::time::Duration;

use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::cluster::join::JoinError;
use potluck_engine::message::Message;
use potluck_engine::session::{Environment, Session, SessionError, State, VaultFolder};
use potluck_engine::tasks::waiting;
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::keys::VaultSecret;
use potluck_engine::vault::sheet::{RecoverySheet, SheetError};
use tokio::time::Instant;

use super::guide::{Answer, Asker, Guide, Question, refuse};
use super::paper::{ADDRESSES_HEADING, RECOVERY_HEADING};
use super::{Code, Wishes};
use crate::system::error::MachineError;
use crate::system::host::{Host, Notice, Passphrase, refuse_sudo};
use crate::system::join::{PassphraseUse, protection};

const WHERE_ELSE: &str = "Nothing is lost by that. Take this computer to any member's house, and give the address of \
the machine there. Or ask a member for an address: the member's page shows it under \"The way in\"";

const SEARCH_TERMS: &str = "No known address leads to your club. If the club publishes its address in BitTorrent's \
    public directory, the DHT, Potluck can look it up there. Strangers then see this computer's address and an \
    identifier of your backups, but neither your words nor your files.";

const DHT_HINT: &str = "BitTorrent's public DHT was not searched: if your club publishes its address there, add --dht";

/// After this time, no further address from the DHT is dialled.
const SEARCHING: Duration = Duration::from_secs(120);

/// What a person has of a sheet.
struct Paper {
    secret: VaultSecret,
    /// The whole sheet, if it names a machine.
    sheet: Option<RecoverySheet>,
    address: Option<NodeAddress>,
    /// The addresses on the page's sheet, which serve if there is no other.
    printed: Option<NodeAddress>,
}

fn address(answer: &Answer) -> Result<Option<NodeAddress>, MachineError> {
    let typed = Some(answer.address.trim()).filter(|typed| !typed.is_empty());
    typed.map(str::parse).transpose().or_else(refuse)
}

fn paper(answer: &Answer) -> Result<Paper, MachineError> {
    let (secret, sheet) = match (answer.text.parse::<RecoverySheet>(), VaultSecret::from_words(&answer.text)) {
        (Ok(sheet), _) => (sheet.secret.clone(), Some(sheet).filter(|sheet| !sheet.nodes.is_empty())),
        (_, Ok(secret)) => (secret, None),
        (Err(SheetError::Words(why)), _) | (_, Err(why)) => {
            return Err(MachineError::Garbled(Message::plain(format!("the words cannot be read: {why}"))));
        }
    };
    Ok(Paper { secret, sheet, address: address(answer)?, printed: printed_addresses(&answer.text) })
}

/// The addresses in the text of the page's sheet, one on a line between two of its headings.
fn printed_addresses(text: &str) -> Option<NodeAddress> {
    let (_, rest) = text.split_once(ADDRESSES_HEADING)?;
    let lines = rest.lines().take_while(|line| !line.contains(RECOVERY_HEADING));
    let bare = lines.map(|line| line.trim_matches(|sign: char| sign.is_whitespace() || "•*-".contains(sign)));
    Vec::from_iter(bare.filter(|line| line.parse::<NodeAddress>().is_ok())).join(",").parse().ok()
}

/// Asks for the words once, and opens their vault with them. The `known` address serves if the user gives none.
///
/// The state may be an earlier one, if the newest cannot be read.
pub(super) async fn open<G: Guide>(
    host: Host<'_>,
    asker: &Asker<'_, G>,
    wishes: &Wishes,
    known: Option<NodeAddress>,
) -> Result<(Session, State, Passphrase), G::Error> {
    refuse_sudo()?;
    let vault = host.chosen_vault()?;
    let known = host.environment.node.clone().or(known);
    let need = match vault.needs_passphrase().map_err(MachineError::from)? {
        Some(true) => Some(PassphraseUse::Opening),
        _ => (!vault.is_set_up()).then_some(PassphraseUse::Protecting),
    };
    let passphrase = need.map(|need| asker.guide.passphrase(need, &vault, false)).transpose()?.flatten();
    let words = || Question::Words { needs_address: known.is_none() && !vault.is_set_up() };
    let mut paper = asker.until(words(), paper)?;
    let mut searches_dht = if host.environment.has_dht() { wishes.searches_dht } else { Some(false) };
    let may_ask_for_dht = searches_dht.is_none();
    let (session, state) = loop {
        let node = paper.address.clone().or(known.clone()).or(paper.printed.clone());
        let environment = Environment { node, ..host.environment.clone() };
        let at_address = Host { environment: &environment, ..host };
        let mut found = Box::pin(find(at_address, &vault, &paper, &passphrase)).await;
        if leads_nowhere(&found)
            && agrees_to_search(host, asker, &mut searches_dht)?
            && let Some(by_dht) = Box::pin(find_by_dht(host, &vault, &paper, &passphrase)).await.transpose()
        {
            found = by_dht.map(Some);
        }
        let trouble = match found {
            Ok(Some(found)) => break found,
            Ok(None) => (!asker.asks).then_some(MachineError::NoAddress),
            Err(why @ (SessionError::OtherWords | SessionError::Join(JoinError::UnknownVault))) => {
                let other = asker.after(Some(why.into()), words(), self::paper)?;
                paper = Paper { address: other.address.or(paper.address), ..other };
                continue;
            }
            Err(SessionError::Join(JoinError::Unreachable { last, .. })) => {
                Some(MachineError::Unreached(Message::new(
                    format!("No machine of your club answers. {WHERE_ELSE}."),
                    format!(
                        "no machine of your club answers ({last}). {WHERE_ELSE}, and 'potluck cluster status' lists it as \"open\""
                    ),
                )))
            }
            Err(why @ SessionError::Join(JoinError::Unconfirmed | JoinError::ForeignCluster)) => Some(why.into()),
            Err(why) => return Err(MachineError::from(why).into()),
        };
        let may_repeat =
            environment.node.is_some() || paper.sheet.is_some() || may_ask_for_dht || searches_dht == Some(true);
        let read = |answer: &Answer| match address(answer)? {
            None if !may_repeat => refuse("without an address, the club cannot be found"),
            address => Ok(address),
        };
        match asker.after(trouble, Question::Address, read)? {
            Some(address) => paper.address = Some(address),
            // A person who has no other address may want the search after all.
            None if may_ask_for_dht && searches_dht == Some(false) => searches_dht = None,
            None => {}
        }
    };
    host.words.get_or_init(|| paper.secret.clone());
    vault.check_words(&paper.secret, session.now_ms()).map_err(MachineError::from)?;
    Ok((session, state, passphrase))
}

/// Whether no address has led to the vault's cluster.
fn leads_nowhere(found: &Result<Option<(Session, State)>, SessionError>) -> bool {
    matches!(found, Ok(None) | Err(SessionError::Join(JoinError::Unreachable { .. } | JoinError::ForeignCluster)))
}

/// Asks for the `consent` to contact the DHT, unless it is settled. The words cannot tell whether their cluster uses
/// the DHT, so with nobody to ask the answer is no.
fn agrees_to_search<G: Guide>(
    host: Host<'_>,
    asker: &Asker<'_, G>,
    consent: &mut Option<bool>,
) -> Result<bool, G::Error> {
    let agrees = match *consent {
        Some(agrees) => agrees,
        None if asker.asks => asker.until(Question::SearchDht { terms: SEARCH_TERMS }, |answer| Ok(answer.yes))?,
        None => {
            host.listener.tell(Notice::Doubt(Message::folded(DHT_HINT)));
            false
        }
    };
    *consent = Some(agrees);
    Ok(agrees)
}

/// Like [`find`], at the addresses that the DHT names. `None` if none of them leads to the vault.
async fn find_by_dht(
    host: Host<'_>,
    vault: &VaultFolder,
    paper: &Paper,
    passphrase: &Passphrase,
) -> Result<Option<(Session, State)>, SessionError> {
    let over = Instant::now() + SEARCHING;
    let mut tried = Vec::new();
    while Instant::now() < over {
        let hints = host.environment.hints(paper.secret.keys().vault().0);
        let mut hints = waiting(host.observer, "BitTorrent's DHT to say where your club is", hints).await;
        hints.retain(|hint| !tried.contains(hint));
        if hints.is_empty() {
            break;
        }
        // One at a time, since a stranger's cluster may answer sooner than the own one.
        for hint in hints.into_iter().take_while(|_| Instant::now() < over) {
            tried.push(hint.clone());
            let environment = &Environment { node: Some(hint.into()), ..host.environment.clone() };
            match Box::pin(find(Host { environment, ..host }, vault, paper, passphrase)).await {
                Err(SessionError::Join(_) | SessionError::Disconnected(_)) => {}
                found => return found,
            }
        }
    }
    Ok(None)
}

/// `None` if there is no address to try.
async fn find(
    host: Host<'_>,
    vault: &VaultFolder,
    Paper { secret, sheet, .. }: &Paper,
    passphrase: &Passphrase,
) -> Result<Option<(Session, State)>, SessionError> {
    const WAIT: &str = "all machines to tell what they know of your backups";
    let environment = host.environment;
    let protection = protection(passphrase);
    if vault.is_set_up() {
        vault.check_words(secret, (environment.clock)())?;
        let session = host.open(vault, passphrase).await?;
        session.unlock(secret.clone())?;
        session.read_from_chosen().await;
        let state = match waiting(host.observer, WAIT, session.state()).await {
            // A thief's last head must not keep the owner out.
            Err(why) => session.past().await.last_readable().await.ok_or(why)?,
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

/// Sets this computer up as the device of a code, unless it is that already.
pub(super) async fn use_code(host: Host<'_>, code: Code) -> Result<(), MachineError> {
    refuse_sudo()?;
    let vault = host.chosen_vault()?;
    let environment = host.environment;
    let token = match code {
        Code::Long(token) => *token,
        Code::Short(short) => {
            waiting(host.observer, "this computer's keys", Session::lengthen(environment, short)).await?
        }
    };
    let joined = Box::pin(async {
        match vault.is_set_up() {
            true if vault.device()? == token.cert.device() => return Ok(()),
            true => Session::succeed(environment, vault, &token, Protection::Bare).await?.0.close().await,
            false => Session::join_vault(environment, vault, &token, Protection::Bare).await?.0.close().await,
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
    fn the_whole_text_of_the_pages_sheet_is_read() {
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
            let read = paper(&Answer { text: text.into(), ..Answer::default() }).unwrap();
            assert_eq!(read.printed.unwrap().to_string(), "nas.example.org:4701,203.0.113.7:4702");
        }
    }
}
