# A member's whole life on the page. Members use no command: the commands here only look at the results.
# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.
source "$cases/page/browsing.bash"

plugs_in() {
    mkdir "$1"
    truncate -s 8G "$1.image"
    mkfs.ext4 -q -E root_owner=65534:65534 "$1.image"
    mount -o loop "$1.image" "$1" || skip "needs a loop device"
}

# arrives NAME [INVITER]: that friend is invited, and joins.
arrives() {
    local letter
    house "$1"
    has "$1" Documents/letter "From $1"
    letter=$(LOOKS_ARE_KNOWN=1 does "${2:-ann}" invite "$1")
    LOOKS_ARE_KNOWN=1 browses "$1" joins "$letter" Documents >"$1.words"
    has_backup "$1"
}
counts() { eventually eval "at $1 potluck node status | grep '$2 up of $2'"; }

founding() {
    house ann
    has ann Documents/letter 'From ann'
    has ann Documents/passwords.txt 'open sesame'
    at ann sh -c 'mkdir Pictures Films Music && head -c 3M /dev/urandom | split -b 100k -d - Pictures/photo &&
        head -c 6M /dev/urandom >Films/film && head -c 1M /dev/urandom >Music/song'
    browses ann found '' >papers
    sheet=$(head -1 papers) key=$(tail -1 papers)
    has_backup ann
    [ ! -e home/ann/keys/.node/cluster.key ]
    forwards ann
    does ann address "$(outside ann)"
    for friend in bob cat dan eve; do arrives "$friend"; done
    does ann confirm "$key"
}

changing_computers() {
    does bob start "$(<home/bob/keys/.node.pid)"
    does bob space '3 GB' '2 GB'
    plugs_in Larger
    does bob move Larger
    eventually eval 'find Larger -type f -size +8k | grep .'

    house kate
    LOOKS_ARE_KNOWN=1 browses kate succeeds "$(<cat.words)" "$(outside ann)"
    same "$(<home/kate/Documents/letter)" 'From cat'
    does kate giveAgain "$(LOOKS_ARE_KNOWN=1 does ann invite cat member)" "$(<cat.words)"
    counts ann 6
    does cat retire
    counts ann 5
}

tidying() {
    plugs_in Photos
    at ann mv Pictures "$here/Photos"
    does ann movePictures Photos
    at ann potluck dump latest "$here/Photos/Pictures/photo00" | cmp - Photos/Pictures/photo00
    does ann freeRoom Films "$sheet"
    does ann eraseSecret passwords.txt "$sheet"
    ends 0 at ann potluck ls -R --snapshot latest
    says letter
    never_says 'passwords|Films'
}

parting() {
    does dan leave "$(<dan.words)"
    counts ann 4
    loses eve
    does ann remove eve "$key"
    counts ann 3
    does ann handOver
    forwards bob
    does bob takeOver "$(outside bob)" "$key"
    arrives fay bob
    does ann leave
    counts bob 3
    does ann uninstall "$sheet"
    eventually flock -n home/ann/keys/.agent/lock true
    silent find home/ann -name "*.key" -o -name "*.desktop"
    same "$(at kate potluck dump latest "$here/home/kate/Documents/letter")" 'From cat'
}

case_twelve_tasks_without_a_terminal() {
    local sheet key friend
    needs setpriv hostname mkfs.ext4
    lab
    mount -t tmpfs run /run
    founding
    changing_computers
    tidying
    parting
}

case_a_gift_from_page_to_page() {
    needs setpriv hostname
    lab
    mount -t tmpfs run /run
    house ann
    forwards ann
    has ann Documents/Holiday/diary "$(seq 1000)"
    POTLUCK_DHT_BOOTSTRAP=$(outside ann) browses ann found "$(outside ann)" >papers
    has_backup ann
    arrives bob
    does bob receive "$(does ann give Holiday bob)"
    diff -r home/ann/Documents/Holiday home/bob/Gifts/Holiday
}

case_a_theft_from_page_to_page() {
    club
    cat_is_lost
    browses kate robbed "$(words cat)" "$(outside ann)"
    does ann shutOut cat "$(<home/ann/sheet.txt.cluster)"
}

case_a_theft_of_the_sheet_too_leads_to_new_words() {
    local fresh
    club
    cat_is_lost
    browses kate robbedWithKey "$(words cat)" "$(outside ann)" "$(<home/ann/sheet.txt.cluster)"
    has_backup kate
    fresh=$(browses kate newWords "$(words cat)" "$(at ann potluck invite cat)")
    same "$(browses kate newWords "$(words cat)")" "$fresh"
    ends 0 at kate potluck snapshots
    says cat-pc
    silent at kate potluck snapshots --json --vault default
    eventually eval "grep 'safe? Yes' <(at kate potluck status)"
    grep 'does not have the words' <(at kate potluck status)
    loses kate
    house lisa
    at lisa potluck vault recover --yes --no-passphrase --at "$(outside ann)" --sheet - <<<"$fresh"
    same "$(at lisa potluck dump latest "$here/home/kate/Documents/letter.txt")" 'Dear all'
}
