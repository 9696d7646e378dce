//! Puts files back while the page watches. It goes on if the page is closed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use potluck_engine::archive::{Displacer, Event, size_of};
use potluck_engine::human;
use potluck_engine::message::Message;
use potluck_engine::tasks::browse::{Placing, PutBack};
use potluck_sys::durable;

use super::visit::{Item, Opened, Putting, Visit};
use crate::explain;
use crate::system::awake::StayAwake;

/// Most places and problems that are named.
const NAMED: usize = 20;

/// How long the search for a conflict may take.
const COMPARING: Duration = Duration::from_secs(5);

pub(super) fn start(visit: Arc<Visit>, items: Vec<Item>, replace: bool, into: Option<PathBuf>) -> anyhow::Result<()> {
    let into = into.map(|folder| crate::operations::selection::on_disk(&folder).unwrap_or(folder));
    ensure!(
        into.as_ref().is_none_or(|folder| folder.is_absolute() && folder.is_dir()),
        Message::plain("there is no such folder")
    );
    let placing = into.map_or(if replace { Placing::Replace } else { Placing::KeepBoth }, Placing::Into);
    let cancel = {
        let mut putting = visit.putting.lock();
        ensure!(putting.as_ref().is_none_or(|it| it.ended), Message::plain("other files are still being put back"));
        putting.insert(Putting::default()).cancel.clone()
    };
    tokio::spawn(async move {
        let _awake = StayAwake::begin();
        tokio::select! {
            () = cancel.notified() => note(&visit, |it| it.cancelled = true),
            done = Box::pin(all(&visit, &items, &placing)) => if let Err(why) = done {
                leave_out(&visit, items.len() as u64, explain::failure(&why));
            }
        }
        note(&visit, |it| it.ended = true);
    });
    Ok(())
}

/// Whether putting these back would meet other files in their places.
pub(super) async fn has_conflict(visit: &Visit, items: &[Item]) -> anyhow::Result<bool> {
    let opened = visit.open(false).await?;
    let compare = async {
        for item in items {
            let (source, key, entry) = opened.find(item).await?;
            let task = |placing| PutBack { session: &opened.session, home: &visit.home, source, placing };
            let beside = task(&Placing::KeepBoth);
            let in_place = task(&Placing::Replace);
            if beside.target(&key, &entry).await != in_place.target(&key, &entry).await {
                return Ok(true);
            }
        }
        Ok(false)
    };
    // A large file takes long to compare, and asking does no harm.
    tokio::time::timeout(COMPARING, compare).await.unwrap_or(Ok(true))
}

/// An error, after the name of the file that it is about.
fn about(name: &str, error: &anyhow::Error) -> Message {
    let mut message = explain::failure(error);
    message.plain = if message.plain.is_empty() { format!("{name}.") } else { format!("{name}: {}", message.plain) };
    message
}

fn note(visit: &Visit, change: impl FnOnce(&mut Putting)) {
    visit.putting.lock().as_mut().map(change);
}

fn leave_out(visit: &Visit, count: u64, why: Message) {
    note(visit, |it| {
        it.left_out += count;
        it.problems.extend((it.problems.len() < NAMED).then_some(why));
    });
}

async fn all(visit: &Visit, items: &[Item], placing: &Placing) -> anyhow::Result<()> {
    let opened = visit.open(false).await?;
    let mut targets = Vec::new();
    for item in items {
        // The second pass says why one cannot be found.
        if let Ok((source, key, entry)) = opened.find(item).await {
            let bytes = size_of(&source.reader, &key, &entry).await?;
            note(visit, |it| it.total += bytes);
            if *placing == Placing::Replace {
                let task = PutBack { session: &opened.session, home: &visit.home, source, placing };
                targets.extend(task.target(&key, &entry).await);
            }
        }
    }
    let displacer = Displacer::new(&opened.session, &visit.home, &targets);
    for item in items {
        if let Err(why) = one(visit, &opened, item, placing, &displacer).await {
            leave_out(visit, 1, about(&human::name(potluck_engine::vault::path::name(&item.key.0)), &why));
        }
    }
    Ok(())
}

async fn one(
    visit: &Visit,
    opened: &Opened,
    item: &Item,
    placing: &Placing,
    displacer: &Displacer,
) -> anyhow::Result<()> {
    let (source, key, entry) = opened.find(item).await?;
    let task = PutBack { session: &opened.session, home: &visit.home, source, placing };
    let target = task.target(&key, &entry).await.map_err(Message::plain)?;
    target.parent().map(durable::make_plain_folder).transpose()?;
    let reporter = |event: Event<'_>| match event {
        Event::Advanced(bytes) => note(visit, |it| it.bytes += bytes),
        Event::LeftOut { path, reason, .. } => leave_out(visit, 0, about(&human::path(path), &reason.into())),
        Event::Replaced { moved_to: Some(_), .. } | Event::Displaced { .. } => {
            let folders = displacer.displaced().folders;
            note(visit, |it| it.moved_to = folders.iter().map(|folder| human::path(folder)).collect());
        }
        Event::Protected(why) => leave_out(visit, 0, Message::plain(why)),
        Event::Unavailable { files, .. } => {
            leave_out(visit, 0, Message::plain(format!("{}: on machines that are off", human::count(files, "file"))))
        }
        Event::Unlisted(part) if part.why.is_some() => {
            leave_out(visit, 0, Message::plain(format!("{}: cannot be listed now", human::count(part.files, "file"))))
        }
        _ => {}
    };
    let stats = task.run(key, entry, &target, displacer, &reporter).await.map_err(|error| {
        note(visit, |it| it.files += error.restored);
        error.source
    })?;
    note(visit, |it| {
        (it.files, it.same, it.left_out) =
            (it.files + stats.files, it.same + stats.same, it.left_out + stats.left_out + stats.kept);
        it.places.extend((it.places.len() < NAMED).then(|| human::path(&target)));
    });
    Ok(())
}
