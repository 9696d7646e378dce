# A computer's successor: after a ruined last backup, beside an old computer that still works, and as its copy.
# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.
source "$cases/recovering.bash"

# tells NAME PATTERN: that computer's status has it.
tells() { { at "$1" potluck status 2>&1 || true; } | grep -E -- "$2"; }

case_a_large_loss_is_named_and_the_backup_before_it_can_be_chosen() {
    club
    cat_has_photos
    cat_is_ruined
    before=$(at cat potluck snapshots --json | grep -oP '"id":"\K.{8}' | sed -n 1p)
    loses cat
    ends 3 at kate potluck recover --yes --sheet "$here/cat.txt"
    says "lost 13 files.*--backup $before"
    says '^node  *gives [1-9]'
    tells kate "had lost 13 files.*--backup $before"
    ends 2 at kate potluck recover --yes --sheet "$here/cat.txt" --computer cat-pc --backup list
    says "$before"
    ends 0 at kate potluck recover --yes --sheet "$here/cat.txt" --backup "$before"
    same "$(cat home/kate/Docs/{letter,photo11} | xargs)" 'Dear all 12'
    ends 1 tells kate 'had lost'
}

case_a_loss_that_was_meant_is_not_named_again() {
    club
    cat_has_photos
    cat_is_ruined
    loses cat
    ends 0 typing kate 'Which one' '' stolen '' 'Which backup' 1 Begin '' -- potluck recover --sheet "$here/cat.txt"
    ends 0 at kate potluck recover --yes
    never_says 'lost 13 files'
}

case_a_chosen_backup_does_not_give_way_to_a_newer_one() {
    club
    cat_has_photos
    cat_is_ruined
    ends 0 typing kate 'Which one' '' 'Which backup' 2 Begin '' -- potluck recover --replace --sheet "$here/cat.txt"
    at kate potluck agent stop
    backs_up cat
    backs_up kate
    same "$(cat home/kate/Docs/{letter,photo11} | xargs)" 'Dear all 12'
    silent find home/kate -name 'From *'
    ends 4 at cat potluck snapshots
    at cat potluck leave --yes --force
    ends 1 tells cat 'has replaced'
}

case_a_replaced_computer_hands_its_last_changes_over_and_retires() {
    club
    house cat
    house kate
    has cat Docs/thesis draft
    for name in Unsorted/photo deleted edited {1..6}; do has cat "Docs/$name" "$name"; done
    joins cat --folder Docs
    mv home/cat/Docs/{Unsorted,Holiday}
    rm home/cat/Docs/{deleted,edited}
    has cat Docs/thesis final
    ends 0 at kate potluck recover --yes --replace --sheet "$here/cat.txt"
    says 'last changes follow'
    ends 4 at kate potluck vault sheet
    at kate potluck agent stop
    tells kate 'has not made its last backup'
    echo more >>home/kate/Docs/edited
    # A backup with a gap is not the last.
    chmod 0 home/cat/Docs/thesis
    ends 3 backs_up cat
    backs_up kate
    chmod 600 home/cat/Docs/thesis
    backs_up cat
    backs_up kate
    same "$(<home/kate/Docs/thesis)" final
    same "$(cd home/kate/Docs && echo [!0-9]*)" 'Holiday edited thesis'
    same "$(find home/kate/From* -type f -printf %f)" deleted
    ends 4 at cat potluck snapshots
    tells cat '"kate-pc" has replaced'
    at cat potluck join --yes --new-key --words "$here/cat.txt"
    ends 1 tells cat 'has replaced'
}

# commits NAME FOLDER BRANCH: that user commits a new file on a branch.
commits() {
    has "$1" "$2/$3" "$1 in $2"
    at "$1" git -C "$2" checkout -qB "$3"
    at "$1" git -C "$2" add .
    at "$1" git -C "$2" -c user.name="$1" -c user.email="$1@example.org" commit -qm "$3"
}

# history_of FOLDER: checks a repository in Kate's home, and prints its commits.
history_of() {
    at kate git -C "$1" fsck --full --strict >&2 && at kate git -C "$1" log --all --format=%s | sort | xargs
}

