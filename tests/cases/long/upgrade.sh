# This program takes over from the release whose program is $EARLIER. tests/upgrade runs these cases for each release.
# shellcheck shell=bash disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.

# earlier COMMAND...: there, `potluck` is the release's program.
earlier() {
    [ -e earlier/potluck ] || install -D "$EARLIER" earlier/potluck
    PATH=$here/earlier:$PATH "$@"
}

case_its_data_opens_and_its_commands_are_accepted() {
    "$cases/../released/make" "$EARLIER" "$here/stored"
    mkdir opened
    cd opened || return
    "$cases/../released/open" ../stored.tar.gz
}

# Each of the two clients reads what the other has backed up. `latest` would name the reader's own backup.
clients_agree() {
    local snapshot
    head -c 1M /dev/urandom >f/old
    snapshot=$(earlier potluck backup f | grep -oP '^snapshot \K\w+')
    POTLUCK_HOME=$here/new potluck dump "$snapshot" "$here/f/old" | cmp - f/old
    head -c 1M /dev/urandom >f/new
    snapshot=$(POTLUCK_HOME=$here/new potluck backup f | grep -oP '^snapshot \K\w+')
    earlier potluck dump "$snapshot" "$here/f/new" | cmp - f/new
}

is_before_0_6() { [[ $("$EARLIER" --version) == 'potluck 0.'[1-5].* ]]; }

case_a_release_before_0_6_is_refused_until_all_nodes_are_upgraded() {
    local node
    is_before_0_6 || return 0
    earlier vault 3 --scheme 2+1
    earlier potluck backup f
    if potluck snapshots >"$here.said" 2>&1; then return 1; fi
    says 'upgrade to 0.6 first'

    for node in 1 2 3; do stop $node; done
    for node in 1 2 3; do start $node; done
    for node in 1 2 3; do eventually sees $node 3; done
    same "$(potluck dump latest "$here/f/a")" 1
    if earlier potluck snapshots >"$here.said" 2>&1; then return 1; fi
    says 'upgrade to 0.6 first'
}

case_its_cluster_is_upgraded_node_by_node() {
    local upgraded node
    if is_before_0_6; then return 0; fi
    earlier vault 3 --scheme 2+1
    POTLUCK_HOME=$here/new potluck vault recover --sheet sheet.txt --no-passphrase
    clients_agree
    for upgraded in 1 2 3; do
        stop $upgraded
        start $upgraded
        for node in 1 2 3; do eventually sees $node 3; done
        clients_agree
    done
    same "$(potluck snapshots --json | wc -l)" 8
    potluck check --read-data
}
