"""Runs steps and a remount offline, after the second device has written, pruned and recoded."""

import os

from lockstep import ROUND, agree
from processes import HOME, PATIENCE, nodes_stopped, potluck, run, succeeds, wait_until

THEIR_FILES = 300


def other(*arguments):
    succeeds(potluck("--home", "other", *arguments))


def offline_state():
    with open(HOME + "/default/cache/heads", "rb") as file:
        return file.read()


def upkeep(trial):
    """The second device adds a folder that the mount never visits, and moves all data to other stripes."""
    scheme = ["1+2", "1+1"][trial.counts["upkeep"] % 2]
    trial.note("upkeep", scheme)
    trial.unmount()
    before = offline_state()
    os.makedirs("theirs/deep", exist_ok=True)
    for number in range(THEIR_FILES):
        with open(f"theirs/deep/{number}", "w") as file:
            file.write(scheme)
    other("put", "-r", "theirs", "theirs")
    other("vault", "scheme", scheme)
    other("vault", "recode")
    other("prune", "--now", "--max-unused", "0")
    trial.start()
    succeeds(trial.mount.flush())
    wait_until(lambda: offline_state() != before, "the mount does not fetch the names", pause=0.05)


def work_offline(trial):
    """All that the mount has written is there, and so are the names and the small files of the second device."""
    for _ in range(ROUND):
        trial.step()
    found = trial.mount.picture()
    agree("the other device's files", THEIR_FILES, sum(path.startswith("theirs/deep/") for path in found))
    own = {path: facts for path, facts in found.items() if not path.startswith("theirs")}
    agree("the mount", trial.model.moments[-1].shown, own)


def travel(trial):
    """A call that needs the nodes would wait for longer than a case may take, or fail after the remount."""
    upkeep(trial)
    trial.note("offline")
    trial.is_online = False
    with nodes_stopped():
        work_offline(trial)
        trial.note("remount offline")
        trial.close_all()
        trial.mount.kill()
        trial.mount.clear_after_kill()
        trial.start()
        work_offline(trial)
    trial.is_online = True
    run("rm", "-r", "m/theirs", "theirs")
    wait_until(lambda: trial.mount.flush().wait(PATIENCE) == 0, "the mount does not find the nodes again")
    trial.flush()
