# shellcheck shell=bash
# Installs what the steps of tests/run need, if it is missing. Tools that are no Debian packages go into target/.

source deploy/toolchain.sh

# Compiling such a tool takes minutes, so conda-forge's build comes first.
need_cargo_tool() {
    local tools=$PWD/target/$1
    if ! command -v "$1" >/dev/null && command -v micromamba >/dev/null; then
        from_conda "$tools" "$1" || echo "conda-forge has no $1 for this machine: compiling it"
    fi
    PATH=$PATH:$tools/bin
    command -v "$1" >/dev/null || CARGO_PROFILE_DEV_DEBUG=false cargo install --locked --debug "$1"
}

need_ruff() {
    local tools=$PWD/target/ruff
    if command -v ruff >/dev/null; then
        :
    elif command -v micromamba >/dev/null; then
        from_conda "$tools" --no-deps ruff
    elif [ ! -x "$tools/bin/ruff" ]; then
        python3 -m venv "$tools" || { install_packages python3-venv && python3 -m venv "$tools"; }
        "$tools/bin/pip" install --quiet ruff
    fi
    PATH=$PATH:$tools/bin
}

# What read.py imports, and its linters.
need_reader_packages() {
    local tools=$PWD/target/reader
    local wanted=(blake3==1.0.12 cryptography==51.0.1 mnemonic==0.21 zstandard==0.26.0 mypy==2.5.0 ruff==0.17.8)
    [ "$(cat "$tools/installed" 2>/dev/null)" != "${wanted[*]}" ] || [ ! -x "$tools/bin/python" ] || return 0
    python3 -m venv --clear "$tools" || { install_packages python3-venv && python3 -m venv --clear "$tools"; }
    "$tools/bin/pip" install --quiet "${wanted[@]}"
    echo "${wanted[*]}" >"$tools/installed"
}

# Debian's are too old. Without micromamba, the cases take those on the PATH, or are skipped.
need_gateway_clients() {
    local tools=$PWD/target/gateway-clients
    command -v micromamba >/dev/null || return 0
    from_conda "$tools" 'awscli>=2.23' rclone restic
    export GATEWAY_CLIENTS=$tools/bin
}

# cargo-deny only fetches advisories from their git URL, so redirect that URL to a repository made from $1.
use_advisories_in() {
    local copy=$PWD/target/advisory-db address=https://github.com/RustSec/advisory-db
    rm -rf "$copy"
    mkdir -p "$copy"
    cp -r "$1/." "$copy"
    chmod -R u+w "$copy"
    rm -rf "$copy/.git"
    git -C "$copy" init --quiet --initial-branch=main
    git -C "$copy" add --all
    git -C "$copy" -c user.name=copy -c user.email=copy@localhost commit --quiet --message=copy
    export GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0="url.file://$copy.insteadOf" GIT_CONFIG_VALUE_0="$address"
}

# Detects each package by one of its files or commands, which works on any distribution.
need_packages() {
    local missing=()
    command -v fusermount3 >/dev/null || missing+=(fuse3)
    command -v prometheus >/dev/null && command -v promtool >/dev/null || missing+=(prometheus)
    command -v mkfs.ext4 >/dev/null || [ -x /sbin/mkfs.ext4 ] || missing+=(e2fsprogs)
    [ -e /etc/ssl/certs/ca-certificates.crt ] || missing+=(ca-certificates)
    install_packages "${missing[@]}"
}

can_use_cross_rust() {
    command -v micromamba >/dev/null && [ "$(uname -sm)" = "Linux x86_64" ]
}

# That Rust builds its own standard library for Windows, and makes the import libraries with this tool.
need_dlltool() {
    ! can_use_cross_rust || command -v x86_64-w64-mingw32-dlltool >/dev/null ||
        install_packages binutils-mingw-w64-x86-64
}

# The tests need Node.js 26. Debian 12 has 18.
has_node() {
    command -v npm >/dev/null && node --eval 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)' 2>/dev/null
}

need_node() {
    local tools=$PWD/target/nodejs
    PATH=$tools/bin:$tools/node_modules/.bin:$PATH
    ! has_node || return 0
    if command -v micromamba >/dev/null; then
        from_conda "$tools" nodejs=26
    else
        # An old npm can fetch a new Node.js.
        command -v npm >/dev/null || install_packages nodejs npm
        npm install --prefix "$tools" --ignore-scripts --no-audit --no-fund \
            "node-linux-$(node --print process.arch)@26.15.1" npm@12.2.3
    fi
    hash -r
    has_node || { echo "tests/run: please install Node.js 26 or later: the one in $tools fails" >&2 && return 1; }
}

# need_node_modules FOLDER: installs what its package-lock.json lists.
need_node_modules() {
    need_node
    npm ci --prefix "$1" --include=dev --ignore-scripts --no-audit --no-fund
}

# offer_released VARIABLE COMMIT: exports the path of that release's program, if it is there or tests/upgrade built it.
offer_released() {
    local packed=../shared/released/$2/potluck.xz program=$PWD/target/released-$2
    if [ -e "$packed" ]; then
        command -v xz >/dev/null || install_packages xz-utils
        xz --decompress --stdout "$packed" >"$program"
        chmod +x "$program"
    fi
    [ ! -x "$program" ] || export "$1=$program"
}

install_packages() {
    [ $# -eq 0 ] && return
    echo "installing $*"
    if ! command -v apt-get >/dev/null; then
        echo "tests/run: please install $*: there is no apt-get here to do it" >&2
        return 1
    fi
    local as_root=()
    [ "$(id -u)" -eq 0 ] || as_root=(sudo)
    # Under systemd the package would start its own Prometheus. The tests start theirs, so mask the unit.
    if [ -d /run/systemd/system ] && [[ " $* " == *" prometheus "* ]]; then
        "${as_root[@]}" systemctl mask --quiet --runtime prometheus.service prometheus-node-exporter.service || true
    fi
    "${as_root[@]}" apt-get update -qq
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
}
