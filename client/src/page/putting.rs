//! Puts files back while the page watches. It goes on if the page is closed.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::ensure;
use potluck_proto::durable;

use super::visit::{Item, Opened, Putting, Visit, plainly};
use crate::archive::{Event, size_of};
use crate::human;
use crate::machine::awake::StayAwake;
use crate::tasks::browse::{Placing, PutBack};

/// Most places and problems that are named.
const NAMED: usize = 20;

pub(super) fn start(visit: Arc<Visit>, items: Vec<Item>, replace: bool, into: Option<PathBuf>) -> anyhow::Result<()> {
    let into = into.map(|folder| crate::page::selection::on_disk(&folder).unwrap_or(folder));
    ensure!(into.as_ref().is_none_or(|folder| folder.is_absolute() && folder.is_dir()), "there is no such folder");
    let placing = into.map_or(if replace { Placing::Replace } else { Placing::KeepBoth }, Placing::Into);
    let cancel = {
        let mut putting = visit.putting.lock();
        ensure!(putting.as_ref().is_none_or(|it| it.ended), "other files are still being put back");
        putting.insert(Putting::default()).cancel.clone()
    };
    tokio::spawn(async move {
        let _awake = StayAwake::begin();
        tokio::select! {
            () = cancel.notified() => note(&visit, |it| it.cancelled = true),
            done = Box::pin(all(&visit, &items, &placing)) => if let Err(why) = done {
                leave_out(&visit, items.len() as u64, plainly(&why));
            }
        }
        note(&visit, |it| it.ended = true);
    });
    Ok(())
}

fn note(visit: &Visit, change: impl FnOnce(&mut Putting)) {
    visit.putting.lock().as_mut().map(change);
}

fn leave_out(visit: &Visit, count: u64, why: String) {
    note(visit, |it| {
        it.left_out += count;
        it.problems.extend((it.problems.len() < NAMED).then_some(why));
    });
}

async fn all(visit: &Visit, items: &[Item], placing: &Placing) -> anyhow::Result<()> {
    let opened = visit.open(false).await?;
    for item in items {
        // The second pass says why one cannot be found.
        if let Ok((source, key, entry)) = opened.find(item).await {
            let bytes = size_of(&source.reader, &key, &entry).await?;
            note(visit, |it| it.total += bytes);
        }
    }
    for item in items {
        if let Err(why) = one(visit, &opened, item, placing).await {
            leave_out(visit, 1, format!("{}: {}", human::name(crate::vault::path::name(&item.key.0)), plainly(&why)));
        }
    }
    Ok(())
}

async fn one(visit: &Visit, opened: &Opened, item: &Item, placing: &Placing) -> anyhow::Result<()> {
    let (source, key, entry) = opened.find(item).await?;
    let task = PutBack { session: &opened.session, home: &visit.home, source, placing };
    let target = task.target(&key, &entry).await.map_err(anyhow::Error::msg)?;
    target.parent().map(durable::make_plain_folder).transpose()?;
    let reporter = |event: Event<'_>| match event {
        Event::Advanced(bytes) => note(visit, |it| it.bytes += bytes),
        Event::LeftOut { path, reason, .. } => {
            leave_out(visit, 0, format!("{}: {}", human::path(path), plainly(&reason.into())))
        }
        Event::Protected(why) => leave_out(visit, 0, why.to_string()),
        Event::Unavailable { files, .. } => {
            leave_out(visit, 0, format!("{}: on machines that are off", human::count(files, "file")))
        }
        Event::Unlisted(part) if part.why.is_some() => {
            leave_out(visit, 0, format!("{}: cannot be listed now", human::count(part.files, "file")))
        }
        _ => {}
    };
    let stats = task.run(key, entry, &target, &reporter).await.map_err(|error| {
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
