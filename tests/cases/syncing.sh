# What a command has written is on the disk when it ends. The cases judge by its calls to the system.
# shellcheck shell=bash disable=SC2154 # tests/cases/run sets the variables.

# lasts FOLDER COMMAND...: the command leaves new things in that folder, and a power cut could take none of them.
lasts() {
    needs strace python3
    mkdir -p "$1"
    strace -f -qq -y -z -s 0 --seccomp-bpf -o trace -e 'trace=/^(openat|mkdir|rename|p?write|f(data)?sync)' "${@:2}"
    python3 "$cases/unsynced.py" "$here/$1" <trace
}

case_a_dump_is_synced_before_it_replaces_a_file() {
    vault
    potluck backup -q f
    mkdir out
    echo old >out/all.tar
    lasts out potluck dump latest / --target out/all.tar
}

case_new_keys_and_their_sheet_last() {
    vault
    mkdir -p new/stick
    lasts new potluck vault create -q --token "$(potluck node invite --data node1 --vault)" --no-passphrase \
        --home new/share/potluck --sheet new/stick/sheet.txt
}

case_a_new_copy_lasts() {
    vault
    potluck backup -q f
    lasts disk potluck copy disk/Potluck
}

case_a_timers_units_last() {
    vault
    printf '[backup]\npaths = ["%s"]\n' "$here/f" >profile.toml
    lasts .config potluck schedule profile.toml --install
}
