# The generic tests of xfstests on a mount: `tests/soak xfstests`. Fails if an outcome differs from
# xfstests/EXPECTED.md. tests/README.md lists the settings.
#
# The tests are started directly, since xfstests' own `check` has no timeout and writes to the kernel's log.

# shellcheck source=/dev/null
source "$cases/mount.bash"

expectations=$cases/long/xfstests/EXPECTED.md
results=${XFSTESTS_RESULTS:-$cases/../../target/xfstests}

# These run for a fixed time of 30 s or more, make some 100,000 calls, or write gigabytes. They come last, so that a run
# that is cut short has covered the most.
SLOW_TESTS="069 129 531 615 371 748 089 133 438 363 074 127 707 551 226 102 083 204 224 269 273 320 416 464 310 323 208"

# Prints the numbers of the tests whose code, without comments, has a line that matches this regular expression.
tests_matching() { (cd "$XFSTESTS/tests/generic" && grep -lE -- "^[^#]*$1" [0-9][0-9][0-9]); }

# Prints the numbers of the tests that a word of XFSTESTS_ONLY names: a number or a group.
tests_named() {
    if [[ $1 =~ ^[0-9]{3}$ && -f $XFSTESTS/tests/generic/$1 ]]; then
        echo "$1"
    elif ! tests_matching "_begin_fstest.* $1( |$)"; then
        echo "xfstests has no generic test or group '$1'" >&2
        return 1
    fi
}

