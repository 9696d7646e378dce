"""What a mount must show, publish and keep after a crash, by the rules of client/SEMANTICS.md.

A *picture* maps each path to its facts (see `operations.describe`). The model is a plain folder that also knows which
files are unfinished, and records a moment after each operation.
"""

import itertools
import mmap
import os
import re
import shutil
import stat
from typing import NamedTuple

from operations import Content, Folder, describe

# Operations that take several system calls. A write is one call, but the kernel may split it.
COMPOUND = ("map", "allocate")
CONFLICT_MARK = re.compile(r" \(conflict [^)/]*\)")


def copy_key(path):
    return path + " (conflict)"


def with_copy_keys(picture):
    """Replaces the names of conflict copies, which have a host and a date, by `copy_key` of their originals."""
    renamed = {}
    for path, facts in picture.items():
        original = CONFLICT_MARK.sub("", path)
        renamed[path if original == path else copy_key(original)] = facts
    assert len(renamed) == len(picture), f"a file has two conflict copies: {list(picture)}"
    return renamed


class Moment(NamedTuple):
    shown: dict
    # By the path of each unfinished file: the facts of its previous version, or None.
    previous: dict
    # The operation that has led here.
    operation: tuple

    def published(self):
        return {path: facts for path, facts in (self.shown | self.previous).items() if facts}

    def after_crash(self):
        picture = dict(self.shown)
        for path, previous in self.previous.items():
            if previous and previous["size"] > 0:
                picture[path] = previous
                picture[copy_key(path)] = self.shown[path]
        return picture


def is_partial(operation, old, new, content):
    """Whether an operation that turns `old` into `new` can pass through `content`."""
    if operation[0] == "write":
        # The kernel splits a write at page boundaries, and sends the parts in order.
        offset, length = operation[2:4]
        first = offset - offset % mmap.PAGESIZE + mmap.PAGESIZE
        for end in range(first, offset + length, mmap.PAGESIZE):
            has_length = len(content) == max(end, len(old))
            if has_length and content.startswith(memoryview(new)[:end]) and content.endswith(memoryview(old)[end:]):
                return True
        return False
    if operation[0] == "map":
        pages = (slice(start, start + mmap.PAGESIZE) for start in range(0, len(new), mmap.PAGESIZE))
        return len(content) == len(new) and all(content[page] in (old[page], new[page]) for page in pages)
    return content == new


def moments_within(before, after, found):
    """The moments in the middle of an operation at which its file has a content that `found` has for it."""
    operation = after.operation
    if operation[0] not in ("write", *COMPOUND):
        return
    for path, new in after.shown.items():
        old = before.shown[path]
        if old == new:
            continue
        for key in (path, copy_key(path)):
            content = found.get(key, {}).get("content")
            if content is None or not is_partial(operation, old["content"], new["content"], content):
                continue
            times = [new["time"]] if operation[0] == "write" else [new["time"], old["time"]]
            # The `msync` of a mapped write finishes the file, but only after all pages.
            unfinished = [before.previous, after.previous] if content == new["content"] else [before.previous]
            for time, previous in itertools.product(times, unfinished):
                facts = new | {"content": content, "size": len(content), "time": time}
                yield Moment(after.shown | {path: facts}, previous, operation)


class Model(Folder):
    def __init__(self, root):
        super().__init__(root)
        os.mkdir(root)
        # By inode number: the previous version of each unfinished file, and the contents that were read already.
        self.previous = {}
        self.contents = {}
        self.moments = [Moment({}, {}, ("start",))]
        # The number of the moment at the last `fsync`.
        self.synced = 0

    @property
    def now(self):
        return len(self.moments) - 1

    def step(self, operation):
        """Applies an operation, and records the moment after it."""
        result = self.apply(operation)
        self.record(operation)
        return result

    def record(self, operation):
        if operation[0] in ("open", "truncate", "write", *COMPOUND):
            self.contents.pop(self.inode(operation[1]), None)
        inodes = {path: self.inode(path) for path, _ in self.walk()}
        shown = {path: self.facts(path, inode) for path, inode in inodes.items()}
        previous = {path: self.previous[inode] for path, inode in inodes.items() if inode in self.previous}
        self.moments.append(Moment(shown, previous, operation))

    def facts(self, path, inode):
        facts = describe(self.file(path), content=False)
        if not facts["mode"].startswith("-"):
            return facts
        if inode not in self.contents:
            with open(self.file(path), "rb") as file:
                self.contents[inode] = Content(file.read())
        return facts | {"content": self.contents[inode]}

    def find(self, found, view, since):
        """The number of the first moment from `since` on whose `view` is `found`, or None.

        A moment in the middle of an operation has the number of the one before it.
        """
        for number in range(since, self.now + 1):
            moment = self.moments[number]
            within = moments_within(moment, self.moments[number + 1], found) if number < self.now else []
            if any(view(candidate) == found for candidate in itertools.chain([moment], within)):
                return number
        return None

    def forget_before(self, number):
        """Frees the memory of moments that no check can ask for any more."""
        self.moments[:number] = [None] * number

    def reset(self, picture):
        """Goes on from what a crash has left."""
        self.close_all()
        self.contents.clear()
        shutil.rmtree(self.root)
        os.mkdir(self.root)
        for path, facts in picture.items():
            self.create(path, facts)
        for path, facts in picture.items():
            if facts["time"] != "recent":
                self.touch(path, facts["time"])
        self.record(("reset",))
        assert self.moments[-1].shown == picture, "the model cannot reproduce a picture"

    def create(self, path, facts):
        if "target" in facts:
            os.symlink(facts["target"], self.file(path))
        elif "content" in facts:
            with open(self.file(path), "wb") as file:
                file.write(facts["content"])
        else:
            self.mkdir(path)
        self.chown(path, *facts["owner"])
        if "target" not in facts:
            self.chmod(path, int("".join("0" if letter == "-" else "1" for letter in facts["mode"][1:]), 2))
        for name, value in facts.items():
            if name.startswith("user."):
                os.setxattr(self.file(path), name, bytes.fromhex(value))

    def inode(self, file):
        try:
            return (os.fstat(self.handles[file]) if isinstance(file, int) else os.lstat(self.file(file))).st_ino
        except (KeyError, OSError):
            return None

    def is_open(self, inode):
        return any(self.inode(handle) == inode for handle in self.handles)

    # The operations that begin, move or finish an unfinished file. Every handle can write.

    def open(self, handle, path, flags):
        is_new = self.inode(path) is None
        super().open(handle, path, flags)
        if is_new or flags & os.O_TRUNC:
            self.previous.setdefault(self.inode(handle), self.moments[-1].shown.get(path))

    def truncate(self, file, size):
        status = os.stat(self.file(file))
        if stat.S_ISREG(status.st_mode) and size < status.st_size and self.is_open(status.st_ino):
            self.previous.setdefault(status.st_ino, self.look(file))
        super().truncate(file, size)

    def rename(self, old, new, flags):
        inode = self.inode(old)
        super().rename(old, new, flags)
        if inode in self.previous and self.previous[inode] is None:
            self.previous[inode] = self.moments[-1].published().get(new)

    def close(self, handle):
        inode = self.inode(handle)
        super().close(handle)
        if not self.is_open(inode):
            self.previous.pop(inode, None)

    def sync(self, handle):
        self.previous.pop(self.inode(handle), None)
        self.synced = self.now + 1

    def map(self, handle, offset, length, seed):
        if offset < os.fstat(self.handles[handle]).st_size and length:
            super().map(handle, offset, length, seed)
            self.sync(handle)
