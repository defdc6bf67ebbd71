# `make` without arguments lists the targets. Each target installs or builds its prerequisites.

SHELL       := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.PHONY: help setup build image dist sbom release workflows packages demo test test-all suites race plan skips manual interop cluster sanity chart space security backups monitoring faults saturation scale chaos months web s3 vault compat vm power hosts hosts-kubelet kube kube-build kube-control stops shared podnet firstrun conformance sim soak fuzz mutate bench overload check vuln lint generate clean

GO      ?= go
VERSION ?= $(shell git describe --tags --always --dirty 2>/dev/null || echo unknown)
TOOL    := $(GO) tool -modfile=.ci/tools/go.mod
BINARY  := bin/gabion
# All modules, tools and tests use the binary's build settings, so each package is compiled once.
# Only the race detector needs other settings. By default it sleeps for a second at each exit.
export CGO_ENABLED := 0
export GOFLAGS     := $(filter-out -trimpath,$(shell $(GO) env GOFLAGS)) -trimpath
GOTEST  := GO='$(GO)' .ci/gotest
TEST    := GABION_BINARY=$(CURDIR)/$(BINARY) $(GOTEST)
RACE    := CGO_ENABLED=1 GORACE="atexit_sleep_ms=0 $${GORACE-}" $(TEST) -race
# Many unit tests wait for timers or disks, so even two CPUs take four tests of a package at once.
WIDTH    = $(shell cpus=$$(nproc); echo $$((cpus > 4 ? cpus : 4)))
# Flags of a sub-make that runs two targets at a time, and prints the output of each at its end.
IN_PAIRS := --no-print-directory --jobs 2 --output-sync

# IMAGE is the repository of the container image; its tag is VERSION. BASES=local makes the base
# images on this machine, and BASES=registry pulls them. PLAIN_HTTP=1 pushes to a registry without
# TLS.
IMAGE      ?= localhost/gabion-node
BASES      ?= local
PLAIN_HTTP ?=
# ARCH lists the architectures of make dist. Only the command line sets it, because other build
# systems export this name.
ARCH       := amd64 arm64

# SEED replays one simulation. With SEED=0 the simulator tries RUNS seeds starting at BASE, or new
# seeds if BASE=0. FUZZTIME is the duration of each fuzz target.
SEED     ?= 0
BASE     ?= 0
RUNS     ?= 500
FUZZTIME ?= 30s
# The chaos test also takes SEED. FAULTS lists its faults (default: all). LENGTH, such as 2m or 1h,
# is the approximate time to spend on them; with 0, each runs once.
FAULTS ?=
LENGTH ?= 0
# The months run takes SEEDS seeds, starting at SEED, for SPAN each. make chaos omits it if SPAN=0.
# RELEASE is a commit to test instead of this tree, and SCENARIO selects operations.
SEEDS   ?= 1
SPAN    ?= 5m
RELEASE ?=
# VM tests:
# KERNEL lists Debian cloud kernel series; "latest" is the newest.
# PARALLEL is the number of concurrent guests (default: the number of CPUs plus one).
# SCENARIO selects a scenario by name (default: all).
# LONG=1 enables the longer rounds, also of make saturation.
KERNEL   ?= 6.1,latest
PARALLEL ?=
SCENARIO ?=
LONG     ?=
# SCENARIO also selects tests of make cluster, space, backups, faults, saturation and scale, as
# go test -run does.
# PKG lists the packages of make race (default: all with concurrent code) or make mutate.
PKG ?=
# KUBE lists the packages of test/kube that make kube tests.
KUBE ?= ./...
# make stops takes SEED, and runs STOPS rounds of random steps in each cluster.
STOPS ?= 2
# Benchmark rounds, and extra flags for the harness (see `go run ./bench/harness -h`).
ROUNDS ?= 3
BENCH  ?=

# These packages test real server processes.
PROCESSES := ./test/interop ./test/cluster ./test/sanity
# make test runs all packages but these, which have their own targets.
SUITES    := $(PROCESSES) ./test/chaos ./test/manual ./bench/harness
# The race detector has nothing to find in these: they start no goroutines, or only drive servers.
NO_RACE   := ./raft/metadata ./raft/placement ./raft/internal/planner ./server/primary/core \
             ./test/sim ./test/internal ./test/lifecycle ./test/stored
