# A mount on a laptop that loses its line. client/SEMANTICS.md names these cases.
# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.
source "$cases/mount.bash"

# line_goes, line_returns: the nodes fall silent, as they do behind a router without a line.
signal_nodes() { awk 1 node*.pid | xargs kill "$1"; }
line_goes() { signal_nodes -STOP; }
line_returns() { signal_nodes -CONT; }

case_random_operations_go_on_without_the_line() {
    vault 3 --scheme 1+1
    second_device
    trial travels 1 120
}

# works NAME: a commit in git, an update in SQLite, and a letter that is saved by renaming.
works() {
    noise 300k >"m/code/$1"
    git -C m/code add .
    git -C m/code commit -qm "$1"
    sqlite3 m/base "update t set a = randomblob(3000) where rowid % 200 = 0; insert into t values ('$1')"
    noise 50k | cat m/letter.odt - >"m/.~letter"
    sync "m/.~letter"
    mv "m/.~letter" m/letter.odt
    cp m/letter.odt letter
}

# is_whole FOLDER COUNT: it has so many rounds of that work.
is_whole() {
    git -C "$1/code" fsck --full --strict
    same "$(git -C "$1/code" rev-list --count HEAD)" "$2"
    same "$(sqlite3 "$1/base" 'pragma integrity_check; select count(*) from t' | xargs)" "ok $((1500 + $2))"
    cmp letter "$1/letter.odt"
}

case_a_working_day_on_a_train() {
    needs git sqlite3
    vault
    second_device
    git config --global user.name Ann
    git config --global user.email ann@localhost
    mounted m
    git init -q m/code
    sqlite3 m/base 'create table t (a); insert into t select randomblob(3000) from generate_series(1, 1500)'
    noise 200k >m/letter.odt
    works home
    git -C m/code gc -q
    remounted m
    line_goes
    works platform
    killed m
    mounted m
    grep 'offline, and shows the vault' m.log
    works train
    is_whole m 3
    line_returns
    eventually potluck mount --flush m
    works office
    unmounted m
    same "$(grep -c 'could not read' m.log)" 0
    other mounted n
    is_whole n 4
}

case_upkeep_while_the_mount_is_off_takes_no_names_and_no_cached_file() {
    vault
    second_device
    mkdir f/unvisited
    seq 3000 | split -l1 -a4 - f/unvisited/
    noise 9M >f/film
    noise 9M >junk
    other potluck put -qr f d
    mounted m
    cmp f/film m/d/film
    eventually test -s keys/default/cache/offline
    unmounted m
    other potluck put -q junk d/junk
    other potluck rm -r d/junk d/unvisited/aaaa
    other potluck prune -q --now --max-unused 0
    # This computer's nightly work follows the sweep too.
    potluck prune -q
    line_goes
    mounted m
    same "$(find m/d/unvisited -type f | wc -l)" 3000
    echo new >m/d/unvisited/new
    cmp f/film m/d/film
}

case_programs_that_wait_can_be_killed_and_hold_up_no_cached_read() {
    vault
    for n in $(seq 30); do noise 300k | potluck put -q - "$n"; done
    mounted m
    noise 2M | tee cached >m/cached
    remounted m
    line_goes
    local waiting=() program
    for n in $(seq 30); do
        cat "m/$n" >/dev/null &
        waiting+=($!)
    done
    for program in "${waiting[@]}"; do eventually grep -qE 'folio|page|request_wait' "/proc/$program/wchan"; done
    timeout 5 cmp cached m/cached
    kill -9 "${waiting[@]}"
    for program in "${waiting[@]}"; do ends 137 wait "$program"; done
}

case_an_erasure_empties_the_cache() {
    vault
    noise 1M >f/secret
    potluck backup -q f
    mounted m
    cmp f/secret "m/.snapshots/latest$here/f/secret"
    unmounted m
    [ -s keys/default/cache/data ]
    potluck forget --erase f/secret
    [ ! -s keys/default/cache/data ]
}
