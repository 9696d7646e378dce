//! The order in which things are restored: all that can be read now, then what nodes bring that come back, then links,
//! and last what folders had.

use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use potluck_proto::id::NodeId;

use super::done::Done;
use super::failed::{Failed, wants_nodes};
use super::files::Files;
use super::places::{Event, Places};
use super::{How, NAMED};
use crate::cli::context::Context;
use crate::cli::meter::Meter;
use crate::cli::screen::Screen;
use crate::cli::unlisted::Unlisted;
use crate::cli::{failure, human};
use crate::session::{FileStream, Reader, Session, SessionError};
use crate::vault::entry::{Entry, Kind};

/// How many bytes and small files may be fetched ahead.
const AHEAD: (u64, usize) = (64 << 20, 4096);

/// Most files that are remembered while they wait for nodes. Beyond that, all are gone through again.
const REMEMBERED: usize = 100_000;

/// About the time between two looks at who is away, and between two tries though nobody is known to be back.
const LOOK: Duration = Duration::from_secs(4);
const TRY: Duration = Duration::from_secs(30);

/// Whether something is to be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cli) enum Wanted {
    Yes,
    /// A folder that is made if it is missing, and otherwise stays as it is.
    OnTheWay,
    /// A folder is made all the same once something in it is wanted.
    No,
}

/// Something that has its place, and is not there yet.
struct Job {
    key: Bytes,
    entry: Entry,
    place: PathBuf,
}

/// What one round has left for later.
#[derive(Default)]
struct Later {
    links: Vec<Job>,
    /// Files that nodes may have which are away, each with what was said.
    waiting: Vec<(Job, SessionError)>,
    /// Further ones, beyond [`REMEMBERED`].
    forgotten: u64,
    unlisted: Unlisted,
}

impl Later {
    /// Files that wait for nodes and are found only by going through all again.
    fn unknown(&self) -> u64 {
        self.forgotten + if self.unlisted.why.as_ref().is_some_and(wants_nodes) { self.unlisted.files } else { 0 }
    }

    fn all_waiting(&self) -> u64 {
        self.waiting.len() as u64 + self.unknown()
    }
}

/// Brings files of the vault into a folder of this machine.
pub(in crate::cli) struct Restore<'a> {
    session: &'a Session,
    reader: &'a Reader,
    screen: &'a Screen,
    meter: &'a Meter,
    how: How,
    places: Places,
    files: Files<'a>,
    /// In the order of their bytes in the stream.
    small: VecDeque<Job>,
    small_bytes: u64,
    stream: Option<FileStream>,
    later: Later,
    /// What a person has named, and why the first of those failed: that is the command's error.
    named: HashSet<Bytes>,
    failure: Option<anyhow::Error>,
    /// A later round does not repeat these warnings.
    said: HashSet<String>,
}

impl<'a> Restore<'a> {
    /// What has the key `top` becomes `target`.
    pub(in crate::cli) fn new(
        context: &Context<'a>,
        session: &'a Session,
        reader: &'a Reader,
        meter: &'a Meter,
        how: How,
        (top, target): (Bytes, &Path),
    ) -> Self {
        Self {
            session,
            reader,
            screen: context.screen,
            meter,
            how,
            places: Places::new(top, target, context.home.path(), how),
            files: Files::new(reader, context.screen, meter, how),
            small: VecDeque::new(),
            small_bytes: 0,
            stream: None,
            later: Later::default(),
            named: HashSet::new(),
            failure: None,
            said: HashSet::new(),
        }
    }

    /// One file or link at a place that a person has named.
    pub(in crate::cli) async fn one(mut self, key: &[u8], entry: Entry, place: &Path) -> anyhow::Result<Done> {
        match self.files.make(entry, place).await {
            Ok(()) => Ok(self.files.done),
            Err(failed) => Err(self.files.done.cut(anyhow::Error::from(failed).context(human::key(key)))),
        }
    }

    /// These files, and what is `wanted` in these folders. They are in order, and none is in another.
    pub(in crate::cli) async fn all(
        mut self,
        named: &[(Bytes, Entry)],
        wanted: impl Fn(&[u8], &Entry) -> Wanted,
    ) -> anyhow::Result<Done> {
        self.named = named.iter().map(|(key, _)| key.clone()).collect();
        match self.rounds(named, &wanted).await.err().or(self.failure) {
            None => Ok(self.files.done),
            Some(error) => Err(self.files.done.cut(error)),
        }
    }

