# Life after a loss that the scheme does not survive.
# shellcheck shell=bash disable=SC2154 # `run` sets $here.

# Two nodes, on which large files need both, while the lists of files need either.
fragile_vault() {
    export POTLUCK_SURVEY_INTERVAL=1s
    vault 2 --scheme 2+0
    head -c 3M /dev/urandom >f/photo
}

wipe() {
    stop "$1"
    rm -r "node$1/store"
    potluck node fsck --new-store "node$1" </dev/null
    start "$1"
}

shards() { potluck node status --data "node$1" | awk '$1 == "shards" { print $2 }'; }

answers() { eventually ends "$1" potluck status; }

case_the_next_backup_stores_anew_what_is_lost_and_a_prune_mends_the_older_ones() {
    fragile_vault
    potluck vault join "$(potluck device add night -q)" --home night --no-passphrase
    potluck backup f --home night
    potluck put f/photo photo
    wipe 2
    answers 9
    ends 6 potluck check
    says 'f/photo \(in snapshot'
    says 'photo \(in the present files'

    ends 0 potluck backup f --home night
    says 'f/photo: .* lost'
    never_says 'f/a: '
    potluck restore latest --target back --home night --wait 0s
    cmp f/photo "back$PWD/f/photo"
    ends 0 potluck backup f --home night
    says ' 0 B read'
    # The index of chunks still has the lost ones.
    potluck put f/photo copy
    potluck put f/photo photo
    for name in copy photo; do potluck cat $name | cmp - f/photo; done

    potluck snapshots >listed
    ends 0 potluck prune
    says 'Mended 3'
    potluck snapshots | cmp - listed
    potluck check --read-data
    answers 8
    says 'if one more machine fails'
}

# Stops the third node if the others know the vault's newest state without it. In a vault's first seconds, one of them
# may still have to hear from that node.
third_sleeps() {
    kill -STOP "$(<node3.pid)"
    local code=0
    timeout 5 potluck ls --certain || code=$?
    kill -CONT "$(<node3.pid)"
    [ $code = 0 ] && stop 3
}

case_what_a_sleeping_node_has_is_not_stored_anew() {
    export POTLUCK_SURVEY_INTERVAL=1s
    vault 3 --scheme 3+0
    head -c 3M /dev/urandom >f/photo
    potluck backup f
    potluck vault scheme 1+1
    eventually third_sleeps
    answers 9
    ends 0 potluck backup f
    says ' 0 B read'
}

case_an_undelete_that_comes_too_late_alarms_nobody() {
    fragile_vault
    potluck backup f
    potluck forget latest --prune
    potluck put f/a a
    potluck gaps --restores-only on
    wipe 2
    answers 0
    shards 1 >before
    ends 5 potluck undelete latest
    says 'cannot be brought back'
    shards 1 | cmp - before
}

case_a_put_goes_on_at_once_when_two_of_five_have_just_died() {
    vault 5
    potluck node scheme 2+3 --data node1
    eventually eval "potluck vault scheme | grep -F 2+3"
    potluck put -q f/a first
    kill -9 "$(<node4.pid)" "$(<node5.pid)"
    ends 0 timeout 60 potluck put f/a second
    says 'pieces of 2\+3, so this data is coded 2\+2'
}

case_a_vault_is_created_while_two_of_five_are_off() {
    vault 5
    stop 4
    stop 5
    eventually sees 1 3
    export POTLUCK_HOME=$here/second
    ends 0 timeout 60 potluck vault create --token "$(potluck node invite --data node1 --vault)" --sheet second.txt \
        --no-passphrase
    potluck put -q f/a first
    same "$(potluck cat first)" 1
}

case_a_copy_keeps_and_gives_back_what_only_its_earlier_state_has() {
    fragile_vault
    potluck vault join "$(potluck device add night -q)" --home night --no-passphrase
    head -c 3M /dev/urandom >f/scrap
    potluck backup f
    potluck copy usb
    mv usb drawer
    # That moves the photo into a block that the copy lacks.
    potluck forget --erase f/scrap
    wipe 2
    answers 9
    mv drawer usb
    for _ in 1 2; do eventually ends 6 potluck copy usb --free --home night; done
    says 'keeps all its earlier states'
    ends 0 potluck copy usb --free
    says 'Mended 3'
    potluck dump latest "$here/f/photo" | cmp - f/photo
    potluck check --read-data
}
