# Runs tools/release on one runner, and keeps its output as an artifact with the runner's name.
name: packages
on:
  workflow_call:
    inputs:
      runner:
        type: string
        required: true
permissions:
  contents: read

jobs:
  build:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          # The API is compared with that of the previous release.
          fetch-depth: 0
      # The version that the tests use.
      - run: rustup toolchain install --profile minimal 1.95.0 && rustup default 1.95.0
      - name: the tag is the version
        run: cargo pkgid --package outboxd | grep --extended-regexp "[#@]${GITHUB_REF_NAME#v}$"
      - name: the repository and the contact are no placeholders
        run: "! grep --fixed-strings .invalid Cargo.toml"
      - run: tools/release
      - uses: actions/upload-artifact@v5
        with:
          name: ${{ inputs.runner }}
          path: dist
