"""The port-mapping service of a router in the lab: router.py WORD...

It answers `pcp`, `nat-pmp` and `upnp`, where named, and writes the router's nft rules. It prints a line for each packet
and each change. Like a real router it opens a port only for the address that asks.

  refuses     it refuses every request
  permanent   its UPnP supports only permanent leases
  taken       another machine has port 4701
  untimed     its UPnP calls a timed lease an invalid argument
  reserved    it keeps port 4701 for a service of its own, and maps no port below 1024
  stubborn    it finds a conflict with the entry that is being renewed
  renames     it shows a description of its own for each entry
  two-lines   its first WAN service has a private address
  dsl         it names its services as the DSL Forum does
  floating    it answers searches from a second address
"""

import http.server
import socket
import struct
import subprocess
import sys
import threading
from xml.etree import ElementTree

WORDS = sys.argv[1:]
# Only the lab's routers have this interface, so the program fails here anywhere else.
INSIDE = socket.if_nametoindex("in")
DOMAIN = "urn:dslforum-org" if "dsl" in WORDS else "urn:schemas-upnp-org"
SERVICE = DOMAIN + ":service:"
SERVICES = {"/four": "WANIPConnection:1", "/six": "WANIPv6FirewallControl:1"}
if "two-lines" in WORDS:
    SERVICES = {"/private": "WANPPPConnection:1", **SERVICES}
# Seconds that PCP and NAT-PMP grant: short, so that tests see renewals.
LEASE = 4
leases, nonces, pinholes, lock = {}, {}, [], threading.Lock()


def say(line):
    print(line + "\n", end="", flush=True)


def address(interface):
    words = subprocess.check_output(["ip", "-4", "-brief", "address", "show", interface], text=True).split()
    return words[2].split("/")[0] if words else "0.0.0.0"


def is_taken(client, outer):
    return "taken" in WORDS and outer == 4701 and ":" not in client


def lease(client, inner, outer):
    """Opens a port, or closes it if `outer` is 0. Returns the port."""
    with lock:
        outer += is_taken(client, outer)
        did = "closed" if not outer else "renewed" if leases.get((client, inner)) == outer else "opened"
        leases[client, inner] = outer
        rules = ["flush chain inet router forwarded", "flush chain inet router pinholes"]
        for (ip, port), outside in leases.items():
            if outside and ":" in ip:
                rules.append(f"add rule inet router pinholes ip6 daddr {ip} udp dport {port} accept")
            elif outside:
                rules.append(f'add rule inet router forwarded iifname "out" udp dport {outside} dnat ip to {ip}:{port}')
        subprocess.run(["nft", "-f", "-"], input="\n".join(rules), text=True, check=True)
        say(f"{did} {client} {inner}")
        return outer


def packed(ip):
    return socket.inet_pton(socket.AF_INET6, ip if ":" in ip else "::ffff:" + ip)


def pcp(request, client):
    seconds, own, nonce, protocol, inner, outer = struct.unpack("!4xI16s12sB3xHH16x", request)
    is_allowed = "refuses" not in WORDS and protocol == 17 and nonces.setdefault(client, nonce) == nonce
    result = 12 if own != packed(client) else 0 if is_allowed else 2
    outer = 0 if result else lease(client, inner, seconds and outer)
    outside = packed(client if ":" in client else address("out"))
    say(f"pcp {result} for {client}")
    lifetime = 1800 if result else min(seconds, LEASE)
    return struct.pack("!BBxBI16x12sB3xHH16s", 2, 129, result, lifetime, nonce, 17, inner, outer, outside)


def nat_pmp(request, client):
    if request[0] != 0 or "refuses" in WORDS:
        return struct.pack("!xBH4x", 128 + request[1], 1 if request[0] else 2)
    if request[1] == 0:
        return struct.pack("!xB6x4s", 128, socket.inet_aton(address("out")))
    inner, outer, seconds = struct.unpack("!4xHHI", request)
    return struct.pack("!xB6xHHI", 129, inner, lease(client, inner, seconds and outer), min(seconds, LEASE))


def either(request, client):
    if request[0] == 2 and "pcp" in WORDS:
        return pcp(request, client)
    return "nat-pmp" in WORDS and nat_pmp(request, client)


