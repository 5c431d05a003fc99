# `make` builds the binaries, `make demo` runs a demo farm, and `make test` runs the tests. `make help` lists all
# targets. Every change must pass `.ci/run`.

GO      ?= go
BIN     := bin
VERSION := $(shell git describe --tags --always --dirty 2>/dev/null || echo devel)
LDFLAGS := -X github.com/pullonce/pullonce/internal/support/version.release=$(VERSION)

# Each tool has its own go.mod to keep its dependencies out of the main module.
BUF      := $(GO) tool -modfile=tools/buf/go.mod buf
GOFUMPT  := $(GO) tool -modfile=tools/gofumpt/go.mod gofumpt
GOLANGCI := $(GO) tool -modfile=tools/golangci-lint/go.mod golangci-lint

.PHONY: build
build: ## build p2pd, p2pctl and p2pengine into bin/
	$(GO) build -ldflags '$(LDFLAGS)' -o $(BIN)/ ./cmd/p2pd ./cmd/p2pctl ./cmd/p2pengine

.PHONY: help
help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-22s %s\n", $$1, $$2 }' Makefile

# The third commit after v1.2.0 gets version 1.2.0+3.gabcdef, and a release candidate gets 1.2.0~rc1. If there are no
# tags, the base version is 0. Outside a Git checkout, the Helm chart's version is used with the suffix ~devel, so that
# the release with that version counts as an upgrade.
PACKAGE_VERSION ?= $(shell { git describe --tags --dirty || \
	{ count=$$(git rev-list --count HEAD) && echo v0-$$count-g$$(git rev-parse --short HEAD); } || \
	sed -n 's/^version: \(.*\)/\1~devel/p' packaging/helm/pullonce/Chart.yaml; } 2>/dev/null | \
	sed -E 's/^v//; s/-(alpha|beta|rc)/~\1/; s/-/+/; s/-/./g')
RELEASE = SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct 2>/dev/null || echo 0) $(GO) run ./scripts/release \
	-version '$(VERSION)' -package-version '$(PACKAGE_VERSION)' -image '$(IMAGE)'

.PHONY: package image release
package: ## build a Debian package of p2pd, p2pctl and p2pengine into bin/, replacing any earlier one
	@rm -f $(BIN)/pullonce_*.deb
	@$(RELEASE) -out $(BIN) deb

image: ## build bin/pullonce-image.tar, for docker load or ctr import; IMAGE=name:tag
	@$(RELEASE) -out $(BIN) image

release: ## build all release artifacts, for all platforms, into bin/release/
	rm -rf $(BIN)/release
	@$(RELEASE) -out $(BIN)/release all

.PHONY: set-version
set-version: ## prepare the checkout for a release; VERSION=1.2.0 or VERSION=1.2.0-rc1
	@$(GO) run ./scripts/release set-version '$(VERSION)'

.PHONY: release-test
release-test: ## build a release twice, compare and inspect its files, and check the workflows
	./scripts/setup-test-tools.sh release
	$(GO_TEST) -count=1 -timeout 30m ./scripts/release -release

.PHONY: run
run: build ## run one node that mirrors Docker Hub on 127.0.0.1:5000, with its data in ./.p2pd
	exec $(BIN)/p2pd --data-dir ./.p2pd

# Skip vet, which make lint already runs. Test binaries link faster without debug information.
GO_TEST = $(GO) test -vet=off -ldflags=-w
TEST_FLAGS = -timeout 30m

.PHONY: test
test: ## run the tests that need only Go; the same as go test ./...; CI=true adds the heavy farm tests
	$(GO_TEST) $(TEST_FLAGS) ./...
	@[ "$$CI" = true ] || [ "$$PULLONCE_TEST_LONG" = 1 ] || echo 'The heavy farm tests were skipped. To run them too: CI=true make test'

# These packages contain only system tests. go test starts them in this order, so list the slowest first.
SYSTEM_PACKAGES := ./test/deb ./test/e2e ./test/kube ./test/fleet ./test/faststart ./test/compose ./test/netfarm
# In packages that also contain other tests, system test names begin with TestSystem.
TAGGED_FILES = $(shell grep -rlE --include='*_test.go' --exclude-dir='.?*' '^//go:build (.* )?system( |$$)' .)
MIXED_PACKAGES = $(filter-out $(SYSTEM_PACKAGES),$(patsubst %/,%,$(sort $(dir $(TAGGED_FILES)))))

