# A node on its owner's disk. See `run`.
# shellcheck shell=bash disable=SC2154

takes_less_than() { sync -f node1 && [ "$(df -m --output=used node1 | tail -n 1)" -lt "$1" ]; }

case_btrfs_keeps_only_what_is_stored() {
    needs root mounts mkfs.btrfs
    truncate -s 20G image
    mkfs.btrfs -q image
    mkdir node1
    mount -o loop image node1 || skip "needs a loop device and btrfs"
    vault
    for round in 1 2 3; do
        head -c 300000 /dev/urandom >"f/$round"
        potluck backup -q f
        takes_less_than 30
        stop 1
        [ $round = 3 ] || { start 1 && eventually sees 1 1; }
    done
    # What version 0.2.0 has left: segments that were cut out of their preallocation.
    for segment in node1/store/*.segment; do
        fallocate -l 128M node1/long
        dd if="$segment" of=node1/long conv=notrunc,fsync
        truncate -r "$segment" node1/long
        mv node1/long "$segment"
    done
    ends 1 takes_less_than 100
    start 1
    eventually takes_less_than 30
    potluck restore --target out
    diff -r f "out$here/f"
}

case_a_node_raises_its_limit_of_open_files_or_keeps_fewer_open() {
    vault
    stop 1
    # Each backup then takes a segment of its own.
    start 1 --capacity 64MB
    eventually sees 1 1
    for number in $(seq 40); do
        head -c 700K /dev/urandom >"f/$number"
        potluck backup -q f
    done
    stop 1
    (ulimit -n 40 && start 1)
    eventually sees 1 1
    potluck restore --target out
    diff -r f "out$here/f"
    head -c 5M /dev/urandom >f/new
    potluck backup -q f
    kill "$(<node1.pid)"
    eventually test ! -e "/proc/$(<node1.pid)/fd/0"
    (ulimit -Sn 48 && start 1)
    eventually sees 1 1
    ends 1 grep -E '^Max open files +48 ' "/proc/$(<node1.pid)/limits"
}

case_a_node_stops_without_its_disk_and_has_everything_when_that_is_back() {
    vault
    mkdir usb
    potluck node disks --data node1 --add usb
    stop 1
    start 1
    eventually sees 1 1
    head -c 1M /dev/urandom >f/photo
    potluck backup f
    ls usb/potluck-shards/*.segment
    mv usb pulled
    eventually grep 'usb/potluck-shards is gone, so this node has stopped' node1.log
    ends 1 wait "$(<node1.pid)"
    mv pulled usb
    start 1
    eventually sees 1 1
    potluck check --read-data
    mv node1/store pulled
    eventually grep 'node1/store is gone, so this node has stopped' node1.log
    ends 1 wait "$(<node1.pid)"
    ends 1 potluck node run --data node1
    mv -T pulled node1/store
    start 1
    eventually sees 1 1
    potluck check --read-data
}

case_a_node_stops_when_the_file_system_of_its_folder_dies() {
    needs root mounts bindfs
    mkdir disk node1
    # Like a disk that is pulled, a file system without its server answers every call with an error.
    bindfs -f disk node1 &
    local server=$!
    trap 'umount --lazy "$here/node1" || true' EXIT
    eventually mountpoint node1
    vault
    kill -9 $server
    eventually grep 'node1/store is gone, so this node has stopped' node1.log
}
