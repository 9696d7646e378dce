# The way in and out: found, invite, join, leave, short tokens, delegates, and recovery from the words.

# as NAME COMMAND...: that person runs it, in a home of their own.
as() {
    mkdir -p "$here/$1"
    HOME=$here/$1 POTLUCK_HOME=$here/$1/keys "${@:2}"
}
data() { echo "$here/$1/keys/.node"; }
id_of() { potluck node status --data "$(data "$1")" | awk '$1 == "node" { print $2 }'; }
counts() { [[ $(potluck node status --data "$(data "$1")") == *" $2 up of $2"* ]]; }
at_terminal() { NO_COLOR=1 python3 "$cases/terminal.py" "$@"; }

# These nodes leave the case's process group.
trap 'kill -9 $(awk 1 "$here"/*/keys/.node.pid 2>/dev/null) 2>/dev/null || true' EXIT

# enters NAME PORT found|join [WORD...]: sets that person up, with one photo. With $unlocked, all words stay there.
enters() {
    mkdir -p "$1/Photos"
    echo "$1's cat" >"$1/Photos/cat.jpg"
    as "$1" potluck "${@:3}" --yes --no-service --listen "$loopback:$2" --http off --space 2GB --name "$1" \
        --sheet "$1.txt" --folder Photos ${unlocked:+--no-lock}
}
founds() { enters "$1" 4811 found; }
joins() { enters "$1" "$2" join "$(as "${3:-ann}" potluck invite "$1")"; }
words() { grep -oE '[0-9]+\. [a-z]+' "$1.txt" | sort -n | cut -d' ' -f2 | xargs; }

case_a_member_hears_that_the_disk_of_its_node_fails() {
    needs root mounts mkfs.ext4
    mkdir usb
    truncate -s 3G usb.image
    mkfs.ext4 -q usb.image
    mount -o loop usb.image usb || skip "needs a loop device"
    enters ann 4811 found --data "$here/usb/node"
    mount -o remount,abort usb
    as ann potluck put ann/Photos/cat.jpg cat &
    hears() { [[ $(as ann potluck status --json || true) == *'"node-disk"'* ]]; }
    eventually hears
}

case_a_join_asks_for_the_test_notice_and_tells_of_sleep() {
    needs python3
    founds ann
    mkdir -p bob/Photos bin
    # As on a Mac, the notice seems to go out. As in GNOME, the machine sleeps after 15 minutes.
    printf '#!/bin/sh\necho "$@" >>%s/shown\n' "$here" | install /dev/stdin bin/osascript
    printf '#!/bin/sh\ncase $3 in *-type) echo suspend ;; *) echo 900 ;; esac\n' | install /dev/stdin bin/gsettings
    export PATH=$here/bin:$PATH XDG_CURRENT_DESKTOP=ubuntu:GNOME
    ends 0 as bob at_terminal 'type word ([0-9]+) ' WORD 'Did you see it' n -- potluck join "$(as ann potluck invite bob)" \
        --no-service --listen "$loopback:4812" --http off --space 1GB --folder Photos --no-backup
    says 'warning: this machine sleeps after 15m'
    says 'warning: you will not be notified'
    grep 'a test' shown
    ends 0 as bob potluck node doctor
    says '^  potluck [0-9.]+ linux [0-9.]+ \w+ sleep=FLAW way=\w+ up=2/2 open=[0-9]$'
    ends 1 potluck node doctor --data nowhere
    says 'node=silent$'
}

