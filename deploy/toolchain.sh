# shellcheck shell=bash
# The compilers that make the packages. deploy/package and tests/packages source this file from the root of the tree.
#
# The C compilers come with the headers and libraries of an old glibc, so the program needs nothing newer.

GLIBC=2.17
# The newest Rust that conda-forge has. It is older than Cargo.toml's, so the commands that use it pass
# --ignore-rust-version, and the program itself must compile with both.
RUST=1.96.0
TOOLS=$PWD/target/package-tools

# from_conda FOLDER ARGUMENT...: installs these packages of conda-forge there, unless the same call has succeeded
# before. Packages know their own path, so a folder that has moved is installed anew.
from_conda() {
    [ "$(cat "$1/installed" 2>/dev/null)" != "$*" ] || return 0
    rm -rf "$1"
    micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$@" || {
        echo "$0: micromamba cannot install these packages from conda-forge: ${*:2}" >&2
        return 1
    }
    echo "$*" >"$1/installed"
}

# Installs the compilers once, and makes cargo use them.
use_toolchain() {
    local wanted=(
        "rust=$RUST"
        gcc_impl_linux-64=14 "sysroot_linux-64=$GLIBC" gcc_impl_linux-aarch64=14 "sysroot_linux-aarch64=$GLIBC"
    )
    if [ "$(uname -sm)" != "Linux x86_64" ]; then
        echo "$0: the compilers run on Linux x86_64, and this is $(uname -sm)" >&2
        return 1
    fi
    if [ ! -e "$TOOLS/installed" ] && ! command -v micromamba >/dev/null; then
        echo "$0: please install micromamba, which fetches the compilers from conda-forge" >&2
        return 1
    fi
    from_conda "$TOOLS" "${wanted[@]}"
    # As installed, they make each program search their own folder for libraries.
    sed -i 's/%{!static:-rpath [^}]*}//' "$TOOLS"/lib/gcc/*/*/specs
    export PATH=$TOOLS/bin:$PATH
    local cpu
    for cpu in x86_64 aarch64; do
        export "CARGO_TARGET_${cpu^^}_UNKNOWN_LINUX_GNU_LINKER=$cpu-conda-linux-gnu-gcc"
        export "CC_${cpu}_unknown_linux_gnu=$cpu-conda-linux-gnu-gcc"
        export "AR_${cpu}_unknown_linux_gnu=$cpu-conda-linux-gnu-ar"
    done
}

# The folder with the old glibc for the processor $1.
sysroot() {
    echo "$TOOLS/$1-conda-linux-gnu/sysroot"
}

WINDOWS=x86_64-pc-windows-gnu
MACOS=aarch64-apple-darwin
CROSS_TOOLS=$PWD/target/cross-tools

# Installs a Rust that has the standard library for macOS and as source, once, and makes cargo use it.
use_cross_rust() {
    from_conda "$CROSS_TOOLS" --no-deps {rust,rust-src,rust-std-{x86_64-unknown-linux-gnu,"$MACOS"}}="$RUST"
    PATH=$CROSS_TOOLS/bin:$PATH
}

# cargo_for_windows VERB ARGUMENT...: links with MinGW. No standard library is packaged for that, so cargo builds one.
cargo_for_windows() (
    local part libraries=$CROSS_TOOLS/lib/rustlib
    use_cross_rust
    export RUSTC_BOOTSTRAP=1
    mkdir -p "$libraries/$WINDOWS/lib"
    for part in rsbegin rsend; do
        [ -e "$libraries/$WINDOWS/lib/$part.o" ] || rustc --target $WINDOWS --emit obj \
            -o "$libraries/$WINDOWS/lib/$part.o" "$libraries/src/rust/library/rtstartup/$part.rs"
    done
    CARGO_BUILD_TARGET=$WINDOWS cargo "$1" --ignore-rust-version -Zbuild-std=std,panic_unwind "${@:2}"
)
