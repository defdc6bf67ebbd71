package cluster_test

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	nbd "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// backupSite is a server with the target "default" and a file of backup policies.
type backupSite struct {
	*cluster.Server
	policies string
}

func newBackupSite(t *testing.T, backups string, more ...string) backupSite {
	dir := tempDir(t)
	targets, s := filepath.Join(dir, "targets.yaml"), backupSite{policies: filepath.Join(dir, "policies.yaml")}
	testkit.Check(t, os.WriteFile(targets, fmt.Appendf(nil, "targets: {default: {url: %s, init: true, min-age: 0}}\n", backups), 0o600))
	s.declare(t, "[]")
	flags := []string{"--backup-targets", targets, "--backup-policies", s.policies, "--default-replicas", "1", "--fault-injection"}
	s.Server = rig.Start(t, rig.Spec{Servers: 1, Flags: append(flags, more...)}).Servers[0]
	return s
}

func (s backupSite) declare(t *testing.T, list string) {
	testkit.Check(t, os.WriteFile(s.policies+".next", []byte("policies: "+list+"\n"), 0o600))
	testkit.Check(t, os.Rename(s.policies+".next", s.policies))
}

func (s backupSite) createClaim(t *testing.T, volume, claim string) {
	in := &metapb.CreateVolumeRequest{Name: volume, Size: mib, Claim: &metapb.Claim{Namespace: "shop", Name: claim}}
	testkit.Must(api(t, s.Server).CreateVolume(t.Context(), in))
}

func (s backupSite) backUp(t *testing.T, volume string) (id string) {
	return strings.Fields(cli(t, s.Server, "backup", "create", volume))[1]
}

func (s backupSite) hasBackup(t *testing.T, volume string) bool {
	out, _ := s.CLI(t.Context(), "backup", "list", "--volume", volume) // it fails before the first backup
	return strings.Contains(out, " finished")
}

// awaitCause waits until the only cause about backups has a kind and a text. "" means none.
func (s backupSite) awaitCause(t *testing.T, kind, says string) (nextStep string) {
	t.Helper()
	service := api(t, s.Server)
	testkit.Succeeds(t, 3*timeout, func() error {
		var got string
		for _, c := range testkit.Must(service.GetStatus(t.Context(), &metapb.GetStatusRequest{})).GetCauses() {
			if strings.HasPrefix(c.GetKind(), "Not") || strings.Contains(c.GetProblem(), "backup") {
				got, nextStep = got+c.GetKind()+": "+c.GetProblem()+"\n", c.GetNextStep()
			}
		}
		if kind == "" && got != "" || kind != "" && (!strings.HasPrefix(got, kind) || !strings.Contains(got, says) || strings.Count(got, "\n") > 1) {
			return fmt.Errorf("want %s with %q, got %q", kind, says, got)
		}
		return nil
	})
	return nextStep
}

func TestStatusTellsWhatCouldNotBeRestored(t *testing.T) {
	t.Parallel() // it mostly waits for surveys
	s := newBackupSite(t, tempDir(t))
	s.createClaim(t, "first", "orders")
	asAdvised(t, s.Server, s.awaitCause(t, "NotBackedUp", "no backup of it"), "backup policy set")
	s.awaitCause(t, "", "")
	good := s.backUp(t, "first")

	cli(t, s.Server, "volume", "delete", "first")
	s.createClaim(t, "empty", "orders")
	asAdvised(t, s.Server, s.awaitCause(t, "NotRestorable", good), "backup create")
	s.awaitCause(t, "NotRestorable", "created empty")
	cli(t, s.Server, "backup", "restore", good, "shop/orders", "--in-place")
	own := s.backUp(t, "empty")
	s.awaitCause(t, "", "")

	// A return to its own backup keeps the origin.
	cli(t, s.Server, "backup", "restore", own, "shop/orders", "--in-place")
	s.backUp(t, "empty")
	if list := cli(t, s.Server, "backup", "list", "-o", "json"); strings.Count(list, "overwritten_from") != 2 || strings.Count(list, good) != 3 {
		t.Errorf("the last two backups do not descend from %s: %s", good, list)
	}
}

