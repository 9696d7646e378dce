//! One screen of an errand, and the exchange with the page.

use potluck_engine::human;
use potluck_engine::nightly::unattended;
use potluck_engine::session::Session;
use potluck_engine::vault::keys::VaultSecret;
use potluck_proto::club::Consequences;
use serde::Serialize;

use crate::cli::context::Context;
use crate::cli::failure;
use crate::cli::setup::relay::Relay;
use crate::operations::setup::Answer;
use crate::system::now_ms;

pub(super) const SHEET: &str = "The 24 words of your recovery sheet";

/// Its answer has the `text` of the field, and the number of the chosen `option`.
#[derive(Default, Serialize)]
#[serde(tag = "ask", rename = "form")]
pub(super) struct Form {
    title: String,
    lines: Vec<String>,
    /// Sentences that stand out.
    warnings: Vec<String>,
    /// Each has a label and a note. The first is chosen at first.
    options: Vec<[String; 2]>,
    field: Option<Field>,
    /// A text to copy.
    pub(super) letter: String,
    /// A text that is folded away.
    pub(super) details: String,
    /// The label of its button. An empty one gives no button.
    go: String,
    /// All is done, so there is nothing to cancel.
    is_last: bool,
    /// Its answer changes nothing, so the page may go back to it.
    is_question: bool,
    /// No option is chosen at first, as a slip could not be undone.
    pub(super) is_open_choice: bool,
}

#[derive(Serialize)]
struct Field {
    label: String,
    value: String,
    is_long: bool,
}

impl Form {
    pub(super) fn new(title: impl Into<String>, go: &str) -> Self {
        Self { title: title.into(), go: go.into(), ..Self::default() }
    }

    pub(super) fn question(title: impl Into<String>) -> Self {
        Self { is_question: true, ..Self::new(title, "Next") }
    }

    pub(super) fn last(title: impl Into<String>) -> Self {
        Self { is_last: true, ..Self::new(title, "Close") }
    }

    /// No page follows this one. It has no button, and is answered as soon as it is shown.
    pub(super) fn farewell(title: &str) -> Self {
        Self { is_last: true, ..Self::new(title, "") }
    }

    pub(super) fn say(self, line: impl Into<String>) -> Self {
        self.say_all([line.into()])
    }

    pub(super) fn say_all(mut self, lines: impl IntoIterator<Item = String>) -> Self {
        self.lines.extend(lines);
        self
    }

    pub(super) fn warn_if(mut self, holds: bool, line: impl Into<String>) -> Self {
        self.warnings.extend(holds.then(|| line.into()));
        self
    }

    pub(super) fn option(mut self, label: impl Into<String>, note: impl Into<String>) -> Self {
        self.options.push([label.into(), note.into()]);
        self
    }

    pub(super) fn field(self, label: impl Into<String>, value: impl Into<String>) -> Self {
        Self { field: Some(Field { label: label.into(), value: value.into(), is_long: false }), ..self }
    }

    /// A field for words or a letter.
    pub(super) fn long_field_if(self, is_needed: bool, label: impl Into<String>) -> Self {
        Self { field: is_needed.then(|| Field { label: label.into(), value: String::new(), is_long: true }), ..self }
    }

    pub(super) fn foresee(mut self, consequences: &Consequences) -> Self {
        let Consequences { losses, losses_before, members, moved_bytes, .. } = consequences;
        let change = if losses == losses_before { ", as now".into() } else { format!(" instead of {losses_before}") };
        self = self.say(match losses {
            0 => "New backups will have no spare copy.".into(),
            _ => format!("New backups will survive the loss of {}{change}.", human::count(*losses as u64, "machine")),
        });
        let fuller = consequences.fuller_scheme.as_ref();
        self =
            self.say_all(fuller.map(|it| format!("If somewhat more is stored by then, the scheme is {it} instead.")));
        let later = consequences.later_scheme.as_ref();
        let eased = "If less is stored, or the machines are on more";
        self = self.say_all(later.map(|later| format!("{eased}, the club moves on to the scheme {later}.")));
        for member in members {
            let name = human::name(member.name.as_bytes());
            self = match member.gives_nothing {
                true => self.say(format!("{name} will give no space, so that member's room runs out.")),
                false => self.say(format!("{name} will have room for {}.", member.price())).warn_if(
                    member.is_crowded_out,
                    format!("The backups of {name} take more than that, and may stop."),
                ),
            };
        }
        self.say("Each member can count on that much, and may borrow room that the others do not use.")
            .say_all(
                (*moved_bytes > 0).then(|| format!("About {} move between the machines.", human::size(*moved_bytes))),
            )
            .warn_if(consequences.overfills, "What is stored no longer fits on the disks with all its spare pieces.")
            .warn_if(consequences.loses_way_in, "No machine can be reached from outside any more.")
            .warn_if(consequences.loses_inviter, "Nobody can invite any more, until a member takes the club over.")
    }
}

pub(super) struct Dialogue<'a> {
    pub(super) context: &'a Context<'a>,
}

impl Dialogue<'_> {
    pub(super) fn relay(&self) -> Relay<'_> {
        Relay(self.context.screen)
    }

    /// Shows a form until its button is pressed.
    pub(super) fn show(&self, form: Form) -> anyhow::Result<()> {
        self.until(form, |_| Ok(()))
    }

    /// Shows a form again with each error of `take`.
    pub(super) fn until<T>(&self, form: Form, take: impl Fn(&Answer) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let mut trouble = None;
        loop {
            let answer = self.relay().exchange(serde_json::to_value(&form)?, trouble)?;
            anyhow::ensure!(answer.option < form.options.len().max(1), "that is none of the choices");
            match take(&answer) {
                Ok(value) => return Ok(value),
                Err(why) => trouble = Some(failure::message(&why)),
            }
        }
    }

    /// With a key that needs no passphrase.
    pub(super) async fn session(&self) -> anyhow::Result<Session> {
        Ok(Box::pin(Session::open(&self.context.environment, unattended(&self.context.folder()?)?, None)).await?)
    }

    /// Checks the vault's words, and keeps them for the rest of the errand.
    pub(super) fn take_words(&self, typed: &str) -> anyhow::Result<()> {
        let words = VaultSecret::from_words(typed)?;
        self.context.folder()?.check_words(&words, now_ms())?;
        self.context.words.get_or_init(|| words);
        Ok(())
    }
}