# Nor in these long tests of other packages, which do one thing at a time.
SERIAL    := ^Test(PowerCut(During|AtEvery|With|Random)|FamilyModel|SnapshotsSurviveAPowerCut|OfflineSnapshotIsExact|MemoryOfAThousand|LongLogKeeps)
# These start first, so that none of them runs alone at the end.
SLOWEST   := ./test/sim ./server/image
except     = $(shell $(GO) list -f '{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}}{{end}}' ./... | grep -v $(patsubst .%,-e %,$1))
# The tests in test/cluster/space_*, tls_*, backup_*, recovery_*, monitoring_*, faults_*,
# saturation_* and scale_* take minutes, so they have their own targets too.
tests_in   = ^($(shell .ci/tests-in $(1:%=test/cluster/%_*_test.go) | paste -sd '|'))$$

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## install the Debian packages of all targets; each target also installs its own
	@.ci/setup

setup-%:
	@.ci/setup $(subst +, ,$*)

build: ## build bin/gabion, one static binary
	$(GO) build -ldflags '-s -w -X main.version=$(VERSION)' -o $(BINARY) ./cmd/gabion

image: ## build the container image with buildah; IMAGE=repository VERSION=tag
	@.ci/image '$(IMAGE)' '$(VERSION)' '$(BASES)'

dist: ## build binaries, Debian packages and the packaged chart into dist/; ARCH=amd64 for one architecture
	@.ci/dist '$(IMAGE)' '$(VERSION)' '$(ARCH)'

sbom: image dist ## build the image and dist/, and add lists of their contents in SPDX; installs Syft with micromamba
	@.ci/sbom '$(IMAGE)' '$(VERSION)'

release: ## build and push the image, and a chart that names it; IMAGE=REGISTRY/gabion-node VERSION=tag
	@.ci/release '$(IMAGE)' '$(VERSION)' '$(BASES)' '$(PLAIN_HTTP)'

demo: build ## show a volume's life cycle on loopback servers: a corrupt block, two crashes, a new server
	@$(BINARY) demo

test: setup-test build ## run the unit tests, models, simulator and a three-server life cycle
	@$(TEST) -p $(WIDTH) -parallel $(WIDTH) -timeout 20m $(SLOWEST) $(call except,$(SUITES))
	@$(TEST) -count=1 ./test/chaos/months -skip '^TestMonths$$'
	@$(TEST) -count=1 ./test/cluster -run '^TestEveryCommandIsInATable$$'

test-all: test ## run make test, the race detector, and the cluster, manual, chart, sanity and interop suites
	@$(MAKE) --no-print-directory suites

# Nothing runs beside the cluster tests, because some of them measure time.
suites:
	@$(MAKE) $(IN_PAIRS) race chart
	@$(MAKE) --no-print-directory cluster
	@$(MAKE) $(IN_PAIRS) sanity manual interop

race: setup-test build ## run the unit tests of concurrent code with the race detector; PKG=./dir
	@$(RACE) -parallel $(WIDTH) -timeout 20m -skip '$(SERIAL)' $(or $(PKG),$(call except,$(SUITES) $(NO_RACE)))
	$(RACE) -run H82 ./raft/metadata

plan: ## print the tiers that .ci/run would choose, and why
	@$(GO) run ./test/internal/ci plan

skips: ## fail if a test ran in no tier; reads the results in GABION_TEST_RESULTS
	@$(GO) run ./test/internal/ci skips '$(GABION_TEST_RESULTS)'

manual: setup-test build ## test the manual's examples, links and messages, and the benchmark harness
	$(TEST) -count=1 -timeout 20m ./test/manual ./bench/harness

interop: setup-test build ## test third-party NBD clients against a real server
	$(TEST) -count=1 -timeout 20m ./test/interop

cluster: setup-test build ## test real servers: crashes, full disks, bad clients, memory and size limits
	@$(TEST) -count=1 -parallel 4 -timeout 20m ./test/cluster -run '$(SCENARIO)' -skip '$(call tests_in,space tls backup recovery monitoring faults saturation scale)'

space: setup-test build ## test placement, rebalancing, policy changes and disk commands on small XFS disks
	@$(TEST) -count=1 -parallel 2 -timeout 30m -v ./test/cluster -run '$(or $(SCENARIO),$(call tests_in,space))'

security: setup-test build ## test TLS on real servers: every port and RPC, renewal, rotation, lockouts, captures
	@$(TEST) -count=1 -parallel 4 -timeout 20m ./test/cluster -run '$(call tests_in,tls)'

backups: setup-test build ## test backups, schedules, reverts, quorum recovery and rescue on real servers
	@$(TEST) -count=1 -parallel 3 -timeout 20m ./test/cluster -run '$(or $(SCENARIO),$(call tests_in,backup recovery))' -skip '^TestS3'

monitoring: setup-test build ## test status, events, top, the support bundle, alerts and the dashboard on real servers
	@$(TEST) -count=1 -parallel 3 -timeout 20m ./test/cluster -run '$(call tests_in,monitoring)'