case_two_commands_at_a_terminal_make_the_first_snapshot() {
    needs python3
    founds ann
    mkdir -p bob/Photos
    head -c 100M /dev/urandom >bob/Photos/film
    as ann at_terminal -- potluck invite bob >invite.txt
    grep -q █ invite.txt
    token=$(sed -n 's/^potluck join //p' invite.txt)
    [ "${#token}" -le 200 ]
    as bob at_terminal 'Which folders' Fotos 'Which folders' '~/Photos' 'How much space' lots 'How much space' 1GB \
        'A passphrase' 'correct horse' 'Repeat' 'correct horse' 'type word ([0-9]+) ' WORD \
        -- potluck join "$token" --no-lock --no-service --listen "$loopback:4812" --http "$loopback:4822" >join.txt
    grep -q 'Correct' join.txt
    grep -q "page  *http://$loopback:4822/" join.txt
    grep -q 'every night at 03:00' join.txt
    ends 4 as bob potluck snapshots
    export POTLUCK_PASSPHRASE='correct horse'
    ends 0 as bob potluck restore --target out
    never_says warning
    cmp bob/Photos/film "out$here/bob/Photos/film"
    ends 0 as bob potluck drill --json
    says '"compared":1,"different":0'
}

case_the_night_adds_and_cannot_delete() {
    local unlocked=1
    POTLUCK_PASSPHRASE='correct horse' founds ann
    ends 0 as ann potluck run ann/keys/default/nightly.toml
    device=(--home "$here/ann/keys/default/nightly")
    ends 4 potluck forget --keep-last 1 "${device[@]}"
    ends 4 potluck vault sheet "${device[@]}"
    export POTLUCK_PASSPHRASE='correct horse'
    as ann potluck backup ann/Photos
    echo newer >ann/Photos/cat.jpg
    as ann potluck run ann/keys/default/nightly.toml
    latest() { as ann potluck dump latest "$here/ann/Photos/cat.jpg"; }
    same "$(latest)" newer
    # After a theft, the night's snapshots no longer count as the latest.
    as ann potluck device revoke nightly:1
    same "$(latest)" "ann's cat"
}

case_the_night_stores_no_secret() {
    mkdir ann
    echo 'correct horse' >ann/passphrase
    echo 1 >ann/letter
    ln -s ann link
    sheet='sheet\[1].txt'
    as ann potluck found --yes --no-service --listen "$loopback:4811" --http off --sheet "link/$sheet" \
        --passphrase-file ann/passphrase --data ann/node
    ends 0 potluck ls -R --snapshot latest --home ann/keys/default/nightly
    says letter
    never_says 'sheet|passphrase|[.]key'
    # The sheet is deleted as advised, and a cache appears.
    rm "ann/$sheet"
    mkdir ann/.cache
    ends 0 night
    never_says warning
    ends 0 potluck ls -R --snapshot latest --home ann/keys/default/nightly
    never_says '[.]cache'
}

case_a_founder_still_finds_the_cluster_after_leaving() {
    local unlocked=1
    export POTLUCK_SURVEY_INTERVAL=1s
    founds ann
    potluck node join "$(as ann potluck invite)" --data node2 --listen "$loopback:4812" --http off --capacity 2GB
    start 2
    eventually counts ann 2
    ends 3 as ann potluck leave --yes --vault typo
    ends 0 as ann potluck leave --yes
    says "add the address $loopback:4812"
    same "$(as ann potluck dump latest "$here/ann/Photos/cat.jpg")" "ann's cat"
    ends 0 as ann potluck leave --yes
    ends 1 as ann potluck join --yes
    says 'has left'
}

case_a_second_run_changes_only_what_it_is_asked_to() {
    founds ann
    node=$(id_of ann) profile=ann/keys/default/nightly.toml
    echo 'tag = "mine" # my own line' >>$profile
    ends 0 as ann potluck join --yes --space 900TB --no-backup
    says 'the disk has a usable capacity of only'
    ends 0 as ann potluck join --yes --space 3GB --no-backup --json
    says '"folders":\["[^"]*/ann/Photos"\]'
    potluck node status --data "$(data ann)" --json | grep '"capacity_bytes":3000000000'
    ends 0 as ann potluck found --yes --folder "$here/ann" --json
    says '"space":3000000000'
    same "$(id_of ann)" "$node"
    grep -q 'my own line' $profile
    ends 0 as ann potluck ls -R --snapshot latest
    says cat.jpg
    never_says 'device.key|cluster.key'
    same "$(as ann potluck device list --json | wc -l)" 1
    # After a reboot, the same command starts the node.
    kill -9 "$(<ann/keys/.node.pid)"
    ends 0 as ann potluck join --yes --no-backup
    counts ann 1
    as ann potluck join --yes --no-folders
    [ ! -e ann/keys/default/nightly ]
}

