package main

import (
	"fmt"
	"slices"
)

// turns are the groups of tiers that CI_TURNS accepts, besides "all" and single tiers.
var turns = map[string]string{
	"upgrades":   "compat space faults vm-other",
	"backups":    "backups packages web scale vm-latest",
	"kubernetes": "kube stops stops-other kubelet kubelet-other power",
}

// raceCosts has the packages that take longer than the race tier's usual cost of a part.
var raceCosts = map[string]seconds{
	"server/image": 320, "server/image/internal/chain": 40, "server/primary": 60, "server/replica": 20,
	"raft/service": 60, "raft/consensus": 30, "nbd": 40, "nbd/kernel": 40, "internal/backup": 220,
	"server/backup/schedule": 160, "cmd/gabion": 60, "cmd/internal/cli": 120, "server/rawdisk": 30, "csi/luks": 30,
}

// scenarioCosts has the VM scenarios that take much longer than their tier's usual cost of a part.
var scenarioCosts = map[string]seconds{
	"saturation/disks": 200, "saturation/frozen": 200, "saturation/link-tls": 150, "saturation/killed": 150,
	"commits": 150,
}

const (
	shortScenarios = `^(module|serve|lifecycle/.*|primary/killed|H22.*|H72.*|attach-device|B020-flush-survives/buffered|` +
		`B069.*|tls/suites|encrypted/cli|shared/block|nfs/restarts|nfs/handover|doctor|go-nbd)$`

	dataPath patterns = " server/image server/replica server/primary server/vfs server/iosched "
	devices  patterns = " nbd/kernel csi/node csi/mount csi/plugin "
	kubeLab  patterns = " test/kube/lab test/kube/internal test/kube/programs test/kube/go.* "

	stopRules patterns = " csi/kube/eviction csi/kube/scaler deploy/helm/gabion/templates/server " +
		"raft/internal/diagnosis/stop.go raft/service/departure.go raft/metadata/departure.go "
)

// newTable returns all tiers. A test belongs to the first that matches it.
func newTable(source tree, seed uint64) table {
	tiers := slices.Concat(basicTiers(source, seed), serverTiers(seed), machineTiers(source, seed))
	tiers.assign(source.tests)
	return tiers
}

func basicTiers(source tree, seed uint64) table {
	return table{
		{name: "check", stage: background, cost: 480, always: true},
		{name: "sim", stage: background, cost: 140, always: true, args: fmt.Sprint("sim RUNS=200 BASE=", seed)},
		{name: "vuln", stage: shortPairs, cost: 40, always: true},
		{name: "manual", stage: shortPairs, cost: 90, always: true, tests: "test/manual bench/harness"},
		{name: "race", stage: alone, cost: 900, base: 100, each: 3, narrow: byPackage, onEveryChange: true,
			parts: source.racePackages, paths: "go.mod"},
		{name: "compat", stage: longPairs, cost: 1150, base: 95, each: 135, narrow: byTest,
			tests: "test/compat/*.go test/compat/testdata",
			parts: []part{{name: "TestRollingUpgrade/" + source.newestRelease[:7], always: true}},
			quick: "test/compat/cli_test.go test/compat/closed_test.go test/compat/declared_test.go",
			paths: "test/compat/releases.txt test/compat/internal test/compat/go.* internal/testkit/release test/stored " +
				"raft/metadata raft/metapb raft/consensus server/image server/replica/link nbd/internal/relaywire"},
	}
}

