# What a gift of 10,000 photos stores, and the rate of receiving beside that of a restore. It prints figures.
# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.
source "$cases/gifts.sh"

stored() { potluck cluster status --json | grep -oP '"used_bytes":\K\d+' | awk '{ all += $1 } END { printf "%.0f", all }'; }

# The microseconds in which a command fills the folder `out`.
lasts() {
    local began
    rm -rf out
    sync
    began=${EPOCHREALTIME/./}
    "$@" --target out >&2
    echo $((${EPOCHREALTIME/./} - began))
}

case_photos_of_four_megabytes() {
    local n before code restore receive ratios=()
    vault 4
    member bob 2
    head -c 1000MB /dev/urandom | split -b 4MB -d -a 4 --additional-suffix .jpg - f/IMG_
    potluck backup f
    # A list has a chunk's key again for each file, so copies make it as long as different photos would.
    potluck put -r f holiday/0
    for n in {1..39}; do potluck cp -r holiday/0 "holiday/$n"; done
    before=$(stored)
    potluck give holiday --to z2
    [ "$(stored)" -gt "$before" ]
    echo "giving 40 GB has stored $((($(stored) - before) / 40000)) millionths of that" >>"$LINE_FIGURES"

    code=$(potluck give f --to z2)
    for n in {1..9}; do
        restore=$(lasts potluck restore latest)
        receive=$(lasts as bob receive "$code")
        ratios+=($((100 * restore / receive)))
    done
    diff -r f out/f
    echo "receiving, in % of a restore's rate: $(printf '%s\n' "${ratios[@]}" | sort -n | xargs)" >>"$LINE_FIGURES"
}
