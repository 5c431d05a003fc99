# `make` builds the programs, `make demo` shows a farm, `make test` runs the tests. `.ci/run` is what a change must pass.

GO      ?= go
BIN     := bin
VERSION := $(shell git describe --tags --always --dirty 2>/dev/null || echo devel)
LDFLAGS := -X github.com/pullonce/pullonce/internal/support/version.release=$(VERSION)

# Each tool has its own go.mod, so that go.mod lists only what the programs need.
BUF      := $(GO) tool -modfile=tools/buf/go.mod buf
GOFUMPT  := $(GO) tool -modfile=tools/gofumpt/go.mod gofumpt
GOLANGCI := $(GO) tool -modfile=tools/golangci-lint/go.mod golangci-lint

.PHONY: build
build: ## build p2pd, p2pctl and p2pengine into bin/
	$(GO) build -ldflags '$(LDFLAGS)' -o $(BIN)/ ./cmd/p2pd ./cmd/p2pctl ./cmd/p2pengine

# A commit after v1.2.0 gets version 1.2.0+3.gabcdef, and a candidate before it 1.2.0~rc1. Without any tag, commits count from 0.
# Without git's history, the version is that of the chart.
PACKAGE_VERSION ?= $(shell { git describe --tags --dirty || \
	{ count=$$(git rev-list --count HEAD) && echo v0-$$count-g$$(git rev-parse --short HEAD); } || \
	sed -n 's/^version: //p' packaging/helm/pullonce/Chart.yaml; } 2>/dev/null | \
	sed -E 's/^v//; s/-(alpha|beta|rc)/~\1/; s/-/+/; s/-/./g')
RELEASE = SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct 2>/dev/null || echo 0) $(GO) run ./scripts/release \
	-version '$(VERSION)' -package-version '$(PACKAGE_VERSION)' -image '$(IMAGE)'

.PHONY: package image release
package: ## build a Debian package of p2pd, p2pctl and p2pengine into bin/
	@$(RELEASE) -out $(BIN) deb

image: ## build bin/pullonce-image.tar, for docker load or ctr import; IMAGE=name:tag
	@$(RELEASE) -out $(BIN) image

release: ## build all files of a release, for all platforms, into bin/release/
	rm -rf $(BIN)/release
	@$(RELEASE) -out $(BIN)/release all

.PHONY: release-test
release-test: ## build a release twice, compare and inspect its files, and check the workflows
	./scripts/setup-test-tools.sh release
	$(GO_TEST) -count=1 -timeout 30m ./scripts/release -release

.PHONY: run
run: build ## run one node that mirrors Docker Hub on 127.0.0.1:5000, with its data in ./.p2pd
	exec $(BIN)/p2pd --data-dir ./.p2pd

# make lint runs vet. Test programs link faster without debug information.
GO_TEST = $(GO) test -vet=off -ldflags=-w
TEST_FLAGS = -timeout 30m

.PHONY: test
test: ## run the tests that need only Go; the same as go test ./...; CI=true adds the heavy farm tests
	$(GO_TEST) $(TEST_FLAGS) ./...
	@[ "$$CI" = true ] || [ "$$PULLONCE_TEST_LONG" = 1 ] || echo 'The heavy farm tests were skipped. To run them too: CI=true make test'

# All tests of these packages are system tests. go test starts packages in this order, so the slow ones come first.
SYSTEM_PACKAGES := ./test/deb ./test/e2e ./test/kube ./test/fleet ./test/faststart ./test/compose ./test/netfarm
# Other packages have both kinds. There, the name of a system test begins with TestSystem.
TAGGED_FILES = $(shell grep -rlE --include='*_test.go' --exclude-dir='.?*' '^//go:build (.* )?system( |$$)' .)
MIXED_PACKAGES = $(filter-out $(SYSTEM_PACKAGES),$(patsubst %/,%,$(sort $(dir $(TAGGED_FILES)))))

# These tests start programs whose changes the test cache does not notice, hence -count=1. Because they often wait,
# two packages run at a time, with four tests each.
SYSTEM_TEST = $(GO_TEST) -tags system -count=1 $(TEST_FLAGS) -p 2 -parallel 4 $(if $(V)$(value RUN),-v)
SYSTEM_TOOLS = engines $(if $(PKG),$(if $(findstring deb,$(PKG))$(findstring e2e,$(PKG)),ansible) $(findstring kube,$(PKG)),ansible kube)
# Only make test-long uses these. BuildKit takes minutes to compile.
SYSTEM_TOOLS += $(if $(PULLONCE_TEST_LONG),buildkit compose gitea qemu)

