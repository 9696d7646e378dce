# Unattended steps take no damage, absence or rewriting for the member's wish.
# shellcheck shell=bash disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.

NIGHTLY=keys/default/nightly.toml

# keeps FOLDER...: the nightly backup has these folders.
keeps() {
    printf '[backup]\nexclude-caches = true\nexclude-kind = ["trash", "caches", "snapshots"]\npaths = [%s]\n' \
        "$(printf '"%s",' "${@/#/$here/}")" >$NIGHTLY
    touch keys/default/agent.toml
}
night() { potluck run $NIGHTLY; }
stored() { potluck dump latest "$here/$1"; }
has_problem() { [[ $(potluck status --json) == *'"kind":"'$1'","remedy"'* ]]; }

case_a_damaged_list_of_copies_is_a_problem_until_one_is_chosen_again() {
    vault
    keeps f
    night
    potluck copy usb
    truncate -s 10 keys/default/copies.json
    night
    has_problem choices
    potluck copy usb
    ends 1 has_problem choices
}
