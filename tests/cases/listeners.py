"""Servers that take notices: listeners.py ADDRESS. Each prints what it gets as a line of JSON.

HTTP is on port 8080, HTTPS on 8443 and SMTP on 8025 and with STARTTLS on 1025, all with cert.pem and key.pem.
On the session bus it is the desktop's notifier, and a NetworkManager that is metered while a file "metered" exists.
"""

import email
import email.policy
import json
import os
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote_plus

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult
from jeepney import HeaderFields, MessageType, message_bus, new_method_return
from jeepney.io.blocking import open_dbus_connection

PASSWORDS = ["se/cret", ' grün^{|"<@:%41 ']


def heard(way, **what):
    os.write(1, f"{way} {json.dumps(what, ensure_ascii=False)}\n".encode())


class Web(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        is_down = os.path.exists("down")
        if not is_down:
            heard(unquote_plus(self.path), body=body, login=self.headers.get("authorization"))
        answer = b"OK (not found)" if self.path == "/unknown" else b"OK"
        self.send_response(503 if is_down else 200)
        self.send_header("content-length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    do_GET = do_POST


class Mail:
    async def handle_DATA(self, server, session, envelope):
        letter = email.message_from_bytes(envelope.content, policy=email.policy.default)
        heard("mail", to=envelope.rcpt_tos, subject=letter["subject"], headers=letter.keys(), body=letter.get_content())
        heard("greeting", name=session.host_name, id=letter["message-id"], user=session.auth_data)
        return "250 OK"


def login(server, session, envelope, mechanism, given):
    return AuthResult(success=given.password.decode() in PASSWORDS, handled=False, auth_data=given.login.decode())


address = sys.argv[1]
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("cert.pem", "key.pem")
plain, secure = (ThreadingHTTPServer((address, port), Web) for port in (8080, 8443))
secure.socket = tls.wrap_socket(secure.socket, server_side=True)
for web in plain, secure:
    threading.Thread(target=web.serve_forever, daemon=True).start()
terms = {"authenticator": login, "auth_required": True, "auth_require_tls": False, "server_hostname": "mail.test"}
Controller(Mail(), address, 8025, ssl_context=tls, ready_timeout=60, **terms).start()
Controller(Mail(), address, 1025, tls_context=tls, require_starttls=True, ready_timeout=60, **terms).start()

bus = open_dbus_connection(auth_timeout=60)
for name in "Notifications", "NetworkManager":
    bus.send_and_get_reply(message_bus.RequestName(f"org.freedesktop.{name}"))
heard("ready")
while True:
    call = bus.receive()
    if call.header.message_type != MessageType.method_call:
        continue
    if call.header.fields[HeaderFields.member] == "Notify":
        heard("desktop", title=call.body[3], body=call.body[4])
        bus.send(new_method_return(call, "u", (1,)))
    elif call.body == ("org.freedesktop.NetworkManager", "Metered"):
        bus.send(new_method_return(call, "v", (("u", 3 if os.path.exists("metered") else 4),)))
