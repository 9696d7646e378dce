# A node is destroyed, days pass, and repair makes every stripe whole with no command from an operator. The scheme and
# all of repair's settings are the defaults. It prints a line for each cluster.
# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.
source "$cases/calendar.bash"

# figure FILTER: applies a jq filter to the cluster's object in `cluster status`, which only reads.
figure() { potluck cluster status --json | jq -er "select(.cluster) | $1"; }

# counted NODES CONDITION: so many nodes are silent, the others have counted their stripes, and the condition holds.
counted() { figure ".nodes_silent == $1 and .nodes_unsurveyed == 0 and ($2)"; }
ALL_WHOLE='.stripes.whole > 0 and .stripes.whole == (.stripes | add)'

# Prints the number of the node that holds the most, among those that are up. Node N is in the zone zN.
fullest() {
    potluck cluster status --json | jq -ers 'map(select(.state == "up")) | max_by(.used_bytes).zone | ltrimstr("z")'
}

destroy() {
    kill -9 "$(<"node$1.pid")"
    wait "$(<"node$1.pid")" || true
    rm -rf "node$1"
}

# advance HOURS: sets the calendar to that long after the start. The nodes must never read half a file.
advance() { echo "+${1}h" >clock.new && mv clock.new clock; }

# heals SCHEME CAPACITY...: a cluster of such nodes chooses that scheme, and repairs the loss of its fullest node.
heals() {
    local scheme=$1 capacities=("${@:2}") stripes incomplete began n
    needs jq
    export WITHIN=300
    # A killed process leaves libfaketime's shared memory behind.
    [ -z "$OWN_MOUNTS" ] || mount -t tmpfs none /dev/shm
    calendar
    # Repair measures its wait in running time.
    DONT_FAKE_MONOTONIC=0 start_cluster "${capacities[@]}"
    potluck vault create -q --token "$(potluck node invite --data node1 --vault)" --sheet sheet.txt --no-passphrase
    eventually figure ".scheme == \"$scheme\""
    mkdir f
    for n in {1..4}; do
        head -c 20MB /dev/urandom >"f/$n"
        potluck backup f -q
    done
    eventually counted 0 "$ALL_WHOLE and .safety.may_fail == ${scheme#*+}"
    stripes=$(figure .stripes.whole)

    destroy "$(fullest)"
    eventually counted 1 ".stripes.whole < $stripes and .safety.may_fail == ${scheme#*+} - 1"
    eventually eval "potluck cluster status --json | jq -es 'any(.away_since_ms)'"
    incomplete=$((stripes - $(figure .stripes.whole)))
    [ "$incomplete" -gt 0 ]
    # The node might still come back, so nothing is rebuilt yet. The others reconnect after each jump of their timers.
    advance 48
    eventually counted 1 ".stripes.whole == $stripes - $incomplete and (.stripes | add) == $stripes and
        (.short_stripes.away.wait_ms // infinite) <= 24 * 3600 * 1000"

    advance 73
    began=$SECONDS
    eventually counted 1 "$ALL_WHOLE and .stripes.whole == $stripes and .safety.may_fail == ${scheme#*+}"
    echo "${capacities[*]} with $scheme: $incomplete of $stripes stripes were still incomplete after 48 hours," \
        "and all were whole $((SECONDS - began)) s after hour 73" >>"$LINE_FIGURES"

    # A new computer has no cache. It can do without m further nodes only if the shards were really rebuilt.
    potluck vault recover --home new --sheet sheet.txt --no-passphrase
    for n in $(seq "${scheme#*+}"); do destroy "$(fullest)"; done
    potluck restore --home new latest --target out
    diff -r f "out$here/f"
}

case_five_equal_nodes() { heals 2+2 5GB 5GB 5GB 5GB 5GB; }
case_six_equal_nodes() { heals 2+2 5GB 5GB 5GB 5GB 5GB 5GB; }
case_seven_equal_nodes() { heals 3+3 5GB 5GB 5GB 5GB 5GB 5GB 5GB; }
case_eight_equal_nodes() { heals 3+3 5GB 5GB 5GB 5GB 5GB 5GB 5GB 5GB; }
case_nine_equal_nodes() { heals 4+4 5GB 5GB 5GB 5GB 5GB 5GB 5GB 5GB 5GB; }
case_unequal_nodes() { heals 2+2 8GB 4GB 4GB 2GB 2GB 1GB; }
