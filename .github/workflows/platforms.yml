# The platforms on which the tests are not known to pass. A release does not depend on these jobs.
name: platforms
on:
  push:
    branches: [main]
  workflow_dispatch:
permissions:
  contents: read

jobs:
  cross:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup update stable && rustup target add aarch64-apple-darwin aarch64-unknown-linux-gnu
      - run: sudo apt-get update && sudo apt-get install --yes gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
      - run: tools/cross-check

  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - run: rustup update stable
      - run: cargo test --locked --features full

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup update stable
      # Many of the other tests observe the daemon through /proc.
      - run: "cargo test --locked --lib -- platform:: wal_watcher::"
      - run: "cargo test --locked --features full --test process polling::"
      - run: cargo demo
