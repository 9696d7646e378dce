//! The machines that have joined lately, and who has admitted them.

use potluck_proto::member::VETTING;
use serde::Serialize;

use crate::human;
use crate::local::shortcuts;
use crate::session::Session;

/// Most machines in one sentence.
const NAMED: usize = 5;

/// A machine that this device has first seen within the last 30 days.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Newcomer {
    pub(crate) name: String,
    /// For the page: its name and whose it is.
    #[serde(skip)]
    pub(crate) plain_name: String,
    pub(crate) id: String,
    /// The machine that has invited it; `None` if the cluster's key has.
    pub(crate) admitted_by: Option<String>,
    pub(crate) seen_ms: u64,
    pub(crate) vetted: bool,
    /// It runs on this computer.
    #[serde(skip)]
    pub(crate) is_here: bool,
}

impl Newcomer {
    /// The newest comes first.
    pub(super) fn all(session: &Session) -> Vec<Self> {
        let members = session.cluster().members();
        let arrivals = session.connection().arrivals();
        let table = members.table();
        let since_ms = session.now_ms().saturating_sub(VETTING.as_millis() as u64);
        let mut lately = Vec::from_iter(table.members().filter_map(|record| {
            Some((record, arrivals.joined_ms(&record.node()).filter(|seen_ms| *seen_ms > since_ms)?))
        }));
        lately.sort_by_key(|(_, seen_ms)| std::cmp::Reverse(*seen_ms));
        let own = table.admin_records().owner(&session.vault_id()).map(|owner| owner.zone.as_str());
        let here = shortcuts::node_here(session.folder());
        let name = |node| table.names().name(&node).map_or_else(|| node.short(), String::from);
        Vec::from_iter(lately.into_iter().map(|(record, seen_ms)| Self {
            name: name(record.node()),
            plain_name: match (table.names().name(&record.node()), record.cert.zone()) {
                (Some(name), owner) if Some(owner) == own => human::name(format!("your machine {name}").as_bytes()),
                (Some(name), owner) if name != owner => human::name(format!("{owner}'s machine {name}").as_bytes()),
                (_, owner) => human::name(format!("{owner}'s machine").as_bytes()),
            },
            id: record.node().short(),
            admitted_by: record.cert.delegation().map(|delegation| name(delegation.node())),
            seen_ms,
            vetted: members.is_vetted(&record.node()),
            is_here: Some(record.node()) == here,
        }))
    }

    /// The first few, as a part of a sentence.
    pub(crate) fn names(all: &[&Self]) -> String {
        let one = |it: &&Self| {
            let by = it.admitted_by.as_deref().map_or("the cluster's key".into(), |by| human::name(by.as_bytes()));
            format!("{} ({}) on {}, admitted by {by}", human::name(it.name.as_bytes()), it.id, human::date(it.seen_ms))
        };
        let mut named = Vec::from_iter(all.iter().take(NAMED).map(one));
        named.extend((all.len() > NAMED).then(|| format!("and {} more", all.len() - NAMED)));
        named.join("; ")
    }

    /// The same for the page.
    pub(crate) fn plain_names(all: &[&Self]) -> String {
        let named = all.iter().take(NAMED).map(|it| it.plain_name.clone());
        Vec::from_iter(named.chain((all.len() > NAMED).then(|| format!("and {} more", all.len() - NAMED)))).join(", ")
    }

    /// What to do about them.
    pub(crate) fn advice(all: &[&Self]) -> String {
        let vetting = match all.iter().all(|it| it.vetted) {
            true => "",
            false => {
                " For their first 30 days, older machines keep a copy of what moves to them, unless the founder runs 'potluck node confirm'."
            }
        };
        format!("If nobody in the club owns one of them, the founder runs 'potluck node evict'.{vetting}")
    }
}
