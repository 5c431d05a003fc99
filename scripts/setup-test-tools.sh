#!/bin/sh
# Usage: setup-test-tools.sh GROUP...
#
# Lists and installs any missing test tools. If an installation fails, the script prints the reason, but exits with an
# error only if CI is "true". The groups are:
#
#   engines   Debian packages, Docker 26 and 29, buildx, containerd 2, crane, and a Debian system
#   buildkit  BuildKit
#   browser   Chromium, from Debian
#   qemu      qemu-user, from Debian
#   debs      Debian's packages of dnf, ufw and firewalld, which tests install in the Debian system
#   release   Debian packages, and programs from conda-forge
#   ansible, compose, docs, gitea, kube
#             programs from conda-forge
#
# Debian packages require root and apt-get, and conda-forge packages require micromamba. Except for Debian packages,
# tools are installed in versioned directories under ~/.cache/pullonce, which all clones share. Tests find them through
# symlinks in .cache/tools.
set -eu

# The Debian release that has Docker 26.
docker_release=trixie

store=${XDG_CACHE_HOME:-$HOME/.cache}/pullonce

# debian_tools prints a group's Debian tools as program:package pairs.
debian_tools() {
	case $1 in
	engines)
		echo dockerd:docker.io docker:docker.io docker-compose:docker-compose containerd:containerd ctr:containerd
		echo runc:runc podman:podman skopeo:skopeo buildah:buildah curl:curl ip:iproute2 tc:iproute2 bridge:iproute2
		echo iptables:iptables mount:mount strace:strace shellcheck:shellcheck debootstrap:debootstrap
		echo systemd-nspawn:systemd-container nsenter:util-linux ssh:openssh-client promtool:prometheus
		echo rpm:rpm file:file python3:python3 jq:jq
		;;
	browser) echo chromium:chromium ;;
	qemu) echo qemu-aarch64:qemu-user ;; # binfmt registration is in a separate, recommended package
	release) echo rpm:rpm skopeo:skopeo file:file shellcheck:shellcheck ;;
	esac
}

# Daemons and network tools are in sbin, which may not be in PATH.
PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"

# missing prints the programs that are not installed. "missing packages" prints their package names instead.
missing() {
	for tool in $tools; do
		if ! command -v "${tool%%:*}" >/dev/null 2>&1; then
			if [ "${1:-}" = packages ]; then echo "${tool#*:}"; else echo "${tool%%:*}"; fi
		fi
	done | sort -u | tr '\n' ' '
}

install_packages() {
	need_root && needs apt-get || return
	# Prevent apt-get from starting daemons, because the tests start their own. Leave any existing policy unchanged.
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
	# Do not start the server at boot either.
	*prometheus*) rm -f /etc/systemd/system/multi-user.target.wants/prometheus.service ;;
	esac
	[ -z "$(missing)" ] || {
		echo "E: the packages lack $(missing)"
		return 1
	}
}

own_release() {
	sed -n 's/^VERSION_CODENAME=//p' /etc/os-release
}

# debian_server prints the URL of this system's Debian mirror, or nothing if apt has no package lists yet.
debian_server() {
	# shellcheck disable=SC2016 # apt-get expands the placeholder
	apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' "Codename: $(own_release)" 'Component: main' | head -n 1
}

# Each make_* function creates the directory $1.