func serverTiers(seed uint64) table {
	return table{
		{name: "power", stage: idle, cost: 480, base: 60, each: 120, args: "power KERNEL=6.1", narrow: byPowerTest,
			tests: "test/cluster/power*", prefix: "TestPower", paths: "server/image server/vfs test/vm/host"},
		{name: "months", stage: alone, cost: 140, args: fmt.Sprint("months SPAN=90s SEED=", seed),
			tests: "test/chaos/months", prefix: "TestMonths",
			paths: "raft/internal/space raft/internal/planner raft/internal/leader raft/placement raft/service server/image " +
				"internal/backup server/backup internal/fill csi/controller test/chaos/internal"},
		{name: "chaos", stage: alone, cost: 200, args: fmt.Sprint("chaos LENGTH=2m SPAN=0 SEED=", seed),
			tests: "test/chaos/*.go test/chaos/internal",
			paths: dataPath + "raft nbd/client nbd/relay server/storagenode test/checker docs/operate/failures.md"},
		{name: "s3", stage: longPairs, cost: 160, prefix: "TestS3",
			tests: "internal/backup/s3_test.go test/cluster/backup_disaster_test.go test/web/s3_test.go",
			paths: "internal/backup server/backup internal/testkit/s3test .ci/s3"},
		{name: "vault", stage: longPairs, cost: 40, prefix: "TestVault", tests: "csi/luks/vault_test.go",
			paths: "csi/luks csi/internal/kms"},
		{name: "backups", stage: longPairs, cost: 450, base: 20, each: 30, narrow: byTest,
			tests: "test/cluster/backup_* test/cluster/recovery_*",
			paths: "internal/backup server/backup raft/client/remote server/rescue server/storagenode/lineage server/image server/replica/deletion.go raft/service " +
				"raft/consensus raft/internal/inventory cmd/internal/cli/backup cmd/internal/cli/recovery"},
		{name: "space", stage: longPairs, cost: 560, base: 20, each: 40, narrow: byTest, tests: "test/cluster/space_*",
			paths: "raft/placement raft/internal/planner raft/internal/space raft/internal/primaries " +
				"raft/internal/redundancy raft/internal/diagnosis raft/metadata server/image server/internal/usage " +
				"server/storagenode/copyorder server/rawdisk cmd/internal/cli/cluster"},
		{name: "faults", stage: alone, cost: 330, base: 30, each: 30, narrow: byTest, tests: "test/cluster/faults_*",
			paths: "server/replica server/primary raft/consensus raft/internal/liveness raft/internal/leader " +
				"server/iosched server/storagenode internal/testkit/loopdisk test/internal/crowd"},
		{name: "saturation", stage: idle, cost: 280, base: 50, each: 15, narrow: byTest, tests: "test/cluster/saturation_*",
			paths: "server/primary server/replica/link server/replica/internal/progress nbd/relay " +
				"server/iosched server/storagenode/handover.go internal/testkit/loopdisk"},
		{name: "scale", stage: idle, cost: 520, base: 100, each: 60, narrow: byTest, tests: "test/cluster/scale_*",
			paths: "server/image server/primary"},
		{name: "security", stage: longPairs, cost: 110, tests: "test/cluster/tls_*",
			paths: "raft/security csi/kube/kubetrust internal/socket raft/internal/access raft/internal/channel raft/metapb " +
				"cmd/internal/cli/security"},
		{name: "monitoring", stage: longPairs, cost: 130, tests: "test/cluster/monitoring_*",
			paths: "raft/internal/diagnosis raft/eventlog raft/view cmd/internal/cli/monitor " +
				"cmd/internal/demo deploy/helm/gabion/files deploy/helm/gabion/templates/monitoring"},
		{name: "cluster", stage: alone, cost: 600, base: 30, each: 15, narrow: byTest, tests: "test/cluster",
			paths: "server raft internal nbd/*.go nbd/client nbd/relay nbd/resend nbd/internal cmd/gabion cmd/internal/cli " +
				"cmd/internal/progress test/internal/rig test/internal/crowd test/checker test/netns go.mod"},
		{name: "sanity", stage: shortPairs, cost: 110, tests: "test/sanity", paths: "csi"},
		{name: "interop", stage: shortPairs, cost: 40, tests: "test/interop", paths: "nbd internal/daemon"},
		{name: "web", stage: longPairs, cost: 200, tests: "test/web", paths: "cmd/internal/web raft/view"},
		{name: "packages", stage: longPairs, cost: 500, prefix: "TestPackaged",
			tests: "deploy/dist_test.go deploy/image_test.go deploy/release_test.go deploy/vuln_test.go",
			paths: "Dockerfile .dockerignore .github deploy/debian deploy/helm/gabion/files go.mod " +
				".ci/deb .ci/dist .ci/image .ci/release .ci/sbom .ci/version .ci/vuln"},
		{name: "chart", stage: longPairs, cost: 170, tests: "deploy/*.go",
			paths: "deploy cmd/internal/cli/daemons server/storagenode csi/plugin bench/kubernetes"},
	}
}

func machineTiers(source tree, seed uint64) table {
	build := &tier{name: "kube-build", stage: background, cost: 780}
	return table{
		{name: "vm", stage: idle, base: 120, each: 16, args: "vm KERNEL=6.1", narrow: byScenario,
			parts: source.shortScenarios,
			paths: devices + "nbd internal/daemon csi/share csi/luks cmd/internal/doctor " +
				"server/hostcheck cmd/internal/cli/attach test/vm/*/*"},
		{name: "vm-other", stage: idle, base: 120, each: 35, args: "vm KERNEL=6.1", narrow: byScenario,
			parts: source.otherScenarios, sample: 6, paths: devices + "csi/share test/vm/lab"},
		{name: "vm-latest", stage: idle, base: 120, each: 35, args: "vm KERNEL=latest", narrow: byScenario,
			parts: source.kernelScenarios, sample: 4, paths: "nbd/kernel csi/mount test/vm/host test/vm/guest"},
		{name: "kube", stage: idle, cost: 230, needs: build, args: "kube-control",
			tests: "test/kube/control test/kube/conformance test/kube/install",
			paths: kubeLab + "csi/controller csi/driver csi/kube deploy/helm deploy/kustomize deploy/examples " +
				"cmd/internal/cli/kubectl"},
		{name: "stops", stage: idle, base: 100, each: 200, needs: build, args: fmt.Sprint("stops STOPS=1 SEED=", seed), narrow: byTest,
			tests: "test/kube/stops", prefix: "TestRandomSteps", paths: kubeLab + stopRules},
		{name: "stops-other", stage: idle, base: 100, each: 200, needs: build, args: "stops", narrow: byTest,
			tests: "test/kube/stops", sample: 1, paths: stopRules},
		{name: "kubelet", stage: idle, base: 160, each: 70, needs: build, args: "kube KUBE=./node", narrow: byTest,
			tests: "test/kube/node", prefix: "TestWriterUndisturbed",
			paths: kubeLab + devices + "csi/kubelet test/kube/vm test/kube/cri deploy/helm/gabion/templates/node"},
		// make shared builds its own kernel, and make hosts its own system, which takes too long.
		{name: "kubelet-other", stage: idle, base: 160, each: 150, needs: build, args: "kube KUBE=./node", narrow: byTest,
			tests: "test/kube/node", except: "TestShared TestSystemd", sample: 1, paths: "csi/node csi/kube/fence csi/kubelet"},
	}
}
