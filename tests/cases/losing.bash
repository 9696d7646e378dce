# Loses one chosen block: source "$cases/losing.bash"
# shellcheck shell=bash

shards() { potluck node status --data "node$1" | awk '$1 == "shards" { print $2 }'; }

# lose COMMAND...: it stores one block without parity on three nodes, and the holder gets a new disk.
lose() {
    local n holder
    for n in 1 2 3; do shards $n >"before$n"; done
    "$@"
    for n in 1 2 3; do same "$(shards $n)" "$(<"before$n")" || holder=$n; done
    stop "$holder"
    rm -r "node$holder/store"
    potluck node fsck --new-store "node$holder" </dev/null
    start "$holder"
    for n in 1 2 3; do eventually sees $n 3; done
}
