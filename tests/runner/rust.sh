# shellcheck shell=bash disable=SC2154 # tests/run and steps.sh set the variables.
# The steps that build and run the Rust tests. In a quick run they use only cargo and the tools of a minimal Linux.

# The step `build` lists the test programs here: the step, the name, the crate's folder and the file of each.
TEST_PROGRAMS=$RUN/programs.tsv

# The ignored tests that no step runs: those of tests/soak, and one that writes the fuzzer's seeds.
NEVER=(--exact --skip={fresh_lives,fresh_years,fresh_clubs,fresh_sequences,tests::make_seeds})

# The test that passes where FUSE works, whatever Potluck does.
FUSE_PROBE=this_machine_can_mount

step_build() {
    local line step
    local built='"manifest_path":"([^"]+)/Cargo.toml","target":\{"kind":\["([a-z]+)"\][^}]*"name":"([^"]+)"'
    built+='.*"profile":\{[^}]*"test":true\}.*"executable":"([^"]+)"'
    cargo test "${WORKSPACE[@]}" --no-run --message-format json-render-diagnostics >"$RUN/built.json"
    grep '"executable":"' "$RUN/built.json" | while read -r line; do
        [[ $line =~ $built ]] || continue
        case ${BASH_REMATCH[2]}:${BASH_REMATCH[3]} in
        test:tidy | test:workspace) continue ;;
        test:sim | test:life_sim) step=sim ;;
        test:*) step=e2e ;;
        *) step=unit ;;
        esac
        printf '%s\t%s\t%s\t%s\n' "$step" "${BASH_REMATCH[3]}" "${BASH_REMATCH[1]}" "${BASH_REMATCH[4]}"
    done | sort >"$TEST_PROGRAMS"
}

# run_programs STEP ARGUMENT...: runs a step's test programs. Cargo would first wait for the linter beside it.
run_programs() {
    local step name folder program ran='' failed=''
    while IFS=$'\t' read -r step name folder program; do
        [ "$step" = "$1" ] || continue
        echo "     Running $name ($program)"
        (cd "$folder" && TMPDIR=$SCRATCH env -u CARGO "$program" "${@:2}" </dev/null) || failed=yes
        ran=yes
    done <"$TEST_PROGRAMS"
    [ -n "$ran" ] || echo "tests/run: cargo has named no test program for the step $1" >&2
    [ -n "$ran" ] && [ -z "$failed" ]
}

# run_tests STEP ARGUMENT...: the same, and the results count in the summary. Only a quick run ignores tests.
run_tests() {
    [ -n "$QUICK" ] || set -- "$@" --include-ignored "${NEVER[@]}"
    run_programs "$@" | tee -a "$RUN/$1.results"
}

step_unit() {
    local failed=
    # Many tests spend their time waiting, so run more of them than there are cores.
    local -x RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) + 2))}
    run_tests unit || failed=yes
    [ -n "$QUICK" ] || cargo test "${WORKSPACE[@]}" --doc | tee -a "$RUN/unit.results" || failed=yes
    [ -z "$failed" ]
}

step_e2e() {
    local -x RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) + 4))}
    [ -n "$QUICK" ] || need_packages
    run_tests e2e
    [ -z "$QUICK" ] || run_mount_tests
}

run_mount_tests() {
    local names step=mount
    run_programs e2e --ignored --exact $FUSE_PROBE >"$RUN/fuse" 2>&1 ||
        skip "FUSE does not work here. It needs /dev/fuse, and fusermount3 from the package fuse3"
    mapfile -t names < <(sed -n 's/^test \(.*\) \.\.\. ignored, needs FUSE$/\1/p' "$RUN/e2e.results")
    run_tests e2e --ignored --exact "${names[@]:?no test needs FUSE}"
}

step_sim() {
    run_tests sim
}

# The files in cargo's messages. Their paths have a hash of all that they were compiled with.
artifacts() { grep -oE '/build/[^/"]+/[0-9a-f]{16}/[^"]*' "$1" | sort -u; }

step_shared() {
    local crate crates
    if ! artifacts "$RUN/built.json" >/dev/null; then
        echo "tests/run: cargo's messages name no file in the expected layout" >&2
        return 1
    fi
    crates=$(cargo tree --locked --workspace --exclude potluck-features --depth 0 --prefix none | cut -d' ' -f1)
    for crate in $crates; do
        cargo test --locked --profile "$PROFILE" -p "$crate" --no-run --message-format json --quiet >"$RUN/shared.json"
        if comm -13 <(artifacts "$RUN/built.json") <(artifacts "$RUN/shared.json") | grep .; then
            echo "tests/run: 'cargo test -p $crate' compiles these for itself: see tests/features/Cargo.toml" >&2
            return 1
        fi
    done
}

all_results() { find "$RUN" -name '*.results' -exec cat {} +; }

count_passed() { all_results | awk '/^test .* \.\.\. ok$/ { count++ } END { print count + 0 }'; }

# What a quick run has left out, by the reason that each ignored test gives.
print_left_out() {
    echo "Only 'tests/run --all' runs the following. It installs tools, and takes far longer."
    all_results | sed -nE '/needs FUSE$/d; s/^test .* \.\.\. ignored, (slow|needs .*)$/\1/p' | sort | uniq -c |
        sed -E 's/^ *([0-9]+) (.*)/  - tests marked "\2": \1/'
    echo "  - real-life cases with routers, a browser, restic, rclone and earlier releases"
    echo "  - linters, doc tests, the rules for dependencies, and the checks for Windows and macOS"
}