faults: setup-test build ## test hung, slow, partly dead and reverted disks, flapping servers, and a full or hung --data
	@$(TEST) -count=1 -parallel 4 -timeout 20m -v ./test/cluster -run '$(or $(SCENARIO),$(call tests_in,faults))'

saturation: setup-test build ## overload the links and disks of real servers; LONG=1 for two minutes each
	@$(if $(LONG),GABION_SOAK=1) $(TEST) -count=1 -parallel 5 -timeout 40m -v ./test/cluster -run '$(or $(SCENARIO),$(call tests_in,saturation))'

scale: setup-test build ## count the device I/O of large volumes that are never idle, at two sizes
	@$(TEST) -count=1 -parallel 4 -timeout $(if $(GABION_AGED_MIB),0,20m) -v ./test/cluster -run '$(or $(SCENARIO),$(call tests_in,scale))'

chaos: setup-test build ## run all operations at once under faults, on real servers, and then make months; SEED=n LENGTH=2m FAULTS=name
	@$(TEST) -count=1 -timeout 0 -v ./test/chaos -seed $(SEED) -length $(LENGTH) -faults '$(FAULTS)'
	$(if $(filter 0,$(SPAN)),,@$(MAKE) --no-print-directory months)

months: setup-test build ## run every command on nearly full disks (part of chaos); SEED=n SEEDS=30 SPAN=5m RELEASE=commit
	@$(TEST) -count=1 -timeout 0 -v ./test/chaos/months -seed $(SEED) -seeds $(SEEDS) -length $(SPAN) -release '$(RELEASE)' -operations '$(SCENARIO)'

web: setup-test+web build ## test the web page in headless Chromium against real servers
	$(TEST) -C test/web -count=1 -timeout 20m -skip '^TestS3' ./...

s3: setup-test+web build ## test backups against a real S3 server, also through the web page; installs MinIO with micromamba
	.ci/s3 env $(TEST) -count=1 -timeout 20m -run '^TestS3' ./internal/backup ./test/cluster
	.ci/s3 env $(TEST) -C test/web -count=1 -timeout 20m -run '^TestS3' .

vault: setup-test ## test wrapped volume keys against a real Vault; installs it with micromamba
	server=$${GABION_VAULT_SERVER:-$$(.ci/conda vault vault)} && \
		GABION_VAULT_SERVER=$$server $(TEST) -count=1 -timeout 10m -run '^TestVault' ./csi/luks

sanity: setup-test build ## run csi-sanity and the CSI field cases against a real server
	$(TEST) -count=1 -parallel 4 -timeout 20m ./test/sanity

chart: setup-test build ## test the Helm chart: rendering, validation, and bootstrap of exactly one cluster
	$(TEST) -C deploy -count=1 ./...

# The two builds overlap, because the image's mostly waits for apt.
packages: setup-test+image workflows ## build and test the container image, the files in dist/, make release, and go install
	@$(MAKE) $(IN_PAIRS) sbom
	GABION_VERSION='$(VERSION)' GABION_IMAGE='$(IMAGE):$(VERSION)' $(GOTEST) -C deploy -count=1 -timeout 20m -v -run '^TestPackaged' .

