"""Starts, signals and awaits a trial's commands, mounts and nodes."""

import contextlib
import glob
import os
import signal
import subprocess
import time

from operations import Folder

# In seconds.
PATIENCE = 60
HOME = os.environ["POTLUCK_HOME"]


def potluck(*arguments):
    return subprocess.Popen(["potluck", "--quiet", *arguments])


def succeeds(process):
    assert process.wait(PATIENCE) == 0, process


def run(*command):
    subprocess.run(command, check=True, timeout=PATIENCE)


def wait_until(condition, failure, pause=0.005):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, failure
        time.sleep(pause)


def signal_nodes(number):
    for name in glob.glob("node*.pid"):
        with open(name) as file:
            os.kill(int(file.read()), number)


@contextlib.contextmanager
def nodes_stopped():
    signal_nodes(signal.SIGSTOP)
    try:
        yield
    finally:
        signal_nodes(signal.SIGCONT)


def announcement():
    """What the staging has recorded about the last commit that was about to be sent, if anything."""
    for name in glob.glob(HOME + "/*/staging/*/sent"):
        with contextlib.suppress(FileNotFoundError), open(name, "rb") as file:
            return file.read()
    return None


class Mount(Folder):
    def __init__(self, root, *flags):
        super().__init__(root)
        os.makedirs(root, exist_ok=True)
        self.process = potluck("mount", root, *flags)
        self.is_killed = False
        wait_until(lambda: os.path.ismount(root) or self.process.poll() is not None, "the mount hangs at its start")
        assert self.process.poll() is None, "the mount does not start"
        self.connection = f"connections/{os.minor(os.stat(root).st_dev)}"

    def close(self, handle):
        """Also waits for FUSE's RELEASE, which finishes the file, and which the kernel sends in the background."""
        super().close(handle)
        wait_until(self.is_idle, "the mount does not answer a close", pause=0.0002)
        # A kill also ends the request. Then this call fails.
        os.statvfs(self.root)

    def is_idle(self):
        with open(self.connection + "/waiting") as file:
            return int(file.read()) == 0

    def flush(self):
        return potluck("mount", "--flush", self.root)

    def unmount(self):
        self.close_all()
        succeeds(potluck("umount", self.root))
        succeeds(self.process)

    def kill(self):
        self.is_killed = True
        self.process.kill()

    def clear_after_kill(self):
        assert self.process.wait(PATIENCE) == -signal.SIGKILL, self.process
        self.close_all()
        run("umount", self.root)
