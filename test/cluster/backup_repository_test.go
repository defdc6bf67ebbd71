package cluster_test

import (
	"crypto/rand"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// No server starts or uses another repository until the operator says so.
func TestLostRepositoryNeedsInit(t *testing.T) {
	t.Parallel()
	const often = "scrub-interval: 20s" // listings follow each other by a quarter of it
	move := func(t *testing.T, s *provenSite, dir string) {
		s.backups = dir
		writeTarget(t, s.targets, dir, often)
	}
	for name, lose := range map[string]func(*testing.T, *provenSite){
		"emptied": func(t *testing.T, s *provenSite) { emptyDirectory(t, s.backups) },
		"new url": func(t *testing.T, s *provenSite) { move(t, s, tempDir(t)) },
		"another repository": func(t *testing.T, s *provenSite) {
			other, dir := directoryVault(t)
			cli(t, s.Server, "volume", "create", "other", "--size", "1MiB", "--backup-policy", "none")
			other.create(t, s.Server, "other")
			move(t, s, dir)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newProvenSite(t, often)
			lost := s.backUpRarely(t)
			before := s.ids(t)
			lose(t, s)
			found := filesBelow(t, s.backups)
			status := outputWith(t, s.Server, "0 of 1 volume can be restored", "status")
			if s.wantShown(t, "restorable +unknown"); strings.Contains(cli(t, s.Server, "volume", "show", "db"), lost) {
				t.Errorf("the volume still shows backup %s", lost)
			}
			mentions(t, status, "WARNING", `target "default"`, s.backups)
			cliRefuses(t, s.Server, 1, "status", "--check")
			if cell, restorable := s.backupCell(t), s.gauge(t, "gabion_volume_restorable"); cell != "unknown" || restorable != 0 {
				t.Errorf("the column is %q, and the metric is %v", cell, restorable)
			}
			mentions(t, cliRefuses(t, s.Server, 2, "backup", "create", "db", "--init"), "settings on the servers")
			mentions(t, cliRefuses(t, s.Server, 1, "backup", "create", "db"), "gabion backup init")
			mentions(t, cliRefuses(t, s.Server, 1, "backup", "list"), "gabion backup init")
			s.Kill()
			ready(t, s.Server)
			outputWith(t, s.Server, "gabion backup init", "status")
			if now := filesBelow(t, s.backups); !slices.Equal(now, found) {
				t.Fatalf("the target has %v, but had %v", now, found)
			}

			mentions(t, asAdvised(t, s.Server, status, "backup init"), s.backups)
			s.wantRestores(t, s.awaitBackup(t, before...))
			s.wantWell(t)
			cli(t, s.Server, "backup", "init") // a repetition changes nothing
			if events := eventsOf(t, s.Server, "RepositoryReplaced", "BackupLost"); len(events) != 2 || events[0].Type == events[1].Type {
				t.Errorf("want one event of each type, got %+v", events)
			}
		})
	}
}

// A repository that has moved with its backups is still the cluster's.
func TestMovedRepositoryNeedsNothing(t *testing.T) {
	t.Parallel()
	s := newProvenSite(t, "scrub-interval: 20s")
	id := s.backUpRarely(t)
	testkit.Check(t, os.Rename(s.backups, s.backups+"-moved"))
	outputWith(t, s.Server, "0 of 1 volume can be restored", "status")
	writeTarget(t, s.targets, s.backups+"-moved")
	s.wantWell(t)
	if events := eventsOf(t, s.Server, "RepositoryReplaced", "BackupLost"); len(events) > 0 || s.restorability(t).BackupID != id {
		t.Errorf("the cluster has given up backup %s: %+v", id, events)
	}
}

// sharedSite is three servers that each mount one share. A symbolic link stands for the mount.
type sharedSite struct {
	provenSite
	*racks
	mounts string // holds a mount point for each server
}

func newSharedSite(t *testing.T) *sharedSite {
	c := &sharedSite{provenSite: provenSite{backups: tempDir(t)}, mounts: tempDir(t)}
	spec := rig.Spec{Flags: []string{"--fault-injection"}}
	for _, node := range []string{"n1", "n2", "n3"} {
		point := filepath.Join(c.mounts, node)
		testkit.Check(t, os.Symlink(c.backups, point))
		testkit.Check(t, os.Mkdir(point+".bare", 0o700))
		testkit.Check(t, os.WriteFile(filepath.Join(point+".bare", "stray"), nil, 0o600))
		writeTarget(t, point+".yaml", point, "scrub-interval: 20s")
		spec.Overrides = append(spec.Overrides, cluster.Options{Flags: []string{"--backup-targets", point + ".yaml"}})
	}
	c.racks = &racks{Cluster: rig.Start(t, spec)}
	c.Server = c.Servers[0]
	c.importDB(t)
	return c
}

