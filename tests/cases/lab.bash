# A small internet of network namespaces, for case files: source "$cases/lab.bash", and begin each case with `lab`.
#
# It has no link to this machine's network. The case's own mounts and processes hold its namespaces, so they vanish when
# the case ends. Each host and router has a name, and the interface `out` towards the internet. A router also has the
# bridge `in` and the nft table `inet router`.
#
#   network            IPv4               IPv6, for those made with the word `ipv6`
#   the internet       203.0.113.N        2001:db8::N
#   behind router R    192.168.R.N        2001:db8:R::N     (198.51.100.x behind a firewall)

# By name: the addresses of `out`, and the upstream router.
declare -A ip4=() ip6=() lab_above=()
# By router: its network.
declare -A lab_net4=([internet]=203.0.113) lab_net6=([internet]=2001:db8:)
lab_count=1

# on NAME COMMAND...: runs a program on that host or router.
on() { nsenter --net="$here/.lab/$1" "${@:2}"; }

# tune NAME KEY VALUE: sets /proc/sys/net/KEY there.
tune() { on "$1" tee "/proc/sys/net/$2" <<<"$3" >/dev/null; }

# lab: creates an empty internet.
lab() {
    needs root ip nft nsenter
    [ -n "$OWN_MOUNTS" ] && unshare --net nft 'add table inet t; add chain inet t c; add rule inet t c masquerade' &&
        unshare --net test -d /proc/sys/net/ipv6 || skip "needs network namespaces with IPv6 and nft's masquerading"
    mkdir "$here/.lab"
    lab_machine internet
    lab_network internet
}

# host NAME [ROUTER [WORD...]]: a host behind that router, or on the `internet`. Hosts behind one router share a house.
#   ipv6      it has a global IPv6 address too
#   no-ipv4   it has no IPv4 address but 127.0.0.1
#   no-ipv6   IPv6 is switched off
#   narrow    its line has an MTU of 1,280
host() {
    local - name=$1 above=${2:-internet} words=" ${*:3} " number=$((++lab_count)) mtu=1500
    set +x
    lab_machine "$name"
    lab_above[$name]=$above
    [[ $words != *" narrow "* ]] || mtu=1280
    [[ $words != *" no-ipv6 "* ]] || tune "$name" ipv6/conf/all/disable_ipv6 1
    on "$above" ip link add "to$number" mtu $mtu master in up type veth peer name out mtu $mtu netns "$here/.lab/$name"
    on "$name" ip link set out up
    [[ $words == *" no-ipv4 "* ]] || lab_address "$name" $number
    if [[ $words == *" ipv6 "* ]]; then
        ip6[$name]=${lab_net6[$above]}:$number
        on "$name" ip address add "${ip6[$name]}/64" dev out
        on "$name" ip route add default via fe80::1 dev out
    fi
}

# router NAME KIND [ROUTER [WORD...]]: a router on the `internet`, or behind another. It drops unsolicited packets.
#   KIND keeps      masquerades, and keeps a port where it can
#        random     masquerades with another port for each destination
#        firewall   changes no address (one in a lab, on the internet)
#   WORD forgets    an entry goes after 30 s of silence; otherwise after 180 s
#        and those of `host`. IPv6 is filtered, never masqueraded.
router() {
    local - name=$1 above=${3:-internet} memory=180 change
    set +x
    host "$name" "$above" "${@:4}"
    lab_net4[$name]=192.168.$lab_count lab_net6[$name]=2001:db8:$lab_count:
    case $2 in
    keeps) change=masquerade ;;
    random) change="masquerade fully-random" ;;
    firewall)
        change=accept lab_net4[$name]=198.51.100
        on "$above" ip route add 198.51.100.0/24 via "${ip4[$name]}"
        ;;
    *) echo "no router is of the kind $2" >&2 && return 1 ;;
    esac
    lab_network "$name"
    [ -z "${ip6[$name]:-}" ] || on "$above" ip route add "${lab_net6[$name]}:/64" via "${ip6[$name]}"
    # Drop new input: its conntrack entry would take the port away from the host inside.
    on "$name" nft -f - <<RULES