    async fn rounds(
        &mut self,
        named: &[(Bytes, Entry)],
        wanted: &dyn Fn(&[u8], &Entry) -> Wanted,
    ) -> anyhow::Result<()> {
        self.round(named, wanted).await?;
        let (mut away, mut fewest, mut since) = (Vec::new(), u64::MAX, Instant::now());
        while let waiting @ 1.. = self.later.all_waiting() {
            away = self.session.nodes_away().await;
            let has_gained = waiting < fewest;
            if has_gained {
                (fewest, since) = (waiting, Instant::now());
            }
            let left = self.how.wait.saturating_sub(since.elapsed());
            // With everybody there one more try is made: a node may have come back during the round.
            if left.is_zero() || self.how.dry_run || (away.is_empty() && !has_gained) {
                break;
            }
            if has_gained && !away.is_empty() {
                self.tell_of_waiting(&away);
            }
            self.await_any(&away, left.min(TRY)).await;
            if self.later.unknown() > 0 {
                self.round(named, wanted).await?;
            } else {
                for (job, _) in std::mem::take(&mut self.later.waiting) {
                    self.make_late(job).await?;
                }
            }
        }
        for link in std::mem::take(&mut self.later.links) {
            self.make_late(link).await?;
        }
        self.places.finish(&mut self.files.done.unset);
        self.give_up(&away)
    }

    /// Goes through everything once.
    async fn round(
        &mut self,
        named: &[(Bytes, Entry)],
        wanted: &dyn Fn(&[u8], &Entry) -> Wanted,
    ) -> anyhow::Result<()> {
        let Done { files, bytes, replaced, .. } = self.files.done;
        (self.files.done, self.later, self.failure) =
            (Done { files, bytes, replaced, ..Done::default() }, Later::default(), None);
        self.meter.set(0);
        for (key, entry) in named.iter().filter(|(key, _)| !key.is_empty()) {
            self.expect_way(key, entry).await?;
        }
        self.places.begin()?;
        for (key, entry) in named {
            if entry.kind != Kind::Dir {
                self.take(key.clone(), entry.clone(), Wanted::Yes).await?;
                continue;
            }
            let mut scan = self.reader.scan(key.clone());
            while let Some((key, entry)) = self.later.unlisted.entry(&mut scan).await? {
                let wanted = wanted(&key, &entry);
                self.take(key, entry, wanted).await?;
            }
        }
        self.write_small((0, 0)).await?;
        // What an earlier round has made was not there already.
        self.files.done.same = self.files.done.same.saturating_sub(files);
        Ok(())
    }

    /// Looks up the folders down to what was named: those that have to be made are as private as they were.
    async fn expect_way(&mut self, key: &Bytes, entry: &Entry) -> anyhow::Result<()> {
        let above = (0..key.len() - 1).filter(|at| self.how.whole && key[*at] == b'/').map(|at| key.slice(..=at));
        for folder in above {
            match self.reader.get(&folder).await.map_err(Failed::from) {
                Ok(Some(entry)) => self.places.expect(&folder, entry, false),
                Err(Failed::All(error)) => return Err(error),
                // It is made as any new folder is.
                Ok(None) | Err(_) => {}
            }
        }
        if entry.kind == Kind::Dir {
            self.places.expect(key, entry.clone(), false);
        }
        Ok(())
    }

    async fn take(&mut self, key: Bytes, entry: Entry, wanted: Wanted) -> anyhow::Result<()> {
        if entry.kind == Kind::Dir {
            self.places.expect(&key, entry.clone(), wanted == Wanted::Yes);
        }
        if wanted == Wanted::No {
            return Ok(());
        }
        self.files.done.any_wanted |= wanted == Wanted::Yes;
        let place = match (entry.kind == Kind::Dir) == key.ends_with(b"/") {
            true => self.places.of(&key),
            false => Err(Failed::LeftOut(anyhow::anyhow!("its path does not fit what it is"))),
        };
        self.tell_events()?;
        let job = match place {
            Ok(place) => Job { key, entry, place },
            Err(failed) => return self.leave_out(&key, failed),
        };
        if self.files.attributes(&job.entry).is_ok_and(|had| had.lacks_xattrs) {
            self.files.done.incomplete += 1;
            let what = format!("{} had extended attributes that the snapshot lacks", human::key(&job.key));
            self.warn(self.files.done.incomplete, what);
        }
        match job.entry.kind {
            Kind::Dir => {}
            Kind::Symlink => self.later.links.push(job),
            _ if self.files.is_small(&job.entry, &job.place) => {
                self.stream.get_or_insert_with(|| self.reader.stream_all([])).add(job.entry.clone());
                self.small_bytes += job.entry.size;
                self.small.push_back(job);
                self.write_small(AHEAD).await?;
            }
            _ => {
                // What was fetched ahead for them would be in memory beside what comes for this one.
                self.write_small((0, 0)).await?;
                self.make(job).await?;
            }
        }
        Ok(())
    }

    /// Writes the small files that have waited longest, until no more bytes and files wait than these.
    async fn write_small(&mut self, (bytes, files): (u64, usize)) -> anyhow::Result<()> {
        // Without a stream one of them could not be had: each is fetched by itself, and says so.
        while self.small_bytes > bytes || self.small.len() > files || self.stream.is_none() {
            let Some(job) = self.small.pop_front() else { break };
            self.small_bytes -= job.entry.size;
            if let Some(stream) = &mut self.stream
                && let Some(parts) = together(stream, job.entry.size).await
            {
                let made = self.files.write_parts(&job.entry, &parts, &job.place).await;
                self.settle(job, made)?;
            } else {
                self.stream = None;
                self.make(job).await?;
            }
        }
        Ok(())
    }