def search(request, client):
    kind = DOMAIN + ":device:InternetGatewayDevice:1"
    host = "[fe80::1]" if ":" in client else address("in")
    answer = f"HTTP/1.1 200 OK\r\nST: {kind}\r\nLOCATION: http://{host}:5000/root.xml\r\n\r\n"
    # As in UPnP 1.0, only multicast searches are answered.
    to_group = b"239.255.255.250" in request or b"ff02::c" in request
    return "upnp" in WORDS and kind.encode() in request and to_group and answer.encode()


def soap(path, action, given, client):
    """The answer's elements, or the number of an error."""
    say(f"{action} at {path}")
    if action == "GetExternalIPAddress":
        return f"<NewExternalIPAddress>{'10.9.8.7' if path == '/private' else address('out')}</NewExternalIPAddress>"
    if "refuses" in WORDS or given.get("InternalClient", client) != client:
        return 606
    outer = int(given.get("ExternalPort", 0))
    held = next((inner for inner, outside in leases.items() if outside == outer), None)
    if action == "GetSpecificPortMappingEntry":
        entry = "<NewInternalClient>{}</NewInternalClient><NewInternalPort>{}</NewInternalPort>"
        if "renames" in WORDS:
            entry += "<NewPortMappingDescription>UPnP 1</NewPortMappingDescription>"
        return entry.format(*held) + "<NewLeaseDuration>3000</NewLeaseDuration>" if held else 714
    if action == "AddPortMapping":
        if "untimed" in WORDS and given["LeaseDuration"] != "0":
            return 402
        if "reserved" in WORDS and (outer < 1024 or outer == 4701):
            return 606 if outer < 1024 else 729
        if "stubborn" in WORDS and held:
            return 718
        if "permanent" in WORDS and given["LeaseDuration"] != "0":
            return 725
        if is_taken(client, outer):
            return 718
        lease(client, int(given["InternalPort"]), outer)
    elif action == "DeletePortMapping":
        lease(client, next(inner for ip, inner in leases if (ip, leases[ip, inner]) == (client, outer)), 0)
    elif action == "AddPinhole":
        pinholes.append(lease(client, int(given["InternalPort"]), int(given["InternalPort"])))
        return f"<UniqueID>{len(pinholes) - 1}</UniqueID>"
    else:
        port = pinholes[int(given["UniqueID"])]
        lease(client, port, {"UpdatePinhole": port, "DeletePinhole": 0}[action])
    return ""


class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        entry = "<service><serviceType>{}{}</serviceType><controlURL>{}</controlURL></service>"
        self.answer(200, "".join(entry.format(SERVICE, kind, path) for path, kind in SERVICES.items()))

    def do_POST(self):
        call = ElementTree.fromstring(self.rfile.read(int(self.headers["Content-Length"])))[0][0]
        action = call.tag.removeprefix("{" + SERVICE + SERVICES[self.path] + "}")
        given = {argument.tag.removeprefix("New"): argument.text for argument in call}
        said = soap(self.path, action, given, self.client_address[0].removeprefix("::ffff:"))
        self.answer(*((500, f"<errorCode>{said}</errorCode>") if isinstance(said, int) else (200, said)))

    def answer(self, status, body):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(f"<root>{body}</root>".encode())


def listen(port, answer):
    def serve():
        while True:
            request, sender = udp.recvfrom(2048)
            client = sender[0].removeprefix("::ffff:")
            say(f"asked by {client} at {port}")
            if reply := answer(request, client):
                # The answer comes from the address that was asked.
                source = [(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, packed("fe80::1") + struct.pack("I", INSIDE))]
                if "floating" in WORDS:
                    second = packed(address("in").removesuffix("1") + "254")
                    source = [(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, second + struct.pack("I", INSIDE))]
                udp.sendmsg([reply], source if ":" in client or "floating" in WORDS else [], 0, sender)

    udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    udp.bind(("::", port))
    threading.Thread(target=serve, daemon=True).start()
    return udp


listen(5351, either)
join = listen(1900, search).setsockopt
join(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, struct.pack("4s4xI", socket.inet_aton("239.255.255.250"), INSIDE))
join(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, struct.pack("16sI", packed("ff02::c"), INSIDE))
server = socket.create_server(("::", 5000), family=socket.AF_INET6, dualstack_ipv6=True)
say("ready")
while True:
    connection, caller = server.accept()
    with connection:
        Page(connection, caller, None)
