"""Fills a folder as people and their programs do, and lives one day in it.

    lived_in.py ubuntu|synology FOLDER DAY

Day 0 makes the folder. The same arguments give the same files.
"""

import random
import shutil
import sys
from pathlib import Path

kind, top, day = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])
chance = random.Random(day)


def write(path, data):
    (top / path).parent.mkdir(parents=True, exist_ok=True)
    (top / path).write_bytes(data)


def photo(number, tags):
    header = f"<x:xmpmeta>{tags}</x:xmpmeta>{'':2000}".encode()
    segment = b"\xff\xe1" + (len(header) + 2).to_bytes(2, "big") + header
    return b"\xff\xd8" + segment + b"\xff\xda" + random.Random(number).randbytes(30_000)


def churn(folder, count):
    """A program replaces all its files."""
    shutil.rmtree(top / folder, ignore_errors=True)
    for _ in range(count):
        write(f"{folder}/{chance.randbytes(8).hex()}", chance.randbytes(600))


def use(pictures, documents, trash):
    """A few photos come and one goes. Each tenth day all get new tags, and the trash is emptied."""
    for number in range(1000 * day, 1000 * day + (5 if day else 400)):
        write(f"{pictures}/{number}.jpg", photo(number, ""))
    photos = sorted((top / pictures).glob("*.jpg"))
    if day % 10 == 9:
        shutil.rmtree(top / trash)
        for path in photos:
            write(path, photo(int(path.stem), f"tagged on day {day}"))
            write(f"{path}.xmp", f"<rating>{path.stem} {day}</rating>".encode())
    (top / trash).mkdir(parents=True, exist_ok=True)
    shutil.move(chance.choice(photos), top / trash)
    for number in [chance.randrange(60)] if day else range(60):
        write(f"{documents}/{number}.odt", chance.randbytes(9000))


def ubuntu():
    use("Pictures", "Documents", ".local/share/Trash/files")
    churn(".cache/thumbnails/large", 300)
    churn("snap/firefox/common/.cache/mozilla/firefox/a.default/cache2/entries", 500)
    churn("snap/firefox/common/.mozilla/firefox/a.default/storage/default", 400)
    churn(".var/app/org.example.Mail/cache", 200)
    churn(".config/Code/Cache/Cache_Data", 200)
    if day % 7 in (0, 3):
        churn("site/node_modules", 0 if day % 7 else 2000)
    write("site/.gitignore", b"node_modules\n")
    write(f"site/{day}.html", f"<p>Day {day}</p>".encode())


def synology():
    use("photo/2026", "homes/ann", "photo/#recycle")
    if day % 12 == 0:
        # An update of the photo program makes all thumbnails again.
        for path in (top / "photo/2026").glob("*.jpg"):
            write(f"photo/2026/@eaDir/{path.name}/SYNOPHOTO_THUMB_M.jpg", chance.randbytes(2000))
    shutil.rmtree(top / f"photo/#snapshot/{day - 2}", ignore_errors=True)
    shutil.copytree(top / "photo/2026", top / f"photo/#snapshot/{day}")


{"ubuntu": ubuntu, "synology": synology}[kind]()
