# One member gives files to another.
# shellcheck shell=bash disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.

as() { POTLUCK_HOME=$here/$1-keys potluck "${@:2}"; }
id_of() { "$@" vault status | awk '$1 == "id" { print $2 }'; }
node_id() { potluck node status --data "node$1" | awk '$1 == "node" { print $2 }'; }

# member NAME [NODE]: another vault, which belongs with that node.
member() {
    as "$1" vault create -q --token "$(potluck node invite --data node1 --vault)" --sheet "$1.txt" --no-passphrase
    [ $# = 1 ] || potluck node vaults assign --data node1 "$(id_of as "$1")" "$(node_id "$2")"
}

# The locked vault of z1 has a holiday and a diary. Bob is z2.
has_a_holiday() {
    vault 3
    potluck node vaults assign --data node1 "$(id_of potluck)" "$(node_id 1)"
    member bob 2
    potluck vault lock --words sheet.txt
    mkdir -p 'f/holiday/day one' f/holiday/empty
    head -c 7M /dev/urandom >f/holiday/film
    seq 50000 >'f/holiday/day one/grüße'
    echo short >f/holiday/note
    truncate -s 5M f/holiday/zeros
    head -c 100k /dev/urandom >f/holiday-diary
    cp -a f/holiday given
    chmod 4755 f/holiday/film
    ln -s ../holiday-diary f/holiday/link
    potluck backup f
}

case_only_the_friend_gets_exactly_those_files_and_loses_none() {
    local code status
    has_a_holiday
    member cat 3
    member guest
    ends 2 potluck give f/holiday --to nobody
    says 'z2, z3'
    ends 3 potluck give f/nothing --to z2
    ends 2 potluck give f/holiday/link --to z2
    code=$(potluck give f/holiday --to z2 2>said)
    grep 'cannot be taken back' said
    grep 'left out: 1' said
    ends 1 grep 'deleted or changed' said
    echo 'much later' >f/holiday/note
    ends 0 potluck give f/holiday --to z2
    says 'deleted or changed.*note'
    head -c 512 /dev/urandom | tee f/db >f/db-wal
    potluck backup f
    ends 2 potluck give f/db --to z2

    ends 4 as cat receive "$code" --target out
    says 'for z2'
    ends 4 as guest receive "$code" --target out
    says 'gives space'
    ends 4 as bob receive "${code%?}" --target out
    ends 2 as bob receive "$code" --target ~
    ends 2 as bob receive "$code" --target ~/new/..
    [ ! -e out ]

    stop 1
    ends 0 as bob receive "$code" --target out
    says 'received 4 files from z1'
    diff -r given out/holiday
    same "$(ls -A out)" holiday
    same "$(stat -c '%a %Y' out/holiday/film)" "600 $(stat -c %Y given/film)"

    rm out/holiday/zeros
    echo mine! >out/holiday/note
    ends 3 as bob receive - --target out <<<"Enjoy: $code."
    says '1 file \(2 there already, 1 different but kept\)'
    same "$(<out/holiday/note)" mine!

    # Two versions of one size, and without times.
    for status in 0 3; do
        head -c 9k /dev/urandom | potluck put - piped
        ends "$status" as bob receive "$(potluck give piped --to z2)" --target out
    done

    mkdir linked elsewhere
    ln -s ../elsewhere linked/holiday
    ends 3 as bob receive "$code" --target linked
    silent ls -A elsewhere
}

case_a_gift_outlasts_its_backup_but_not_an_erasure() {
    local code single
    has_a_holiday
    code=$(potluck give f/holiday --to z2)
    head -c 1M /dev/urandom >song
    potluck put song music/song
    single=$(potluck give music/song --to z2)
    rm -r f/holiday
    potluck backup f
    potluck forget --keep-last 1
    ends 0 potluck prune --now --max-unused 0 --words sheet.txt
    says 'holiday/ to z2 keeps data'
    as bob receive "$code" --target out
    diff -r given out/holiday
    potluck check --read-data

    ends 0 potluck forget --erase f/holiday/film
    says 'holiday/ to z2 has ended'
    ends 3 as bob receive "$code" --target again
    says 'given again'
    as bob receive "$single" --target again
    cmp song again/song

    ends 3 potluck give music --to z3 --end
    says 'song to z2'
    potluck give music --to z2 --end
    potluck prune
    ends 3 as bob receive "$single" --target again
}

case_shutting_a_thief_out_revives_no_gift() {
    local since
    has_a_holiday
    potluck give f/holiday/note --to z2
    since=$(date -d '1 second' +%FT%TZ)
    eventually has_passed "$since"
    potluck give f/holiday/note --to z2 --end
    as new vault recover --stolen --since "$since" --sheet sheet.txt --no-passphrase --yes
    ends 3 as new give f/holiday/note --to z2 --end
}
has_passed() { [[ $(date +%FT%TZ) > $1 ]]; }

case_an_open_gift_does_not_keep_a_mended_loss_alive() {
    export POTLUCK_SURVEY_INTERVAL=1s
    vault 2 --scheme 2+0
    potluck node vaults assign --data node1 "$(id_of potluck)" "$(node_id 1)"
    member bob 2
    head -c 3M /dev/urandom >f/photo
    potluck backup f
    potluck vault scheme 1+1
    potluck give f --to z2
    stop 2
    rm -r node2/store
    potluck node fsck --new-store node2 </dev/null
    start 2
    eventually ends 9 potluck status
    potluck backup f
    potluck prune
    eventually is_not_no
}
is_not_no() { [[ $(potluck status) =~ safe\?.(Yes|Careful) ]]; }
