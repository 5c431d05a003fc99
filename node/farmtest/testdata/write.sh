#!/usr/bin/env bash
# Writes the files that formats_test.go opens, using the code of the given release.
#
# Usage: node/farmtest/testdata/write.sh TAG
#
# It runs write_test.go in the release's source tree, and saves these files in releases/TAG:
#
#   server.zip, agent.zip  the data directories of a farm with two nodes
#   tokens.txt             the farm's server token and agent token, which are generated for this purpose only
#   catalog.backup         a backup of the catalog
#   images.tar             an archive of the cached, pinned and pushed images
#
# The farm runs in virtual time, so its dates and certificates do not age. Never replace the files of a release: if a
# later release cannot open them, it cannot open its users' data either.
set -euo pipefail
cd "$(dirname "$0")"
release=${1:?usage: write.sh TAG}
out=$PWD/releases/$release
if [ -e "$out" ]; then
	echo "$out already exists" >&2
	exit 1
fi

tree=$(mktemp -d)
trap 'rm -r "$tree"' EXIT
git -C ../../.. archive "$release" | tar -x -C "$tree"
mkdir "$tree/test/fixture" "$tree/out"
cp write_test.go "$tree/test/fixture"
CGO_ENABLED=0 "${GO:-go}" test -C "$tree" -vet=off -trimpath -count=1 ./test/fixture -out "$tree/out"

mkdir -p releases
mv "$tree/out" "$out"
