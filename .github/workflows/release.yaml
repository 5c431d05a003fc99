name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+*"]

permissions: {}

jobs:
  test:
    uses: ./.github/workflows/ci.yaml
    permissions:
      contents: read

  # The build runs the code of many modules, so it has no right to publish or sign.
  build:
    needs: test
    runs-on: ubuntu-24.04
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with: {fetch-depth: 0, persist-credentials: false}
      # Without a self-hosted runner, ci.yaml skips the system tests, so a maintainer must have run them. This check is
      # not a separate job, because a rerun would keep that job's result even if the variables have changed.
      - name: Check that the system tests passed or were run manually
        if: needs.test.outputs.system_tests_passed != 'true'
        env:
          MANUALLY_TESTED_COMMIT: ${{ vars.MANUALLY_TESTED_COMMIT }}
        run: |
          commit=$(git rev-parse HEAD)
          if [[ $MANUALLY_TESTED_COMMIT != "$commit" ]]; then
            echo "::error::run the system tests, then set MANUALLY_TESTED_COMMIT to $commit; see docs/releasing.md"
            exit 1
          fi
      - uses: actions/setup-go@v6
        with: {go-version: "1.27", check-latest: true, cache: false}
      - name: Check that the chart installs the image of this repository
        run: |
          image_repository=ghcr.io/${GITHUB_REPOSITORY,,} # image names must be lowercase
          if ! grep -Fqx "  repository: $image_repository" packaging/helm/pullonce/values.yaml; then
            echo "::error::image.repository in values.yaml must be $image_repository; see docs/releasing.md"
            exit 1
          fi
      - run: make release
      - uses: actions/upload-artifact@v4
        with: {name: release, path: bin/release, if-no-files-found: error}

  publish:
    needs: build
    environment: release # a maintainer's approval; see docs/releasing.md
    runs-on: ubuntu-24.04
    permissions:
      contents: write # the release
      packages: write # the image and the chart
      id-token: write # cosign signs with the identity of this workflow
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version: "1.27", check-latest: true, cache: false}
      - uses: sigstore/cosign-installer@v4.0.0
      - uses: azure/setup-helm@v4
      - uses: actions/download-artifact@v4
        with: {name: release, path: bin/release}

      - name: Sign the checksums
        run: cosign sign-blob --yes --bundle bin/release/SHA256SUMS.sigstore.json bin/release/SHA256SUMS

      - name: Push and sign the image and the chart
        run: |
          crane() { go tool -modfile=tools/crane/go.mod crane "$@"; }
          version=${GITHUB_REF_NAME#v}
          image_repository=ghcr.io/${GITHUB_REPOSITORY,,} # image names must be lowercase
          chart_repository=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts
          echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          mkdir bin/layout
          tar -C bin/layout -xf bin/release/pullonce-image.tar
          image=$(crane push bin/layout "$image_repository:$version")
          helm push "bin/release/pullonce-$version.tgz" "oci://$chart_repository"
          chart=$(crane digest --full-ref "$chart_repository/pullonce:$version")
          cosign sign --yes "$image" "$chart"

      - name: Draft the release
        run: |
          flags=(--draft --verify-tag --notes "See CHANGELOG.md.")
          if [[ $GITHUB_REF_NAME == *-* ]]; then
            flags+=(--prerelease) # keeps releases/latest on the last final release
          fi
          gh release create "$GITHUB_REF_NAME" "${flags[@]}" bin/release/*
