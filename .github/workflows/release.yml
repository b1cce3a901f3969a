# A tag such as v1.2.3 creates a draft release with the output of tools/release, if the tests pass. A maintainer
# publishes it.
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
    uses: ./.github/workflows/packages.yml
    with:
      runner: ubuntu-24.04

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
        with:
          name: ubuntu-24.04
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag ./*

  # The draft does not wait for arm64. Its packages are added if their build succeeds.
  build-arm64:
    uses: ./.github/workflows/packages.yml
    with:
      runner: ubuntu-24.04-arm

  add-arm64:
    needs: [draft, build-arm64]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: ubuntu-24.04-arm
      - run: gh release upload "$GITHUB_REF_NAME" ./*