case_a_profile_with_two_backups_starts_again_and_stays_as_it_is() {
    founds ann
    profile=ann/keys/default/nightly.toml
    mkdir ann/Papers
    sed -i 's/^\[backup\]/[[backup]]/' $profile
    printf '[[backup]]\npaths = ["%s"]\n' "$here/ann/Papers" >>$profile
    cp $profile written
    kill -9 "$(<ann/keys/.node.pid)"
    ends 0 as ann potluck join --yes --no-backup --json
    says '"folders":\["[^"]*/ann/Photos","[^"]*/ann/Papers"\]'
    counts ann 1
    ends 2 as ann potluck join --yes --no-backup --space 3GB --folder ann/Papers
    says 'changed by hand'
    potluck node status --data "$(data ann)" --json | grep '"capacity_bytes":2000000000'
    echo 'correct horse' >ann/Papers/passphrase
    ends 2 as ann potluck join --yes --no-backup --passphrase-file ann/Papers/passphrase
    says 'changed by hand'
    cmp $profile written
}

night() { as ann potluck run ann/keys/default/nightly.toml; }

# The founder's machine burns, and its sheet and a friend's address bring the photo back.
outlives_the_founder() {
    ends 0 night
    never_says 'warning|recode'
    eventually as bob potluck status
    kill -9 "$(<ann/keys/.node.pid)"
    as new potluck vault recover --sheet ann.txt --at "$loopback:4812" --no-passphrase
    same "$(as new potluck dump latest "$here/ann/Photos/cat.jpg")" "ann's cat"
}

case_the_night_spreads_a_founders_first_backup_when_a_friend_has_come() {
    local unlocked=1
    export POTLUCK_SURVEY_INTERVAL=1s
    ends 0 founds ann
    says 'first nightly backup after a friend'
    ends 0 night
    never_says recode
    joins bob 4812
    eventually counts ann 2
    eventually eval 'ends 8 as bob potluck status'
    ends 0 night
    says '== backup .*, vault recode'
    outlives_the_founder
    ends 8 as bob potluck status
    says "if \"ann\" is gone for good, .* 'potluck node lost [0-9a-f]{8}'"
}

case_older_data_follows_a_third_machine_but_not_a_fourth_which_may_leave() {
    local unlocked=1
    export POTLUCK_SURVEY_INTERVAL=1s
    founds ann
    joins bob 4812
    eventually counts ann 2
    night
    joins cat 4813
    eventually counts ann 3
    ends 0 night
    says 'survives the loss of any 2 nodes'
    # Repair brings the third copy.
    never_says recode
    eventually eval "as ann potluck status | grep 'The data tolerates two node failures'"
    joins dan 4814
    eventually counts ann 4
    # A smaller file would lie in the list of files, which is stored as whole copies.
    head -c 300k /dev/urandom >ann/Photos/film
    ends 0 night
    never_says recode
    echo {} >dan/keys/.node/watches.json
    ends 0 as dan potluck leave --yes
    test ! -e dan/keys/.node
    # Data of 2+2 needs the third machine, until it is stored again and lies in the trash.
    ends 5 as cat potluck leave --yes
    ends 0 night
    says '== backup .*, vault recode'
    as dan potluck vault recode --prune
    eventually as cat potluck leave --yes
    same "$(as dan potluck dump latest "$here/dan/Photos/cat.jpg")" "dan's cat"
}

