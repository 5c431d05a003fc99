# Runs the engine tests against the latest releases of Docker, containerd and Podman. This workflow is separate from
# ci.yaml, so that a new engine release cannot block a pull request or a release.
name: engines

on:
  schedule:
    - cron: "17 3 * * 3" # on Wednesdays

permissions:
  contents: read

jobs:
  latest:
    uses: pullonce/pullonce/.github/workflows/system.yaml@main # the runner group admits only this copy
    with: {latest_engines: true}
