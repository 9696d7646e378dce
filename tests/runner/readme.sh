# shellcheck shell=bash disable=SC2154 # tests/packages sets the variables.
# The step `readme` of tests/packages: README's two commands on a bare Debian 12.

# The user's home folder in that system.
BARE_HOME=/srv/ann

# Makes the system in $root: gcc, this machine's Rust, the crates, and the last commit's files.
make_bare_system() {
    local home=$root$BARE_HOME rust tool
    debootstrap --variant=minbase --include=gcc,libc6-dev bookworm "$root" >"$here/log" || fail "$(tail "$here/log")"
    for tool in python3 git make g++ curl sudo; do [ ! -e "$root/usr/bin/$tool" ] || fail "the system has $tool"; done
    chroot "$root" useradd --create-home --home-dir $BARE_HOME ann
    echo '127.0.0.1 localhost' >"$root/etc/hosts"

    rust=$(rustc --print sysroot)
    cp "$rust"/bin/{cargo,rustc,rustdoc} "$root/usr/local/bin"
    cp -r "$rust/lib" "$root/usr/local"
    cargo vendor --quiet --locked --respect-source-config "$root/opt/crates" >/dev/null
    chmod -R a+rX "$root"/{opt,usr/local}
    mkdir "$home"/{.cargo,potluck}
    printf '%s\n' 'source.crates-io.replace-with = "fetched"' 'source.fetched.directory = "/opt/crates"' \
        >"$home/.cargo/config.toml"

    git archive HEAD | tar --extract --directory "$home/potluck"
    chroot "$root" chown -R ann: $BARE_HOME
}

# Runs a command as the user, in the sources' folder. The network has only loopback.
in_bare_system() {
    local began=$SECONDS
    # shellcheck disable=SC2016 # The inner shell expands it.
    local enter='ip link set lo up; mount --bind "$0" "$0"; mount -t proc proc "$0/proc"
        mount -t sysfs -o ro sysfs "$0/sys"; mount -t tmpfs shm "$0/dev/shm"
        exec chroot --userspec=ann:ann "$0" "$@"'
    unshare --net --mount --pid --kill-child sh -ec "$enter" "$root" \
        env --ignore-environment --chdir=$BARE_HOME/potluck HOME=$BARE_HOME PATH=/usr/local/bin:/usr/bin \
        sh -c '"$@"; exit' sh "$@"
    echo "==== '$*' took $((SECONDS - began)) s"
}

# All folders and files, but for cargo's own.
list_bare_system() {
    find "$root" \( -path "$root$BARE_HOME/potluck/target" -o -path "$root$BARE_HOME/.cargo" \) -prune \
        -o -type f -printf '%P %T@\n' -o -printf '%P\n' | sort
}

step_readme() {
    local root=$here/readme
    [ "$(id -u)" -eq 0 ] || fail "this step needs root"
    need debootstrap debootstrap
    need ip iproute2
    make_bare_system
    list_bare_system >"$here/before"
    in_bare_system cargo run --release -- demo
    in_bare_system tests/run
    list_bare_system | diff "$here/before" - || fail "the commands have changed these files outside target/"
}