# -count=1 is needed because the test cache does not track the binaries that system tests run. The tests spend much of
# their time waiting, so run two packages in parallel, with four tests each.
SYSTEM_TEST = $(GO_TEST) -tags system -count=1 $(TEST_FLAGS) -p 2 -parallel 4 $(if $(V)$(value RUN),-v)
SYSTEM_TOOLS = engines $(if $(PKG),$(if $(findstring deb,$(PKG))$(findstring e2e,$(PKG)),ansible) $(findstring kube,$(PKG)),ansible kube)
# Only make test-long uses these. BuildKit takes minutes to compile.
SYSTEM_TOOLS += $(if $(PULLONCE_TEST_LONG),buildkit compose debs gitea qemu)

# PKG=./test/kube  only these packages
# RUN=regexp       only these tests; implies V=1, so that skipped tests are shown
# V=1              print each test and its progress
# KEEP=1           keep the test hosts' temporary directories
.PHONY: test-system
test-system: ## install engines, systemd, Ansible and Kubernetes, and run the system tests; needs root
	./scripts/setup-test-tools.sh $(SYSTEM_TOOLS)
	@rm -rf .cache/test-logs
ifneq ($(PKG)$(value RUN),)
	$(SYSTEM_TEST) -run '$(value RUN)' $(or $(PKG),$(SYSTEM_PACKAGES) $(MIXED_PACKAGES))
else
	$(SYSTEM_TEST) -run '^TestSystem' $(MIXED_PACKAGES)
	$(SYSTEM_TEST) $(SYSTEM_PACKAGES)
endif

# ENGINES=dir  a directory with any of dockerd, docker, docker-proxy, containerd, containerd-shim-runc-v2, ctr and podman
# PKG and RUN work as for test-system.
ENGINE_PACKAGES := ./test/deb ./test/e2e ./test/kube ./test/faststart
.PHONY: test-engines
test-engines: ## run the engine tests with the programs in ENGINES=directory in place of the newest engines; needs root
	@[ -d '$(ENGINES)' ] || { echo 'set ENGINES to a directory of engine binaries' >&2; exit 2; }
	./scripts/setup-test-tools.sh engines
	./scripts/use-engines.sh '$(ENGINES)' .cache/engines
	PULLONCE_TEST_ENGINES='$(CURDIR)/.cache/engines' $(MAKE) test-system PKG='$(or $(PKG),$(ENGINE_PACKAGES))'

# DAYS=500   last simulated day to run; the day number is the random seed
# FIRST=101  first simulated day to run
DAYS  ?= 100
FIRST ?= 1
.PHONY: random-days
random-days: ## run the random fault tests and the model tests of operators' commands, for longer than make test does
	$(GO_TEST) -count=1 -timeout 0 ./test/randomday -first $(FIRST) -seeds $(DAYS) -episodes 6 -rounds 30
	$(GO_TEST) -count=1 -timeout 0 ./test/hostedmodel -first $(FIRST) -seeds $(DAYS)

# FUZZ_SECONDS=60    time for each fuzz test
# PKG=./registryapi  only the packages in and below these directories
FUZZ_SECONDS ?= 10
.PHONY: fuzz
fuzz: ## run each fuzz test for a limited time; FUZZ_SECONDS=10 PKG=directories
	@failed=; \
	for file in $$(grep -rl --include='*_test.go' --exclude-dir='.[!/]*' '^func Fuzz' $(or $(PKG),.)); do \
		for name in $$(sed -n 's/^func \(Fuzz[^(]*\)(.*/\1/p' $$file); do \
			echo "$$name in $$file"; \
			$(GO_TEST) $$(dirname $$file) -run '^$$' -fuzz "^$$name\$$" \
				-fuzztime $(FUZZ_SECONDS)s -fuzzminimizetime 10x || failed="$$failed $$name"; \
		done; \
	done; \
	if [ -n "$$failed" ]; then echo "failed:$$failed"; exit 1; fi

# -k continues after a failed step. With CI=true, a missing tool is a failure. test-system runs first, so that missing
# tools or root privileges are reported immediately.
.PHONY: test-long
test-long: export PULLONCE_TEST_LONG = 1
test-long: export CI ?= true
test-long: ## run all scenarios, sizes and platforms, and the random days; needs root
	$(MAKE) -k test-system test dashboard-test-long race-all random-days cross release-test TEST_FLAGS='-count=1 -timeout 2h'

