name: ci

on:
  pull_request:
  merge_group:
  push:
    branches: [main]

permissions:
  contents: read

jobs:
  lint:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version-file: go.mod}
      - run: make lint cross

  # The tests make network namespaces and run container engines. They need root on Debian 12, with Node.js and micromamba.
  # So they run on a machine of the project, and only for changes that a maintainer has accepted.
  all:
    if: github.event_name != 'pull_request'
    runs-on: [self-hosted, linux, x64]
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with: {fetch-depth: 0, persist-credentials: false} # the upgrade test builds the previous release
      - uses: actions/setup-go@v6
        with: {go-version-file: go.mod, cache: false}
      - run: .ci/run
