"""Random file operations, and a picture of a folder to compare their effects by. It knows nothing about Potluck."""

import ctypes
import errno
import mmap
import os
import random
import stat
import zlib

libc = ctypes.CDLL(None, use_errno=True)

# Few names, so that they collide. Some sort between "a" and "a/", and one is not UTF-8.
NAMES = ["a", "a b", "a.x", "a0", "b", "ü", os.fsdecode(b"\xff\n")]
# The edges of inline content, a page and a chunk.
EDGES = [0, 1, 256, 257, 4096, 65536, 262144, 262145]
# In bytes. A file of this size has a list of chunks.
LARGEST = 7 << 20
# Times before this one were set on purpose. Later ones come from the clock, and differ between two folders.
RECENT_NS = 1_500_000_000 * 10**9
HANDLES, ENTRIES, DEPTH = 5, 25, 4
KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE, NOREPLACE, AT_FDCWD = 1, 2, 16, 1, -100


def checked(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def fails(code, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == getattr(errno, code), f"{call.__name__}: {error}, not {code}"
    else:
        raise AssertionError(f"{call.__name__} succeeds, and should give {code}")


def noise(seed, length):
    return random.Random(seed).randbytes(length) if seed % 8 else bytes([seed % 3]) * length


class Content(bytes):
    """A file's bytes, which print as their checksum."""

    def __repr__(self):
        return f"<{len(self)} bytes, CRC {zlib.crc32(self):08x}>"

    __str__ = __repr__


def read_uncached(fd):
    """Reads past the kernel's cache, which would hide what the file system holds."""
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    size = os.fstat(fd).st_size
    content = os.pread(fd, size + 1, 0)
    if len(content) < size:
        # A read stops before a part that cannot be read. Only the next one gives the error.
        os.pread(fd, size, len(content))
    return Content(content)


def describe(file, content, exact_times=False):
    """`file` is a path or an open handle."""
    is_open = isinstance(file, int)
    status = os.stat(file, follow_symlinks=is_open)
    facts = {"mode": stat.filemode(status.st_mode), "owner": (status.st_uid, status.st_gid)}
    facts["time"] = status.st_mtime_ns if exact_times or status.st_mtime_ns < RECENT_NS else "recent"
    if stat.S_ISLNK(status.st_mode):
        return facts | {"target": os.readlink(file), "size": status.st_size}
    facts |= {name: os.getxattr(file, name).hex() for name in os.listxattr(file) if name.startswith("user.")}
    if stat.S_ISREG(status.st_mode):
        facts |= {"size": status.st_size, "names": status.st_nlink}
        if content and is_open:
            facts["content"] = read_uncached(file)
        elif content:
            with open(file, "rb") as opened:
                facts["content"] = read_uncached(opened.fileno())
    return facts


class Folder:
    """A folder and its open files. An operation is a tuple: the name of a method, and its arguments."""

    def __init__(self, root):
        self.root = root + "/"
        self.handles = {}

    def apply(self, operation):
        """Returns the result, or the name of the error."""
        try:
            return getattr(self, operation[0])(*operation[1:])
        except OSError as error:
            return errno.errorcode[error.errno]

    def walk(self, below=""):
        """Yields each path, and whether it is a folder."""
        entries = sorted((each.name, each.is_dir(follow_symlinks=False)) for each in os.scandir(self.root + below))
        assert len(dict(entries)) == len(entries), f"a name is listed twice: {entries}"
        for name, is_folder in entries:
            if below + name != ".snapshots":
                yield below + name, is_folder
                if is_folder:
                    yield from self.walk(below + name + "/")

    def picture(self, content=True, exact_times=False):
        return {path: describe(self.root + path, content, exact_times) for path, _ in self.walk()}

    def close_all(self):
        for handle in list(self.handles):
            self.apply(("close", handle))

    def look(self, file):
        return describe(self.file(file), content=True)

    def file(self, file):
        return self.handles[file] if isinstance(file, int) else self.root + file

    def open(self, handle, path, flags):
        self.handles[handle] = os.open(self.root + path, os.O_RDWR | flags, 0o644)

    def close(self, handle):
        os.close(self.handles.pop(handle))

    def read(self, handle, offset, length):
        return zlib.crc32(os.pread(self.handles[handle], length, offset))

    def write(self, handle, offset, length, seed, first=None):
        return os.pwrite(self.handles[handle], noise(seed, length)[:first], offset)

    def map(self, handle, offset, length, seed):
        size = os.fstat(self.handles[handle]).st_size
        if offset < size and length:
            with mmap.mmap(self.handles[handle], size) as pages:
                pages[offset : offset + length] = noise(seed, min(length, size - offset))
                pages.flush()
            # File systems differ in when a mapped write changes the time.
            os.utime(self.handles[handle])

    def allocate(self, handle, mode, offset, length):
        checked(libc.fallocate64(self.handles[handle], mode, ctypes.c_int64(offset), ctypes.c_int64(length)))
        # They also differ in whether a call without an effect changes it.
        os.utime(self.handles[handle])

    def sync(self, handle):
        os.fsync(self.handles[handle])

    def truncate(self, file, size):
        if size != os.stat(self.file(file)).st_size or os.path.isdir(self.file(file)):
            os.truncate(self.file(file), size)

    def mkdir(self, path):
        os.mkdir(self.root + path)

    def rmdir(self, path):
        os.rmdir(self.root + path)

    def unlink(self, path):
        os.unlink(self.root + path)

    def symlink(self, path, length):
        os.symlink("nowhere/" * length + "x", self.root + path)

    def rename(self, old, new, flags):
        checked(libc.renameat2(AT_FDCWD, os.fsencode(self.root + old), AT_FDCWD, os.fsencode(self.root + new), flags))

    def chmod(self, file, mode):
        os.chmod(self.file(file), mode)

    def chown(self, file, user, group):
        os.chown(self.file(file), user, group, follow_symlinks=isinstance(file, int))

    def touch(self, file, ns):
        os.utime(self.file(file), ns=(ns, ns), follow_symlinks=isinstance(file, int))

    def setxattr(self, file, name, length, flags):
        os.setxattr(self.file(file), name, noise(length, length), flags)

    def removexattr(self, file, name):
        os.removexattr(self.file(file), name)


def choose(dice, folder, without=()):
    """An operation for the present state of `folder`, other than those named in `without`. Some are bound to fail."""
    pick = dice.choice
    entries = list(folder.walk())
    folders = [path for path, is_folder in entries if is_folder]
    new = pick([""] + [path + "/" for path in folders if path.count("/") < DEPTH - 1]) + pick(NAMES)
    old, other = (pick(entries)[0] if entries else new for _ in range(2))
    handle = dice.randrange(HANDLES)
    is_open = handle in folder.handles
    file = pick([old, handle]) if is_open else old
    size = os.fstat(folder.handles[handle]).st_size if is_open else LARGEST
    offset = min(LARGEST, pick([0, size, size, pick(EDGES), dice.randint(0, size), dice.randint(0, size + 300_000)]))
    length = pick([pick(EDGES)] + [dice.randint(1, most) for most in (40, 300, 9000, 9000, 700_000, LARGEST)])
    length = min(length, LARGEST + 1 - offset)
    seed, attribute = dice.randrange(10**6), "user." + pick("xy")
    removing = 3 if len(entries) < ENTRIES else 20
    filled = [path for path in folders if any(inner.startswith(path + "/") for inner, _ in entries)]
    choices = [
        (5 if len(folders) > 2 else 20, ("mkdir", new)),
        (1, ("symlink", new, pick([1, 40]))),
        (removing, ("rmdir", pick(folders + [old]))),
        (removing, ("unlink", old)),
        (12, ("rename", old, pick([new, new, other]), pick([0, 0, 0, NOREPLACE]))),
        (12 if filled else 0, ("rename", pick(filled or [old]), pick([new, pick(NAMES)]), 0)),
        (5, ("truncate", file, pick([offset, offset, size // 2]))),
        (2, ("chmod", file, 0o700 | dice.randrange(0o100))),
        (1, ("chown", file, pick([-1, 0, 1000]), pick([-1, 0, 100]))),
        (3, ("touch", file, pick([0, dice.randrange(-RECENT_NS, RECENT_NS)]))),
        (2, ("setxattr", file, attribute, dice.randrange(9), pick([0, 0, os.XATTR_CREATE, os.XATTR_REPLACE]))),
        (1, ("removexattr", file, attribute)),
    ]
    if is_open:
        choices += [
            (30, ("write", handle, offset, length, seed)),
            (5, ("read", handle, offset, length)),
            (3, ("map", handle, offset, length, seed)),
            (5, ("allocate", handle, pick([0, KEEP_SIZE, KEEP_SIZE | PUNCH_HOLE, ZERO_RANGE]), offset, length)),
            (2, ("sync", handle)),
            (14, ("close", handle)),
        ]
    else:
        flags = pick([0, os.O_CREAT, os.O_CREAT, os.O_CREAT | os.O_EXCL, os.O_CREAT | os.O_TRUNC])
        choices.append((120, ("open", handle, pick([old, new]), flags)))
    weights, operations = zip(*(choice for choice in choices if choice[1][0] not in without))
    return dice.choices(operations, weights)[0]
