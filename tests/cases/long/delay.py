"""Joins two new network interfaces by a slow wire: delay.py NAME NAME MILLISECONDS. Not every kernel has netem."""

import collections
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF, TAP_WITHOUT_HEADER = 0x400454CA, 0x1002


def interface(name):
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_WITHOUT_HEADER))
    return tap


ends, delay, wire = [interface(name) for name in sys.argv[1:3]], int(sys.argv[3]) / 1000, collections.deque()
while True:
    for end in select.select(ends, [], [], max(0, wire[0][0] - time.monotonic()) if wire else None)[0]:
        wire.append((time.monotonic() + delay, sum(ends) - end, os.read(end, 2048)))
    while wire and wire[0][0] <= time.monotonic():
        _, end, packet = wire.popleft()
        try:
            os.write(end, packet)
        except OSError:
            continue  # That end is not up yet.
