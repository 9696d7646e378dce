#!/usr/bin/python3
"""Runs a new container of a service in deploy/docker/nas.yaml with crun: container.py SERVICE MACHINE

The folder MACHINE stands for the NAS's root. User, capabilities, mounts, environment and command come from that file
and from the Dockerfile. Below the image's own files lies the folder $IMAGE_BASE, in which the
Dockerfile's RUN has run, or else this machine's /usr and /etc. The program is the `potluck` on the PATH.
"""

import json
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

import yaml

TREE = Path(__file__).resolve().parents[3]
name, machine = sys.argv[1], Path(sys.argv[2]).resolve()
service = yaml.safe_load((TREE / "deploy/docker/nas.yaml").read_text())["services"][name]
stage = (TREE / "deploy/docker/Dockerfile").read_text().split("\nFROM ")[-1].replace("\\\n", " ")


def image(word):
    return re.findall(rf"^{word} (.*)", stage, re.MULTILINE)


def bind(source, place, mode):
    return {"destination": place, "type": "bind", "source": str(source), "options": ["rbind", mode]}


def tmpfs(place):
    return {"destination": place, "type": "tmpfs", "source": "tmpfs"}


bundle = Path(tempfile.mkdtemp(dir=machine))
root, own, base = bundle / "root", bundle / "bin", Path(os.environ.get("IMAGE_BASE", "/"))
for folder in root, own:
    folder.mkdir(mode=0o755)
for link in "bin", "lib", "lib64", "sbin":
    (root / link).symlink_to(f"usr/{link}")
for *_, source, place in map(str.split, image("COPY")):
    assert place.startswith("/usr/local/bin/"), place
    shutil.copy(shutil.which("potluck") if source == "/potluck" else TREE / source, own / Path(place).name)
mounts = [{"destination": "/proc", "type": "proc", "source": "proc"}, tmpfs("/dev"), *map(tmpfs, service["tmpfs"])]
mounts += [bind(base / "usr", "/usr", "ro"), bind(base / "etc", "/etc", "ro"), bind(own, "/usr/local/bin", "ro")]
for volume in service["volumes"]:
    if isinstance(volume, dict):
        mounts.append(bind(machine / volume["source"][1:], volume["target"], "rw"))
        continue
    source, place, *mode = volume.split(":")
    folder = machine / source[1:]
    folder.mkdir(parents=True, exist_ok=True)
    mounts.append(bind(folder, place, mode[0] if mode and "WRITABLE" not in os.environ else "rw"))

assert service["network_mode"] == "host" and service["cap_drop"] == ["ALL"]
uid, gid = map(int, service.get("user", image("USER")[0]).split(":"))
variables = dict(pair.split("=") for pair in image("ENV")[0].split()) | service["environment"]
capabilities = [f"CAP_{capability}" for capability in service.get("cap_add", [])]
config = {
    "ociVersion": "1.0.0",
    "root": {"path": str(root), "readonly": service["read_only"]},
    "hostname": "nas",
    "mounts": mounts,
    "process": {
        "user": {"uid": uid, "gid": gid},
        "args": service.get("entrypoint", json.loads(image("ENTRYPOINT")[0])) + service["command"],
        "env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin", *map("=".join, variables.items())],
        "cwd": "/",
        "capabilities": dict.fromkeys(["bounding", "effective", "permitted"], capabilities),
        "noNewPrivileges": True,
    },
    "linux": {"namespaces": [{"type": kind} for kind in ("pid", "ipc", "uts", "mount")]},
}
(bundle / "config.json").write_text(json.dumps(config))
crun = ["crun", f"--root={machine}/crun", "--cgroup-manager=disabled"]
os.execvp("crun", [*crun, "run", "--no-new-keyring", f"--bundle={bundle}", name])
