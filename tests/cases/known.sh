# What a backup knows of a home: trash, caches, locks, mounts and database servers.
# shellcheck shell=bash disable=SC2154 # tests/cases/run sets the variables.

stored() { potluck dump latest "$here/f" "$@" | tar t | grep -v '/$' | sed 's|.*/||' | sort | xargs; }
keeps_f() { printf '[backup]\npaths = ["%s"]\n' "$here/f" >keys/default/nightly.toml; }
sets_up() {
    potluck join --yes --no-service --no-lock --no-backup --sheet again.txt --folder f "$@" && potluck agent stop
}
make_files() { for path; do mkdir -p "f/${path%/*}" && echo "$path" >"f/$path"; done; }

# mounts PROGRAM FOLDER: a mount that calls itself so, with the file `film`.
mounts() {
    mkdir -p server "$2"
    echo film >server/film
    bindfs -f -o "subtype=$1" server "$2" &
    eventually test -e "$2/film"
}

case_only_a_new_set_up_leaves_out_trash_caches_and_locks() {
    vault
    make_files .local/share/Trash/files/junk .var/app/mail/cache/cached '#snapshot/1/old' site/.git/index.lock \
        site/node_modules/module site/.snapshots/expected .cache/wanted/model .cache/other/cached
    head -c 2M /dev/urandom >f/.local/share/Trash/files/junk
    ends 0 sets_up --folder f/.cache/wanted
    says 'saves at least 2.1 MB'
    potluck run keys/default/nightly.toml
    same "$(stored)" 'a expected model module'
    sed -i /exclude-kind/d keys/default/nightly.toml
    ends 0 sets_up
    says 'exclude-kind = '
    potluck run keys/default/nightly.toml
    same "$(stored)" 'a cached cached expected index.lock junk model module old'
    ends 2 potluck backup f --exclude-kind photos
    says 'write one of these: trash'
}

case_the_way_into_the_trash_is_a_loss_and_the_way_out_is_none() {
    vault
    make_files Pictures/{1..12}.jpg site/node_modules/{1..50}.js
    keeps_f
    touch keys/default/agent.toml
    potluck agent work
    mv f/site/node_modules modules
    potluck agent work
    ends 0 potluck agent log
    never_says 'deleted or rewritten'
    mv modules f/site/node_modules
    potluck agent work
    mv f/Pictures 'f/#recycle'
    potluck agent work
    rm -r 'f/#recycle'
    potluck agent work
    same "$(potluck agent log | grep -c '12 files were deleted or rewritten')" 1
}

# tags TEXT: twelve photos with that text before the picture, in the nightly backup and among the present files.
tags() {
    for n in {1..12}; do printf '\xff\xd8\xff\xe1\x01\x02%250s%6s\xff\xda' "$1" "$n" | cat - picture >"f/$n.jpg"; done
    potluck agent work
    potluck put -r f /
}

case_tagging_photos_is_no_loss_and_scrambling_their_start_is_one() {
    vault
    keeps_f
    touch keys/default/agent.toml
    head -c 100k /dev/urandom >picture
    tags none
    tags holiday
    ends 8 potluck status
    never_says 'deleted or rewritten'
    tags "$(head -c 2k /dev/urandom | tr -d '\0')"
    same "$(potluck status --json | grep -oE '"kind":"(deleted|shrunk)"' | sort -u | wc -l)" 2
}

case_a_mounted_cloud_is_named_and_entered_only_once_it_is_chosen() {
    needs root mounts bindfs
    vault
    mounts rclone f/Drive
    ends 0 sets_up
    says 'f/Drive is left out'
    potluck run keys/default/nightly.toml
    same "$(stored)" a
    potluck gaps --accept f/Drive
    umount f/Drive
    potluck run keys/default/nightly.toml
    mounts rclone f/Drive
    make_files Drive/Docs/letter
    ends 0 potluck backup f f/Drive/Docs --exclude-kind mounts
    says 'f/Drive: 1 mount'
    same "$(stored)" 'a letter'
    potluck gaps --keep f/Drive
    potluck run keys/default/nightly.toml
    same "$(stored)" 'a film letter'
}

