#!/bin/sh
# Usage: fetch-latest-engines.sh DIRECTORY
#
# Downloads the latest releases of Docker, containerd and Podman for linux/amd64 into DIRECTORY, for use with
# make test-engines. Podman publishes no Linux binaries of its engine, so the script builds it with Go and a C compiler.
set -eu

mkdir -p "${1:?usage: $0 DIRECTORY}"
dir=$(cd "$1" && pwd)

# unpack extracts the archive at the URL $1 into the directory $2, without the archive's top-level directory.
unpack() {
	echo "fetch-latest-engines: $1"
	curl -fsSL --retry 3 -o "$dir/archive.tgz" "$1"
	mkdir -p "$2"
	tar -xzf "$dir/archive.tgz" -C "$2" --strip-components 1 --no-same-owner
	rm "$dir/archive.tgz"
}

# latest prints the version of the latest release of the GitHub repository $1.
latest() {
	url=$(curl -fsSL --retry 3 -o /dev/null -w '%{url_effective}' "https://github.com/$1/releases/latest") &&
		echo "${url##*/v}"
}

docker=https://download.docker.com/linux/static/stable/x86_64
archive=$(curl -fsSL --retry 3 $docker/ | grep -oE 'docker-[0-9]+\.[0-9]+\.[0-9]+\.tgz' | sort -V | tail -n 1)
unpack "$docker/${archive:?Docker lists no releases}" "$dir"

# This replaces the copy of containerd in Docker's archive.
version=$(latest containerd/containerd)
releases=https://github.com/containerd/containerd/releases
unpack "$releases/download/v$version/containerd-static-$version-linux-amd64.tar.gz" "$dir"

# conda-forge's build is no substitute, because it ignores /etc/containers/registries.conf.d.
version=$(latest containers/podman)
unpack "https://github.com/containers/podman/archive/refs/tags/v$version.tar.gz" "$dir/podman-source"
go build -C "$dir/podman-source" -buildvcs=false -tags containers_image_openpgp,exclude_graphdriver_btrfs \
	-o "$dir/podman" ./cmd/podman