func (c *sharedSite) mount(t *testing.T, s *cluster.Server, dir string) {
	t.Helper()
	point := filepath.Join(c.mounts, s.Node)
	testkit.Check(t, os.Symlink(dir, point+".next"))
	testkit.Check(t, os.Rename(point+".next", point))
}

func TestServerWithoutTheShare(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newSharedSite(t)
	c.backUpOften(t)
	inOrder(t, []step{
		{"a follower that is the primary", func(t *testing.T) {
			follower := c.Servers[(slices.Index(c.Servers, c.leader(t))+1)%3]
			useVolume(t, c.Server, "db", func(*client.Client) { cli(t, c.Server, "volume", "move", "db", "--to", follower.Node) })
			c.outlastsUnmount(t, follower)
		}},
		{"the Raft leader", func(t *testing.T) { c.outlastsUnmount(t, c.leader(t)) }},
	})
	c.backUpRarely(t) // on a busy machine, frequent backups are overdue
	c.wantWell(t)
	t.Run("init on the server without the share", c.refusesInit)
}

// The other servers still have the repository, so it is not lost.
func (c *sharedSite) refusesInit(t *testing.T) {
	victim := c.Servers[1]
	bare := c.unmount(t, victim)
	mentions(t, cliRefuses(t, victim, 1, "backup", "init"), "node")
	wantBare(t, bare)
}

// unmount returns the bare mount point, which has a stray file.
func (c *sharedSite) unmount(t *testing.T, s *cluster.Server) (bare string) {
	t.Helper()
	bare = filepath.Join(c.mounts, s.Node+".bare")
	c.mount(t, s, bare)
	return bare
}

func wantBare(t *testing.T, dir string) {
	t.Helper()
	if files := filesBelow(t, dir); !slices.Equal(files, []string{"stray"}) {
		t.Errorf("the server's own disk has %v", files)
	}
}

func (c *sharedSite) outlastsUnmount(t *testing.T, victim *cluster.Server) {
	bare := c.unmount(t, victim)
	named := "node " + victim.Node + ": It cannot use a backup target"
	outputWith(t, c.Server, named, "status")
	useVolume(t, c.Server, "db", func(device *client.Client) {
		rand.Read(c.content[:mib])
		testkit.Check(t, device.WriteDurable(c.content[:mib], 0))
	})
	running := c.awaitBackup(t, c.ids(t)...) // its snapshot may precede the write
	c.wantRestores(t, c.awaitBackup(t, append(c.ids(t), running)...))
	c.wantRestores(t, defaultVault.create(t, victim, "db").ID)
	mentions(t, outputWith(t, c.Server, "1 of 1 volume can be restored", "status"), named)
	wantBare(t, bare)
	c.mount(t, victim, c.backups)
	testkit.Eventually(t, timeout, "the status no longer names the server", func() bool {
		return !strings.Contains(cli(t, c.Server, "status"), "cannot use a backup target")
	})
}

// The cluster also remembers the directories to which clients have backed up.
func TestClientDirectoryThatHasDisappeared(t *testing.T) {
	t.Parallel()
	s := newProvenSite(t)
	s.backups = tempDir(t)
	create := []string{"backup", "create", "db", "--target", s.backups}
	cli(t, s.Server, create...)
	emptyDirectory(t, s.backups)
	mentions(t, cliRefuses(t, s.Server, 1, create...), s.backups, "mount", "--init")
	testkit.Check(t, os.Remove(s.backups))
	mentions(t, cliRefuses(t, s.Server, 1, create...), s.backups, "mount", "--init")
	if _, err := os.Stat(s.backups); !errors.Is(err, fs.ErrNotExist) {
		t.Fatalf("a refused backup has made its directory: %v", err)
	}
	cli(t, s.Server, append(create, "--init")...)
	s.wantRestores(t, strings.Fields(cli(t, s.Server, create...))[1])
	mentions(t, cliRefuses(t, s.Server, 2, "backup", "init", "--target", s.backups), "add --init")
	mentions(t, cliRefuses(t, s.Server, 2, "backup", "create", "db", "--scrub-interval", "1d"), "--scrub-interval")
}
