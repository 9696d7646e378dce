# How a node comes by an address that others can dial.
source "$cases/lab.bash"

# named HOST NODE ADDRESS: a client on that host reaches the node, and the node's record has the address.
named() { record "$1" "$2" | grep '"state":"up"' | grep -F "\"$3\""; }
record() { on "$1" potluck cluster status --json | grep "\"zone\":\"$2\""; }

case_a_host_with_ipv6_alone_joins_one_that_has_both() {
    lab
    host both internet ipv6
    host six internet ipv6 no-ipv4
    found_on both
    vault_on six
    join_on six
    eventually named both six "[${ip6[six]}]:4701"
    named six both "${ip4[both]}:4701"
}

case_a_host_with_ipv6_switched_off_listens_on_ipv4() {
    lab
    host both internet ipv6
    host four internet no-ipv6
    found_on both
    vault_on four
    join_on four
    same "$(<nodefour/listening)" 0.0.0.0:4701
    eventually named both four "${ip4[four]}:4701"
    tune both ipv6/conf/all/disable_ipv6 1
    node_on both status
}

# private NAME: the host sends from a temporary IPv6 address.
private() {
    tune "$1" ipv6/conf/out/use_tempaddr 2
    on "$1" ip address change "${ip6[$1]}/64" dev out mngtmpaddr
    eventually sends_from_another "$1"
}
sends_from_another() { [[ $(on "$1" ip route get 2001:db8:ffff::1) != *"src ${ip6[$1]} "* ]]; }

case_the_lasting_ipv6_address_is_told_and_not_the_temporary_one() {
    lab
    host laptop internet ipv6 no-ipv4
    host client internet ipv6
    private laptop
    found_on laptop
    vault_on client
    record client laptop | grep -F "[\"[${ip6[laptop]}]:4701\"]"
}

case_two_in_one_house_reach_each_other_at_their_inner_addresses() {
    lab
    host public
    behind attic random
    host cellar attic-router
    found_on public
    vault_on attic
    join_on attic
    join_on cellar
    eventually named attic cellar "${ip4[cellar]}:4701"
    eventually sees_on attic 3
    stop public
    eventually sees_on attic 2
    eventually sees_on cellar 2
}
