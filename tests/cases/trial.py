"""Applies the same random operations to a mount and to a plain folder: trial.py KIND SEED STEPS

  watched   compares the whole folder after each step
  cold      compares only each step's result and file, so that steps meet what the mount has not looked at yet
  killed    like cold, and kills the mount at random moments
  travels   like cold, and the line goes for some steps and a remount, after another device has written, pruned and
            recoded. It needs `second_device`, and the nodes' process ids in node*.pid

Commits run beside the steps, and files stay open over them. After a flush, a second mount shows what the cluster has.
A seed repeats the operations, but not the timing of commits and kills. Needs an empty vault, and leaves it empty.
"""

import collections
import glob
import os
import random
import signal
import subprocess
import sys
import threading
import time
import traceback

from operations import Folder, choose, noise

# In seconds.
PATIENCE = 60
# The mean number of steps between two flushes, remounts or kills.
ROUND = 60
# What a call gets from a killed mount. EIO comes if the kernel was just handing the request over.
DEAD = ("ENOTCONN", "ECONNABORTED", "EIO")


def potluck(*arguments):
    return subprocess.Popen(["potluck", "--quiet", *arguments])


def other(*arguments):
    succeeds(potluck("--home", "other", *arguments))


def signal_nodes(number):
    for name in glob.glob("node*.pid"):
        with open(name) as file:
            os.kill(int(file.read()), number)


def succeeds(process):
    assert process.wait(PATIENCE) == 0, process


def agree(what, expected, found):
    if expected != found and isinstance(expected, dict) and isinstance(found, dict):
        for key in sorted(expected.keys() | found.keys()):
            agree(f"{what}: {key!r}", expected.get(key), found.get(key))
    assert expected == found, f"{what}: expected {expected}, found {found}"


class Mount(Folder):
    def __init__(self, root, *flags):
        super().__init__(root)
        os.makedirs(root, exist_ok=True)
        self.process = potluck("mount", root, *flags)
        self.is_killed = False
        deadline = time.monotonic() + PATIENCE
        while not os.path.ismount(root):
            assert self.process.poll() is None and time.monotonic() < deadline, "the mount does not start"
            time.sleep(0.005)

    def flush(self):
        return potluck("mount", "--flush", self.root)

    def unmount(self):
        self.close_all()
        succeeds(potluck("umount", self.root))
        succeeds(self.process)