case_the_last_changes_of_a_file_group_come_as_a_whole() {
    needs git sqlite3
    club
    house cat
    house kate
    for name in both theirs ours deleted gone moved; do
        at cat git init -q --template= "Docs/$name"
        commits cat "Docs/$name" first
    done
    at cat sqlite3 Docs/notes.db 'pragma journal_mode = wal; create table t (a)'
    for name in {1..99}; do echo "$name" >"home/cat/Docs/$name"; done
    joins cat --folder Docs
    at kate potluck recover --yes --replace --sheet "$here/cat.txt"
    at kate potluck agent stop
    for name in both ours deleted; do commits kate "Docs/$name" kate; done
    # These only read, but leave traces.
    at kate git -C Docs/theirs status
    at kate sqlite3 -readonly Docs/notes.db 'select * from t'
    test -e home/kate/Docs/notes.db-wal
    at cat git -C Docs/ours status
    for name in both theirs; do commits cat "Docs/$name" cat; done
    at cat git -C Docs/both gc -q
    at cat git -C Docs/theirs pack-refs --all
    at cat sqlite3 Docs/notes.db 'insert into t values (1)'
    rm -r home/cat/Docs/{deleted,gone}
    mv home/cat/Docs/{moved,new}
    cp -a home/kate/Docs/both/.git before
    backs_up cat
    backs_up kate
    diff -r before home/kate/Docs/both/.git
    same "$(history_of "$here/home/kate/From "*/Docs/both)" 'cat first'
    same "$(history_of Docs/theirs)" 'cat first'
    silent at kate git -C Docs/theirs status --porcelain
    for name in ours deleted; do same "$(history_of "Docs/$name")" 'first kate'; done
    same "$(at kate sqlite3 Docs/notes.db 'select * from t')" 1
    same "$(ls home/kate/From*/Docs)" both
    # Only a whole repository is put aside.
    deleted=$(find "$here/home/kate/From"*/Deleted* -name .git)
    [[ $deleted == */gone/.git ]]
    same "$(history_of "${deleted%/.git}") $(history_of Docs/new)" 'first first'
    same "$(cd home/kate/Docs && echo [a-z]*/)" 'both/ deleted/ new/ ours/ theirs/'
}

case_a_replaced_computer_that_stays_off_is_retired_when_the_wait_ends() {
    club
    cat_has_photos
    at cat potluck agent stop
    ends 0 at kate potluck recover --yes --replace --sheet "$here/cat.txt"
    at kate potluck agent stop
    backs_up kate
    at cat potluck snapshots
    record=home/kate/keys/default/recovery.json
    until_ms=$(grep -oP '"until_ms":\K\d+' $record)
    same $(((until_ms / 1000 - EPOCHSECONDS + 3600) / 86400)) 30
    sed -i "s/$until_ms/1/" $record
    backs_up kate
    ends 4 at cat potluck snapshots
    ends 1 tells kate 'has not made its last backup'
    [[ $(at kate potluck agent status --json || true) =~ changed.on.cat-pc.since.*is.only.there ]]
}

case_a_newer_backup_with_a_large_loss_replaces_nothing() {
    club
    cat_has_photos
    ends 0 at kate potluck recover --yes --replace --sheet "$here/cat.txt"
    # The second of these backups would not run if the replacement still held.
    ends 0 at kate potluck recover --yes --sheet "$here/cat.txt" --computer none
    for _ in 1 2; do backs_up cat; done
    ends 0 at kate potluck recover --yes --replace --sheet "$here/cat.txt" --computer cat-pc
    at kate potluck agent stop
    cat_is_ruined
    backs_up kate
    same "$(cat home/kate/{Docs/letter,Docs/photo11,From*/Docs/letter} | xargs)" 'Dear all 12 Pay me'
    tells kate 'another version of 1 file'
}

case_the_successor_of_an_unlocked_computer_stores_nothing_again() {
    club
    house cat
    house kate
    at cat sh -c 'mkdir Docs && head -c 3000000 /dev/urandom >Docs/film'
    at cat potluck join "$(at ann potluck invite cat)" --yes --space 1GB --sheet sheet.txt --folder Docs
    ends 0 at kate potluck recover --yes --replace --sheet "$here/home/cat/sheet.txt"
    at kate potluck agent stop
    backs_up kate
    ends 0 at kate potluck stats
    says '^stored +3(\.[01])? MB'
}

case_a_copied_home_is_noticed_and_gets_a_key_of_its_own() {
    club
    for name in cat twin kate; do house $name; done
    has cat Docs/thesis draft
    joins cat --folder Docs
    at cat potluck agent stop
    cp -a home/cat/. home/twin
    rm -r home/twin/keys/.node*
    sed -i 's|home/cat|home/twin|g' home/twin/keys/default/nightly.toml
    # So far this is only a move to another name.
    for name in cat twin twin; do backs_up $name; done
    ends 1 tells twin --new-key
    has twin Docs/thesis final
    for name in cat twin cat; do backs_up $name; done
    for name in cat twin; do tells $name --new-key; done
    ends 2 at kate potluck recover --yes --sheet "$here/cat.txt"
    says 'twin-pc.*shares its key'
    at cat potluck join --yes --new-key --words "$here/cat.txt"
    ends 4 at cat potluck vault sheet
    backs_up twin
    for name in cat twin; do ends 1 tells $name --new-key; done
    ends 0 at kate potluck recover --yes --sheet "$here/cat.txt" --computer twin-pc
    same "$(<home/kate/Docs/thesis)" final
    backs_up cat
}
