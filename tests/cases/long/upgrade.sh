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

# Each of the two clients reads what the other has backed up.
clients_agree() {
    head -c 1M /dev/urandom >f/old
    earlier potluck backup f
    POTLUCK_HOME=$here/new potluck dump latest "$here/f/old" | cmp - f/old
    head -c 1M /dev/urandom >f/new
    POTLUCK_HOME=$here/new potluck backup f
    earlier potluck dump latest "$here/f/new" | cmp - f/new
}

case_its_cluster_is_upgraded_node_by_node() {
    local upgraded node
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
