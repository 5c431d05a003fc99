# Runs the system tests on the project's self-hosted runner, because they need root on Debian 12, with Node.js 26 and
# micromamba. The runner group must admit only this file on main (see docs/releasing.md). A pull request can then call
# this workflow, but cannot change the condition below.
name: system

on:
  workflow_call:
    inputs:
      latest_engines:
        description: In a scheduled run, test the latest engine releases instead of running make test-long.
        type: boolean
        default: false
    outputs:
      passed:
        description: Is "true" if the system tests ran and passed.
        value: ${{ jobs.tests.outputs.passed }}

permissions:
  contents: read

jobs:
  tests:
    # The github context describes the caller's event. Accept only commits that a maintainer has queued, merged or
    # tagged. Without a runner, the job would wait until it expires, so a repository variable enables it.
    if: >-
      vars.SYSTEM_TESTS == 'true' && (
        github.event_name == 'merge_group' ||
        github.event_name == 'schedule' ||
        (github.event_name == 'push' && (github.ref == 'refs/heads/main' || startsWith(github.ref, 'refs/tags/v')))
      )
    runs-on: [self-hosted, linux, x64]
    timeout-minutes: ${{ (github.event_name == 'schedule' || github.ref_type == 'tag') && 360 || 90 }}
    outputs:
      passed: ${{ steps.result.outputs.passed }}
    steps:
      # Expressions ignore case, so the condition above also accepts an unprotected branch named "Main". It accepts the
      # tag "v/x" too, which a ruleset for "v*" does not protect.
      - name: Check the branch or tag
        id: ref
        if: github.event_name == 'push'
        run: '[[ $GITHUB_REF =~ ^refs/(heads/main|tags/v[^/]*)$ ]]'
      - uses: actions/checkout@v5
        with: {fetch-depth: 0, persist-credentials: false} # the upgrade test builds the previous release
      - uses: actions/setup-go@v6
        with: {go-version: "1.27", check-latest: true, cache: false}
      - if: github.event_name != 'schedule'
        run: .ci/run
      # For a tag, make test-long also checks the files of the release.
      - if: (github.event_name == 'schedule' && !inputs.latest_engines) || github.ref_type == 'tag'
        run: make test-long
      - if: github.event_name == 'schedule' && inputs.latest_engines
        run: |
          scripts/fetch-latest-engines.sh "$RUNNER_TEMP/engines"
          make test-engines ENGINES="$RUNNER_TEMP/engines" TEST_FLAGS='-timeout 2h'
        env: {CI: "true", PULLONCE_TEST_LONG: "1"}
      - if: failure() && steps.ref.outcome != 'failure' # the runner may still have the logs of an earlier run
        uses: actions/upload-artifact@v4
        with:
          name: test-logs
          path: |
            .cache/test-logs
            /tmp/pullonce-farm-*.log
          include-hidden-files: true
          if-no-files-found: ignore
      # A step must set the output. A constant job output survives a failed attempt (actions/runner#2598), and a job's
      # result is empty in the outputs of a reusable workflow (actions/runner#3087).
      - name: Record that the tests passed
        id: result
        run: echo passed=true >>"$GITHUB_OUTPUT"
