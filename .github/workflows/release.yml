# A tag such as v1.2.3 creates a draft release with the output of tools/release for each architecture, if the tests pass.
# A maintainer publishes it.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - name: the tag is the version
        run: cargo pkgid --package outboxd | grep --extended-regexp "[#@]${GITHUB_REF_NAME#v}$"
      - run: tools/release
      - uses: actions/upload-artifact@v5
        with:
          name: ${{ matrix.runner }}
          path: dist

  draft:
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v5
      - run: |
          cat ./*/SHA256SUMS > SHA256SUMS
          rm ./*/SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag SHA256SUMS ./*/*
