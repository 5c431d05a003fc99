# Runs the demo against real registries. This workflow is separate from ci.yaml, so that a registry outage or rate limit
# cannot block a pull request or a release.
name: registries

on:
  workflow_dispatch:
  schedule:
    - cron: "43 4 * * 1" # on Mondays

permissions:
  contents: read

jobs:
  demo:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        # Each image must be at least 20 MB. Otherwise, overhead can raise the download ratio above 1.00.
        image:
          - docker.io/library/python:3-slim
          - ghcr.io/astral-sh/uv:python3.12-bookworm-slim
          - quay.io/prometheus/prometheus:v3.5.0
          - registry.k8s.io/etcd:3.5.16-0
          - public.ecr.aws/amazonlinux/amazonlinux:2023
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version: "1.27", check-latest: true, cache: false}
      - run: make demo HUB=1 IMAGE=${{ matrix.image }}