// bind does what the CSI controller does when Kubernetes binds a volume to the claim shop/orders.
func (s backupSite) bind(t *testing.T, volume string) {
	service := api(t, s.Server)
	testkit.Succeeds(t, timeout, func() error {
		v := testkit.Must(service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: volume}})).GetVolume()
		_, err := service.RecordClaim(t.Context(), &metapb.RecordClaimRequest{
			VolumeId: v.GetId(), Version: v.GetVersion(), Claim: &metapb.Claim{Namespace: "shop", Name: "orders"}, Uid: block.NewUUID().String(),
		})
		return err
	})
}

func TestRestoreByNameFollowsTheClaim(t *testing.T) {
	s := newBackupSite(t, tempDir(t), "--delete-retention", "1h")
	wantRestored := func(after, want string) {
		t.Helper()
		var list []backup.Backup
		testkit.Check(t, json.Unmarshal([]byte(cli(t, s.Server, "backup", "list", "-o", "json")), &list))
		if got, err := (succession.Selection{}).Choose(backup.History(list, "shop/orders")); got.ID != want {
			t.Fatalf("after %s: got %q, %v; want %q", after, got.ID, err, want)
		}
	}
	s.createClaim(t, "january", "orders")
	s.bind(t, "january")
	january := s.backUp(t, "january")

	s.createClaim(t, "populated", "prime")
	s.backUp(t, "populated")
	s.bind(t, "populated")
	s.backUp(t, "january")
	wantRestored("a populator, before its volume's first backup", "")
	wantRestored("a populator", s.backUp(t, "populated"))

	cli(t, s.Server, "backup", "restore", january, "by-hand")
	cli(t, s.Server, "volume", "assign", "by-hand", "shop/orders")
	s.bind(t, "by-hand")
	byHand := s.backUp(t, "by-hand")
	s.backUp(t, "populated")
	wantRestored("a restore by hand", byHand)

	cli(t, s.Server, "volume", "delete", "by-hand")
	s.createClaim(t, "empty", "orders")
	s.bind(t, "empty")
	s.backUp(t, "empty")
	wantRestored("the claim came back empty", "")
	cli(t, s.Server, "volume", "delete", "empty")
	cli(t, s.Server, "volume", "undelete", "by-hand")
	s.bind(t, "by-hand")
	undeleted := s.backUp(t, "by-hand")
	wantRestored("an undelete", undeleted)

	cli(t, s.Server, "volume", "delete", "by-hand")
	cli(t, s.Server, "volume", "undelete", "by-hand", "--name", "look")
	s.backUp(t, "look")
	wantRestored("an undelete under another name", undeleted)
}

func TestClaimThatDropsOutOfItsBackups(t *testing.T) {
	t.Parallel() // it mostly waits for surveys
	s := newBackupSite(t, tempDir(t))
	s.createClaim(t, "db", "orders")
	s.createClaim(t, "scratch", "scratch")
	cli(t, s.Server, "backup", "policy", "set", "--schedule", "1s", "--keep", "2", "--expire-purged", "1s")
	testkit.Eventually(t, 3*timeout, "both are backed up", func() bool { return s.hasBackup(t, "db") && s.hasBackup(t, "scratch") })
	testkit.Succeeds(t, timeout, func() error { _, err := s.CLI(t.Context(), "volume", "delete", "scratch"); return err })
	testkit.Succeeds(t, timeout, func() error { return s.PurgeDeleted(t.Context()) })
	testkit.Eventually(t, 3*timeout, "the purged volume's backups expire", func() bool { return !s.hasBackup(t, "scratch") && s.hasBackup(t, "db") })

	cli(t, s.Server, "backup", "policy", "delete", "--yes", "cluster")
	optOut := s.awaitCause(t, "NotBackedUp", "no longer has a backup schedule")
	s.declare(t, `[{namespace: shop, schedule: "@daily", keep: 3, skip-temporary: true}]`)
	s.awaitCause(t, "", "")
	mentions(t, cli(t, s.Server, "backup", "policy", "list"), "shop", "@daily", "skipped")
	mentions(t, cliRefuses(t, s.Server, 1, "backup", "policy", "delete", "--namespace", "shop"), "backups.policies")
	s.declare(t, "[{keep: 3}]")
	s.awaitCause(t, "ServerProblem", "needs a schedule")

	s.declare(t, "[]")
	cli(t, s.Server, "backup", "policy", "delete", "--namespace", "shop")
	s.awaitCause(t, "NotBackedUp", "no longer has a backup schedule")
	asAdvised(t, s.Server, optOut, "volume set")
	s.awaitCause(t, "", "")
}