class Trial:
    def __init__(self, kind, seed):
        self.kind, self.dice = kind, random.Random(seed)
        self.history, self.counts = [], collections.Counter()
        os.mkdir("plain")
        self.plain = Folder("plain")
        self.is_online = True
        self.start()

    def note(self, *event):
        self.history.append(event)
        self.counts[event[0]] += 1

    def start(self):
        # A short refresh makes the kernel ask again, and a small staging is soon full.
        size = "1GiB" if self.kind == "travels" else self.dice.choice(["32MiB", "1GiB"])
        self.mount = Mount("m", "--refresh", "1s", "--cache-size", size)
        if self.is_online:
            self.flushing = self.mount.flush()

    def step(self):
        operation = choose(self.dice, self.plain)
        self.note(*operation)
        agree("the result", self.plain.apply(operation), self.mount.apply(operation))
        look = ("look", operation[1])
        if operation[1] in self.plain.handles or isinstance(operation[1], str):
            agree("the file", self.plain.apply(look), self.mount.apply(look))
        if self.kind == "watched":
            agree("the mount", self.plain.picture(content=False), self.mount.picture(content=False))
        if self.dice.randrange(8) == 0 and self.is_online and self.flushing.poll() is not None:
            succeeds(self.flushing)
            self.note("commit")
            self.flushing = self.mount.flush()

    def compare_cluster(self):
        # A mount of this device would fill the same cache.
        fresh = Mount("fresh", "--read-only", *(["--home", "other"] if self.kind == "travels" else []))
        expected = self.plain.picture()
        agree("the cluster", expected, fresh.picture())
        if self.kind == "watched":
            agree("the mount", fresh.picture(exact_times=True), self.mount.picture(exact_times=True))
        fresh.unmount()

    def flush(self):
        self.note("flush")
        succeeds(self.mount.flush())
        self.compare_cluster()
        for handle in self.plain.handles:
            agree(f"handle {handle}", self.plain.look(handle), self.mount.look(handle))

    def remount(self):
        self.note("remount")
        self.plain.close_all()
        self.mount.unmount()
        self.start()
        self.compare_cluster()

    def upkeep(self):
        """Another device adds a folder that the mount never visits, and moves all data to other stripes."""
        scheme = ["1+2", "1+1"][self.counts["upkeep"] % 2]
        self.note("upkeep", scheme)
        self.plain.close_all()
        self.mount.unmount()
        before = offline_state()
        os.makedirs("theirs/deep", exist_ok=True)
        for number in range(300):
            with open(f"theirs/deep/{number}", "w") as file:
                file.write(scheme)
        other("put", "-r", "theirs", "theirs")
        other("vault", "scheme", scheme)
        other("vault", "recode")
        other("prune", "--now", "--max-unused", "0")
        self.start()
        succeeds(self.flushing)
        deadline = time.monotonic() + PATIENCE
        while offline_state() == before:
            assert time.monotonic() < deadline, "the mount does not fetch the names"
            time.sleep(0.05)

    def compare_offline(self):
        """All that the mount has written is there, and so are the names and the small files of the other device."""
        found = self.mount.picture()
        agree("the other device's files", 300, sum(path.startswith("theirs/deep/") for path in found))
        agree("the mount", self.plain.picture(), {path: it for path, it in found.items() if path[:6] != "theirs"})

    def travel(self):
        """A call that needs the nodes would wait for longer than a case may take, or fail after the remount."""
        self.upkeep()
        self.note("offline")
        self.is_online = False
        signal_nodes(signal.SIGSTOP)
        try:
            for is_remounted in (False, True):
                if is_remounted:
                    self.note("remount offline")
                    self.plain.close_all()
                    self.mount.close_all()
                    self.mount.process.kill()
                    self.mount.process.wait(PATIENCE)
                    subprocess.run(["umount", "m"], check=True)
                    self.start()
                for _ in range(ROUND):
                    self.step()
                self.compare_offline()
        finally:
            signal_nodes(signal.SIGCONT)
        self.is_online = True
        subprocess.run(["rm", "-r", "m/theirs", "theirs"], check=True)
        deadline = time.monotonic() + PATIENCE
        while self.mount.flush().wait(PATIENCE) != 0:
            assert time.monotonic() < deadline, "the mount does not find the nodes again"
        self.flush()

    def kill(self):
        """Every call that has returned must survive. The call that the kill cuts off may or may not."""
        self.note("kill")
        flushing = self.mount.flush()
        killer = threading.Thread(target=self.strike, args=(flushing, random.Random(self.dice.random())))
        killer.start()
        while True:
            operation = choose(self.dice, self.plain)
            # These take several calls.
            if operation[0] in ("map", "allocate"):
                continue
            self.note(*operation)
            result = self.mount.apply(operation)
            may_be_short = operation[0] in ("read", "write") and isinstance(result, int)
            if self.mount.is_killed and (result in DEAD or may_be_short):
                break
            agree("the result", self.plain.apply(operation), result)
        killer.join()
        agree("the mount's exit", -9, self.mount.process.wait(PATIENCE))
        self.counts["kill in a commit"] += is_committing()
        self.mount.close_all()
        subprocess.run(["umount", "m"], check=True)
        self.start()
        found = self.mount.picture()
        if operation[0] == "write" and result not in DEAD:
            self.plain.write(*operation[1:], first=result)
        if found != self.plain.picture():
            self.finish(operation)
        self.plain.close_all()
        agree("the next mount", self.plain.picture(), found)
        self.flush()

    def strike(self, flushing, dice):
        """Half of the kills aim at the short time between a commit's announcement and its checkpoint."""
        if dice.randrange(2):
            while flushing.poll() is None and not is_committing():
                time.sleep(0.0002)
            time.sleep(dice.uniform(0, 0.02))
        else:
            time.sleep(dice.uniform(0, 0.1))
        flushing.kill()
        self.mount.is_killed = True
        self.mount.process.kill()
        flushing.wait(PATIENCE)

    def finish(self, operation):
        """Applies a call that was cut off to the plain folder. The kernel splits a write, so its start may be there."""
        if operation[0] != "write":
            self.plain.apply(operation)
            return
        _, handle, offset, length, seed = operation
        for path, _ in self.plain.walk():
            if os.path.samestat(os.lstat(self.plain.file(path)), os.fstat(self.plain.file(handle))):
                with open(self.mount.file(path), "rb") as file:
                    arrived = os.path.commonprefix([os.pread(file.fileno(), length, offset), noise(seed, length)])
                self.plain.write(*operation[1:], first=len(arrived))

    def run(self, steps):
        usual = [self.flush, self.flush, self.remount]
        breaks = {"killed": [self.kill], "travels": [self.flush, self.travel]}.get(self.kind, usual)
        for number in range(steps // ROUND):
            for _ in range(self.dice.randint(0, 2 * ROUND)):
                self.step()
            succeeds(self.flushing)
            breaks[number % len(breaks)]()
        succeeds(self.flushing)
        succeeds(potluck("check", "--read-data"))
        subprocess.run(["find", "m", "plain", "-mindepth", "1", "-delete"], check=True)
        self.flush()
        self.mount.unmount()
        os.rmdir("plain")


def offline_state():
    with open(os.environ["POTLUCK_HOME"] + "/default/cache/heads", "rb") as file:
        return file.read()


def is_committing():
    return bool(glob.glob(os.environ["POTLUCK_HOME"] + "/*/staging/*/sent"))


def main(kind, seed, steps):
    assert kind in ("watched", "cold", "killed", "travels") and int(steps) >= ROUND, __doc__
    trial = Trial(kind, int(seed))
    try:
        trial.run(int(steps))
    except Exception as error:
        traceback.print_exc()
        print(*map(ascii, trial.history), sep="\n", flush=True)
        sys.exit(f"trial {kind} {seed} {steps} fails at step {len(trial.history)}: {error!a}")
    print(dict(trial.counts))


if __name__ == "__main__":
    main(*sys.argv[1:])
