# Ordinary users at their pages, in headless Chromium across routers. source "$cases/page/browsing.bash"
# shellcheck shell=bash source=/dev/null disable=SC2154 # tests/cases/run sets the variables.
source "$cases/recovering.bash"

# visits SCRIPT NAME STORY [WORD...]: that user opens the page, and does what tests/browser/SCRIPT has under that name.
visits() {
    needs node "${CHROMIUM:-chromium}"
    POTLUCK_CHROMIUM=${CHROMIUM:-} POTLUCK_SHOTS=${SHOTS:-} on "$2" node "$cases/../browser/$1" "$3" \
        "$(at "$2" potluck open --print)" "${@:4}"
}
browses() { visits ways.js "$@"; }
does() { visits life.js "$@"; }
has_backup() { eventually eval "at $1 potluck snapshots | grep $1-pc"; }
