package cluster_test

import (
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// liveSite is a cluster whose target "default" has a backup of some content. Its fills are slow.
type liveSite struct {
	*rig.Cluster
	backups, backup string // the directory, and the id
	content         []byte
}

func newLiveSite(t *testing.T, servers int, content []byte, size string) *liveSite {
	dir := tempDir(t)
	s := &liveSite{backups: filepath.Join(dir, "backups"), content: content}
	writeTarget(t, filepath.Join(dir, "targets.yaml"), s.backups)
	s.Cluster = rig.Start(t, rig.Spec{Servers: servers, Flags: []string{"--backup-targets", filepath.Join(dir, "targets.yaml"), "--backup-rate", "1MiB/s"}})
	cli(t, s.Servers[0], "volume", "import", "db", imageFile(t, content), "--size", size, "--replicas", map[int]string{1: "1", 3: "3"}[servers])
	s.backup = vault{"--target", s.backups}.create(t, s.Servers[0], "db").ID
	return s
}

func volumeNamed(t *testing.T, s *cluster.Server, name string) *metapb.Volume {
	return testkit.Must(api(t, s).GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})).GetVolume()
}

func awaitFill(t *testing.T, s *cluster.Server, name string) {
	t.Helper()
	service := api(t, s)
	testkit.Eventually(t, 3*time.Minute, "the volume is filled", func() bool {
		r, err := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
		return err == nil && !r.GetVolume().Filling()
	})
}

// The simulator adds power cuts.
func TestLiveRestoreMatchesAModel(t *testing.T) {
	t.Parallel()
	seed := rand.Uint64()
	t.Log("seed", seed)
	random, s := rand.New(rand.NewPCG(seed, 0)), newLiveSite(t, 3, noise(1, 0, 160*mib), "192MiB")
	model := append(s.content, make([]byte, 32*mib)...)
	s.AwaitVoters(t)
	mentions(t, cli(t, s.Servers[0], "backup", "restore", "db", "copy", "--live"), "can be attached")
	uris := testkit.Must(s.Servers[0].Attach(t.Context(), "copy"))
	c := s.Follow(t, uris)
	use := func(off, length int64) (err error) {
		got := make([]byte, length)
		switch random.IntN(4) {
		case 0:
			clear(model[off:][:length])
			return c.Trim(off, length)
		case 1:
			copy(model[off:], noise(random.Uint64(), off, int(length)))
			return c.WriteDurable(model[off:][:length], off)
		}
		if _, err = c.ReadAt(got, off); err == nil {
			sameBytes(t, "a read", got, model[off:][:length])
		}
		return err
	}
	useSome := func() {
		for range 3 {
			testkit.Check(t, use(random.Int64N(int64(len(model))/4096-8)*4096, 4096*(1+random.Int64N(8))))
		}
	}
	for _, fault := range append([]int{2}, random.Perm(2)...) { // the outage needs missing data, even on a slow machine
		useSome()
		switch primary := s.Primary(t, "copy"); fault {
		case 0:
			primary.Kill()
			useSome()
			testkit.Check(t, primary.Start(t.Context()))
			s.AwaitInSync(t, "copy", 3)
		case 1:
			cli(t, primary, "volume", "move", "copy", "--to", s.Servers[map[bool]int{true: 1}[primary == s.Servers[0]]].Node)
		default:
			missing, got, read := volumeNamed(t, primary, "copy").Missing(), make([]byte, 4096), make(chan error)
			testkit.Check(t, os.Rename(s.backups, s.backups+".away"))
			go func() {
				_, err := c.ReadAt(make([]byte, missing[1]-missing[0]), missing[0])
				read <- err
			}()
			outputWith(t, primary, "may wait", "status")
			testkit.Check(t, errors.Join(os.Rename(s.backups+".away", s.backups), <-read))
			testkit.Must(c.ReadAt(got, missing[0]))
			sameBytes(t, "the read after the outage", got, model[missing[0]:][:4096])
		}
	}
	got := make([]byte, len(model))
	testkit.Must(c.ReadAt(got, 0))
	sameBytes(t, "the volume", got, model)
	awaitFill(t, s.Servers[0], "copy")
	testkit.Check(t, c.Flush())
	for _, server := range s.Servers {
		clear(got)
		testkit.Check(t, rig.ReadReplica(server.Disks[0], uris.VolumeID(), got, 0))
		sameBytes(t, "the replica of "+server.Node, got, model)
	}
}

