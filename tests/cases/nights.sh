# A backup-only device beside an owner who rarely writes.
source "$cases/losing.bash"

# guest [PROGRAM]: sets up a backup-only device in the folder `night`.
guest() { "${1:-potluck}" vault join "$(potluck device add night -q)" --home night --no-passphrase; }

# tags: the tags of all snapshots, oldest first, on one line.
tags() { potluck snapshots --json | grep -o '"tags":\["[^"]*' | cut -d '"' -f 4 | xargs; }

# forget_during_a_backup PROGRAM: that program runs on the device.
forget_during_a_backup() {
    vault
    guest "$1"
    for tag in v1 v2 v3; do "$1" backup f -q --home night --tag $tag; done
    "$1" backup -q --home night --tag v4 --stdin-name dump \
        --stdin-command 'touch begun; until [ -e go ]; do sleep 0.1; done; echo dump' &
    local backup=$!
    eventually test -e begun
    potluck forget --keep-last 1 --prune
    touch go
    wait $backup
    same "$(tags)" 'v3 v4'
    "$1" backup f -q --home night --tag v5
    potluck forget --keep-last 2
    same "$(tags)" 'v3 v4 v5'
    potluck check --read-data
}

case_what_is_forgotten_during_a_backup_stays_forgotten() {
    forget_during_a_backup potluck
}

case_what_is_forgotten_during_a_backup_by_a_released_program_stays_forgotten() {
    [ -n "${RELEASED:-}" ] || skip "needs RELEASED, the path of the last release's program"
    forget_during_a_backup "$RELEASED"
}

case_a_night_that_the_owner_has_only_forgotten_is_brought_back() {
    vault
    guest
    for tag in v1 v2; do potluck backup f -q --home night --tag $tag; done
    potluck forget --keep-last 1
    potluck undelete latest
    same "$(tags)" 'v1 v2'
}

case_a_vault_goes_on_after_its_newest_state_is_lost() {
    vault 3
    guest
    potluck vault scheme 1+0
    lose potluck put f/a a
    ends 5 potluck check
    says 'accept-loss state'
    # The nodes forget which blocks were acknowledged, and hear of this one from the device.
    for n in 1 2 3; do stop $n; done
    rm node{1,2,3}/rolls
    for n in 1 2 3; do start $n; done
    for n in 1 2 3; do eventually sees $n 3; done
    ends 9 potluck status
    says 'newest state is lost'
    eventually ends 9 potluck status --data node1
    ends 5 potluck prune --accept-loss files,snapshots,commits
    says 'nothing was pruned.*give up ALL files.*accept-loss state'
    eventually potluck prune --accept-loss state
    silent potluck ls
    potluck vault scheme auto
    potluck put f/a b
    potluck backup f -q --home night --tag v1
    same "$(potluck ls | xargs) $(tags)" 'b v1'
    potluck check --read-data
}

# reverted COMMAND...: the only node then goes back to an image from before the command.
reverted() {
    stop 1
    cp -a node1 image
    start 1
    eventually sees 1 1
    "$@"
    stop 1
    rm -r node1
    mv image node1
    start 1
    eventually sees 1 1
}

# The night's catalog has some chunks.
has_indexed() {
    python3 -c 'import sqlite3, sys
sys.exit(not sqlite3.connect(f"file:{sys.argv[1]}?mode=ro", uri=True).execute("SELECT 1 FROM packs").fetchone())' \
        night/default/catalog/1.db 2>/dev/null
}

killed_backup() {
    potluck backup -q --home night --stdin-name dump --stdin-command 'cat dump; until [ -e go ]; do sleep 0.1; done' &
    local backup=$!
    eventually has_indexed
    kill -9 $backup
    ends 137 wait $backup
    touch go
}

case_a_backup_does_not_count_on_what_a_killed_one_stored_and_the_nodes_have_lost() {
    vault
    guest
    head -c 60M /dev/urandom >dump
    reverted killed_backup
    potluck backup -q --home night --stdin-name dump --stdin-command 'cat dump'
    potluck check --read-data
}

case_the_owner_notices_and_accepts_a_rollback_that_only_the_night_has_seen() {
    local night=keys/default/nightly
    vault
    potluck vault join "$(potluck device add night -q)" --home $night --no-passphrase
    head -c 3M /dev/urandom >f/b
    reverted potluck backup f -q --home $night --tag v1
    ends 6 potluck backup f -q --home $night --tag v2
    says 'potluck vault accept-rollback'
    ends 8 potluck status
    says 'older state'
    potluck vault accept-rollback --yes
    potluck backup f -q --home $night --tag v3
    same "$(tags)" v3
    potluck restore latest --target back
    cmp f/b "back$PWD/f/b"
}

case_a_lost_night_is_named_until_the_loss_is_accepted() {
    vault 3
    guest
    potluck vault scheme 1+0 --home night
    lose potluck backup f -q --home night --tag v1
    potluck vault scheme auto --home night
    for tag in v2 v3; do potluck backup f -q --home night --tag $tag; done
    ends 0 potluck forget --keep-last 1
    says 'forgot 1 snapshot'
    says 'backups of device .* are missing'
    same "$(tags)" v3
    ends 6 potluck check
    ends 9 potluck status
    ends 6 potluck prune
    says 'accept-loss snapshots'
    potluck prune --accept-loss
    ends 0 potluck check
    never_says missing
    same "$(tags)" v3
}

case_the_night_follows_the_scheme_that_the_owner_chooses_later() {
    vault 3
    guest
    potluck vault scheme 2+1
    potluck backup f -q --home night
    grep -r '^scheme = "2+1"' night
    potluck vault scheme 1+1
    ends 0 potluck vault scheme --home night
    says 'coded 1\+1'
}
