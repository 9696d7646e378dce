name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests install Debian's packages, and make mounts and network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - run: git clone --depth 1 https://github.com/RustSec/advisory-db "$RUNNER_TEMP/advisory-db"
      # It takes Node.js from conda-forge, since Debian's is too old.
      - run: POTLUCK_ADVISORY_DB="$RUNNER_TEMP/advisory-db" tests/run --all

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - name: Install the oldest Rust that README names
        run: |
          oldest=$(grep -oP 'With Rust \K[0-9.]+' README.md)
          grep -Fx "rust-version = \"$oldest\"" Cargo.toml
          rustup toolchain install --profile minimal "$oldest"
          rustup override set "$oldest"
      - run: cargo run --locked --release -- demo
      - run: tests/run

  smoke:
    strategy:
      fail-fast: false
      matrix:
        system: [windows-2022, macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    env:
      # Windows has no NASM.
      AWS_LC_SYS_PREBUILT_NASM: 1
    steps:
      - run: git config --global core.symlinks true && git config --global core.autocrlf false
      - uses: actions/checkout@v5
      - run: cargo build --locked --release
      - run: tests/smoke target/release/potluck
