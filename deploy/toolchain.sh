# shellcheck shell=bash
# The compilers that make the packages. deploy/package and tests/packages source this file from the root of the tree.
#
# The C compilers come with the headers and libraries of an old glibc, so the program needs nothing newer.

GLIBC=2.28
RUST=1.94.0
TOOLS=$PWD/target/package-tools

# Installs the compilers once, and makes cargo use them.
use_toolchain() {
    local wanted=(
        "rust=$RUST" "rust-std-aarch64-unknown-linux-gnu=$RUST"
        gcc_impl_linux-64=14 "sysroot_linux-64=$GLIBC" gcc_impl_linux-aarch64=14 "sysroot_linux-aarch64=$GLIBC"
    )
    if [ "$(uname -sm)" != "Linux x86_64" ]; then
        echo "$0: the compilers run on Linux x86_64, and this is $(uname -sm)" >&2
        return 1
    fi
    # The compilers know their own path, so a tree that has moved needs them anew.
    if [ ! -e "$TOOLS/installed" ] || [ "$(cat "$TOOLS/installed")" != "$TOOLS ${wanted[*]}" ]; then
        if ! command -v micromamba >/dev/null; then
            echo "$0: please install micromamba, which fetches the compilers from conda-forge" >&2
            return 1
        fi
        rm -rf "$TOOLS"
        micromamba create --quiet --yes --prefix "$TOOLS" --override-channels --channel conda-forge "${wanted[@]}"
        # As installed, they make each program search their own folder for libraries.
        sed -i 's/%{!static:-rpath [^}]*}//' "$TOOLS"/lib/gcc/*/*/specs
        echo "$TOOLS ${wanted[*]}" >"$TOOLS/installed"
    fi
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