case_a_founder_with_a_passphrase_is_told_to_spread_the_first_backup() {
    export POTLUCK_SURVEY_INTERVAL=1s
    knowing() { POTLUCK_PASSPHRASE='correct horse' "$@"; }
    ends 0 knowing founds ann
    says 'vault recode --prune'
    joins bob 4812
    eventually counts ann 2
    ends 0 night
    never_says '== vault'
    eventually eval 'ends 8 knowing as ann potluck status'
    says 'vault recode --prune'
    knowing as ann potluck vault recode --prune
    outlives_the_founder
}

case_a_slip_at_the_terminal_can_be_corrected() {
    needs python3
    POTLUCK_PASSPHRASE='correct horse' founds ann
    as ann at_terminal Passphrase wrong 'not the passphrase.*\nPassphrase' 'correct horse' -- potluck snapshots
    ends 4 as ann at_terminal Passphrase one Passphrase two Passphrase three -- potluck snapshots
    read -ra all <<<"$(words ann)"
    as new at_terminal '24 words' "${all[*]::6} Potluck ${all[*]:7}" 'Word 7, "potluck"' "${all[6]}" \
        stolen n -- potluck vault recover --at "$loopback:4811" --no-passphrase
    same "$(as new potluck dump latest "$here/ann/Photos/cat.jpg")" "ann's cat"
}

case_node_commands_find_the_node_that_has_joined() {
    local unlocked=1
    founds ann
    joins bob 4812
    bob=$(as bob potluck node status | awk '$1 == "node" { print $2 }')
    same "$bob" "$(id_of bob)"
    POTLUCK_DATA=$(data bob) as ann potluck node status | grep "$bob"
    ends 0 as ann potluck node vaults
    says 'its share.*"ann"'
    says 'its share.*"bob"'
    as ann potluck node delegate Bob
    grep 'may invite' <(as ann potluck cluster status) | grep '"ann"' | grep '"bob"'
    as bob potluck node set --beacon off
    as bob potluck node leave --cancel
    as bob potluck leave --yes --force
    size=$(stat -c %s bob/keys/default/members*)
    as bob potluck leave --yes --force
    same "$(stat -c %s bob/keys/default/members*)" "$size"
    as ann potluck node lost "${bob::8}"
    eventually eval 'ends 8 as ann potluck status && says "1 lost"'
}

case_what_is_wrong_is_said_before_anything_changes() {
    founds ann
    token=$(as ann potluck invite)
    bob() { as bob potluck join --no-service --listen "$loopback:4812" --http off "$@"; }
    ends 2 bob "$token"
    says 'no terminal'
    ends 2 bob "$token" --yes
    says 'needs --sheet'
    ends 2 bob "$token" --yes --sheet ann.txt
    ends 2 bob "$token" --yes --sheet bob.txt --folder nowhere
    ends 2 bob --yes --sheet bob.txt
    ends 4 bob "${token%?}" --yes --sheet bob.txt
    says damaged
    ends 4 bob "$(potluck node invite --data "$(data ann)")" --yes --sheet bob.txt
    ends 3 as bob potluck leave --yes --data "$here/nothing"
    [ ! -e bob/keys ]
    [ ! -e bob.txt ]
    enters bob 4812 join "$token"
    ends 1 enters eve 4813 join "$token"
    says 'already used'
    ends 4 as eve potluck vault create "$token" --no-passphrase
    ends 1 enters cat 4811 found
    says 'Address already in use'
    enters cat 4814 found
    ends 2 enters cat 4814 join "$(as ann potluck invite)"
    says 'another cluster'
    ends 2 enters bob 4812 found
}

case_join_leaves_no_half_of_its_token_for_somebody_else() {
    founds ann
    # Bob has a vault already, and Cat a node.
    as bob potluck vault create "$(potluck node invite --vault --data "$(data ann)")" --sheet bob.txt --no-passphrase
    token=$(as ann potluck invite bob)
    ends 0 enters bob 4812 join "$token" --no-backup
    never_says 'somebody else'
    ends 4 as eve potluck vault create "$token" --no-passphrase
    says 'already used'
    mkdir -p cat/keys
    potluck node join "$(potluck node invite --data "$(data ann)")" --data "$(data cat)"
    token=$(as ann potluck invite cat)
    enters cat 4813 join "$token" --no-backup
    ends 1 potluck node join "$token" --data node4
    says 'already used'
    # Its holder may still run the same command again.
    ends 0 enters cat 4813 join "$token" --no-backup
    never_says 'somebody else'
}

