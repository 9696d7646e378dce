"""Reads what `strace -y -z` has printed, and fails if a power cut could take anything below FOLDER: unsynced.py FOLDER

It assumes only what POSIX promises: bytes need a sync of their file, and a name needs a sync of its folder.
"""

import os
import re
import sys


def matters(path):
    """Locks and caches may be lost."""
    return path.startswith(sys.argv[1] + "/") and not re.search(r"lock$|/catalog\b|/cache\b", path)


made, names, contents, faults = set(), set(), set(), []
for call, rest in re.findall(r"(?m)^\d+ +(\w+)\((.*)", sys.stdin.read()):
    paths = [os.path.abspath(path) for path in re.findall(r'"([^"]+)"', rest)]
    opened = re.findall(r"<([^>]*)>", rest)
    if "sync" in call:
        contents.discard(opened[0])
        names = {name for name in names if os.path.dirname(name) != opened[0]}
    elif "write" in call:
        contents.add(opened[0])
    elif call.startswith("rename") or ((call.startswith("mkdir") or "O_CREAT" in rest) and paths[-1] not in made):
        made.add(paths[-1])
        names.add(paths[-1])
        if paths[0] in contents and matters(paths[-1]):
            faults.append(f"renamed before its sync: {paths[-1]}")
for what, paths in ("name", names), ("contents", contents):
    faults += [f"unsynced {what}: {path}" for path in sorted(paths) if matters(path) and os.path.exists(path)]
if not any(map(matters, made)):
    faults.append("nothing was made")
sys.exit("\n".join(faults) or None)