# Build constraints leave out the benchmarks on macOS.
.PHONY: cross
cross: ## compile everything for linux/arm64 and darwin/arm64, and vet the tests for macOS
	GOOS=linux GOARCH=arm64 CGO_ENABLED=0 $(GO) build -trimpath ./...
	GOOS=darwin GOARCH=arm64 CGO_ENABLED=0 $(GO) build -trimpath ./...
	GOOS=darwin GOARCH=arm64 CGO_ENABLED=0 $(GO) vet -trimpath ./...

.PHONY: tools
tools: ## install the container engines and network tools that system tests and benchmarks use; needs root
	./scripts/setup-test-tools.sh engines

.PHONY: lint
lint: ## check format, linters and generated code; the first run builds the tools
	@out=$$($(GOFUMPT) -l .) || exit 1; if [ -n "$$out" ]; then echo "not formatted (run make fmt):"; echo "$$out"; exit 1; fi
	@out=$$($(GO) fix -tags system -diff ./...); \
		if [ -n "$$out" ]; then echo "old forms (run make fmt):"; echo "$$out"; exit 1; fi
	$(GOLANGCI) run ./...
	$(BUF) lint
	@# The wire format, and all stable user-facing interfaces, must stay compatible with the last release.
	@# Prereleases, such as v1.2.0-rc1, promise nothing.
	@if base=$$(git describe --tags --abbrev=0 --match 'v[0-9]*' --exclude '*-*' 2>/dev/null); then \
		echo "compatibility with $$base" && \
		git archive --format=tar $$base proto | $(BUF) breaking --against '-#format=tar' && \
		./scripts/check-compatibility.sh $$base; fi
	@# Ignore the protoc version line.
	@out=$$(mktemp -d) && trap 'rm -rf $$out' EXIT && $(BUF) generate -o $$out && \
		if ! diff -r -x '*.proto' -I '^//.*[^-]protoc ' proto $$out/proto; then echo "generated code is old (run make proto)"; exit 1; fi

.PHONY: fmt
fmt: ## format the code and modernize it with go fix
	$(GO) fix -tags system ./...
	$(GOFUMPT) -w .

RACE_PATTERNS := ./transfer $(addprefix ./transfer/,exchange ingest search tracker) ./registryapi ./node ./test/simnet \
	./internal/catalog ./internal/hosted/... ./internal/rollout ./internal/support/iolock ./internal/support/outbox \
	$(addprefix ./internal/,auth/... blobstore/... farm/gossip farm/peers farm/trust/... mirror upstream)
# The farm tests are slow under the race detector, so make race leaves them to make race-all.
RACE_PACKAGES = $(filter-out %/farmtest,$(shell $(GO) list $(RACE_PATTERNS)))
RACE_TEST = $(GO_TEST) -race -timeout 30m

.PHONY: race
race: ## test the packages with shared state, and one random day, under the race detector; needs a C compiler
	$(RACE_TEST) $(RACE_PACKAGES)
	$(RACE_TEST) ./ring -run Concurrent
	$(RACE_TEST) ./test/randomday -run RandomFaults -seeds 1

# Heavy tests and full sizes would take hours under the race detector.
.PHONY: race-all
race-all: ## test all packages under the race detector, including the farm tests that are not heavy
	CI= PULLONCE_TEST_LONG= $(RACE_TEST) -count=1 -timeout 2h ./...

# The scale benchmarks run only if ONLY selects them. ONLY=scale needs up to an hour and 20 GiB for each run.
.PHONY: bench
bench: ## run the docs/performance.md benchmarks (about 75 minutes); most need root; RUNS=3 ONLY=names JSON=file
	@mkdir -p .cache/bench
	$(GO) run ./scripts/bench -runs $(or $(RUNS),3) -only '$(ONLY)' \
		-json $(or $(JSON),.cache/bench/$(shell date -u +%Y%m%d-%H%M%S).jsonl)

