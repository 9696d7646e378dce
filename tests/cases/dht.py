"""A node of the Mainline DHT, by libtorrent, that knows only the lab: dht.py ADDRESS BOOTSTRAP_ADDRESS

Prints "ready" once it listens, and a line for each announcement that it gets.
"""

import sys
import time

import libtorrent

PORT = 6881

address, bootstrap = sys.argv[1:]
categories = libtorrent.alert.category_t
session = libtorrent.session(
    {
        "listen_interfaces": f"{address}:{PORT}",
        "dht_bootstrap_nodes": "",
        "enable_dht": True,
        "enable_lsd": False,
        "enable_natpmp": False,
        "enable_upnp": False,
        # The lab's internet is one small network.
        "dht_restrict_routing_ips": False,
        "dht_restrict_search_ips": False,
        # On the real DHT, a client's questions spread over many more nodes.
        "dht_block_ratelimit": 1000,
        "alert_mask": categories.dht_notification | categories.status_notification,
    }
)
while not session.is_dht_running():
    time.sleep(0.1)
print("ready", flush=True)
while True:
    # A node takes a new id when it learns its address, and the others then forget it.
    if bootstrap != address:
        session.add_dht_node((bootstrap, PORT))
    time.sleep(0.5)
    for alert in session.pop_alerts():
        if isinstance(alert, libtorrent.dht_announce_alert):
            print(alert.message(), flush=True)