case_the_nights_device_ends_with_the_night_and_its_last_backup_stays_the_latest() {
    local unlocked=1
    knowing() { POTLUCK_PASSPHRASE='correct horse' as ann "$@"; }
    copy_is_refused() { ends 4 potluck snapshots --home copy; }
    POTLUCK_PASSPHRASE='correct horse' founds ann
    knowing potluck backup ann/Photos
    echo newer >ann/Photos/cat.jpg
    night
    cp -r ann/keys/default/nightly copy
    # Without the passphrase the night ends all the same, and the next run revokes.
    ends 0 as ann setsid potluck join --yes --no-folders
    says "not revoked yet.*'potluck join --no-folders"
    potluck snapshots --home copy
    ends 0 knowing potluck join --yes --no-folders
    never_says revoked
    copy_is_refused
    same "$(knowing potluck dump latest "$here/ann/Photos/cat.jpg")" newer
    knowing potluck join --yes --folder Photos
    rm -r copy
    cp -r ann/keys/default/nightly copy
    potluck snapshots --home copy
    ends 0 knowing potluck leave --yes --force
    never_says revoked
    knowing potluck join --yes --folder Photos --no-backup
    copy_is_refused
    # A device that is left over is also revoked when the next one is set up.
    rm -r copy
    cp -r ann/keys/default/nightly copy
    as ann setsid potluck join --yes --no-folders
    potluck snapshots --home copy
    knowing potluck join --yes --folder Photos
    copy_is_refused
}

case_an_interrupted_join_goes_on() {
    needs python3
    founds ann
    mkdir -p bob/Photos
    token=$(as ann potluck invite)
    join=(potluck join "${token::50}" "${token:50}" --no-service --listen "$loopback:4812" --http off --space 1GB
        --no-passphrase)
    ends 130 as bob at_terminal 'your name' Bob 'Which folders' Photos 'type word' $'\003' -- "${join[@]}"
    # The folders are remembered. The words were not confirmed, so they are shown again.
    as bob at_terminal 'Which folders.*Photos\]' '' 'type word ([0-9]+) ' WORD -- "${join[@]}" | grep Correct
    ends 2 as bob potluck backup
    says 'potluck agent now'
    same "$(as bob potluck snapshots --json | wc -l)" 1
    counts ann 2
}

case_the_words_and_an_address_are_enough() {
    founds ann
    joins bob 4812
    recover() { as new potluck vault recover --no-passphrase "$@"; }
    words bob >words.txt
    ends 4 recover --sheet words.txt
    says '--at ADDRESS'
    enters eve 4813 found
    ends 4 recover --sheet words.txt --at "$loopback:4813"
    says 'does not know the vault'
    ends 0 potluck drill --sheet words.txt --at "$loopback:4811"
    recover --at "$loopback:4811" <words.txt
    same "$(as new potluck dump latest "$here/bob/Photos/cat.jpg")" "bob's cat"
    # The file with its QR code is still a sheet.
    grep -q █ bob.txt
    ends 0 potluck drill --sheet bob.txt
    says 'with the sheet alone'
}

case_wrong_words_and_a_dead_address_do_not_stand_in_the_way() {
    local unlocked=1
    needs python3
    founds ann
    potluck node show-key --data "$(data ann)" >wrong.txt
    ends 4 as new potluck vault recover --sheet wrong.txt --at "$loopback:4811" --no-passphrase
    says 'does not know the vault'
    as new at_terminal '24 words' "$(words ann)" 'A passphrase' short 'A passphrase' '' stolen '' \
        -- potluck vault recover --at "$loopback:4819" --node "$loopback:4811"
    same "$(as new potluck dump latest "$here/ann/Photos/cat.jpg")" "ann's cat"
}

