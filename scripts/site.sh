#!/bin/sh
# Builds the documentation site in the directory $1. Fails if a link is broken or a page is not listed in mkdocs.yml.
set -eu

cd "$(dirname "$0")/.."
if ! command -v mkdocs >/dev/null 2>&1; then
	./scripts/setup-test-tools.sh docs
	PATH=$PWD/.cache/tools/docs/bin:$PATH
fi
if ! command -v mkdocs >/dev/null 2>&1; then
	echo "site: skipped: install mkdocs-material, or micromamba" >&2
	exit 0 # with CI=true, setup-test-tools.sh has failed already
fi

SITE_SOURCE=$(mktemp -d)
export SITE_SOURCE
trap 'rm -rf "$SITE_SOURCE"' EXIT
tar -c ./*.md LICENSE docs packaging test/*.md | tar -x -C "$SITE_SOURCE"
NO_MKDOCS_2_WARNING=true mkdocs build --site-dir "$1"
