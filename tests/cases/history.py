"""history.py URL: checks in the web UI that Kate continues the history of Cat, and puts the deleted letter back."""

import json
import sys
import time
import urllib.request

page, code = sys.argv[1].split("/#code=")


def post(path, secret, body=""):
    headers = {"origin": page, "authorization": f"Bearer {secret}"}
    with urllib.request.urlopen(urllib.request.Request(f"{page}/{path}", body.encode(), headers), timeout=60) as answer:
        return answer.read().decode()


secret = post("enter", code)


def call(name, **fields):
    return [json.loads(line) for line in post("call", secret, json.dumps({"call": name, **fields})).splitlines()]


[sources] = call("sources")
assert {(it["computer"], it["own"]) for it in sources} == {("kate-pc", True)}, sources
[storage] = call("storage")
[computer] = storage["parts"]
[level] = call("storage", folder=computer)
assert sum(it["bytes"] for it in level["parts"]) + level["rest"] == computer["bytes"] > 0, level
*hits, _ = call("search", part="letter", below="", deleted=False)
assert len(hits) == 1, hits
*films, _ = call("search", part="film", below="", deleted=False)
assert [it["deleted"] for it in films] == [False], films

old = next(it for it in sources if it["host"] == "cat-pc" and it["complete"])
key = bytes.fromhex(hits[0]["key"]).replace(b"/kate/", b"/cat/")
item = {"source": old["id"], "key": key.hex()}
[found] = call("versions", item=item)
assert [it["key"] for it in found["versions"]] == [hits[0]["key"]], found
call("put-back", items=[item], replace=False)
deadline = time.monotonic() + 120
while not call("putting", cancel=False)[0]["ended"]:
    assert time.monotonic() < deadline
    time.sleep(0.1)
