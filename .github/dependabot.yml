# Each ecosystem gets one grouped pull request per month. The modules under tools/ are updated manually, because several
# of them pin the engine versions that the system tests cover.
version: 2
updates:
  - package-ecosystem: gomod
    directory: /
    schedule:
      interval: monthly
    groups:
      go-modules:
        patterns: ["*"]
        # Each update of these libraries gets its own pull request. Review it against test/WORKAROUNDS.md.
        exclude-patterns:
          - github.com/hashicorp/memberlist
          - github.com/hashicorp/raft
          - go.etcd.io/bbolt

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