case_a_new_machines_empty_backup_does_not_hide_the_old_one() {
    local unlocked=1
    founds ann
    joins cat 4814
    joins bob 4812
    old=$(as bob potluck snapshots --json | grep -oP '"id":"\K.{8}') node=$(id_of bob)
    kill -9 "$(<bob/keys/.node.pid)"
    eventually eval '! as bob potluck status >status.txt && grep "computer.s node does not run" status.txt'
    ends 1 grep 'node lost' status.txt
    grep '"kind":"node-down"' <(as bob potluck status --json)
    rm -r bob/keys/.node
    grep "computer's node is gone: .*bob/keys/.node" <(as bob potluck status)
    eventually as ann potluck node lost "$node"
    grep "computer's node is gone" <(as bob potluck status)
    rm -r bob
    as bob potluck vault recover --sheet bob.txt --no-passphrase
    mkdir bob/Photos
    ends 0 as bob potluck join "$(as ann potluck invite)" --yes --no-service --listen "$loopback:4813" --http off \
        --space 1GB --folder Photos
    says "potluck restore $old"
    ends 0 as bob potluck restore --target out
    says "also has $old"
    as bob potluck restore "$old" --target out
    cp "out$here/bob/Photos/cat.jpg" bob/Photos
    as bob potluck run bob/keys/default/nightly.toml
    ends 0 as bob potluck restore --target out
    never_says 'also has'
    ends 0 as bob potluck leave --yes --force
    says "add the address $loopback:481[14] and the address $loopback:481[14] to"
}

case_a_drill_finds_a_file_that_differs() {
    founds ann
    touch -r ann/Photos/cat.jpg time
    echo "ann's dog" >ann/Photos/cat.jpg
    ends 0 as ann potluck drill
    says '0 of them could be compared'
    touch -r time ann/Photos/cat.jpg
    mkdir scratch
    TMPDIR=$here/scratch ends 6 as ann potluck drill
    says 'cat.jpg differs'
    rmdir scratch
}

case_a_short_token_adds_a_device() {
    local unlocked=1
    founds ann
    joins bob 4812
    eventually counts ann 2
    short=$(as ann potluck device add nas --may read --short -q)
    [ "${#short}" -le 200 ]
    [[ $(as ann potluck device add nas --may read -q) == potdevice1* ]]
    ends 1 grep -rq potdevice "$(data ann)/parcels" "$(data bob)/parcels"
    for machine in one two; do
        as $machine potluck vault join "$short" --no-passphrase
        same "$(as $machine potluck dump latest "$here/ann/Photos/cat.jpg")" "ann's cat"
    done
    as ann potluck device revoke nas
    refused() { ! as three potluck vault join "$short" --no-passphrase; }
    eventually refused
}

case_a_delegate_invites_without_the_founder_until_it_is_dismissed() {
    local unlocked=1
    founds ann
    joins bob 4812
    joins cat 4813
    ends 1 as bob potluck invite
    says 'potluck node delegate'
    eventually potluck node delegate "$(id_of bob)" --data "$(data ann)"
    eventually as bob potluck invite
    ends 1 potluck node delegate "$(id_of cat)" --data "$(data bob)"
    kill "$(<ann/keys/.node.pid)"
    joins dan 4814 bob
    late=$(as bob potluck invite)
    # A founder that has not heard of the newcomer must not shut it out.
    others=$(awk 1 {bob,cat,dan}/keys/.node.pid) bob=$(id_of bob)
    kill -STOP $others
    potluck node run --data "$(data ann)" 2>ann.log &
    eventually potluck node status --data "$(data ann)"
    ends 1 potluck node delegate "$bob" --revoke --data "$(data ann)"
    says 'at most half'
    kill -CONT $others
    eventually counts ann 4
    potluck node delegate "$bob" --revoke --data "$(data ann)"
    cannot() { ! as bob potluck invite; }
    eventually cannot
    ends 1 enters eve 4815 join "$late"
    says 'no right to invite'
    as dan potluck backup dan/Photos
    counts ann 4
}

