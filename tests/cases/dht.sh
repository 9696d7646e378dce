# A club whose only open machine gets another address, with a DHT of libtorrent's nodes in the lab.
# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.
source "$cases/recovering.bash"

has_dht() {
    local name
    needs python3 setpriv hostname
    /usr/bin/python3 -c 'import libtorrent' || skip 'needs python3-libtorrent'
    lab
    mount -t tmpfs run /run
    for name in dht{1..3}; do
        host "$name"
        on "$name" /usr/bin/python3 "$cases/dht.py" "${ip4[$name]}" "${ip4[dht1]}" >"$name.log" &
        eventually grep -x ready "$name.log"
    done
    export POTLUCK_DHT_BOOTSTRAP=${ip4[dht3]}
}

case_the_only_open_machine_moves_and_is_found_by_nodes_devices_and_the_words() {
    local sheet=('type word ([0-9]+) ' WORD) name
    has_dht
    for name in ann bob cat laptop new; do house "$name"; done
    # Cat's club has not said yes.
    on dht3 nft "add table ip seen; add chain ip seen input { type filter hook input priority 0; }
        add rule ip seen input ip saddr $(outside cat) counter"
    enters cat found --advertise "$(outside cat)" --no-backup

    has bob Docs/letter 'Dear all'
    forwards ann
    ends 0 typing ann 'Which folders' none 'Strangers see[\s\S]*Publish them' y "${sheet[@]}" "${sheet[@]}" -- \
        potluck found --name ann --space 1GB --advertise "$(outside ann)"
    joins bob
    at laptop potluck vault recover --sheet "$here/bob.txt" --no-passphrase
    eventually grep -F "$(outside ann):4701" dht1.log

    renumber ann-router
    # The node needs up to a minute just to notice that nobody comes in any more.
    WITHIN=120 eventually grep -F "$(outside ann):4701" dht1.log
    WITHIN=120 eventually grep -r 'found through the DHT' home/bob/keys
    has bob Docs/letter 'Dear all, again'
    eventually backs_up bob
    same "$(at laptop potluck dump latest "$here/home/bob/Docs/letter")" 'Dear all, again'

    words bob >words.txt
    at new potluck recover --yes --sheet "$here/words.txt"
    same "$(<home/new/Docs/letter)" 'Dear all, again'

    on dht3 nft list table ip seen | grep 'packets 0 '
    at cat potluck join --yes --no-backup --dht
    eventually grep -F "$(outside cat):4701" dht1.log
}
