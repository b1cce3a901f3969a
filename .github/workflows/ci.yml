name: ci
# A tag runs these jobs as part of the release.
on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:
permissions:
  contents: read

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The version is pinned, because warnings are errors here and each release of Rust adds some.
      image: rust:1.95.0-bookworm
      # The tests mount file systems and boot their own systemd, and leave orphans for an init process to reap. Podman's
      # overlay driver does not work on the container's own overlay, so its store in /tmp needs a volume.
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v5
      - run: rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Without micromamba, .ci/run would skip the tests with SQLite 3.35, Litestream and some real applications.
      - run: micromamba --version
      - run: .ci/run

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - name: check with the rust-version of Cargo.toml
        run: |
          version=$(cargo metadata --no-deps --format-version 1 | jq --raw-output '.packages[] | select(.name == "outboxd") | .rust_version')
          rustup toolchain install --profile minimal "$version.0"
          cargo "+$version.0" check --locked --all-targets --all-features
