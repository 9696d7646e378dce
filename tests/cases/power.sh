# Power cuts while files come back, on real file systems. See `run`.
#
# The target is a loop device whose image lies on btrfs. A clone of that image is made in one step, and has what the
# disk had at that moment. So one run gives many cuts.
# shellcheck shell=bash disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.

# target_disk KIND: a backup of `f`, and that file system at `disk` with older versions of some of its files.
target_disk() {
    needs root mounts mkfs.btrfs "mkfs.$1"
    mkdir images disk
    truncate -s 2G images.btrfs
    mkfs.btrfs -q images.btrfs
    mount -o loop images.btrfs images || skip "needs a loop device and btrfs"
    truncate -s 128M images/live
    "mkfs.$1" -q images/live
    mount -o loop images/live disk
    vault
    mkdir f/letters f/photos
    head -c 600k /dev/urandom | split -b 3k - f/letters/
    head -c 6M /dev/urandom | split -b 300k - f/photos/
    ln -s letters/aa f/link
    potluck backup -q f
    mkdir -p old/photos
    head -c 10k /dev/urandom | split -b 1k - old/photos/
    cp -r old disk/out
    sync -f disk
    { sums f && sums old; } >allowed
}

sums() { (cd "$1" && find . -type f ! -name '.*.potluck-*' -exec md5sum {} +); }
cut_power() { cp --reflink=always images/live "images/$1"; }
boots_after() { umount disk && mount -o loop "images/$1" disk; }
restores() { potluck restore latest --flat --target disk/out "$@"; }

is_restored() { diff -r -x 'replaced-by-restore-*' f disk/out; }

# Every name has its old bytes or all its new ones. No old name is gone, and no old file, since no backup has those.
has_no_torn_file() {
    sums disk/out >found
    same "$(grep -c ' ./photos/a[a-j]$' found)" 10
    sed -i 's#/replaced-by-restore-[^/]*##' found
    ends 1 grep -vxFf allowed found
    sums old | ends 1 grep -vxFf found
}

cuts_during_a_restore() {
    local cuts=0 cut middle='' restore
    target_disk "$1"
    restores --limit-download 1500kB &
    restore=$!
    while kill -0 $restore && [ $cuts -lt 25 ]; do
        # Another program's sync commits the names, but not the bytes behind them.
        touch "disk/other$cuts"
        sync "disk/other$cuts" disk/out/*/
        cut_power $((++cuts))
        # This only spaces the cuts.
        sleep 0.2
    done
    wait $restore
    cut_power restored
    potluck get -r "$here/f/letters" disk/new/folder --snapshot latest
    cut_power folder
    potluck get "$here/f/photos/aa" disk/photo --snapshot latest
    cut_power file

    for cut in $(seq $cuts); do
        boots_after "$cut"
        has_no_torn_file
        is_restored >/dev/null 2>&1 || middle=$cut
    done
    boots_after "${middle:?}"
    restores
    is_restored
    boots_after restored
    is_restored
    boots_after folder
    diff -r f/letters disk/new/folder
    boots_after file
    cmp f/photos/aa disk/photo
}

case_ext4_has_whole_files_after_every_cut() { cuts_during_a_restore ext4; }
case_btrfs_has_whole_files_after_every_cut() { cuts_during_a_restore btrfs; }