func TestLiveRestoreWithoutItsRoot(t *testing.T) {
	t.Parallel()
	site := newLiveSite(t, 1, noise(1, 0, 64*mib), "64MiB")
	s, root, got := site.Servers[0], testkit.Must(filepath.Glob(site.backups + "/data/*/root/*"))[0], make([]byte, 64*mib)
	cli(t, s, "backup", "restore", "db", "copy", "--live")
	s.Kill()
	testkit.Check(t, errors.Join(os.Rename(root, root+"~"), s.Start(t.Context())))
	mentions(t, outputWith(t, s, filepath.Base(root), "status"), "gabion volume release")
	useVolume(t, s, "copy", func(c *client.Client) {
		if _, err := c.ReadAt(got[:mib], 63*mib); !errors.Is(err, block.ErrIO) {
			t.Errorf("a read of missing data returns %v", err)
		}
		testkit.Check(t, os.Rename(root+"~", root))
		testkit.Eventually(t, 2*time.Minute, "all data is readable", func() bool {
			_, err := c.ReadAt(got, 0)
			return err == nil
		})
	})
	sameBytes(t, "the volume", got, site.content)
}

func TestLiveRestoreOfADamagedBackup(t *testing.T) {
	t.Parallel()
	site := newLiveSite(t, 1, noise(1, 0, 6*mib), "16GiB")
	s, object := site.Servers[0], largestFile(t, site.backups)
	mentions(t, cliRefuses(t, s, 2, "backup", "restore", "db", "copy", "--live", "--target", site.backups+"/", "--in-place"), "--live")
	testkit.Check(t, os.Rename(object, object+"~"))
	for _, name := range []string{"copy", "released", "discarded"} {
		cli(t, s, "backup", "restore", "db", name, "--live")
		testkit.Eventually(t, time.Minute, "only the damage is missing, without any client", func() bool {
			v := volumeNamed(t, s, name)
			return v.Missing().Bytes() == mib && v.GetLoad().GetPermanent()
		})
	}
	lost := volumeNamed(t, s, "copy").Missing()[0]
	mentions(t, outputWith(t, s, "still needs backup", "status"), site.backup, "1MiB of 16GiB", "is missing", "gabion volume release")
	mentions(t, cli(t, s, "volume", "list"), "(filling)", "damaged")
	mentions(t, cli(t, s, "backup", "restore", "db", "copy", "--live"), "can be attached")
	mentions(t, cliRefuses(t, s, 1, "backup", "delete", site.backup), "is being restored from")
	cli(t, s, "volume", "resize", "copy", "--size", "17GiB")
	useVolume(t, s, "copy", func(c *client.Client) {
		got := make([]byte, mib)
		for at := int64(0); at < 6*mib; at += mib {
			if _, err := c.ReadAt(got, at); (err != nil) != (at == lost) {
				t.Fatalf("a read at %d: %v", at, err)
			} else if err == nil {
				sameBytes(t, "an intact chunk", got, site.content[at:][:mib])
			}
		}
		if status := testkit.Must(c.BlockStatus(lost, mib)); status[0].Zero {
			t.Errorf("the missing range has the status %+v", status)
		}
		copy(site.content[lost+4096:], noise(2, 0, 4096))
		testkit.Must(c.WriteAt(site.content[lost+4096:][:4096], lost+4096))
	})
	mentions(t, cliRefuses(t, s, 1, "volume", "release", "released"), "1MiB", "zeros", "--yes")
	asAdvised(t, s, cli(t, s, "volume", "show", "released"), "volume release", "--yes", "released")
	mentions(t, cliRefuses(t, s, 1, "backup", "restore", "db", "released", "--live"), "without some ranges", "it was released")
	if damaged := metric(t, s, "gabion_volume_damaged"); damaged != 2 {
		t.Errorf("the metrics have %v damaged volumes", damaged)
	}
	cli(t, s, "volume", "import", "other", imageFile(t, site.content[:mib]), "--replicas", "1")
	other := defaultVault.create(t, s, "other").ID
	cli(t, s, "backup", "restore", other, "discarded", "--in-place", "--discard", "--yes", other)

	snapshot := inBackground(t.Context(), s, []string{"snapshot", "create", "copy", "after", "--timeout", "3m"})
	testkit.Check(t, errors.Join(os.Rename(object+"~", object), <-snapshot))
	for name, want := range map[string][]byte{"after": site.content[lost:][:mib], "released": make([]byte, mib)} {
		useVolume(t, s, name, func(c *client.Client) {
			got := make([]byte, mib)
			testkit.Must(c.ReadAt(got, lost))
			sameBytes(t, name, got, want)
		})
	}
	if cli(t, s, "backup", "delete", site.backup); strings.Contains(cli(t, s, "volume", "list"), "filling") {
		t.Error("a volume is still being filled")
	}
}
