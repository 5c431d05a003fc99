name: ci

on:
  pull_request:
  merge_group:
  workflow_call:
  push:
    branches: [main]
  schedule:
    - cron: "17 3 * * 6" # make test-long, on Saturdays

permissions:
  contents: read

jobs:
  check:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        targets: [lint cross, test, race]
    steps:
      - uses: actions/checkout@v5
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version: "1.26", check-latest: true}
      - run: make ${{ matrix.targets }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs of ${{ matrix.targets }}
          path: /tmp/pullonce-farm-*.log
          if-no-files-found: ignore

  # Run the README's Compose demo on the runner's Docker Engine, so that pull requests are tested with a real engine.
  compose:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - run: docker compose -f docker-compose.test.yml up --exit-code-from checker
      - if: failure() # Compose does not show the nodes' output
        run: docker compose -f docker-compose.test.yml logs

  vulnerabilities:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version: "1.26", check-latest: true}
      - run: go run golang.org/x/vuln/cmd/govulncheck@v1.11.0 ./cmd/...

  # System tests make network namespaces and run container engines. They need root on Debian 12, with Node.js and
  # micromamba. They therefore run on a machine of the project, and only for commits that are on main or tagged.
  # Without such a runner the job would wait forever, so a repository variable turns it on.
  all:
    if: vars.SYSTEM_TESTS == 'true' && (github.event_name == 'push' || github.event_name == 'schedule')
    runs-on: [self-hosted, linux, x64]
    timeout-minutes: ${{ (github.event_name == 'schedule' || github.ref_type == 'tag') && 360 || 90 }}
    steps:
      - uses: actions/checkout@v5
        with: {fetch-depth: 0, persist-credentials: false} # the upgrade test builds the previous release
      - uses: actions/setup-go@v6
        with: {go-version: "1.26", check-latest: true, cache: false}
      - if: github.event_name != 'schedule'
        run: .ci/run
      - if: github.event_name == 'schedule' || github.ref_type == 'tag' # it also checks the files of a release
        run: make test-long
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs
          path: |
            .cache/test-logs
            /tmp/pullonce-farm-*.log
          include-hidden-files: true
          if-no-files-found: ignore
