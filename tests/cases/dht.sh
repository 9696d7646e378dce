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
    ends 0 typing ann 'Which folders' none 'Strangers see[\s\S]*Publish it' y "${sheet[@]}" "${sheet[@]}" -- \
        potluck found --name ann --space 1GB --advertise "$(outside ann)"
    joins bob
    at laptop potluck vault recover --sheet "$here/bob.txt" --no-passphrase
    eventually grep -F "$(outside ann):4701" dht?.log

    renumber ann-router
    # The node needs up to a minute just to notice that nobody comes in any more.
    WITHIN=120 eventually grep -F "$(outside ann):4701" dht?.log
    WITHIN=120 eventually grep -r 'found through the DHT' home/bob/keys
    has bob Docs/letter 'Dear all, again'
    eventually backs_up bob
    same "$(at laptop potluck dump latest "$here/home/bob/Docs/letter")" 'Dear all, again'

    words bob >words.txt
    # Neither --yes nor Enter is a consent to the search.
    on dht3 nft "add table ip asked; add chain ip asked input { type filter hook input priority 0; }
        add rule ip asked input ip saddr $(outside new) counter"
    ends 2 at new potluck recover --yes --sheet "$here/words.txt"
    says 'add --dht'
    ends 130 typing new 'Search there' '' 'An address' '' 'Search there' $'\003' -- \
        potluck recover --sheet "$here/words.txt"
    on dht3 nft list table ip asked | grep 'packets 0 '
    at new potluck recover --yes --dht --sheet "$here/words.txt"
    same "$(<home/new/Docs/letter)" 'Dear all, again'

    on dht3 nft list table ip seen | grep 'packets 0 '
    at cat potluck join --yes --no-backup --dht
    eventually grep -F "$(outside cat):4701" dht?.log
}

is_on_dht() { grep "^published .*\"$1" <(at "$1" potluck status); }

case_a_friends_address_is_published_only_by_consent_or_from_before_the_upgrade() {
    local sheet=('type word ([0-9]+) ' WORD) name
    has_dht
    for name in ann bob cat; do house "$name"; forwards "$name"; done
    enters ann found --advertise "$(outside ann)" --no-backup --dht
    joins bob --advertise "$(outside bob)" --no-backup
    ends 0 typing cat 'Which folders' none 'Strangers see[\s\S]*Publish it' y "${sheet[@]}" -- \
        potluck join "$(at ann potluck invite cat)" --name cat --space 1GB --advertise "$(outside cat)"
    eventually grep -F "$(outside cat):4701" dht?.log
    is_on_dht cat

    WITHIN=120 eventually eval "grep 'published how this node is reached.*direct' home/bob/keys/.node.log"
    ends 1 is_on_dht bob
    ends 1 grep -F "$(outside bob):4701" dht?.log

    # A node of 0.5 lacks this file.
    switches_off bob
    rm "$(find home/bob/keys -name dht)"
    switches_on bob
    eventually grep -F "$(outside bob):4701" dht?.log
    eventually eval "grep 'publishes its address .* by the founder' <(at bob potluck status)"
    at bob potluck node status | grep "^published .*founder's choice"
    # On the page, Bob keeps his address private.
    printf '%s\n' '{"do":"dht"}' '{"option":0}' {} | at bob env POTLUCK_FOR_PAGE=2 potluck --json agent errand |
        grep 'stays private'
    ends 1 is_on_dht bob
    at bob potluck join --yes --no-backup --dht
    eventually is_on_dht bob
    ends 1 grep 'by the founder' <(at bob potluck status)
}
