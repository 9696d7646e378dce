# Nodes and clients behind unconfigured routers.
source "$cases/lab.bash"

reached() { node_on "$1" status | grep -E "^reached +$2"; }
noise() { mkdir -p f && head -c "$1" /dev/urandom >f/photo; }
# restores HOST: a restore on that host is correct.
restores() { rm -rf out && on "$1" potluck restore --target out && cmp f/photo "out$here/f/photo"; }
# is_whole HOST: a check from that host finds every piece.
is_whole() { on "$1" potluck check --json | grep '"lacking":\[\]'; }

case_twelve_nodes_of_which_eight_are_at_home() {
    lab
    export POTLUCK_REPAIR_LAZY_AFTER=1s POTLUCK_SURVEY_INTERVAL=2s
    for name in open{1..4}; do host $name; done
    behind plain keeps
    host brother plain-router
    behind forgetful keeps forgets
    behind narrow keeps narrow
    behind walled firewall
    router provider keeps
    router second keeps provider
    host twice second
    behind shared random
    behind mobile random narrow
    behind laptop keeps
    homes=(plain brother forgetful narrow walled twice shared mobile)
    found_on open1
    for name in open{2..4} "${homes[@]}"; do join_on "$name"; done
    for name in open{1..4}; do eventually reached $name directly; done
    for name in plain forgetful narrow walled twice; do eventually reached $name punched; done
    for name in shared mobile; do eventually reached $name 'relayed by 3 members'; done
    for name in open1 "${homes[@]}"; do eventually sees_on "$name" 12; done
    vault_on laptop --scheme 4+5
    noise 6M
    on laptop potluck backup f
    eventually is_whole laptop
    for name in open2 plain mobile; do stop $name; done
    # The sheet alone is enough, behind the worst kind of router.
    rm -r keys
    on mobile potluck vault recover --sheet sheet.txt --no-passphrase
    restores mobile
    eventually is_whole laptop
    ends 0 on laptop potluck cluster status
    says 'shared .* relayed'
    restores laptop
}

# All three are needed: one is open, one punched, one relayed.
three_ways() {
    lab
    host open
    behind home keeps
    behind shared random
    behind laptop keeps
    found_on open
    join_on home
    join_on shared
    eventually reached home punched
    eventually reached shared relayed
    eventually sees_on home 3
    vault_on laptop --scheme 3+0
}

case_addresses_change_during_a_backup() {
    three_ways
    noise 9M
    sent() { on laptop ip -s link show out | awk '/TX:/ { getline; exit $1 < 1000000 }'; }
    on laptop potluck backup f --limit-upload 2MB &
    eventually sent
    renumber laptop-router
    renumber home-router
    wait $!
    restores laptop
}

case_a_node_that_nobody_reaches_says_what_helps() {
    three_ways
    ends 0 node_on shared doctor
    says 'relayed by 1 member: .*UDP port 4701'
    stop open
    eventually reached home 'by nobody'
    ends 5 node_on home doctor
    start_on open
    eventually reached home punched
}

case_a_port_that_was_forwarded_by_hand_stays_open_over_a_restart() {
    lab
    host open
    behind home keeps
    on home-router nft add rule inet router forwarded iifname out udp dport 4701 dnat ip to "${ip4[home]}"
    found_on open
    join_on home
    eventually reached home directly
    stop home
    start_on home
    eventually reached home 'directly: other members'
    same "$(grep -c punched nodehome.log)" 0
}

case_the_doctors_advice_opens_a_port() {
    three_ways
    ends 0 node_on shared doctor
    says 'port_mapping = "on"'
    obliging shared-router pcp
    stop shared
    POTLUCK_PORT_MAPPING=on start_on shared
    eventually reached shared 'through a port that the router opened'
}

case_a_name_leads_to_a_node_whose_address_is_new() {
    lab
    host open
    behind home keeps
    echo "${ip4[open]} nas.example.org" >hosts
    mount --bind hosts /etc/hosts
    found_on open --advertise nas.example.org
    join_on home
    eventually reached home punched
    vault_on home --scheme 1+1
    stop home
    renumber open
    echo "${ip4[open]} nas.example.org" >hosts
    on home potluck ls
    start_on home
    eventually sees_on home 2
    host newcomer
    rm -r keys
    on newcomer potluck vault recover --sheet sheet.txt --no-passphrase
}

case_released_and_new_nodes_behind_routers() {
    [ -n "${RELEASED:-}" ] || skip "needs RELEASED, the path of a released program"
    lab
    host open
    host oldopen
    for name in home oldhome laptop; do behind $name keeps; done
    behind shared random
    program=([oldopen]=$RELEASED [oldhome]=$RELEASED)
    found_on open
    for name in oldopen home oldhome shared; do join_on $name; done
    eventually reached home punched
    eventually reached shared relayed
    for name in open oldopen; do eventually sees_on $name 5; done
    vault_on laptop --scheme 2+2
    noise 1M
    on laptop potluck backup f
    restores laptop
}
