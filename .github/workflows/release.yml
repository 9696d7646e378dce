name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  draft:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update && sudo apt-get install --yes gcc-mingw-w64-x86-64-win32 nasm
      - run: deploy/package
      - run: tar -xzf target/packages/*-linux-amd64.tar.gz && docker build --tag potluck potluck-*-linux-amd64
      - name: Add the image to the packages
        shell: bash
        working-directory: target/packages
        run: |
          image=potluck-${GITHUB_REF_NAME#v}-image-amd64.tar.gz
          docker save potluck | gzip >"$image"
          sha256sum "$image" >>SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes "See CHANGELOG.md." target/packages/*
        env:
          GH_TOKEN: ${{ github.token }}
