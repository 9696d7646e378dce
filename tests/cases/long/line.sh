# Real clients with their defaults, behind a line of 5 Mbit/s and 40 ms: tests/soak line.
# Each must succeed, and no small request may fail. The times are printed, and not judged.
# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # tests/cases/run sets variables and calls the cases.
source "$cases/lab.bash"
source "$cases/gateway.bash"

MIB=${LINE_MIB:-200}
LINE=625000

# A home with the gateway, and four friends' nodes that send 20 Mbit/s.
homes() {
    needs tc curl python3
    lab
    for name in far{1..4}; do
        host "$name"
        on "$name" tc qdisc add dev out root tbf rate 20mbit burst 8kb latency 100ms || skip "needs tbf"
    done
    router home-router keeps
    lab_machine home
    # shellcheck disable=SC2034 # lab.bash reads it.
    lab_above[home]=home-router
    on home-router nice -n -5 python3 "$cases/long/delay.py" wire far-end 20 &
    eventually on home-router ip link set far-end netns "$here/.lab/home" name out up
    on home-router ip link set wire master in up
    lab_address home 99
    found_on far1
    for name in far{2..4}; do join_on "$name"; done
    eventually sees_on far1 4
    vault_on home --scheme 2+2
    on home-router tc qdisc add dev out root tbf rate $((LINE * 8)) burst 4kb latency 100ms
    head -c "${MIB}M" /dev/urandom >film
    export cases here loopback
    export -f eventually same ends says
    # shellcheck disable=SC2016 # The inner shell expands it.
    on home bash -exc 'source "$cases/long/line.sh"; at_home "$1"' bash "$1"
}

timed() {
    local began=${EPOCHREALTIME/./}
    "${@:2}" >/dev/null
    echo $(((${EPOCHREALTIME/./} - began) / 1000)) >>"$1.ms"
}
# 'status' exits with 8, as this computer has no backup.
status() { ends 8 potluck status; }
percentiles() {
    sort -n "$1.ms" | awk -v name="$1" '{ all[NR] = $1 / 1000 }
        END { printf "; %s %.1f and %.1f s", name, all[int(NR / 2) + 1], all[int(NR * 0.99 + 0.999)] }'
}

at_home() {
    key client
    serve
    gets 201 MKCOL "$dav/box"
    restic init
    timed upload "$1" &
    local upload=$! round=0
    while kill -0 $upload; do
        timed list gets 207 PROPFIND "$dav/box/"
        head -c 4k /dev/urandom >note
        timed write gets 201 PUT "$dav/note$((++round))" -T note
        timed status status
        sleep 2
    done
    wait $upload
    if [ "$1" = by_restic ]; then restic dump latest film; else potluck cat box/film; fi | cmp - film
    {
        printf '%s: %d %% of the line. Of %d rounds, the median and the 99th percentile' "$1" $(((MIB << 20) * 100000 / LINE / $(<upload.ms))) $round
        for kind in list write status; do percentiles $kind; done
        echo
    } >>"${LINE_FIGURES:-/dev/stderr}"
}

by_aws() { aws s3 cp --no-progress film s3://box/film; }
by_boto3() {
    /usr/bin/python3 -c 'import boto3, sys; boto3.client("s3", endpoint_url=sys.argv[1]).upload_file("film", "box", "film")' "$s3"
}
by_rclone() { rclone copy film :s3:box; }
by_restic() { restic backup film; }

case_aws() { homes by_aws; }
case_boto3() { homes by_boto3; }
case_rclone() { homes by_rclone; }
case_restic() { homes by_restic; }
