#!/usr/bin/env bash
# Fails if a stable configuration key, command, flag, metric or admin API element has been removed since the given
# release.
#
# Usage: scripts/check-compatibility.sh TAG
#
# It compares generated files, which the tests keep in sync with the code.
set -euo pipefail
cd "$(dirname "$0")/.."
release=$1
export LC_ALL=C

# Each of these filters prints one line for each name that users can rely on.
keys() {
	awk -F ' [|] ' '/^[|] `/ && /`P2PD_/ && $2 !~ /^(Experimental|May change)/ {
			print $1; print $NF
			if ($(NF-1) != "") print $(NF-1)
		}' | tr -d '|` '
}
commands() { cat; }
metrics() {
	awk -F ' [|] ' '/^[|] `p2pd_/ && $4 == "yes" {
		gsub(/[|` ]/, "", $1); print $1, $2
		for (n = split($3, labels, /, */); n > 0; n--) print $1, labels[n]
	}'
}

status=0
compare() {
	local filter=$1 file=$2 old lost
	old=$(git show "$release:$file" | "$filter" | sort -u)
	lost=$(comm -23 <(echo "$old") <("$filter" <"$file" | sort -u))
	if [ -z "$old" ] || [ -n "$lost" ]; then
		printf '%s lacks what %s has:\n%s\n' "$file" "$release" "${lost:-(cannot read the old file)}" >&2
		status=1
	fi
}
compare keys docs/configuration.md
compare commands cmd/p2pctl/testdata/stable.golden
compare metrics docs/metrics.md

# docs/p2pengine.md lists the stable p2pengine flags.
help=$("${GO:-go}" run ./cmd/p2pengine --help 2>&1)
for flag in $(git show "$release:docs/p2pengine.md" | awk -F '`' '/^[|] `--/ { print $2 }'); do
	if ! grep -qE -- "-${flag#--}( |\$)" <<<"$help"; then
		echo "p2pengine lacks $flag, which $release has" >&2
		status=1
	fi
done

dir=$(mktemp -d)
trap 'rm -r "$dir"' EXIT
git show "$release:docs/openapi.yaml" >"$dir/api.yaml"
echo "response-optional-property-removed err" >"$dir/levels"
# The fast start endpoints are experimental, and /v1/events and /v1/members are internal.
"${GO:-go}" tool -modfile=tools/oasdiff/go.mod oasdiff breaking --fail-on WARN --severity-levels "$dir/levels" \
	--unmatch-path '^/v1/(engine/(layer|farm|mounted)|events|members)$' \
	"$dir/api.yaml" docs/openapi.yaml || status=1
exit "$status"
