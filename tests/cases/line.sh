# A backup on a home's line, shaped by the kernel. See `run`.
# shellcheck shell=bash disable=SC2154
# shellcheck source=/dev/null
source "$cases/lab.bash"

# counts: the bytes and packets that the line has carried, and the packets that it has dropped.
counts() { on home-router tc -s qdisc show dev out | awk '$1 == "Sent" { print $2, $4, $7 + 0 }'; }
has_carried() { [ "$(counts | cut -d ' ' -f 1)" -gt "$1" ]; }

case_a_put_to_eight_nodes_leaves_half_of_the_line_to_tcp() {
    needs tc iperf3
    lab
    for name in far{1..8}; do host "$name"; done
    behind home keeps
    found_on far1
    for name in far{2..8}; do join_on "$name"; done
    eventually sees_on far1 8
    vault_on home
    on home-router tc qdisc add dev out root tbf rate 10mbit burst 4kb latency 70ms || skip "needs tbf"
    on far1 iperf3 --server --bind "${ip4[far1]}" &
    head -c 40M /dev/urandom >photo
    on home potluck put -q photo photo &
    eventually has_carried 3000000
    read -r _ packets_before drops_before < <(counts)
    eventually has_carried 9000000
    read -r bytes packets drops < <(counts)
    [ $(((drops - drops_before) * 50)) -lt $((packets - packets_before)) ]
    on home iperf3 --client "${ip4[far1]}" --congestion cubic --bytes 10M
    read -r later _ < <(counts)
    [ $((later - bytes)) -lt $((20 << 20)) ]
    # The put goes on.
    eventually has_carried $((later + 2000000))
}