    async fn make(&mut self, job: Job) -> anyhow::Result<()> {
        let made = self.files.make(job.entry.clone(), &job.place).await;
        self.settle(job, made)
    }

    async fn make_late(&mut self, job: Job) -> anyhow::Result<()> {
        match self.places.check(&job.place) {
            Ok(()) => self.make(job).await,
            Err(failed) => self.leave_out(&job.key, failed),
        }
    }

    fn settle(&mut self, job: Job, made: Result<(), Failed>) -> anyhow::Result<()> {
        match made {
            Ok(()) => {}
            Err(Failed::Away(why)) if self.later.waiting.len() < REMEMBERED => self.later.waiting.push((job, why)),
            Err(Failed::Away(_)) => self.later.forgotten += 1,
            Err(failed) => self.leave_out(&job.key, failed)?,
        }
        Ok(())
    }

    /// Returns when one of these nodes is back, or after about so long.
    async fn await_any(&self, away: &[NodeId], longest: Duration) {
        let begun = Instant::now();
        self.meter.say("waiting for nodes");
        loop {
            tokio::time::sleep(LOOK.mul_f64(rand::random_range(0.8..1.2))).await;
            let still = self.session.nodes_away().await;
            if still.is_empty() || away.iter().any(|node| !still.contains(node)) || begun.elapsed() >= longest {
                return self.meter.say("");
            }
        }
    }

    fn tell_of_waiting(&self, away: &[NodeId]) {
        let first = self.later.waiting.first().map(|(job, _)| format!(", first {}", human::key(&job.key)));
        let what = format!(
            "all that can be read now is restored. For {}{}, {}. This waits for {}; Ctrl-C keeps what is here",
            human::count(self.later.all_waiting(), "more file"),
            first.unwrap_or_default(),
            needed(away),
            human::span(self.how.wait)
        );
        self.meter.aside(|| self.screen.warn(what));
    }

    /// Names what is still missing.
    fn give_up(&mut self, away: &[NodeId]) -> anyhow::Result<()> {
        let (all, later) = (self.later.all_waiting(), std::mem::take(&mut self.later));
        for (job, why) in later.waiting {
            self.leave_out(&job.key, Failed::Away(why))?;
        }
        self.meter.aside(|| later.unlisted.tell(self.screen));
        self.files.done.left_out += later.forgotten + later.unlisted.files;
        let files = human::count(all, "file");
        match away {
            _ if all == 0 => {}
            [] => self
                .warn(1, format!("{files} cannot be read though no node is away: 'potluck check' says what is lost")),
            away => {
                self.files.done.waiting = all;
                self.warn(1, format!("for {files}, {}. Then the same command fetches what is missing", needed(away)));
            }
        }
        Ok(())
    }

    fn leave_out(&mut self, key: &Bytes, failed: Failed) -> anyhow::Result<()> {
        match failed {
            Failed::All(error) => return Err(error),
            failed if self.named.contains(key) && self.failure.is_none() => {
                self.failure = Some(anyhow::Error::from(failed).context(human::key(key)));
            }
            failed @ Failed::InUse(_) => self.warn(1, failure::text(&failed.into())),
            failed => {
                self.files.done.left_out += 1;
                let what = format!("left out: {}: {}", human::key(key), failure::text(&failed.into()));
                self.warn(self.files.done.left_out, what);
            }
        }
        Ok(())
    }

    fn tell_events(&mut self) -> Result<(), Failed> {
        for event in std::mem::take(&mut self.places.events) {
            match event {
                Event::Replaces(place) => self.files.replaces(&place)?,
                Event::Renamed(key, place) => {
                    self.files.done.renamed += 1;
                    let (key, place) = (human::key(&key), human::path(&place));
                    let what = format!("{key} is restored as {place}: the target takes its name for that of another");
                    self.warn(self.files.done.renamed, what);
                }
            }
        }
        Ok(())
    }

    /// Says something once. It is the `number`th of its kind.
    fn warn(&mut self, number: u64, what: String) {
        if number <= NAMED && !self.said.contains(&what) {
            self.meter.aside(|| self.screen.warn(&what));
            self.said.insert(what);
        }
    }
}

/// What files wait for.
fn needed(away: &[NodeId]) -> String {
    let named: Vec<String> = away.iter().take(NAMED as usize).map(|node| node.short().to_string()).collect();
    match away.len() {
        1 => format!("the node {} has to come back", named[0]),
        count => format!("some of the {count} nodes that are away have to come back ({})", named.join(", ")),
    }
}

/// The next file's parts out of a stream of several; `None` if they cannot be had.
async fn together(stream: &mut FileStream, size: u64) -> Option<Vec<Bytes>> {
    let (mut parts, mut len) = (Vec::new(), 0);
    while len < size {
        let part = stream.next().await?.ok()?;
        len += part.len() as u64;
        parts.push(part);
    }
    Some(parts)
}