case_a_share_that_has_become_empty_keeps_its_files() {
    needs root mounts bindfs
    vault
    mounts share f/photo
    mkdir f/scratch
    mount -t tmpfs none f/scratch
    touch f/scratch/socket
    potluck backup f
    rm f/scratch/socket
    umount f/photo
    mkdir locked
    mount -t tmpfs none locked
    mkdir locked/photo
    mount --bind locked/photo f/photo
    ends 3 potluck backup f
    same "$(stored)" 'a film'
    potluck backup f --disk-gone f/photo
    potluck backup f
    same "$(stored)" a
}

case_a_hung_share_is_a_gap_and_the_rest_is_stored() {
    needs root mounts bindfs
    vault
    mounts share f/NAS
    local server=$!
    local others=() other
    mkdir g h server/Bücher
    printf '[backup]\npaths = ["%s", "%s"]\n' "$here/f/NAS" "$here/g" >named.toml
    potluck run named.toml
    potluck backup f
    kill -STOP $server
    echo new >f/thesis
    potluck run named.toml &
    others+=($!)
    potluck backup f/NAS/Bücher h &
    others+=($!)
    ln -s f/NAS/film link
    printf '%s\n' link f/NAS/Bücher g >list
    potluck backup --files-from list &
    others+=($!)
    potluck backup f g --exclude-path "$here/f/NAS"
    ends 3 potluck backup f
    says 'f/NAS: .*does not answer'
    for other in "${others[@]}"; do ends 3 wait "$other"; done
    kill -CONT $server
    same "$(stored --path "$here/f")" 'a film thesis'
}

# long/databases.sh does this with the real servers.
case_a_running_database_is_a_gap_unless_it_is_read_from_a_snapshot() {
    vault
    make_files pg/pg_twophase/1 pg/postmaster.pid stopped/ibdata1 stale/ib{data1,tmp1}
    touch -d 2019-01-01 f/stale/*
    ends 0 potluck backup f
    says 'f/pg: 1 database whose server was running'
    ends 3 potluck gaps
    never_says 'stopped|stale'
    potluck backup f --exclude 'pg/*'
    ends 0 potluck gaps
    cp -a f image
    potluck backup f --read-from f=image
    ends 0 potluck gaps
}

# overwrites FILE OFFSET TEXT: its size and its modification time stay.
overwrites() {
    printf %s "$3" | dd of="$1" bs=1 seek="$2" conv=notrunc status=none
    touch -d 2015-06-01 "$1"
}
is_stored() { potluck dump latest "$here/$1" | cmp - "$1"; }
night() { potluck run keys/default/nightly.toml; }

case_a_rotten_photo_keeps_its_sound_version_and_a_tagged_one_is_stored() {
    vault
    keeps_f
    { seq 500 && head -c 300k /dev/urandom; } | tee f/{rotten,tagged,meant,chmod}.jpg >sound.jpg
    touch -d 2015-06-01 f/*.jpg
    night
    overwrites f/rotten.jpg 200000 rotten
    overwrites f/meant.jpg 200000 edited
    overwrites f/tagged.jpg 900 'five stars'
    chmod g+w f/chmod.jpg
    ends 3 night
    is_stored f/tagged.jpg
    is_stored f/chmod.jpg
    ends 3 potluck backup f
    ends 3 potluck gaps
    says 'rotten.jpg: 1 file .* signs of damage'
    never_says 'tagged|chmod'
    potluck gaps --accept f/meant.jpg
    mv f/rotten.jpg aside.jpg
    potluck restore latest "$here/f/rotten.jpg" --target /
    cmp f/rotten.jpg sound.jpg
    night
    is_stored f/meant.jpg
    ends 0 potluck gaps
}

case_a_container_on_a_disk_without_change_times_is_read_again_the_next_day() {
    needs root mounts mkfs.exfat mount.exfat-fuse
    vault
    rm -r f
    stick f
    keeps_f
    head -c 3M /dev/urandom >f/safe.hc
    overwrites f/safe.hc 0 old
    night
    overwrites f/safe.hc 2500000 changed
    night
    ends 1 is_stored f/safe.hc
    sed -i 's/"sliced_ms":[0-9]*/"sliced_ms":1/' keys/default/rechecks.json
    night
    is_stored f/safe.hc
}
