# A calendar that a case can advance: source "$cases/calendar.bash", and call `calendar` before any process starts.
# shellcheck shell=bash disable=SC2154 # tests/cases/run sets the variables.

# All of Potluck's processes read the day from the file `clock`. With DONT_FAKE_MONOTONIC=0, a process's timers advance
# too, as if it had run for all that time.
calendar() {
    needs faketime
    echo +0d >clock
    mkdir bin
    cat >bin/potluck <<SCRIPT
#!/bin/sh
export LD_PRELOAD=$(echo /usr/lib/*/faketime/libfaketimeMT.so.1) FAKETIME_TIMESTAMP_FILE=$here/clock
export FAKETIME_NO_CACHE=1 DONT_FAKE_MONOTONIC=\${DONT_FAKE_MONOTONIC:-1} NO_FAKE_STAT=1
exec $(command -v potluck) "\$@"
SCRIPT
    chmod +x bin/potluck
    PATH=$here/bin:$PATH
}
