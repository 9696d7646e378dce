//! This machine as the commands see it. Turns the notices of a join, a lock or a leave into words.

use std::path::Path;

use potluck_engine::health::Status;
use potluck_proto::member::Fate;

use crate::archive::PathKind;
use crate::cli::context::Context;
use crate::cli::failure;
use crate::cli::terminal::exposure::tell_of_search;
use crate::cli::terminal::screen::Screen;
use crate::human;
use crate::machine::MachineError;
use crate::machine::host::{Host, Listener, Notice, Occasion};
use crate::machine::job::program;
use crate::machine::node::{OwnNode, needs_sudo};

/// This machine, with the context's screen as its listener.
pub(super) fn host<'a>(context: &'a Context<'_>) -> Host<'a> {
    let Context { home, vault, environment, screen, words, .. } = context;
    Host { home, vault: vault.as_deref(), words, environment, observer: *screen, listener: context }
}

/// What this user types for `potluck node VERB` on the node in `data`.
pub(super) fn node_command(verb: &str, data: &Path) -> String {
    // sudo has a PATH of its own.
    let by_sudo = || format!("sudo {}", program().map_or("potluck".into(), |path| human::path(&path)));
    format!("{} node {verb} --data {}", if needs_sudo(data) { by_sudo() } else { "potluck".into() }, human::path(data))
}

/// Notes it in the status if the node that `join` has set up here does not run.
pub(super) fn note_absent_node(context: &Context<'_>, status: &mut Status) {
    const STOPPED: &str = "this machine's own node does not run";
    let Ok(node) = OwnNode::find(host(context), None) else { return };
    status.own_absence = Some(match node.missing_folder() {
        Some(folder) => format!(
            "the folder of this machine's own node is gone: {}. If it is lost for good, ask for a new token and give \
             it to 'potluck join'. Otherwise connect its disk first",
            human::path(&folder)
        ),
        None if !node.is_stopped() => return,
        None if node.is_contained() => format!("{STOPPED}: start the container 'node', and read its log"),
        None => format!("{STOPPED}. If its disk is unplugged, connect that first"),
    });
    status.local.can_start_node = !node.is_contained();
}

fn tell_of_lost(screen: &Screen, name: &str, devices: Result<Vec<String>, MachineError>) {
    let name = human::name(name.as_bytes());
    match devices {
        Ok(devices) if devices.iter().any(|device| !device.starts_with("nightly:")) => {
            let _ = screen.remark(format!("{name} is shut out."));
        }
        Ok(_) => screen.warn(format!(
            "{name} was never locked, so its disk has your words. If others may get at that disk, see \"After a theft\" \
             in the manual"
        )),
        Err(why) => screen.warn(format!(
            "{name} is not shut out yet ({}). Later, find it with 'potluck device list', and run 'potluck device \
             revoke NAME'",
            failure::text(&why.into())
        )),
    }
}

fn tell_shut_out_later(screen: &Screen, name: &str, why: anyhow::Error) {
    screen.warn(format!(
        "{} is not shut out yet ({}). Potluck does that by itself as soon as it can, and keeps your words on this \
         computer for it",
        human::name(name.as_bytes()),
        failure::text(&why)
    ));
}

fn tell_of_retired_machine(screen: &Screen, result: Result<String, crate::session::SessionError>) {
    screen.warn(match result {
        Ok(label) => format!("{label} counts as lost, so backups have no spare copy until another machine gives space"),
        Err(why) => format!(
            "nobody can back up until the lost machine is retired ({why}): ask your friend to run 'potluck node lost NAME'"
        ),
    });
}

/// What the founder runs for a machine of that fate.
fn founders_step(fate: Fate) -> &'static str {
    match fate {
        Fate::Lost => "'potluck node lost NAME'",
        Fate::Stolen => "'potluck node evict NAME'",
    }
}

fn tell_of_report(screen: &Screen, label: &str, fate: Fate, failure: Option<crate::session::SessionError>) {
    let remark = match (failure, fate) {
        (Some(why), _) => {
            let step = founders_step(fate);
            return screen.warn(format!("the club is not told of {label} ({why}): ask the founder to run {step}"));
        }
        (None, Fate::Lost) => format!("The club is told that {label} is lost."),
        (None, Fate::Stolen) => {
            format!("The club is told that {label} is stolen. If it runs, the founder is urged to evict it.")
        }
    };
    let _ = screen.remark(remark);
}

