#!/bin/sh
# Usage: setup-test-tools.sh GROUP...
#
# Installs the programs that tests need, after it has listed what is missing. When everything is there, it changes
# nothing. When it cannot install something, it prints the reason, and fails if CI is "true".
#
#   engines   Debian packages, Docker 26 and 29, buildx and containerd 2 in .cache/engines, and a Debian system in .cache/debian
#   buildkit  BuildKit in .cache/engines
#   browser   a Debian package
#   release   Debian packages, and programs from conda-forge
#   ansible, compose, docs, kube
#             programs from conda-forge
#
# Debian packages need root and apt-get. Programs from conda-forge need micromamba, and go to .cache/tools/GROUP/bin.
set -eu

# The Debian release that has Docker 26.
docker_release=trixie

# debian_tools prints the programs of a group that come from Debian, as program:package.
debian_tools() {
	case $1 in
	engines)
		echo dockerd:docker.io docker:docker.io docker-compose:docker-compose containerd:containerd ctr:containerd
		echo runc:runc podman:podman skopeo:skopeo buildah:buildah curl:curl ip:iproute2 tc:iproute2 bridge:iproute2
		echo iptables:iptables mount:mount strace:strace shellcheck:shellcheck debootstrap:debootstrap
		echo systemd-nspawn:systemd-container nsenter:util-linux ssh:openssh-client promtool:prometheus
		echo rpm:rpm file:file python3:python3 jq:jq
		;;
	buildkit) echo tar:tar ;;
	browser) echo chromium:chromium ;;
	release) echo rpm:rpm skopeo:skopeo file:file shellcheck:shellcheck ;;
	esac
}

# A user's PATH may lack the directories of daemons and network tools.
PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"

# missing prints the programs that are not installed, or with the argument "packages" their packages.
missing() {
	for tool in $tools; do
		if ! command -v "${tool%%:*}" >/dev/null 2>&1; then
			if [ "${1:-}" = packages ]; then echo "${tool#*:}"; else echo "${tool%%:*}"; fi
		fi
	done | sort -u | tr '\n' ' '
}

install_packages() {
	needs apt-get || return
	# apt-get must not start the daemons, because the tests start their own. An existing policy stays as it is.
	policy=/usr/sbin/policy-rc.d
	if [ ! -e "$policy" ]; then
		trap 'rm -f "$policy"' EXIT
		trap 'exit 1' INT TERM
		printf '#!/bin/sh\nexit 101\n' >"$policy"
		chmod 755 "$policy"
	fi
	export DEBIAN_FRONTEND=noninteractive
	packages=$(missing packages)
	# shellcheck disable=SC2086 # one word for each package
	apt-get update -qq &&
		apt-get install -y -qq --no-install-recommends $packages || return
	case "$packages" in
	*prometheus*) rm -f /etc/systemd/system/multi-user.target.wants/prometheus.service ;; # the server must not start at boot either
	esac
	[ -z "$(missing)" ] || {
		echo "E: the packages lack $(missing)"
		return 1
	}
}

own_release() {
	sed -n 's/^VERSION_CODENAME=//p' /etc/os-release
}

# debian_server prints the server that this system gets its packages from. It prints nothing while apt has no lists.
debian_server() {
	# shellcheck disable=SC2016 # apt-get replaces the name
	apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' "Codename: $(own_release)" 'Component: main' | head -n 1
}

