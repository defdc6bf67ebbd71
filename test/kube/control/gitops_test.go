package control_test

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/release"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// These tests apply manifests for three servers while five run. No controller restores the number,
// so a manifest that lowered it cannot go unnoticed. They work with Helm 3 and Helm 4 on PATH.

func soak() bool { return os.Getenv("GABION_SOAK") != "" }

// A new release needs no mutating policy, except when Helm replaces the StatefulSet.
func TestGitOpsNewRelease(t *testing.T) {
	t.Parallel()
	eachApplyMode(t, true, func(d *deployment) {
		chart := d.chart("")
		d.must(d.apply("install", chart, "--set=server.scalePolicy=refuse"))
		if n := *d.set().Spec.Replicas; n != 1 {
			d.Fatalf("the manifest sets %d servers", n)
		}
		stop := d.runScaler(d.release)
		d.record()
		stop()
		d.awaitPolicy(refuses)
		d.keeps(d.apply("upgrade", chart, "--set=server.scalePolicy=refuse,server.rebuildAfter=1h"))
		d.keeps(d.rollback("1"))
		d.keeps(d.correctDrift())

		_, err := d.replace(chart, "--set=server.scalePolicy=refuse")
		d.keeps(d.replace(chart, "--set="+d.advisedValues(err)))
		d.awaitPolicy(mutates)
		d.keeps(d.replace(chart, "--set=server.replicasField=omit"))
	})
}

// unguardedRelease returns the last release whose chart does not protect the number of servers.
func unguardedRelease() string {
	return testkit.Must(release.Before(release.Tree(lab.Repository()), "deploy/helm/gabion/templates/server/scalepolicy.yaml"))
}

func TestGitOpsFromRelease(t *testing.T) {
	t.Parallel()
	commit := testkit.Must(release.Newest(release.Tree(lab.Repository())))
	eachApplyMode(t, false, func(d *deployment) {
		chart := d.chart("")
		d.must(d.apply("install", d.chart(commit), "--set=server.replicasField=set"))
		d.scale()
		d.keeps(d.apply("upgrade", chart, "--reuse-values"))
		d.awaitPolicy(mutates)
		d.keeps(d.apply("upgrade", chart, "--set=server.replicasField=omit"))
		d.keeps(d.correctDrift())
		d.keeps(d.rollback("1", d.forceConflicts()...))
		if soak() {
			d.failAtomically(chart)
		}
	})
}

// Helm changes nothing while the servers of an old chart exist, and installs new ones afterwards.
func TestGitOpsFromOldRelease(t *testing.T) {
	t.Parallel()
	eachApplyMode(t, false, func(d *deployment) {
		chart := d.chart("")
		d.must(d.apply("install", d.chart(unguardedRelease())))
		d.scale()
		if _, err := d.apply("upgrade", chart, "--reuse-values"); err == nil || !strings.Contains(err.Error(), "older chart") {
			d.Fatalf("the upgrade was not refused: %v", err)
		}
		d.undisturbed(d.servers...)
		d.must(d.operate(testkit.Must(lab.Kubectl()), []string{"delete", "statefulset", d.release + "-server"}))
		d.must(d.apply("upgrade", chart, "--reuse-values"))
		if d.set().Spec.UpdateStrategy.RollingUpdate == nil {
			d.Error("the StatefulSet is still the release's")
		}
	})
}

// Argo CD and kustomize also apply manifests that were rendered without access to the cluster.
func TestGitOpsRenderedManifests(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	released := d.template(d.chart(unguardedRelease()))
	d.must(d.kubectl("apply", "-f", released))
	d.scale()

	chart := d.chart("")
	refusing := d.template(chart)
	d.keeps(d.kubectl("apply", "-f", refusing, "-l", policyLabel))
	d.awaitPolicy(refuses)
	_, err := d.kubectl("apply", "-f", refusing, "--force")
	d.keeps(d.kubectl("apply", "-f", d.template(chart, "--set="+d.advisedValues(err))))
	omitting := d.template(chart, "--set=server.replicasField=omit")
	d.keeps(d.operate(testkit.Must(lab.Kubectl()), []string{"apply", "set-last-applied", "-f", omitting}))
	d.keeps(d.kubectl("apply", "-f", omitting))

	keeping := d.template(chart, "--set=server.scalePolicy=keep")
	d.keeps(d.kubectl("apply", "-f", keeping, "-l", policyLabel))
	d.awaitPolicy(mutates)
	d.keeps(d.kubectl("apply", "-f", keeping))
	d.keeps(d.kubectl("apply", "-f", d.template(chart, "--set=server.scalePolicy=keep,server.replicasField=omit")))
	d.keeps(d.kubectl("apply", "-f", keeping, "--server-side", "--force-conflicts"))
	d.keeps(d.kubectl("apply", "-f", released))
}

// Without the scaler, a manifest may stop one server, or all of them.
func TestGitOpsFixedNumber(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	d.must(d.kubectl("apply", "-f", d.template(d.chart(""), "--set=server.autoScale=false,server.replicas=5")))
	d.awaitPolicy(refuses)
	for spec, allowed := range map[string]bool{
		`{"replicas": 6}`: true, `{"replicas": 4}`: true, `{"replicas": 3}`: false, `{"replicas": 0}`: true,
		`{"replicas": 4, "template": {"metadata": {"labels": {"new": "label"}}}}`: false,
	} {
		if _, err := d.try(t.Context(), spec); (err == nil) != allowed {
			t.Errorf("%s: %v", spec, err)
		}
	}
}

// failAtomically runs an upgrade that times out, because no pod becomes ready, and is rolled back.
func (d *deployment) failAtomically(chart string) {
	d.Helper()
	if _, err := d.apply("upgrade", chart, append(d.forceConflicts(), "--atomic", "--timeout=15s")...); err == nil {
		d.Fatal("the upgrade has succeeded")
	}
	history, err := d.helm("history", d.release, "--max=2")
	if !strings.Contains(history, "Upgrade") || strings.Contains(history[strings.LastIndex(strings.TrimSpace(history), "\n"):], "Upgrade") {
		d.Errorf("no rollback follows the upgrade:\n%s", history)
	}
	d.keeps(history, err)
}

// advisedValues expects the policy's refusal, and returns the chart values that it suggests.
func (d *deployment) advisedValues(refusal error) string {
	d.Helper()
	d.keeps("", nil)
	if refusal == nil {
		d.Fatal("the manifest was accepted")
	}
	found := regexp.MustCompile(`of 5 Gabion servers running: .* chart values (\S+)\. `).FindStringSubmatch(refusal.Error())
	if found == nil {
		d.Fatal(refusal)
	}
	return found[1]
}