# PKG=./test/kube  only these packages
# RUN=regexp       only these tests; implies V=1, so that a skipped one shows
# V=1              print each test and its progress
# KEEP=1           keep the directories of the hosts in the temporary directory
.PHONY: test-system
test-system: ## install real engines, systemd, Ansible and Kubernetes, and run the tests that need them; needs root
	./scripts/setup-test-tools.sh $(SYSTEM_TOOLS)
	@rm -rf .cache/test-logs
ifneq ($(PKG)$(value RUN),)
	$(SYSTEM_TEST) -run '$(value RUN)' $(or $(PKG),$(SYSTEM_PACKAGES) $(MIXED_PACKAGES))
else
	$(SYSTEM_TEST) -run '^TestSystem' $(MIXED_PACKAGES)
	$(SYSTEM_TEST) $(SYSTEM_PACKAGES)
endif

# DAYS=500   number of the last day; each is a seed
# FIRST=101  number of the first day
DAYS  ?= 100
FIRST ?= 1
.PHONY: random-days
random-days: ## let twelve hosts work while random faults strike, for longer days than in make test
	$(GO_TEST) -count=1 -timeout 0 ./test/randomday -first $(FIRST) -seeds $(DAYS) -episodes 6

# FUZZ_SECONDS=60    time for each fuzz test
# PKG=./registryapi  only the packages in and below these directories
FUZZ_SECONDS ?= 10
.PHONY: fuzz
fuzz: ## run each fuzz test for some seconds; FUZZ_SECONDS=10 PKG=directories
	@failed=; \
	for file in $$(grep -rl --include='*_test.go' --exclude-dir='.[!/]*' '^func Fuzz' $(or $(PKG),.)); do \
		for name in $$(sed -n 's/^func \(Fuzz[^(]*\)(.*/\1/p' $$file); do \
			echo "$$name in $$file"; \
			$(GO_TEST) $$(dirname $$file) -run '^$$' -fuzz "^$$name\$$" \
				-fuzztime $(FUZZ_SECONDS)s -fuzzminimizetime 10x || failed="$$failed $$name"; \
		done; \
	done; \
	if [ -n "$$failed" ]; then echo "failed:$$failed"; exit 1; fi

# -k lets the other steps run after one has failed. With CI=true, a missing program is a failure.
# test-system comes first, so that a lack of root or of a program shows at once.
.PHONY: test-long
test-long: export PULLONCE_TEST_LONG = 1
test-long: export CI ?= true
test-long: ## run all scenarios, sizes and platforms, and the random days; needs root
	$(MAKE) -k test-system test random-days cross release-test TEST_FLAGS='-count=1 -timeout 2h'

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
	@# The wire format, and all that users rely on, must stay compatible with the last release.
	@if base=$$(git describe --tags --abbrev=0 --match 'v[0-9]*' 2>/dev/null); then echo "compatibility with $$base" && \
		git archive --format=tar $$base proto | $(BUF) breaking --against '-#format=tar' && \
		./scripts/check-compatibility.sh $$base; fi
	@# Ignore the line with the compiler's version.
	@out=$$(mktemp -d) && trap 'rm -rf $$out' EXIT && $(BUF) generate -o $$out && \
		if ! diff -r -x '*.proto' -I '^//.*[^-]protoc ' proto $$out/proto; then echo "generated code is old (run make proto)"; exit 1; fi

.PHONY: fmt
fmt: ## format the code and replace old forms
	$(GO) fix -tags system ./...
	$(GOFUMPT) -w .

RACE_PATTERNS := ./transfer $(addprefix ./transfer/,exchange ingest search tracker) ./registryapi ./node ./test/simnet \
	./internal/catalog ./internal/hosted/... ./internal/rollout ./internal/support/iolock ./internal/support/outbox \
	$(addprefix ./internal/,auth/... blobstore/... farm/gossip farm/peers farm/trust/... mirror upstream)
# The farm tests would take too long. The random day runs whole nodes in their place.
RACE_PACKAGES = $(filter-out %/farmtest,$(shell $(GO) list $(RACE_PATTERNS)))
# The race detector of Go 1.26 can crash when two timers of a synctest bubble fire at once. One CPU avoids that.
RACE_TEST = $(GO_TEST) -race -cpu 1 -timeout 30m