# make_debian makes a Debian system of the release that this one has, from the same server. Ansible needs its Python and its sshd,
# which does not start at boot.
make_debian() {
	server=$(debian_server)
	new=.cache/debian.$$
	mkdir -p .cache
	trap 'rm -rf "$new"' EXIT
	trap 'exit 1' INT TERM
	debootstrap --variant=minbase --include=systemd,ca-certificates,python3-apt,openssh-server,curl "$(own_release)" "$new" ${server:+"$server"} &&
		rm -rf "$new"/var/lib/apt/lists/* "$new"/var/cache/apt/archives/*.deb .cache/debian &&
		rm -f "$new"/etc/systemd/system/multi-user.target.wants/ssh.service &&
		mv "$new" .cache/debian
}

# unpack_packages unpacks packages of $docker_release in a temporary directory, and changes to it. apt-get gets sources and lists of its
# own, so this system's packages stay as they are.
unpack_packages() {
	packages=$*
	[ -n "$(debian_server)" ] || apt-get update -qq || return
	engines=$PWD/.cache/engines
	new=$engines/new.$$
	trap 'rm -rf "$new"' EXIT
	trap 'exit 1' INT TERM
	mkdir -p "$new/lists/partial" "$new/sources.list.d" && cd "$new" || return
	echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(debian_server) $docker_release main" >sources.list
	set -- -qq -o "Dir::Etc::SourceList=$new/sources.list" -o "Dir::Etc::SourceParts=$new/sources.list.d" -o "Dir::State::Lists=$new/lists" \
		-o Dir::State::status=/dev/null -o "Dir::Cache=$new" -o Acquire::Languages=none
	# shellcheck disable=SC2086 # one word for each package
	apt-get "$@" update && apt-get "$@" download $packages || return
	for package in ./*.deb; do
		dpkg-deb -x "$package" . || return
	done
}

# unpack_docker leaves out runc, because that of $docker_release needs a newer libc. The engine uses this system's.
unpack_docker() {
	unpack_packages docker.io docker-cli containerd && mv usr/sbin/* usr/bin && mv usr/bin "$engines/docker-26"
}

unpack_buildx() {
	unpack_packages docker-buildx && mv usr/libexec/docker/cli-plugins/docker-buildx "$engines"
}

# build_containerd builds the version in tools/containerd/go.mod. The first build takes minutes. Later ones use Go's build cache, also
# in other clones.
build_containerd() {
	go build -C tools/containerd -trimpath -buildvcs=false -tags no_btrfs,no_devmapper,no_zfs -ldflags '-s -w' \
		-o "$PWD/.cache/engines/containerd-2/" tool &&
		cp tools/containerd/go.mod .cache/engines/containerd-2.mod
}

has_containerd() {
	cmp -s tools/containerd/go.mod .cache/engines/containerd-2.mod
}

# build_dockerd builds the version in tools/dockerd/go.mod, which also takes minutes at first. The directory gets the other programs
# that dockerd needs, and the client of Docker 26.
build_dockerd() {
	docker=$PWD/.cache/engines/docker-29
	CGO_ENABLED=0 go build -C tools/dockerd -trimpath -buildvcs=false -o "$docker/" \
		-tags no_btrfs,exclude_graphdriver_btrfs,exclude_graphdriver_zfs,no_libnftables \
		-ldflags '-s -w -X github.com/moby/moby/v2/dockerversion.Version=29.8.1' tool &&
		cp .cache/engines/containerd-2/* .cache/engines/docker-26/docker .cache/engines/docker-26/docker-proxy "$docker" &&
		cat tools/dockerd/go.mod tools/containerd/go.mod >"$docker.mod"
}

has_dockerd() {
	cat tools/dockerd/go.mod tools/containerd/go.mod | cmp -s - .cache/engines/docker-29.mod
}

# build_buildkit makes static programs, which run in an empty container.
build_buildkit() {
	CGO_ENABLED=0 go build -C tools/buildkit -trimpath -buildvcs=false -ldflags '-s -w' -o "$PWD/.cache/engines/buildkit/" tool &&
		cp tools/buildkit/go.mod .cache/engines/buildkit.mod
}

has_buildkit() {
	cmp -s tools/buildkit/go.mod .cache/engines/buildkit.mod
}

# conda_packages prints the conda-forge packages of a group.
conda_packages() {
	case $1 in
	kube) echo kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16 kubernetes-helm=4.2.0 runc=1.4.1 cni-plugins=1.3.0 ;;
	ansible) echo ansible-core=2.20.3 ansible-lint=26.3.0 ;;
	compose) echo docker-compose=5.5.1 ;;
	docs) echo mkdocs-material=9.7.6 ;;
	release) echo actionlint cosign=3.0.4 kubernetes-helm=4.2.0 ;;
	esac
}

# lacks_conda_packages succeeds if a group has packages from conda-forge, and they are not installed in these versions.
lacks_conda_packages() {
	[ "$(cat ".cache/tools/$1/installed" 2>/dev/null)" != "$(conda_packages "$1")" ]
}

# install_conda_packages installs in the final directory, because the programs contain their path and cannot be moved.
install_conda_packages() {
	needs micromamba || return
	prefix=$(mkdir -p .cache/tools && cd .cache/tools && pwd -P)/$1
	rm -rf "$prefix"
	# shellcheck disable=SC2046 # one word for each package
	micromamba create -q -y -p "$prefix" --override-channels -c conda-forge $(conda_packages "$1") || return
	conda_packages "$1" >"$prefix/installed"
}

# needs succeeds if a program is installed, and otherwise prints an error as apt-get does.
needs() {
	command -v "$1" >/dev/null 2>&1 || {
		echo "E: there is no $1"
		return 1
	}
}

as_root() {
	[ "$(id -u)" -eq 0 ] || {
		echo "E: only root can install this"
		return 1
	}
	"$@"
}

# each_missing calls $1 with a description and a command for each thing that has to be installed.
each_missing() {
	if [ -n "$(missing)" ]; then
		"$1" "Debian packages, on this system: $(missing packages)" as_root install_packages
	fi
	for group in $groups; do
		if [ "$group" = engines ]; then
			[ -e .cache/debian/usr/sbin/sshd ] || "$1" "a Debian system, in .cache/debian" as_root make_debian
			[ -d .cache/engines/docker-26 ] || "$1" "Docker 26, in .cache/engines" unpack_docker
			has_containerd || "$1" "containerd 2, built from source, in .cache/engines" build_containerd
			has_dockerd || "$1" "Docker 29, built from source, in .cache/engines" build_dockerd
			[ -e .cache/engines/docker-buildx ] || "$1" "buildx, in .cache/engines" unpack_buildx
		elif [ "$group" = buildkit ]; then
			has_buildkit || "$1" "BuildKit, built from source, in .cache/engines" build_buildkit
		elif lacks_conda_packages "$group"; then
			"$1" "from conda-forge, in .cache/tools: $(conda_packages "$group")" install_conda_packages "$group"
		fi
	done
}

announce() {
	echo "  - ${1% }"
}

install() {
	what=${1% }
	shift
	if ("$@") >"$log" 2>&1; then
		echo "setup-test-tools: installed $what"
		return
	fi
	echo "setup-test-tools: cannot install $what: $(grep -m 1 '^E:' "$log" || tail -n 3 "$log")" >&2
	[ "${CI:-}" != true ] || exit 1
	echo "setup-test-tools: tests that need it are skipped" >&2
}

cd "$(dirname "$0")/.."
groups=${*:-engines}
tools=""
for group in $groups; do
	if [ -z "$(debian_tools "$group")$(conda_packages "$group")" ]; then
		echo "setup-test-tools: unknown group $group: want engines, buildkit, browser, release, ansible, compose, docs or kube" >&2
		exit 2
	fi
	tools="$tools $(debian_tools "$group")"
done

plan=$(each_missing announce)
[ -n "$plan" ] || exit 0
printf 'setup-test-tools: will install\n%s\n' "$plan"
log=$(mktemp)
trap 'rm -f "$log"' EXIT
each_missing install
