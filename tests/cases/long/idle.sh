# What an idle node sends, and whether it lets its disk rest. It prints figures.
# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.
source "$cases/lab.bash"

# A node scrubs for ten minutes after its start, at any hour.
SETTLING=660
WATCHED=600

sent() { on club grep -oP 'lo: *\K\d+' /proc/net/dev; }
# Completed reads and writes.
accesses() { awk '{ print $1 + $5 }' "/sys/class/block/$(basename "$(findmnt -no SOURCE disk)")/stat"; }
is_shift() { [ $((EPOCHSECONDS % 18000)) -lt 3600 ]; }

# The second node has a disk of its own.
has_nodes() {
    local n way data
    mkdir disk
    truncate -s 4G disk.image
    mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 disk.image
    mount -o loop disk.image disk || skip "needs a loop device"
    for n in $(seq "$IDLE_NODES"); do
        way=(init --zone z1) data=node$n
        [ "$n" = 1 ] || way=(join "$(on club potluck node invite --data node1 --zone "z$n")")
        [ "$n" != 2 ] || data=disk/node
        on club potluck node "${way[@]}" --data "$data" --listen "127.0.0.1:$((5000 + n))" --http off --capacity 2GB
        on club potluck node run --data "$data" 2>"node$n.log" &
        eventually on club potluck node status --data "$data"
    done
}

case_each_node_has_a_vault_and_nothing_happens() {
    local n bytes touched hour='between two shifts'
    needs mkfs.ext4 findmnt
    lab
    host club
    has_nodes
    date >letter
    for n in $(seq "$IDLE_NODES"); do
        export POTLUCK_HOME=$here/keys$n
        on club potluck vault create -q --token "$(on club potluck node invite --data node1 --vault)" \
            --sheet "sheet$n" --no-passphrase
        on club potluck backup letter
    done
    sleep $SETTLING
    sync -f disk
    if is_shift; then hour='in a shift'; fi
    bytes=$(sent) touched=$(accesses)
    sleep $WATCHED
    bytes=$(($(sent) - bytes)) touched=$(($(accesses) - touched))
    if is_shift; then hour='in a shift'; fi
    echo "each of $IDLE_NODES nodes sends $((bytes * 86400 / WATCHED / IDLE_NODES / 1000000)) MB a day;" \
        "one has used its disk $touched times in $WATCHED s, $hour" >>"$LINE_FIGURES"
    on club potluck node status --data disk/node | grep " $IDLE_NODES up of"
}