# make_debian bootstraps a Debian system using the host's release and mirror. It includes Python and sshd for Ansible,
# but does not start sshd at boot.
make_debian() {
	need_root || return
	server=$(debian_server)
	debootstrap --variant=minbase --include=systemd,ca-certificates,python3-apt,openssh-server,curl "$(own_release)" "$1" ${server:+"$server"} &&
		rm -rf "$1"/var/lib/apt/lists/* "$1"/var/cache/apt/archives/*.deb &&
		rm -f "$1"/etc/systemd/system/multi-user.target.wants/ssh.service
}

# make_debs downloads the packages in $debs, and the dependencies that the Debian system lacks.
make_debs() {
	need_root && mkdir -p "$1/partial" && apt-get update -qq || return
	# shellcheck disable=SC2086 # one word for each package
	apt-get install -y -qq --download-only --no-install-recommends -o "Dir::Cache::archives=$1" \
		-o "Dir::State::status=$PWD/.cache/tools/debian/var/lib/dpkg/status" \
		-o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= $debs
}

# unpack_packages extracts packages from $docker_release into a temporary directory and changes to it. It uses separate
# apt sources and lists, so the host's packages are unaffected.
unpack_packages() {
	packages=$*
	[ -n "$(debian_server)" ] || apt-get update -qq || return
	new=$(mktemp -d)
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

# make_docker_26 omits runc, because the version in $docker_release needs a newer libc. Docker uses the host's runc.
make_docker_26() {
	unpack_packages docker.io docker-cli containerd && mv usr/sbin/* usr/bin && mv usr/bin "$1"
}

make_buildx() {
	unpack_packages docker-buildx && mv usr/libexec/docker/cli-plugins "$1"
}

make_containerd() {
	go build -C tools/containerd -trimpath -buildvcs=false -tags no_btrfs,no_devmapper,no_zfs -ldflags '-s -w' -o "$1/" tool
}

# make_docker_29 builds dockerd, and adds its helper binaries and the Docker 26 client.
make_docker_29() {
	CGO_ENABLED=0 go build -C tools/dockerd -trimpath -buildvcs=false -o "$1/" \
		-tags no_btrfs,exclude_graphdriver_btrfs,exclude_graphdriver_zfs,no_libnftables \
		-ldflags '-s -w -X github.com/moby/moby/v2/dockerversion.Version=29.9.1' tool &&
		cp .cache/tools/containerd-2/* .cache/tools/docker-26/docker .cache/tools/docker-26/docker-proxy "$1"
}

# make_buildkit builds static binaries, so that they can run in an empty container.
make_buildkit() {
	CGO_ENABLED=0 go build -C tools/buildkit -trimpath -buildvcs=false -ldflags '-s -w' -o "$1/" tool
}

make_crane() {
	go build -C tools/crane -buildvcs=false -ldflags '-s -w' -o "$1/" github.com/google/go-containerregistry/cmd/crane
}

# make_conda_prefix installs the packages of $group.
make_conda_prefix() {
	needs micromamba || return
	# shellcheck disable=SC2046 # one word for each package
	micromamba create -q -y -p "$1" --override-channels -c conda-forge $(conda_packages "$group")
}

# conda_packages prints the conda-forge packages of a group.
conda_packages() {
	case $1 in
	kube) echo kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16 kubernetes-helm=4.2.0 runc=1.4.1 cni-plugins=1.3.0 ;;
	ansible) echo ansible-core=2.20.3 ansible-lint=26.3.0 ;;
	compose) echo docker-compose=5.5.1 ;;
	docs) echo mkdocs-material=9.7.6 ;;
	gitea) echo gitea=1.25.5 minio-server=2025.01.20.14.49.07 ;;
	release) echo actionlint cosign=3.0.4 kubernetes-helm=4.2.0 ;;
	esac
}

# needs succeeds if a program is installed, and otherwise prints an error in apt-get's format.
needs() {
	command -v "$1" >/dev/null 2>&1 || {
		echo "E: there is no $1"
		return 1
	}
}

need_root() {
	[ "$(id -u)" -eq 0 ] || {
		echo "E: only root can install this"
		return 1
	}
}

# fill calls the function $2 to create the directory $1. It builds in place, because conda-forge programs embed their
# installation path. A lock serializes concurrent runs, and $1.complete marks a finished installation.
fill() {
	mkdir -p "$store" && exec 9>"$1.lock" || return
	! command -v flock >/dev/null || flock 9 || return # macOS has no flock
	[ ! -e "$1.complete" ] || return 0
	rm -rf "$1" && "$2" "$1" && touch "$1.complete"
}

# Usage: tool NAME VERSION FUNCTION DESCRIPTION
#
# tool calls $action if the tool is not in the store, and links .cache/tools/NAME to it once it is installed. The
# directory name includes a hash of VERSION (an arbitrary string) and FUNCTION's source.
tool() {
	recipe=$(sed -n "/^$3()/,/^}/p" scripts/setup-test-tools.sh)
	dir=$store/$1-$(echo "$2 $recipe" | sha256sum | cut -c 1-12)
	[ -d "$dir" ] || rm -f "$dir.complete"
	[ -e "$dir.complete" ] || "$action" "$4, in $dir" fill "$dir" "$3"
	link=.cache/tools/$1
	if [ ! -e "$dir.complete" ]; then
		[ ! -L "$link" ] || rm "$link"
	elif [ "$(readlink "$link")" != "$dir" ]; then
		# Without -n, a concurrent run that has just created the link would make ln add a link inside $dir.
		mkdir -p .cache/tools && rm -rf "$link" && ln -sfn "$dir" "$link"
	fi
}

# each_missing calls $1 with a description and an installation command for each missing tool.
each_missing() {
	action=$1
	if [ -n "$(missing)" ]; then
		"$action" "Debian packages, on this system: $(missing packages)" install_packages
	fi
	for group in $groups; do
		case $group in
		engines)
			tool debian "$(own_release)" make_debian "a Debian system"
			tool docker-26 $docker_release make_docker_26 "Docker 26"
			tool buildx $docker_release make_buildx buildx
			tool crane "$(cat tools/crane/go.mod)" make_crane "crane, built from source"
			tool containerd-2 "$(cat tools/containerd/go.mod)" make_containerd "containerd 2, built from source"
			tool docker-29 "$docker_release $(cat tools/dockerd/go.mod tools/containerd/go.mod)" make_docker_29 "Docker 29, built from source"
			;;
		buildkit) tool buildkit "$(cat tools/buildkit/go.mod)" make_buildkit "BuildKit, built from source" ;;
		debs)
			tool debian "$(own_release)" make_debian "a Debian system"
			for debs in "dnf rpm" ufw "firewalld netbase"; do
				tool "${debs%% *}" "$debs $(readlink .cache/tools/debian)" make_debs "for the Debian system: $debs"
			done
			;;
		browser | qemu) ;;
		*) tool "$group" "$(conda_packages "$group")" make_conda_prefix "from conda-forge: $(conda_packages "$group")" ;;
		esac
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
	case $group in
	engines | buildkit | browser | qemu | debs | release | ansible | compose | docs | gitea | kube) ;;
	*)
		echo "setup-test-tools: unknown group $group:" \
			"want engines, buildkit, browser, qemu, debs, release, ansible, compose, docs, gitea or kube" >&2
		exit 2
		;;
	esac
	tools="$tools $(debian_tools "$group")"
done

plan=$(each_missing announce)
[ -n "$plan" ] || exit 0
printf 'setup-test-tools: will install\n%s\n' "$plan"
log=$(mktemp)
trap 'rm -f "$log"' EXIT
each_missing install
