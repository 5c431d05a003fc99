# Defines the .deb and .rpm packages. scripts/release sets the variables.
name: pullonce
version: ${PACKAGE_VERSION}
version_schema: none
arch: ${PACKAGE_ARCH}
section: admin
maintainer: The Pullonce authors <https://github.com/pullonce/pullonce/issues>
homepage: https://github.com/pullonce/pullonce
license: Apache-2.0
description: |
  Peer-to-peer cache for container images
  Each host in a farm (cluster) runs p2pd as a local registry mirror. The
  hosts share layers while they download them, so that an image crosses the
  internet once for all of them. Use p2pctl to inspect and manage the farm.
# The units need systemd 239, for example for SystemCallFilter=@system-service.
overrides:
  deb: {depends: [ca-certificates, systemd (>= 239)]}
  rpm: {depends: [ca-certificates, systemd >= 239]}
umask: 0o022
rpm: {buildhost: pullonce, summary: Peer-to-peer cache for container images}
contents:
  - {src: "${BIN}/p2pd", dst: /usr/bin/p2pd, expand: true}
  - {src: "${BIN}/p2pctl", dst: /usr/bin/p2pctl, expand: true}
  - {src: "${BIN}/p2pengine", dst: /usr/bin/p2pengine, expand: true}
  # The package owns no files in /etc, so upgrades never prompt about configuration changes. postinst copies this
  # sample.
  - {src: packaging/p2pd.yaml, dst: /usr/share/pullonce/p2pd.yaml}
  - {src: packaging/systemd/p2pd.service, dst: /usr/lib/systemd/system/p2pd.service}
  - {src: packaging/systemd/p2pd-ports.service, dst: /usr/lib/systemd/system/p2pd-ports.service}
  - {src: packaging/systemd/p2pengine.service, dst: /usr/lib/systemd/system/p2pengine.service}
  - {src: ../p2pd-ports.service, dst: /usr/lib/systemd/system/sockets.target.wants/p2pd-ports.service, type: symlink}
  - {src: packaging/systemd/p2pd-setup.service, dst: /usr/lib/systemd/system/p2pd-setup.service}
  - {src: packaging/systemd/p2pd-setup.timer, dst: /usr/lib/systemd/system/p2pd-setup.timer}
  - {src: ../p2pd-setup.timer, dst: /usr/lib/systemd/system/timers.target.wants/p2pd-setup.timer, type: symlink}
  - {src: packaging/systemd/p2pd-backup.service, dst: /usr/lib/systemd/system/p2pd-backup.service}
  - {src: packaging/systemd/p2pd-backup.timer, dst: /usr/lib/systemd/system/p2pd-backup.timer}
  - {src: packaging/systemd/p2pd-hosts.service, dst: /usr/lib/systemd/system/p2pd-hosts.service}
  - {src: ../p2pd-hosts.service, dst: /usr/lib/systemd/system/multi-user.target.wants/p2pd-hosts.service, type: symlink}
  - {src: packaging/systemd/p2pd-proxy.service, dst: /usr/lib/systemd/system/p2pd-proxy.service}
  - {src: packaging/systemd/p2pd-proxy.socket, dst: /usr/lib/systemd/system/p2pd-proxy.socket}
  - {src: ../p2pd-proxy.socket, dst: /usr/lib/systemd/system/sockets.target.wants/p2pd-proxy.socket, type: symlink}
  - {src: packaging/systemd/sysusers.conf, dst: /usr/lib/sysusers.d/p2pd.conf}
  - {src: packaging/systemd/tmpfiles.conf, dst: /usr/lib/tmpfiles.d/p2pd.conf}
  - {src: "${MANUALS}/completion/p2pctl.bash", dst: /usr/share/bash-completion/completions/p2pctl, expand: true}
  - {src: "${MANUALS}/completion/p2pctl.zsh", dst: /usr/share/zsh/vendor-completions/_p2pctl, expand: true, packager: deb}
  - {src: "${MANUALS}/completion/p2pctl.zsh", dst: /usr/share/zsh/site-functions/_p2pctl, expand: true, packager: rpm}
  - {src: "${MANUALS}/completion/p2pctl.fish", dst: /usr/share/fish/vendor_completions.d/p2pctl.fish, expand: true}
  - {src: "${MANUALS}/man/*.1.gz", dst: /usr/share/man/man1/, expand: true}
  - {src: "docs/*.md", dst: /usr/share/doc/pullonce/}
  - {src: LICENSE, dst: /usr/share/doc/pullonce/copyright}
  - {src: "${LICENSES}", dst: /usr/share/doc/pullonce/THIRD-PARTY-LICENSES, expand: true, file_info: {mode: 0o644}}
scripts:
  postinstall: packaging/scripts/postinst
  preremove: packaging/scripts/prerm
  postremove: packaging/scripts/postrm
