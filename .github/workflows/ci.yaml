name: ci

on:
  pull_request:
  merge_group:
  workflow_call:
    outputs:
      system_tests_passed:
        description: Is "true" if the system tests ran and passed.
        value: ${{ jobs.system.outputs.passed }}
  push:
    branches: [main]
  schedule:
    - cron: "17 3 * * 6" # make test-long, on Saturdays

permissions:
  contents: read

# A push to a pull request cancels its previous run. Every other run has a group of its own.
concurrency:
  group: ci-${{ github.event_name == 'pull_request' && github.ref || github.run_id }}
  cancel-in-progress: true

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
        id: go
        with: {go-version: "1.27", check-latest: true, cache: false}
      # setup-go uses one cache key for all jobs, so it would save only the files of the job that finishes first.
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/go-build
            ~/go/pkg/mod
          key: go-${{ matrix.targets }}-${{ steps.go.outputs.go-version }}-${{ hashFiles('**/go.sum') }}
      - run: make ${{ matrix.targets }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs of ${{ matrix.targets }}
          path: /tmp/pullonce-farm-*.log
          if-no-files-found: ignore

  # Run the Compose demo on the runner's Docker Engine, so that pull requests are tested with a real engine.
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
        with: {go-version: "1.27", check-latest: true} # no other job uses setup-go's cache
      - run: go run golang.org/x/vuln/cmd/govulncheck@v1.11.0 ./cmd/...

  # The runner group admits only the copy of this workflow on main. Do not add a condition here: the required check
  # "system / tests" is reported only if the workflow is called.
  system:
    uses: pullonce/pullonce/.github/workflows/system.yaml@main