fn tell_of_unclear_machine(screen: &Screen, labels: &[String], fate: Fate) {
    screen.warn(format!(
        "the club is not told of the lost computer, as it is not certain which machine that was. If it was {}, ask the \
         founder to run {}. If you are the founder, first run 'potluck node restore-key' on a machine that \
         gives space",
        labels.join(" or "),
        founders_step(fate)
    ));
}

fn tell_of_no_successor(screen: &Screen, why: MachineError) {
    if matches!(why, MachineError::SpaceWithoutInvitation) {
        return screen.warn(why);
    }
    screen.warn(format!(
        "this computer gives no space yet ({}). Later, run 'potluck join --space SIZE', or ask for an invitation",
        failure::text(&why.into())
    ));
}

fn tell_of_no_modes(screen: &Screen, folder: &Path, has_keys: bool) {
    screen.warn(format!(
        "{} is on a file system without owners, such as exFAT. {}exFAT also has no journal, so a power cut or a pulled \
         plug can damage the whole disk. ext4 has neither flaw",
        human::path(folder),
        if has_keys { "Every user of this machine can read the keys there. " } else { "" }
    ));
}

fn tell_of_no_spare_copy(screen: &Screen, spreads: bool) {
    let cure = match spreads {
        true => "The first nightly backup after a friend has joined spreads them",
        false => "Once a friend has joined, run 'potluck vault recode --prune': that spreads them",
    };
    screen.warn(format!("your backups have no spare copy yet. {cure}"));
}

fn tell_not_revoked(screen: &Screen, vault: &str, why: anyhow::Error, after: Occasion) {
    let command = match after {
        Occasion::Join => "join",
        Occasion::JoinWithoutFolders => "join --no-folders",
        Occasion::Leave => "leave",
    };
    screen.warn(format!(
        "the nightly device is not revoked yet ({}). Its key is deleted here, but a copy could still read \
                     the vault: run 'potluck {command} --vault {vault}' again",
        failure::text(&why)
    ));
}

