package cluster_test

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func retainingServer(t *testing.T, flags ...string) *cluster.Server {
	flags = append(flags, "--extent-size", "4MiB", "--default-replicas", "1", "--fault-injection")
	s := layout(t, cluster.Options{Disks: []string{rig.Mount(t, "xfs", 400*mib)}, Flags: flags})
	ready(t, s)
	return s
}

// The disk holds only one of the two volumes, and the second fails a write that finds no room.
func TestDeletedVolumeAndItsSnapshotsYieldToWrites(t *testing.T) {
	t.Parallel()
	s := retainingServer(t, "--delete-retention", "1d")
	write := func(name string) {
		cli(t, s, "volume", "create", name, "--size", "180MiB", "--on-full", "error", "--durability", "flush")
		useVolume(t, s, name, func(c *client.Client) {
			for off := int64(0); off < c.Export().Size; off += mib {
				_, err := c.WriteAt(noise(1, off, mib), off)
				testkit.Check(t, err)
			}
			testkit.Check(t, c.Flush())
		})
	}
	write("old")
	cli(t, s, "volume", "set", "old", "--snapshot-schedule", "2s")
	testkit.Eventually(t, patience, "a scheduled snapshot", func() bool { return len(snapshotNames(t, s, "old")) > 0 })
	testkit.Succeeds(t, patience, func() error { // refused while a snapshot is pending
		_, err := s.CLI(t.Context(), "volume", "delete", "old")
		return err
	})
	mentions(t, cli(t, s, "volume", "deleted"), "old")
	write("new")
	mentions(t, cli(t, s, "events"), "VolumePurged")
}

func TestDeleteRetentionFlagOverridesTheInitialPeriod(t *testing.T) {
	t.Parallel()
	for flags, retained := range map[string]bool{
		"": false,
		"--initial-delete-retention 1d --delete-retention 0":  false,
		"--initial-delete-retention 1d --delete-retention 2s": true,
	} {
		s := retainingServer(t, strings.Fields(flags)...)
		if flags == "" { // as after an upgrade of the chart
			s.Kill()
			s.Flags = append(s.Flags, "--initial-delete-retention", "1d")
			ready(t, s)
		}
		cli(t, s, "volume", "create", "db", "--size", "4MiB")
		if out := cli(t, s, "volume", "delete", "db"); strings.Contains(out, "undelete") != retained {
			t.Errorf("with the flags %q: %s", flags, out)
		}
		testkit.Eventually(t, patience, "the volume is purged", func() bool { return strings.Contains(cli(t, s, "events"), "VolumeDeleted") })
	}
}
