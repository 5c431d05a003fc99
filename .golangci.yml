# `make lint` runs these linters. test/archtest checks imports between packages, package comments, init functions,
# package variables, context.Background and the global logger.
version: "2"

run:
  allow-parallel-runners: true
  build-tags: [system]

linters:
  default: none
  enable:
    - bodyclose
    - containedctx
    - copyloopvar
    - depguard
    - durationcheck
    - errcheck
    - errorlint
    - fatcontext
    - funlen
    - gochecknoinits
    - gocritic
    - godoclint
    - govet
    - ineffassign
    - lll
    - misspell
    - nilnesserr
    - noctx
    - nolintlint
    - reassign
    - revive
    - sloglint
    - staticcheck
    - unconvert
    - unparam
    - unused
    - usestdlibvars
    - usetesting
    - wastedassign
    - whitespace

  settings:
    depguard:
      rules:
        replaced:
          deny:
            - {pkg: math/rand$, desc: use math/rand/v2}
            - {pkg: io/ioutil, desc: use io and os}
            - {pkg: golang.org/x/exp, desc: use the standard library}
            - {pkg: github.com/pkg/errors, desc: use errors and fmt.Errorf}
            - {pkg: github.com/golang/protobuf, desc: use google.golang.org/protobuf}
    errcheck:
      exclude-functions:
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
    funlen:
      lines: 100 # includes blank lines, and one line for each field of a literal
      statements: -1
      ignore-comments: true
    gocritic:
      disabled-checks: [ifElseChain, mapKey, singleCaseSwitch]
    govet:
      enable-all: true
      disable: [fieldalignment, shadow]
    lll:
      line-length: 120
      tab-width: 4
    nolintlint:
      require-explanation: true
      require-specific: true
    revive:
      enable-all-rules: false
      rules:
        - name: atomic
        - name: blank-imports
        - name: constant-logical-expr
        - name: context-as-argument
          arguments:
            - allow-types-before: "*testing.T,testing.TB"
        - name: context-keys-type
        - name: defer
          arguments: [[immediate-recover, method-call, recover, return]]
        - name: dot-imports
        - name: error-naming
        - name: error-return
        - name: exported
          arguments: [disableStutteringCheck]
        - name: file-length-limit
          arguments: [{max: 450, skip-comments: true, skip-blank-lines: true}]
        - name: identical-branches
        - name: increment-decrement
        - name: indent-error-flow
        - name: range-val-address
        - name: receiver-naming
        - name: redefines-builtin-id
        - name: superfluous-else
        - name: time-naming
        - name: unconditional-recursion
        - name: unexported-return
        - name: unreachable-code
        - name: use-errors-new
        - name: useless-break
        - name: waitgroup-by-value
    sloglint:
      no-global: all
      static-msg: true
    staticcheck:
      checks: [all, "-QF*", -ST1000, -ST1003, -ST1016, -ST1020, -ST1021, -ST1022]
    usestdlibvars:
      http-status-code: false
    usetesting:
      os-mkdir-temp: false # a unix socket needs a short path

  exclusions:
    generated: strict
    rules:
      - {linters: [bodyclose, containedctx, funlen, noctx, unparam, usestdlibvars], path: '_test\.go|^test/(testfarm|registrytest)/'}
      - {linters: [revive], text: 'exported', path: ^test/(testfarm|registrytest)/} # only tests use these names
      - {linters: [noctx], path: ^(scripts|test)/}
      - {linters: [funlen], path: ^scripts/}
      - {linters: [revive], text: file-length-limit, path: _test\.go}
      # These types are documented in package catalog/state.
      - {linters: [revive], text: comment on exported type, path: ^internal/catalog/names\.go}
      # A single helper sends all requests and closes the response bodies.
      - {linters: [bodyclose], path: ^test/images/push\.go}
      - {linters: [noctx], text: net\.Listen} # listening does not block
      - {linters: [errcheck], source: '^\s*<-'} # waiting for a channel
      - {linters: [errcheck], path: _test\.go, source: 'defer \S+\.Close\(\)'}
      - {linters: [errorlint], source: '[!=]= io\.EOF'} # readers return io.EOF unwrapped
      - {linters: [lll], source: '//nolint'} # it must stay on its line
      # Renaming the project may make these lines longer.
      - {linters: [lll], source: 'github.com/pullonce/pullonce|ghcr.io/pullonce/pullonce'}
      - {linters: [lll], path: '(openapi|helper|manifest|deb)_test\.go|engineconfig/registries\.go'} # raw strings
      - {linters: [unparam], text: always receives}

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
  uniq-by-line: false