.PHONY: performance
performance: ## update docs/performance.md with the latest results from .cache/bench or JSON=files
	$(GO) run ./scripts/bench -publish $(or $(JSON),$(wildcard .cache/bench/*.jsonl))

WEB := internal/admin/dashboard/web
$(WEB)/node_modules: $(WEB)/package-lock.json
	cd $(WEB) && npm ci && touch node_modules

.PHONY: dashboard dashboard-test dashboard-test-long dashboard-screenshots dashboard-figures
dashboard: $(WEB)/node_modules ## build dashboard/dist; needs Node.js
	cd $(WEB) && node build.js ../dist

# The browser tests run the programs in bin/.
BROWSER = $(GO) run ./scripts/browser -programs $(BIN)

dashboard-test: $(WEB)/node_modules build ## lint the dashboard, check that dashboard/dist is up to date, and test it in Chromium
	./scripts/setup-test-tools.sh browser
	cd $(WEB) && node_modules/.bin/eslint . && node_modules/.bin/tsc
	out=$$(mktemp -d) && trap 'rm -rf $$out' EXIT && cd $(WEB) && node build.js $$out && diff -rq ../dist $$out
	node --test $(WEB)/test/model.js $(WEB)/test/names.js
	$(BROWSER) $(WEB)/test/pages.js
	$(BROWSER) -agents 2 $(WEB)/test/operator/short.js

# The network namespace has an address that is not a loopback address, so that the browser can act as another host.
dashboard-test-long: export REMOTE_ADDRESS = 192.0.2.1
dashboard-test-long: $(WEB)/node_modules build ## test the dashboard with 14 hosts, Docker and a remote viewer; needs root
	./scripts/setup-test-tools.sh browser engines
	unshare --net sh -c 'ip link set lo up && ip address add $$REMOTE_ADDRESS dev lo && exec "$$@"' sh \
		$(BROWSER) -agents 11 -names ip-10-0-1-%d.eu-west-1.compute.internal $(WEB)/test/operator/long.js

dashboard-screenshots: dashboard ## write docs/dashboard.png, and all pages to .cache/screenshots
	$(MAKE) build
	$(BROWSER) -nodes 8 -mb 240 -limit 3MB $(WEB)/test/screenshots.js

dashboard-figures: $(WEB)/node_modules build ## measure time to first paint, and node CPU time with a dashboard open
	$(BROWSER) -nodes 5 $(WEB)/test/figures.js

.PHONY: docs
docs: ## build the documentation site into bin/site; preview it with python3 -m http.server -d bin/site
	./scripts/site.sh $(BIN)/site

# These tests derive files from the code. Select them by name, because -update would also make other golden tests accept
# a regression.
GENERATORS := DocumentedKeys|HelmSchema|OpenAPI|ListsAllMetrics|StableCommands|PromiseList
GENERATOR_PACKAGES := ./internal/config ./internal/admin/adminserver ./node/farmtest ./cmd/p2pctl ./test/archtest

.PHONY: generate
generate: ## update the generated reference pages, Helm schema, list of stable commands and test/PROMISES.md
	$(GO_TEST) $(GENERATOR_PACKAGES) -run '$(GENERATORS)' -update

.PHONY: proto
proto: ## generate Go code from proto/
	$(BUF) generate

.PHONY: clean
clean: ## remove build output and benchmark results
	rm -rf $(BIN) .cache

# NODES=5    number of nodes
# RATE=25MB  upstream bandwidth in bytes per second
# HUB=1      pull from a real registry; IMAGE=library/python:3 chooses the image, from any built-in registry
# PUSH=1     push an image to one node, pull it from all, and kill that node
# JSON=file  write the report as JSON
NODES ?= 5
RATE  ?= 25MB
.PHONY: demo
demo: ## pull an image on five local nodes with a single upstream download
	@echo 'building the programs; the first time takes minutes'
	$(GO) build -ldflags '$(LDFLAGS)' -o $(BIN)/ ./cmd/p2pd $(if $(FAST),./cmd/p2pengine) ./scripts/demo
	@exec $(BIN)/demo -p2pd $(BIN)/p2pd -nodes '$(NODES)' -rate '$(RATE)' $(if $(HUB),-hub) $(if $(PUSH),-push) $(if $(FAST),-fast) $(if $(IMAGE),-image '$(IMAGE)') $(if $(JSON),-json '$(JSON)')

.PHONY: farm
farm: ## keep the demo's farm running until Ctrl-C, and print commands to try; takes NODES, RATE, HUB and IMAGE
	@echo 'building the programs; the first time takes minutes'
	$(GO) build -ldflags '$(LDFLAGS)' -o $(BIN)/ ./cmd/p2pd ./cmd/p2pctl ./scripts/demo
	@exec $(BIN)/demo -explore -p2pd $(BIN)/p2pd -nodes '$(NODES)' -rate '$(RATE)' \
		$(if $(HUB),-hub) $(if $(IMAGE),-image '$(IMAGE)')
