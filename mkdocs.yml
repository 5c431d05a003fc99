# Configuration for the documentation site. Build it with "make docs".
site_name: Pullonce
site_description: A peer-to-peer cache for container images
# make copies the documents and the files they link to into this directory. It preserves their paths, so that links work
# both on the site and in the repository.
docs_dir: !ENV SITE_SOURCE
use_directory_urls: false
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # the site loads nothing from other hosts
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
extra_css: [docs/site.css]
plugins:
  - search: {separator: '[\s\-.,:;/()]+'} # "forget_after" finds gossip.forget_after
markdown_extensions:
  - sane_lists
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

nav:
  - Getting started:
      - Overview: README.md
      - docs/how-it-works.md
      - docs/demo.md
      - docs/docker.md
      - docs/containerd.md
      - docs/podman.md
      - docs/kubernetes.md
      - docs/ansible.md
      - docs/checklist.md
  - Guides:
      - docs/own-images.md
      - Container engines: docs/engines.md
      - Registry proxy for Docker: docs/docker-proxy.md
      - Private registry: docs/hosted.md
      - docs/rollouts.md
      - docs/blocking.md
      - p2pengine: docs/p2pengine.md
      - docs/fast-start.md
      - docs/ci.md
      - Backups and recovery: docs/offline.md
  - Operations:
      - Upgrades and reboots: docs/upgrade.md
      - Monitoring: docs/monitoring.md
      - docs/security.md
      - Failures: docs/failures.md
      - docs/troubleshooting.md
      - docs/runbook.md
  - Reference:
      - docs/configuration.md
      - docs/commands.md
      - docs/metrics.md
      - Admin API: docs/admin-api.md
      - docs/compatibility.md
      - docs/performance.md
      - CHANGELOG.md
  - Internals:
      - docs/architecture.md
      - docs/protocol.md
      - docs/adr/README.md
      - test/README.md
      - Promises: test/PROMISES.md
      - test/WORKAROUNDS.md
      - CONTRIBUTING.md
      - docs/releasing.md
not_in_nav: |
  /docs/adr/0*.md
  /packaging/
  /SECURITY.md
