"""Runs a command on a terminal of its own, and answers it: terminal.py [PATTERN ANSWER]... -- COMMAND...

Each pattern is awaited in turn. In an answer, WORD stands for the word, of the 24 shown last, whose number the pattern
has captured. Prints all that the command shows, and exits as it does.
"""

import os
import pty
import re
import select
import sys

PATIENCE_S = 90
CTRL_D = b"\x04"

split = sys.argv.index("--")
talk, command = sys.argv[1:split], sys.argv[split + 1 :]
pid, terminal = pty.fork()
if pid == 0:
    os.execvp(command[0], command)

shown, seen = b"", 0
while select.select([terminal], [], [], PATIENCE_S)[0]:
    try:
        more = os.read(terminal, 4096)
    except OSError:
        more = b""
    if not more:
        sys.stdout.buffer.write(shown.replace(b"\r", b""))
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        sys.exit(f"never asked: {talk[0]}" if talk else code if code >= 0 else 128 - code)
    shown += more
    if talk and (asked := re.compile(talk[0].encode()).search(shown, seen)):
        answer = talk[1].encode()
        if answer == b"WORD":
            answer = re.findall(rb" %s\.? ([a-z]+)" % asked[1], shown[: asked.start()])[-1]
        os.write(terminal, answer if answer.endswith((CTRL_D, b"\r")) else answer + b"\n")
        talk, seen = talk[2:], asked.end()
sys.exit(f"nothing happens after: {shown[-500:]}")