// The metadata backup lacks the policy, and has a volume that another has replaced since.
func TestStatusAfterAQuorumRecovery(t *testing.T) {
	t.Parallel() // it mostly waits for surveys
	s, saved := newBackupSite(t, tempDir(t)), filepath.Join(tempDir(t), "metadata")
	s.createClaim(t, "old", "orders")
	s.bind(t, "old")
	saveMetadata(t, s.Server, saved)
	cli(t, s.Server, "volume", "import", "new", imageFile(t, noise(1, 0, mib)))
	s.bind(t, "new")
	useVolume(t, s.Server, "new", func(c *nbd.Client) { testkit.Check(t, c.WriteDurable(noise(2, 0, mib), 0)) })
	cli(t, s.Server, "backup", "policy", "set", "--schedule", "1s", "--keep", "2")
	testkit.Eventually(t, 3*timeout, "the policy has made a backup", func() bool { return s.hasBackup(t, "new") })

	wipeData(t, s.Server)
	recoverMetadata(t, s.Server, "--from", saved, "--node", s.Node)
	outputWith(t, s.Server, "new", "volume", "list")
	s.bind(t, "new") // the controller finds no uid in the recovered record
	sameBytes(t, "the claim", bytesOf(t, s.Server, "shop/orders"), noise(2, 0, mib))
	s.awaitCause(t, "NotBackedUp", "The quorum recovery may have lost its backup policy")
	s.declare(t, `[{schedule: "@daily"}]`)
	outputWith(t, s.Server, "@daily", "backup", "policy", "list")
}

func TestReturnedSiteLearnsOfTheFailover(t *testing.T) {
	t.Parallel() // it mostly waits for surveys
	backups := tempDir(t)
	first, second := newBackupSite(t, backups), newBackupSite(t, backups)
	first.createClaim(t, "db", "orders")
	applied := first.backUp(t, "db")
	cli(t, second.Server, "standby", "create", "copy", "--source", "shop/orders", "--target", "default", "--interval", "1s")
	awaitStandby(t, second.Server, "copy", "applies the backup", func(v shownStandby) bool { return v.Standby.Backup == applied })
	cli(t, second.Server, "standby", "promote", "copy")
	second.backUp(t, "copy")
	first.backUp(t, "db")
	first.awaitCause(t, "NotRestorable", "may have replaced")
	second.awaitCause(t, "", "")
}

func TestSlipsInBackupCommands(t *testing.T) {
	s := newBackupSite(t, tempDir(t))
	mentions(t, cliRefuses(t, s.Server, 2, "backup", "policy", "set", "--schedule", "@daily", "--namespace", "shop", "--namespace", "web"), "once for each")
	cli(t, s.Server, "backup", "policy", "set", "--schedule", "@daily")
	s.createClaim(t, "a", "orders")
	s.createClaim(t, "b", "users")
	id := s.backUp(t, "a")
	mentions(t, cliRefuses(t, s.Server, 1, "backup", "restore", id, "shop/orders"), "is a claim", "--in-place")
	mentions(t, cliRefuses(t, s.Server, 1, "standby", "create", "shop/users", "--source", "a", "--target", "default"), "is a claim")
	for _, c := range []struct {
		asks, answer string
		args         []string
	}{
		{"of another volume, shop/orders", id, []string{"backup", "restore", id, "shop/users", "--in-place"}},
		{"covers 2 volumes", "cluster", []string{"backup", "policy", "delete"}},
	} {
		for answer, want := range []int{1, 0} {
			if code := typeAt(t, s.Server, c.asks, []string{"no", c.answer}[answer]+"\n", c.args...); code != want {
				t.Errorf("%v: the exit code is %d, want %d", c.args, code, want)
			}
		}
	}
	typeAt(t, s.Server, "is restored", "", "backup", "restore", id, "shop/orders", "--in-place")
}