case_an_inviter_behind_a_router_is_reached_through_a_member() {
    source "$cases/lab.bash"
    lab
    host open
    behind home keeps
    behind friend random
    found_on open
    join_on home
    is() { node_on "$1" status | grep -E "^reached +$2"; }
    eventually is open directly
    eventually is home punched
    eventually node_on open delegate "$(node_on home status | awk '$1 == "node" { print $2 }')"
    eventually node_on home invite --both
    ends 0 node_on home invite --both
    never_says warning
    token=$(<"$here.said")
    node_on friend join "$token"
    on friend potluck vault create "$token" --no-passphrase --sheet sheet.txt
}

case_leaving_hands_the_data_over_first() {
    local unlocked=1
    export POTLUCK_SURVEY_INTERVAL=1s
    founds ann
    ends 5 as ann potluck leave --yes
    says 'only node'
    joins bob 4812
    ends 5 as bob potluck leave --yes
    says 'no other place.*another node invited. Nothing was changed'
    never_says 'that are offline'
    [ -e bob/keys/default/nightly ]
    # A leave that cannot end is called off.
    potluck node leave --no-wait --data "$(data bob)"
    ends 1 as bob potluck join --yes --no-backup
    says 'potluck leave --cancel'
    ends 0 as bob potluck leave --cancel
    says 'stays in the cluster'
    as bob potluck join --yes --no-backup
    potluck node join "$(as ann potluck invite)" --data node3 --listen "$loopback:4813" --http off --capacity 2GB
    start 3
    eventually counts bob 3
    ends 2 as bob potluck leave
    ends 0 as bob potluck leave --yes
    [ ! -e "$(data bob)" ]
    [ ! -e bob/keys/default/nightly ]
    same "$(as bob potluck dump latest "$here/bob/Photos/cat.jpg")" "bob's cat"
    ends 0 as ann potluck leave --yes --force --end-vault
    says 'potluck node lost [0-9a-f]'
    [ -e "$(data ann)/cluster.key" ]
    ends 1 potluck node status --data "$(data ann)"
    as ann potluck join --yes --no-backup
    silent as ann potluck snapshots --json
}

source "$cases/systemd.bash"

