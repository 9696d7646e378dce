"""A desktop that takes inhibitors: desktop.py SERVICE... It prints each request, and each end of one.

As logind, it says that the computer is about to suspend while the file `suspending` exists.
"""

import os
import sys

from jeepney import HeaderFields, MatchRule, message_bus, new_method_return
from jeepney.io.blocking import open_dbus_connection

bus = open_dbus_connection(auth_timeout=60)
bus.send_and_get_reply(message_bus.AddMatch(MatchRule(member="NameOwnerChanged")))
for service in sys.argv[1:]:
    bus.send(message_bus.RequestName(service))
callers = set()
while True:
    message = bus.receive()
    fields = message.header.fields
    member = fields.get(HeaderFields.member)
    if member == "Inhibit":
        callers.add(fields[HeaderFields.sender])
        names = HeaderFields.path, HeaderFields.interface, HeaderFields.signature
        print("held", *map(fields.get, names), *message.body, flush=True)
        bus.send(new_method_return(message, "u", (len(callers),)))
    elif member == "Get" and message.body == ("org.freedesktop.login1.Manager", "PreparingForSleep"):
        bus.send(new_method_return(message, "v", (("b", os.path.exists("suspending")),)))
    elif member == "NameOwnerChanged" and message.body[0] in callers:
        print("released", flush=True)
    elif member == "NameAcquired" and message.body[0] == sys.argv[-1]:
        print("ready", flush=True)