impl Listener for Context<'_> {
    fn tell(&self, notice: Notice<'_>) {
        let screen = self.screen;
        match notice {
            Notice::Warnings(lines) => eprint!("{lines}"),
            Notice::Doubt(doubt) => screen.warn(doubt),
            Notice::Door(door) => _ = screen.remark(format!("Friends will look for this machine at {door}.")),
            Notice::LinkLeadsOut { link, target } => tell_of_link(screen, link, target),
            Notice::MountLeftOut(point) => tell_of_mount(screen, &human::path(point)),
            Notice::TrashLeftOut { bytes } => tell_of_saving(screen, bytes),
            Notice::DiskAdded { moves } => tell_of_disk(screen, moves),
            Notice::KeepsTrash { profile } => offer_known_paths(screen, &human::path(profile)),
            Notice::SecondVault(name) => screen.warn(format!(
                "{name} has backups in this cluster already, and gets a second, empty vault with new words now. The \
                 earlier files come back with their own words: 'potluck recover --vault earlier', or step by step with \
                 'potluck vault recover --name earlier'"
            )),
            Notice::KeyStays { data, why } => {
                screen.warn(format!("the cluster's key stays here until '{}' succeeds ({why})", node_command("lock-key", data)));
            }
            Notice::ShutOutLater { name, why } => tell_shut_out_later(screen, name, why.into()),
            Notice::ShutOut { name, names } => tell_of_lost(screen, name, names),
            Notice::Searched { exposure, knows_time } => tell_of_search(screen, exposure, knows_time),
            Notice::CommandsLeftOut(file) => screen.warn(format!(
                "the lost computer's commands and rules of its own do not run here. They are in {}: copy those that \
                 you want into nightly.toml beside it",
                human::path(file)
            )),
            Notice::NoticesTaken(Ok(None)) => {}
            Notice::NoticesTaken(Ok(Some((name, targets)))) => screen.note(format!(
                "as on {name}, notices go to {targets}. If that computer is lost, 'potluck recover' brings its files \
                 and its other settings back"
            )),
            Notice::NoticesTaken(Err(why)) => {
                screen.warn(format!("your other computers' notices are not known ({why}): set them again with 'potluck notify'"));
            }
            Notice::OwnKeyAtNight(why) => screen.warn(format!(
                "{}. Your files come back all the same: run 'potluck join' once more machines are up",
                failure::text(&why.into())
            )),
            Notice::NeedsSudo => screen.note("the node runs as a system service, so sudo may ask for your password"),
            Notice::Sleeps(warning) => screen.warn(warning),
            Notice::Unseen => screen.warn(
                "you will not hear if your backups stop. Allow notices from Script Editor under System Settings, \
                 Notifications, and try again with 'potluck notify'. That command also sets up mail or ntfy",
            ),
            Notice::Joining => _ = screen.remark("Joining the cluster."),
            Notice::CutOff { data } => {
                let doctor = node_command("doctor", data);
                screen.warn(format!("the node reaches no other member yet: '{doctor}' finds out why"));
            }
            Notice::TooFew(absent) => screen.note(format!(
                "a new vault needs more than half of all machines. Not reached yet: {}. If one is gone for good, the \
                 founder says so with 'potluck node lost NAME'",
                absent.join(", ")
            )),
            Notice::NotLocked(why) => screen.warn(format!("this machine has the words until 'potluck vault lock' succeeds ({why})")),
            Notice::Met(Ok(said)) => _ = screen.remark(said.trim()),
            Notice::Met(Err(why)) => screen.warn(why),
            Notice::MachineRetired(result) => tell_of_retired_machine(screen, result),
            Notice::MachineReported { label, fate, failure } => tell_of_report(screen, &label, fate, failure),
            Notice::MachineUnclear { labels, fate } => tell_of_unclear_machine(screen, &labels, fate),
            Notice::NoSuccessor(why) => tell_of_no_successor(screen, why),
            Notice::Foreseen(text) => _ = screen.remark(text),
            Notice::OfferBeyondDisks(most) => tell_of_small_disk(screen, most),
            Notice::CameBack(Ok(None)) => {}
            Notice::CameBack(Ok(Some(former))) => {
                let _ = screen.remark(format!("This machine takes the place of {former}, which counts as lost until it runs again."));
            }
            Notice::CameBack(Err(why)) => screen.warn(format!(
                "the vault's former machine may still count ({why}): the founder ends that with 'potluck node lost NAME', \
                 and 'potluck node vaults assign VAULT MACHINE' lets this one count for your share"
            )),
            Notice::NoModes { folder, has_keys } => tell_of_no_modes(screen, folder, has_keys),
            Notice::TokenLives(why) => screen.warn(format!(
                "the token may still admit somebody else until it runs out ({why}): keep it secret, or run this again \
                 later"
            )),
            Notice::Opened(session) => {
                screen.watch(session.cluster().members().absentees());
                self.tell_of_end(session);
                self.tell_of_clock(session);
            }
            Notice::NoSpareCopy { spreads } => tell_of_no_spare_copy(screen, spreads),
            Notice::NoAgentService(None) => screen.warn(
                "no service is installed. After each boot, 'potluck join --yes --no-backup' starts the node and the agent",
            ),
            Notice::NoAgentService(Some(why)) => {
                screen.warn(format!("the agent is no service ({why}): after each boot it needs 'potluck agent start'"));
            }
            Notice::ForeignScheduler => {
                screen.warn("if you have given the nightly backup to cron or launchd, remove that job");
            }
            Notice::UnknownDevice(why) => screen.warn(format!(
                "the nightly device cannot be revoked ({why}): see 'potluck device list' and 'potluck device revoke'"
            )),
            Notice::NotRevoked { vault, why, after } => tell_not_revoked(screen, vault.name(), why.into(), after),
        }
    }
}

fn tell_of_link(screen: &Screen, link: &str, target: &str) {
    screen.note(format!(
        "{link} is a link to {target}, outside the folders that you keep. To keep that too: potluck gaps --keep {link}"
    ));
}

fn tell_of_saving(screen: &Screen, bytes: u64) {
    let _ = screen.remark(format!("Trash and caches are left out, which saves at least {}.", human::size(bytes)));
}

fn tell_of_disk(screen: &Screen, moves: bool) {
    let _ = screen.remark(match moves {
        true => "The shards move in the background. Leave an old disk plugged in while 'potluck node disks' lists it.",
        false => "New shards go to that disk. To move the older ones there too, repeat this command with --move.",
    });
}

fn tell_of_small_disk(screen: &Screen, most: u64) {
    screen.warn(format!(
        "the disk has room for only {}, and only so much of the offer counts. To offer less, run 'potluck join \
         --space SIZE'",
        human::size(most)
    ));
}

fn tell_of_mount(screen: &Screen, point: &str) {
    screen.note(format!(
        "{point} is left out, as it is a mounted cloud or an open encrypted folder. To keep it too: \
         potluck gaps --keep {point}"
    ));
}

fn offer_known_paths(screen: &Screen, profile: &str) {
    let kinds = PathKind::LEFT_OUT_BY_DEFAULT.map(PathKind::name);
    screen.note(format!(
        "your backup also keeps the trash, some caches and mounted clouds. To leave those out, tick them under \
         Settings on your page, or write this under [backup] in {profile}: exclude-kind = {kinds:?}"
    ));
}