workflows: ## check the GitHub workflow (part of packages); installs actionlint with micromamba
	"$$(.ci/conda actionlint actionlint)" .github/workflows/*.yml

compat: setup-test ## test upgrades from each release and interface compatibility; SCENARIO=name
	$(GOTEST) -C test/compat ./internal/...
	$(GOTEST) -C test/compat -count=1 -parallel 3 -timeout 45m -v -run '$(SCENARIO)'

vm: setup-test+vm ## run scenarios on real kernels in VMs; KERNEL=6.1 SCENARIO=name LONG=1
	$(GO) run ./test/vm/run -kernel '$(KERNEL)' -scenario '$(SCENARIO)' $(if $(PARALLEL),-parallel $(PARALLEL)) $(if $(LONG),-long)
	$(if $(SCENARIO),,@$(MAKE) --no-print-directory power)

power: setup-test+vm build ## test power loss of server VMs, with the client on the host (part of vm)
	GABION_VM='$(KERNEL)' $(if $(LONG),GABION_SOAK=1) $(TEST) -count=1 -timeout 1h -v ./test/cluster -run '^TestPower$(SCENARIO)'

hosts: setup-test+vm+hosts+kube build ## test whole Debian systems: the package, reboots, a kubelet, SELinux, arm64; SCENARIO=name
	$(TEST) -count=1 -timeout 2h -v ./test/hosts -run '$(SCENARIO)' -hosts
	$(if $(SCENARIO),,@$(MAKE) --no-print-directory hosts-kubelet vm KERNEL=6.16 SCENARIO=tls/signals)

hosts-kubelet: setup-test+vm+kube build ## test the reboot of a node with systemd and a kubelet (part of hosts)
	$(TEST) -C test/kube -count=1 -timeout 1h -v ./node -run '^TestSystemd' -systemd

kube: setup-test+vm+kube build ## test on Kubernetes (control plane on loopback, kubelets in VMs); SCENARIO=name
	$(TEST) -C test/kube -p 1 -count=1 -timeout 1h -v -run '$(SCENARIO)' $(KUBE)

kube-control: KUBE = ./conformance ./control ./install
kube-control: kube ## run the tests of make kube that need no kubelet

stops: setup-test+kube ## drain, upgrade and roll back the chart with helm and kubectl; SEED=n STOPS=2 SCENARIO=name
	$(GOTEST) -C test/kube/stops -count=1 -timeout 0 -v -run '$(SCENARIO)' -seed $(SEED) -rounds $(STOPS)

kube-build: setup-test+kube ## build Kubernetes into the cache, so that make kube starts at once
	$(GO) run -C test/kube ./internal/prebuild

shared: setup-test+vm+kube+conformance build ## test ReadWriteMany file systems on three Kubernetes nodes; SCENARIO=name
	$(TEST) -C test/kube -count=1 -timeout 1h -v ./node -run '^TestShared$(SCENARIO)' -usermode -benchtime 1x $(BENCH)

podnet: setup-test+image+vm+kube+podnet image ## test the chart with the image on a pod network: upgrade, node replacement, uninstall; SCENARIO=name
	# Each test needs a process of its own, for its network namespace.
	.ci/tests-in test/kube/podnet/*_test.go | grep -E '$(SCENARIO)' | while read -r test; do \
		GABION_PODNET_IMAGE='$(IMAGE):$(VERSION)' $(GOTEST) -C test/kube -count=1 -timeout 45m -v ./podnet -run "^$$test$$"; done

firstrun: setup-test+image+vm+kube+conformance+podnet build image ## test the manual's installation on blank disks, and a reboot with renamed devices
	GABION_INSTALL_IMAGE='$(IMAGE):$(VERSION)' $(TEST) -C test/kube -count=1 -timeout 1h -v ./install

conformance: setup-test+vm+kube+conformance build ## run Kubernetes' external storage suite; SCENARIO=regexp
	$(TEST) -C test/kube/conformance -count=1 -timeout 4h -v -report $(CURDIR)/bin/conformance -focus '$(SCENARIO)'

sim: ## simulate random schedules; SEED=n replays one
	$(TEST) -count=1 -timeout 2h ./test/sim -run '^TestRandom(NeverIdle|WriteSet|Backlogged|Stranded|Posted|TightMemory|Abandoned|CutPath|Backups|LiveRestore)?$$|^TestGroupWriteOrder$$|^TestEveryStateIsMet$$|^TestLiveness' -seed $(SEED) -base $(BASE) -runs $(RUNS)

soak: setup-test build ## run the tests that take hours or thousands of rounds
	GABION_SOAK=1 $(TEST) -count=1 -timeout 6h -v -p 1 $(PROCESSES)
	GABION_SOAK=1 $(GOTEST) -count=1 -timeout 1h -v ./raft/consensus -run B125
	GABION_SOAK=1 $(GOTEST) -count=1 -timeout 1h -v ./internal/backup
	$(GOTEST) -count=1 -timeout 6h -v ./test/sim -run TestRandom -runs 50000

fuzz: ## run every fuzz target for FUZZTIME
	@.ci/fuzz $(FUZZTIME)

mutate: ## plant bugs in the rules that delete data or permit a stop; PKG=package, file or list
	@GO='$(GO)' .ci/mutate $(PKG)

bench: setup-test build ## compare with the release, local files and other systems; needs an idle machine
	.ci/ceph $(GO) run ./bench/harness -binary $(BINARY) -rounds $(ROUNDS) $(BENCH)

overload: setup-test build ## measure throughput and read latency on full links and full disks
	$(GO) run ./bench/overload -binary $(BINARY) $(BENCH)

check: setup-generate lint ## lint, and check that generated files are up to date
	@.ci/generate --check

vuln: build ## scan the binary for known vulnerabilities; VULNDB=URL selects the database
	@.ci/vuln $(BINARY)

lint: ## run golangci-lint, including the import rules between layers
	linter=$$($(TOOL) -n golangci-lint) && \
		for module in . deploy test/compat test/kube test/web; do (cd $$module && "$$linter" run ./...); done

generate: setup-generate ## regenerate the protobuf code and the kustomize manifests
	@.ci/generate

clean: ## remove build output
	rm -rf bin dist
