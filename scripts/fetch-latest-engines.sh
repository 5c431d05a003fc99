#!/bin/sh
# Usage: fetch-latest-engines.sh DIRECTORY
#
# Downloads the latest releases of Docker, containerd and Podman for linux/amd64 into DIRECTORY, for use with
# make test-engines. Podman has no official Linux binaries, so it comes from conda-forge, which requires micromamba.
set -eu

mkdir -p "${1:?usage: $0 DIRECTORY}"
dir=$(cd "$1" && pwd)

# unpack extracts the programs from the archive at the URL $1, in which they are below one top-level directory.
unpack() {
	echo "fetch-latest-engines: $1"
	curl -fsSL --retry 3 -o "$dir/archive.tgz" "$1"
	tar -xzf "$dir/archive.tgz" -C "$dir" --strip-components 1 --no-same-owner
	rm "$dir/archive.tgz"
}

docker=https://download.docker.com/linux/static/stable/x86_64
archive=$(curl -fsSL --retry 3 $docker/ | grep -oE 'docker-[0-9]+\.[0-9]+\.[0-9]+\.tgz' | sort -V | tail -n 1)
unpack "$docker/${archive:?Docker lists no releases}"

# This replaces the copy of containerd in Docker's archive.
releases=https://github.com/containerd/containerd/releases
latest=$(curl -fsSL --retry 3 -o /dev/null -w '%{url_effective}' $releases/latest)
version=${latest##*/v}
unpack "$releases/download/v$version/containerd-static-$version-linux-amd64.tar.gz"

micromamba create -q -y -p "$dir/conda" --override-channels -c conda-forge podman
ln -sf "$dir/conda/bin/podman" "$dir/podman"