table inet router {
    chain pinholes {}
    chain forwarded { type nat hook prerouting priority -100; }
    chain leaving { type nat hook postrouting priority 100; oifname "out" meta nfproto ipv4 $change; }
    chain input { type filter hook input priority 0; iifname "out" meta l4proto { udp, tcp } ct state new drop; }
    chain forward {
        type filter hook forward priority 0
        iifname != "out" accept
        ct state established,related accept
        ct status dnat accept
        jump pinholes
        drop
    }
}
RULES
    [[ " ${*:4} " != *" forgets "* ]] || memory=30
    tune "$name" netfilter/nf_conntrack_udp_timeout 30
    tune "$name" netfilter/nf_conntrack_udp_timeout_stream $memory
}

# behind NAME KIND [WORD...]: a host in a house of its own, whose router is NAME-router.
behind() {
    router "$1-router" "$2" internet "${@:3}"
    host "$1" "$1-router" "${@:3}"
}

# renumber NAME: a host or router gets another IPv4 address. A router that masquerades forgets its entries with it.
renumber() {
    on "$1" ip -4 address flush dev out
    lab_address "$1" $((++lab_count))
}

# obliging ROUTER WORD...: the router opens ports on request (router.py), and logs to ROUTER.log.
obliging() {
    needs python3
    : >"$here/$1.log"
    nsenter --net="$here/.lab/$1" python3 "$cases/router.py" "${@:2}" >>"$here/$1.log" 2>&1 &
    echo $! >"$here/$1.pid"
    eventually grep -x ready "$here/$1.log"
}

# ---- nodes: one on a host, in the folder `nodeNAME`, so that `stop NAME` ends it ------------------------------------

# By host: the program of its node, where that is not `potluck`.
declare -A program=()

# node_on NAME COMMAND [FLAGS]: `potluck node COMMAND` for that host's node.
node_on() { on "$1" "${program[$1]:-potluck}" node "${@:2}" --data "$here/node$1"; }

# start_on NAME [FLAGS]: runs the node, and waits until it listens.
start_on() {
    rm -f "$here/node$1/listening"
    nsenter --net="$here/.lab/$1" "${program[$1]:-potluck}" node run --data "$here/node$1" "${@:2}" \
        >>"$here/node$1.log" 2>&1 &
    echo $! >"$here/node$1.pid"
    eventually node_on "$1" status
}

# found_on NAME [FLAGS], join_on NAME [FLAGS]: sets a node up in a zone of its own, and starts it.
found_on() {
    founder=$1
    node_on "$1" init --zone "$1" --capacity 5GB "${@:2}" >"$here/words.txt"
    start_on "$1"
}
join_on() {
    node_on "$1" join "$(node_on "$founder" invite --zone "$1")" --capacity 5GB "${@:2}"
    start_on "$1"
}

# sees_on NAME COUNT: the node sees COUNT nodes up.
sees_on() { [[ $(node_on "$1" status) == *" $2 up of"* ]]; }

# vault_on NAME [FLAGS]: a vault without a passphrase, made from that host. All hosts share the keys.
vault_on() {
    on "$1" potluck vault create -q --token "$(node_on "$founder" invite --vault)" --sheet "$here/sheet.txt" \
        --no-passphrase "${@:2}"
}

# ---- the parts -----------------------------------------------------------------------------------------------------

lab_machine() {
    touch "$here/.lab/$1"
    unshare --net="$here/.lab/$1" ip link set lo up
    # Make addresses usable at once.
    tune "$1" ipv6/conf/default/accept_dad 0
}

lab_address() {
    local net=${lab_net4[${lab_above[$1]}]}
    ip4[$1]=$net.$2
    on "$1" ip address add "$net.$2/24" dev out
    on "$1" ip route add default via "$net.1"
}

lab_network() {
    tune "$1" ipv4/ip_forward 1
    tune "$1" ipv6/conf/all/forwarding 1
    # A bridge without a fixed MAC address borrows a port's, and changes it when a host is added.
    on "$1" ip -batch - <<COMMANDS
link add in address 02:00:00:00:00:01 up type bridge mcast_snooping 0
address add ${lab_net4[$1]}.1/24 dev in
COMMANDS
    [ "$1" != internet ] && [ -z "${ip6[$1]:-}" ] || on "$1" ip -batch - <<COMMANDS
address add ${lab_net6[$1]}:1/64 dev in
address add fe80::1/64 dev in
COMMANDS
}