case_the_node_becomes_a_service_and_so_does_the_agent() {
    fake_systemd
    mkdir -p ann/Photos
    SUDO_USER=ann ends 2 as ann potluck found --yes --sheet ann.txt
    says 'without sudo'
    install -d -m 750 /run/media/ann/Disk /run/media/ann
    ends 1 as ann potluck found --yes --sheet ann.txt --disk /run/media/ann/Disk
    says 'cannot enter.*below /mnt'
    mkdir 'a disk' buffers
    echo 99999999 >buffers/rmem_max
    echo 212992 >buffers/wmem_max
    mount --bind buffers /proc/sys/net/core
    ends 0 as ann potluck found --yes --sheet ann.txt --listen "$loopback:4811" --http off --folder Photos --time 4:30 \
        --disk 'a disk' --no-lock
    same "$(grep -o '.mem_max' /etc/sysctl.d/60-potluck.conf)" wmem_max
    ls 'a disk'/potluck-shards/*.segment
    grep -x "BindPaths=\"-$here/a disk/potluck-shards\"" /etc/systemd/system/potluck-node.service.d/disks.conf
    says 'starts at boot'
    says 'every night at 04:30'
    silent find /var/lib/potluck ! -uid 4701
    grep -x 'systemctl enable potluck-node.service' calls
    grep -x 'systemctl --user enable potluck-agent' calls
    units=ann/.config/systemd/user
    # A login starts it too, as the home may have been locked until then.
    as ann potluck agent stop
    eval "as ann $(sed -n 's/^Exec=//p' ann/.config/autostart/potluck-agent.desktop)"
    same "$(grep -c 'start potluck-agent' calls)" 2
    as ann potluck agent now
    eventually eval 'same "$(as ann potluck snapshots --json | wc -l)" 2'
    as ann potluck pause
    same "$(cat /var/lib/potluck/pause)" "$(cat ann/keys/.agent/pause)"
    # The timer of an earlier version gives the agent its time, and goes.
    as ann potluck schedule "$here/ann/keys/default/nightly.toml" --at 5:15 --install
    for kind in service timer; do mv $units/potluck-nightly-*.$kind $units/potluck-nightly.$kind; done
    ends 2 as ann potluck agent set --thin off
    ends 0 as ann potluck join --yes --no-backup
    says 'every night at 05:15'
    silent find $units -name 'potluck-nightly*'
    same "$(grep -c '^systemctl restart' calls)" 1
    # An older program must not take the place of a newer one.
    # The agent becomes the newer one, so that has to work.
    printf '#!/bin/sh\n[ "$1" = --version ] || exec %s "$@"\necho potluck 10.0.0\n' "$(command -v potluck)" |
        install /dev/stdin /usr/local/bin/newer
    mv /usr/local/bin/{newer,potluck}
    ends 0 as ann potluck join --yes --no-backup
    says '^note: the service keeps .* is newer'
    ends 0 as ann potluck join --yes --no-backup --json
    says '^\{"note":"the service keeps .* is newer'
    never_says '^[^{]'
    grep -q 10.0.0 /usr/local/bin/potluck
    as ann potluck leave --yes --force
    silent find $units /etc/systemd/system /etc/sysctl.d -type f -name '*potluck*'
    grep -x 'loginctl disable-linger 0' calls
    [ -e /var/lib/potluck/cluster.key ]
}

# ann_tells CODE PATTERN: once the nodes have counted, that is her status.
ann_tells() { eventually eval "ends $1 as ann potluck status && says '$2'"; }

case_status_says_whose_data_is_weak() {
    founds ann
    joins cat 4814
    joins bob 4812
    # Her first backup was made while her machine was the only one.
    eventually eval "ends 8 as bob potluck status && says 'It belongs to ann\.' && says 'Your own vault is not affected'"
    says '^Is the data safe. Yes'
    ann_tells 8 '^Is the data safe. Careful'
    never_says 'not affected|belongs to|Its owner'
}

case_the_founders_first_backup_is_spread_once_a_friend_has_joined() {
    founds ann
    joins bob 4812
    # The agent does this every two minutes.
    as ann potluck agent look
    ann_tells 0 '^Is the data safe. Yes'
}

case_an_undeleted_vault_has_its_last_night_as_the_latest() {
    local unlocked=1
    founds ann
    as ann potluck backup ann/Photos
    echo newer >ann/Photos/cat.jpg
    as ann potluck run ann/keys/default/nightly.toml
    as ann potluck vault delete --yes
    as ann potluck undelete $(as ann potluck undelete | awk '/forgotten/ { print $1 }')
    as ann potluck restore --target back
    cmp ann/Photos/cat.jpg "$(find back -name cat.jpg)"
}

case_a_revoked_night_is_no_yes_and_join_replaces_it() {
    local unlocked=1
    export POTLUCK_SURVEY_INTERVAL=1s
    founds ann
    joins bob 4812
    eventually counts ann 2
    as ann potluck backup ann/Photos
    echo newer >ann/Photos/cat.jpg
    as ann potluck run ann/keys/default/nightly.toml
    ann_tells 0 Yes
    as ann potluck device revoke nightly:1
    ends 8 as ann potluck status
    says 'its device is revoked'
    ends 0 as ann potluck restore --target back
    says "is newer than 'latest'"
    ends 0 as ann potluck join --yes --sheet again.txt
    says 'again.txt was not written'
    ann_tells 0 Yes
}
