#!/bin/sh
# Usage: use-engines.sh SOURCE DIRECTORY
#
# Prepares DIRECTORY for the variable PULLONCE_TEST_ENGINES, and prints the engines' versions. DIRECTORY gets the newest
# engines that make tools has installed, each replaced by the program of the same name in SOURCE if there is one.
set -eu

source=$(cd "$1" && pwd)
dir=$2
tools=$(dirname "$0")/../.cache/tools

programs=""
for program in dockerd docker docker-proxy containerd containerd-shim-runc-v2 ctr podman; do
	[ ! -x "$source/$program" ] || programs="$programs $program"
done
if [ -z "$programs" ]; then
	echo "use-engines: $source contains none of dockerd, docker, containerd, ctr and podman" >&2
	exit 1
fi

rm -rf "$dir"
mkdir -p "$dir/bin"
cp -RL "$tools/docker-29" "$tools/containerd-2" "$dir"
for program in $programs; do
	case $program in
	podman) ln -s "$source/podman" "$dir/bin" ;; # it finds its libraries and helpers relative to its own path
	docker*) cp -fL "$source/$program" "$dir/docker-29" ;;
	*) cp -fL "$source/$program" "$dir/docker-29" && cp -fL "$source/$program" "$dir/containerd-2" ;;
	esac
done

"$dir/docker-29/dockerd" --version
"$dir/containerd-2/containerd" --version
PATH="$dir/bin:$PATH" podman --version