.PHONY: race
race: ## test the packages with shared state, and one random day, under the race detector; needs a C compiler
	$(RACE_TEST) $(RACE_PACKAGES)
	$(RACE_TEST) ./ring -run Concurrent
	$(RACE_TEST) ./test/randomday -seeds 1

.PHONY: bench
bench: ## measure the figures of docs/performance.md, in about 55 minutes; most need root; RUNS=3 ONLY=names JSON=file
	@mkdir -p .cache/bench
	$(GO) run ./scripts/bench -runs $(or $(RUNS),3) -only '$(ONLY)' \
		-json $(or $(JSON),.cache/bench/$(shell date -u +%Y%m%d-%H%M%S).jsonl)

.PHONY: performance
performance: ## put the newest results of each figure from .cache/bench, or from JSON=files, into docs/performance.md
	$(GO) run ./scripts/bench -publish $(or $(JSON),$(wildcard .cache/bench/*.jsonl))

WEB := internal/admin/dashboard/web
$(WEB)/node_modules: $(WEB)/package-lock.json
	cd $(WEB) && npm ci && touch node_modules

.PHONY: dashboard dashboard-test dashboard-screenshots dashboard-figures
dashboard: $(WEB)/node_modules ## build dashboard/dist; needs Node.js
	cd $(WEB) && node build.js ../dist

dashboard-test: $(WEB)/node_modules ## check that dashboard/dist matches its sources, and test the pages in Chromium
	./scripts/setup-test-tools.sh browser
	out=$$(mktemp -d) && trap 'rm -rf $$out' EXIT && cd $(WEB) && node build.js $$out && diff -rq ../dist $$out
	node --test $(WEB)/test/model.js
	$(GO) run ./scripts/browser $(WEB)/test/pages.js

dashboard-screenshots: dashboard ## write docs/dashboard.png, and all pages to .cache/screenshots
	$(GO) run ./scripts/browser -nodes 8 -mb 240 -limit 3MB $(WEB)/test/screenshots.js

dashboard-figures: $(WEB)/node_modules ## measure the first paint, and the CPU time of nodes while a dashboard is open
	$(GO) run ./scripts/browser -nodes 5 $(WEB)/test/figures.js

.PHONY: docs
docs: ## build the site of the documents into bin/site; see it with python3 -m http.server -d bin/site
	./scripts/site.sh $(BIN)/site

.PHONY: proto
proto: ## generate Go code from proto/
	$(BUF) generate

.PHONY: clean
clean: ## remove what make has built and measured
	rm -rf $(BIN) .cache

# NODES=5    number of nodes
# RATE=25MB  bytes a second of the upstream's link
# HUB=1      pull from the real Docker Hub; IMAGE=library/python:3 chooses the image
# PUSH=1     push an image to one node, pull it from all, and kill that node
# JSON=file  write the report as JSON
NODES ?= 5
RATE  ?= 25MB
.PHONY: demo
demo: ## five nodes on this machine pull an image that crosses the upstream's link once
	@echo 'building the programs; the first time takes minutes'
	$(GO) build -ldflags '$(LDFLAGS)' -o $(BIN)/ ./cmd/p2pd $(if $(FAST),./cmd/p2pengine) ./scripts/demo
	@exec $(BIN)/demo -p2pd $(BIN)/p2pd -nodes '$(NODES)' -rate '$(RATE)' $(if $(HUB),-hub) $(if $(PUSH),-push) $(if $(FAST),-fast) $(if $(IMAGE),-image '$(IMAGE)') $(if $(JSON),-json '$(JSON)')

.PHONY: farm
farm: ## keep the demo's farm running until Ctrl-C, and print commands to try; takes NODES, RATE, HUB and IMAGE
	@echo 'building the programs; the first time takes minutes'
	$(GO) build -ldflags '$(LDFLAGS)' -o $(BIN)/ ./cmd/p2pd ./cmd/p2pctl ./scripts/demo
	@exec $(BIN)/demo -explore -p2pd $(BIN)/p2pd -nodes '$(NODES)' -rate '$(RATE)' \
		$(if $(HUB),-hub) $(if $(IMAGE),-image '$(IMAGE)')