# Fills the array `expected` with an outcome for each test that the table lists. The first row for a test counts.
read_expectations() {
    local outcome selectors reason selector tests test
    while IFS='|' read -r _ outcome selectors reason _; do
        [[ $reason =~ [a-z] ]] || { echo "$expectations gives no reason for$selectors" >&2 && return 1; }
        while read -r selector; do
            case $selector in
            \`*) tests=$(tests_matching "${selector//\`/}") ;;
            *) tests=$(tests_named "$selector") ;;
            esac || { echo "$expectations: no test matches $selector" >&2 && return 1; }
            for test in $tests; do expected[$test]=${expected[$test]:-${outcome:1:-1}}; done
        done < <(grep -oE "\`[^\`]+\`|[0-9]+" <<<"$selectors")
    done < <(grep -E '^\| (fails|not run|left out) \|' "$expectations")
}

# Gives this mount namespace the users that the tests ask for.
add_users() {
    local user id=61000
    cp /etc/passwd /etc/group .
    for user in fsgqa fsgqa2 123456-fsgqa; do
        id=$((id + 1))
        grep -q "^$user:" passwd || echo "$user:*:$id:$id::/:/bin/bash" >>passwd
        grep -q "^$user:" group || echo "$user:*:$id:" >>group
    done
    mount --bind passwd /etc/passwd
    mount --bind group /etc/group
}

# Hides the machine's devices and services from a test, and makes the kernel's settings read-only.
protect_machine() {
    mkdir dev
    mount -t tmpfs -o mode=755 dev dev
    cp -a /dev/{null,zero,full,random,urandom,fuse,fd,stdin,stdout,stderr} dev
    mkdir -m 1777 dev/shm
    mount --move dev /dev
    mount -t tmpfs -o mode=755 run /run
    mount -t sysfs -o ro sys /sys
    mount --bind -o ro /proc/sys /proc/sys
}

# Runs the test XFSTESTS_TEST on a new node and new vaults, and succeeds if it passes. It has namespaces of its own.
one_test() {
    local script=tests/generic/$XFSTESTS_TEST status=0
    local expected_output=checkout/$script.out
    # The tests write into their checkout, and other users must be able to reach it.
    mkdir checkout changes overlay test scratch
    mount -t overlay -o "lowerdir=$XFSTESTS,upperdir=changes,workdir=overlay" checkout checkout
    cat "$cases/long/xfstests/rc.bash" >>checkout/common/rc
    protect_machine
    ip link set lo up
    start_cluster 10GB

    # One test fails if the path of its temporary files has a dot.
    mkdir -m 1777 tmp /run/tmp
    mount --bind tmp /run/tmp
    export TMPDIR=/run/tmp RESULT_BASE=$here RESULT_DIR=$here NODE_DATA=$here/node1 HOST_OPTIONS=/dev/null
    export FSTYP=fuse FUSE_SUBTYP=.potluck FSTESTS_ISOL=privatens
    export TEST_DIR=$here/test TEST_DEV=$here/test SCRATCH_MNT=$here/scratch SCRATCH_DEV=$here/scratch
    # `sync` would flush every file system of the machine.
    export FSSTRESS_AVOID="-f sync=0" SOAK_DURATION=${XFSTESTS_SOAK_SECONDS:-10}
    (cd checkout && exec env -u BASH_XTRACEFD "$script") >output 2>&1 || status=$?
    [ ! -e "$XFSTESTS_TEST.notrun" ] || skip "$(<"$XFSTESTS_TEST.notrun")"
    # A test whose output depends on the file system links the right one.
    [ ! -e "$XFSTESTS_TEST.out.good" ] || expected_output=$XFSTESTS_TEST.out.good
    # As `check` does, accept the quotation marks of any version of coreutils.
    sed "s/\`/'/g" output | diff -u "$expected_output" - >output.diff
    same $status 0

    # In place of fsck: all changes can be uploaded, and the vaults are consistent.
    for folder in test scratch; do
        if mountpoint -q $folder; then potluck umount $folder --home $folder.keys; fi
        if [ -d $folder.keys ]; then potluck check --home $folder.keys; fi
    done
}

# run_test NUMBER: runs one test, and reports its outcome. Keeps its logs in $results/NUMBER.
run_test() {
    local folder=$here/$1 began=$SECONDS status=0 outcome log line
    mkdir "$folder"
    # All processes of a PID namespace end with its first one, which is the shell.
    XFSTESTS_TEST=$1 unshare --mount --net --ipc --pid --kill-child --mount-proc \
        sh -c '"$@"; exit' - timeout -s KILL "${XFSTESTS_SECONDS:-3600}" \
        "$cases/run" --one long/xfstests one_test "$folder" >"$folder/trace.log" 2>&1 || status=$?
    case $status in
    0) outcome=passes ;;
    "$SKIPPED") outcome="not run" ;;
    137) outcome="times out" ;;
    *) outcome=fails ;;
    esac

    rm -rf "${results:?}/$1"
    mkdir "$results/$1"
    find "$folder" -maxdepth 1 -type f -size +0 \( -name "$1.*" -o -name 'output*' -o -name '*.log' \) \
        -exec cp -t "$results/$1" {} +
    for log in "$folder"/*.keys/default/mount.log; do
        [ ! -s "$log" ] || cat "$log" >>"$results/$1/mount.log"
    done
    rm -rf "$folder"

    line="generic/$1 $outcome, $((SECONDS - began)) s"
    [ ! -e "$folder.skipped" ] || line+=": $(head -n 1 "$folder.skipped")"
    if [ "$outcome" = "${expected[$1]:-passes}" ]; then
        echo "$1" >>as_expected
    else
        line="UNEXPECTED $line (expected: ${expected[$1]:-passes})"
    fi
    echo "$line" | tee "$results/$1/outcome" >>"${LINE_FIGURES:-/dev/stdout}"
}

case_generic_tests_have_their_expected_outcomes() {
    needs root mounts xfs_io ip
    set +x
    [ -x "${XFSTESTS:-}/ltp/fsstress" ] || { echo "set XFSTESTS to a built checkout of xfstests" && return 1; }
    local -A expected=()
    local word test started=()
    read_expectations
    for word in ${XFSTESTS_ONLY:-quick auto soak}; do tests_named "$word"; done >selected
    tr ' ' '\n' <<<"$SLOW_TESTS" >slow
    add_users
    mkdir -p "$results"
    touch as_expected
    for test in $(grep -vxFf slow selected | awk '!seen[$0]++') $(grep -xFf selected slow); do
        [ "${expected[$test]:-}" != "left out" ] || continue
        while [ "$(jobs -rp | wc -l)" -ge "${XFSTESTS_JOBS:-$(nproc)}" ]; do wait -n || true; done
        run_test "$test" &
        started+=("$test")
    done
    wait
    [ ${#started[@]} -gt 0 ] || { echo "$expectations leaves out all selected tests" && return 1; }
    echo "$(wc -l <as_expected) of ${#started[@]} outcomes are as expected. The logs are in $(realpath "$results")"
    same "$(wc -l <as_expected)" ${#started[@]}
}
