#!/bin/sh
# Installs the programs that the tests with real container engines need. Engines that are newer than this system's go to .cache/engines.
# It also makes the Debian system in .cache/debian in which the package is tested. It uses apt-get and needs root. When everything is
# there, it changes nothing. When something is still missing in the end, it prints the reason, and fails if CI is "true".
#
# With the name of a group (kube, ansible, docs or release), it installs only that group, into .cache/tools/GROUP/bin. This needs micromamba.
set -eu

# The Debian release that has Docker 26.
docker_release=trixie

# program:package
tools="
dockerd:docker.io
docker:docker.io
docker-compose:docker-compose
containerd:containerd
ctr:containerd
runc:runc
podman:podman
skopeo:skopeo
buildah:buildah
chromium:chromium
curl:curl
ip:iproute2
tc:iproute2
bridge:iproute2
iptables:iptables
mount:mount
strace:strace
shellcheck:shellcheck
debootstrap:debootstrap
systemd-nspawn:systemd-container
nsenter:util-linux
ssh:openssh-client
promtool:prometheus
rpm:rpm
file:file
python3:python3
"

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

# unpack_docker puts Docker and its containerd from another Debian release into .cache/engines/docker-26. apt-get gets sources and lists
# of its own, so this system's packages stay as they are. That release's runc needs a newer libc, so the engine uses this system's.
unpack_docker() {
	[ -n "$(debian_server)" ] || apt-get update -qq || return
	engines=$PWD/.cache/engines
	new=$engines/new.$$
	trap 'rm -rf "$new"' EXIT
	trap 'exit 1' INT TERM
	mkdir -p "$new/lists/partial" "$new/sources.list.d" && cd "$new" || return
	echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(debian_server) $docker_release main" >sources.list
	set -- -qq -o "Dir::Etc::SourceList=$new/sources.list" -o "Dir::Etc::SourceParts=$new/sources.list.d" -o "Dir::State::Lists=$new/lists" \
		-o Dir::State::status=/dev/null -o "Dir::Cache=$new" -o Acquire::Languages=none
	apt-get "$@" update && apt-get "$@" download docker.io docker-cli containerd || return
	for package in ./*.deb; do
		dpkg-deb -x "$package" . || return
	done
	mv usr/sbin/* usr/bin && mv usr/bin "$engines/docker-26"
}

# build_containerd builds the version in tools/containerd/go.mod. The first build takes minutes. Later ones use Go's build cache, also
# in other clones.
build_containerd() {
	go build -C tools/containerd -trimpath -buildvcs=false -tags no_btrfs,no_devmapper,no_zfs -ldflags '-s -w' -o "$PWD/.cache/engines/containerd-2/" tool
}

# group_packages prints the conda-forge packages of a group.
group_packages() {
	case $1 in
	kube) echo kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16 kubernetes-helm=4.2.0 runc=1.4.1 cni-plugins=1.3.0 ;;
	ansible) echo ansible-core=2.20.3 ansible-lint=26.3.0 ;;
	docs) echo mkdocs-material=9.7.6 ;;
	release) echo actionlint cosign=3.0.4 kubernetes-helm=4.2.0 ;;
	*) return 1 ;;
	esac
}

# install_group installs a group unless it has these packages already. The programs contain their path, so they cannot be moved into place.
install_group() {
	prefix=$(mkdir -p .cache/tools && cd .cache/tools && pwd -P)/$1
	packages=$(group_packages "$1") || {
		echo "setup-test-tools: unknown group $1: want kube, ansible, docs or release" >&2
		exit 2
	}
	[ "$(cat "$prefix/installed" 2>/dev/null)" != "$packages" ] || return 0
	command -v micromamba >/dev/null 2>&1 || fail "$packages" "there is no micromamba"
	rm -rf "$prefix"
	# shellcheck disable=SC2086 # one word for each package
	micromamba create -q -y -p "$prefix" --override-channels -c conda-forge $packages >"$log" 2>&1 || fail "$packages" "$(tail -n 3 "$log")"
	echo "$packages" >"$prefix/installed"
}

# fail says what is missing and why.
fail() {
	echo "setup-test-tools: missing: $1 ($2); tests that need it are skipped" >&2
	if [ "${CI:-}" = true ]; then
		exit 1
	fi
	exit 0
}

cd "$(dirname "$0")/.."
left=$(missing)
log=$(mktemp)
trap 'rm -f "$log"' EXIT
if [ $# -gt 0 ]; then
	install_group "$1"
	exit
fi
if [ -n "$left" ]; then
	if [ "$(id -u)" -ne 0 ]; then
		fail "${left% }" "only root can install them"
	elif ! command -v apt-get >/dev/null 2>&1; then
		fail "${left% }" "there is no apt-get"
	elif ! (install_packages) >"$log" 2>&1; then
		fail "$(missing)" "apt-get could not install them: $(grep -m 1 '^E:' "$log" || tail -n 1 "$log")"
	elif [ -n "$(missing)" ]; then
		fail "$(missing)" "not in the packages"
	fi
	echo "setup-test-tools: installed the missing programs"
fi
if [ ! -e .cache/debian/usr/sbin/sshd ]; then
	if [ "$(id -u)" -ne 0 ]; then
		fail .cache/debian "only root can make it"
	elif ! (make_debian) >"$log" 2>&1; then
		fail .cache/debian "$(grep -m 1 '^E:' "$log" || tail -n 1 "$log")"
	fi
	echo "setup-test-tools: made .cache/debian"
fi
if [ ! -d .cache/engines/docker-26 ]; then
	if ! (unpack_docker) >"$log" 2>&1; then
		fail "Docker 26" "$(grep -m 1 '^E:' "$log" || tail -n 1 "$log")"
	fi
	echo "setup-test-tools: unpacked Docker 26"
fi
if ! build_containerd >"$log" 2>&1; then
	fail "containerd 2" "$(tail -n 1 "$log")"
fi
echo "setup-test-tools: everything is installed"
