# The site of the documents; see "make docs".
site_name: Pullonce
site_description: A peer-to-peer cache for container images
# make copies the documents and the files that they link to into this directory. Paths stay as in the repository, so links work in both.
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
  - Start:
      - Overview: README.md
      - docs/how-it-works.md
      - docs/demo.md
      - docs/docker.md
      - docs/kubernetes.md
      - docs/ansible.md
      - docs/checklist.md
  - Guides:
      - Container engines: docs/engines.md
      - Private images with Docker: docs/docker-proxy.md
      - Docker Swarm: docs/docker-swarm.md
      - Private registry: docs/hosted.md
      - docs/rollouts.md
      - docs/blocking.md
      - p2pengine: docs/p2pengine.md
      - docs/fast-start.md
      - docs/ci.md
      - Offline sites and backups: docs/offline.md
      - Upgrades and reboots: docs/upgrade.md
      - Monitoring: docs/monitoring.md
      - Dashboard: docs/dashboard.md
      - docs/security.md
      - docs/troubleshooting.md
      - docs/runbook.md
  - Reference:
      - docs/configuration.md
      - docs/commands.md
      - docs/metrics.md
      - Admin API: docs/admin-api.md
      - Failures: docs/failures.md
      - docs/compatibility.md
      - docs/performance.md
      - CHANGELOG.md
  - Internals:
      - docs/architecture.md
      - docs/protocol.md
      - docs/adr/README.md
      - Promises: test/PROMISES.md
      - CONTRIBUTING.md
      - docs/releasing.md
not_in_nav: |
  /docs/adr/0*.md
  /packaging/
  /SECURITY.md
