package control_test

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/yaml"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// The manual's two commands give twenty existing claims nightly backups. No kubelet runs here, so
// they configure a release whose pods never start. The test gives its policy to the lab's servers,
// which have the same target. It is not parallel, because the policy reaches every volume.
func TestNightlyBackupsInTwoCommands(t *testing.T) {
	const claims = 20
	d := newDeployment(t)
	chart, class := d.chart(""), d.class(nil)
	d.must(d.apply("install", chart))
	for i := range claims {
		d.claim(fmt.Sprint("data-", i), class, "16Mi")
	}
	var volumes []*corev1.PersistentVolume
	for i := range claims {
		volumes = append(volumes, d.bound(fmt.Sprint("data-", i)))
	}
	gabion := func(args ...string) string { return d.must(there.Servers[0].CLI(t.Context(), args...)) }
	awaitAll := func(what string, done func(*metapb.ScheduleState) bool) {
		for _, v := range volumes {
			d.until(what, func(context.Context) error {
				if s := d.volume(v).GetVolume().GetSchedules().GetBackup(); !done(s) {
					return fmt.Errorf("%s has the state {%v}", v.Name, s)
				}
				return nil
			})
		}
	}

	commands := d.backupCommands(chart)
	d.must(d.kubectl(commands[0]...))
	d.must(d.helm(append(commands[1], "--disable-openapi-validation")...))
	d.checkTargetsAreMounted()
	gabion(append([]string{"backup", "policy", "set"}, d.mountedPolicy()...)...)
	defer gabion("backup", "policy", "delete", "--yes", "cluster")
	awaitAll("no backup is due at midnight", func(s *metapb.ScheduleState) bool {
		const day = 24 * time.Hour
		due := s.GetTiming().GetDueAt()
		return due > 0 && due%int64(day) == 0 && time.Until(time.Unix(0, due)) <= day && s.GetFailure() == nil
	})

	gabion("backup", "policy", "set", "--schedule", "5s") // in place of a night
	awaitAll("a claim has no backup", func(s *metapb.ScheduleState) bool { return s.GetLast() != nil })
	listed := gabion("backup", "list", "--target", "default")
	for i := range claims {
		if claim := fmt.Sprintf("%s/data-%d ", d.name, i); !strings.Contains(listed, claim) {
			t.Errorf("%s is not in:\n%s", claim, listed)
		}
	}
}

// backupCommands returns the arguments of the manual's commands, adapted to the test's release.
func (d *deployment) backupCommands(chart string) (commands [][]string) {
	page := testkit.Must(os.ReadFile(filepath.Join(lab.Repository(), "docs/backups/kubernetes.md")))
	dir := d.TempDir()
	for name, content := range map[string]string{
		"targets.yaml": fmt.Sprintf("targets: {default: {url: %q}}", there.Backups), "offsite.credentials": "", "offsite.key": "",
	} {
		testkit.Check(d.T, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
	}
	script := strings.NewReplacer("\\\n", "", "-n gabion ", "", "'", "", " --wait --timeout 1h", "", "--from-file=", "--from-file="+dir+"/",
		"gabion oci://REGISTRY/gabion --version VERSION", d.release+" "+chart).Replace(strings.Split(string(page), "```")[1])
	for _, line := range regexp.MustCompile(`(?m)^\$ \S+ (.*)`).FindAllStringSubmatch(script, -1) {
		commands = append(commands, strings.Fields(line[1]))
	}
	if len(commands) != 2 {
		d.Fatalf("the manual needs %d commands: %q", len(commands), commands)
	}
	return commands
}

func (d *deployment) checkTargetsAreMounted() {
	pod := d.set().Spec.Template.Spec
	i := slices.IndexFunc(pod.Volumes, func(v corev1.Volume) bool { return v.Name == "backups" })
	if i < 0 || !strings.Contains(pod.String(), "--backup-targets=") {
		d.Fatalf("the servers get no targets: %v", &pod)
	}
	secret := testkit.Must(there.Client.CoreV1().Secrets(d.name).Get(d.Context(), pod.Volumes[i].Secret.SecretName, metav1.GetOptions{}))
	if len(secret.Data["targets.yaml"]) == 0 {
		d.Fatalf("the Secret %s lacks targets.yaml", secret.Name)
	}
}

// mountedPolicy returns the servers' only declared policy as flags.
func (d *deployment) mountedPolicy() (flags []string) {
	pod := d.set().Spec.Template.Spec
	i := slices.IndexFunc(pod.Volumes, func(v corev1.Volume) bool { return v.Name == "backup-policies" })
	if i < 0 || !strings.Contains(pod.String(), "--backup-policies=") {
		d.Fatalf("the servers get no policies: %v", &pod)
	}
	text := testkit.Must(there.Client.CoreV1().ConfigMaps(d.name).Get(d.Context(), pod.Volumes[i].ConfigMap.Name, metav1.GetOptions{})).Data["policies.yaml"]
	var file struct{ Policies []map[string]json.RawMessage }
	if err := yaml.Unmarshal([]byte(text), &file); err != nil || len(file.Policies) != 1 {
		d.Fatalf("the policies are %q: %v", text, err)
	}
	for name, value := range file.Policies[0] {
		flags = append(flags, "--"+name+"="+strings.Trim(string(value), `"`))
	}
	return flags
}
