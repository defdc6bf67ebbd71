package cluster_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	rescueGroup = 4 * mib // an extent group
	rescueSize  = 12 * rescueGroup
	rescueQuiet = 512 << 10 // the only block that is written in its extent
)

// wreck is what remains of three servers with two disks each, after their metadata was wiped.
type wreck struct {
	*specimen
	disks []string // the last is stale
}

type rescueReport struct {
	File     string
	Whole    bool
	Notes    []string
	Replaced int64 `json:"replaced_bytes"`
	Ranges   []struct {
		Offset, Length int
		Problem        string
	}
}

func TestRescueWithoutMetadata(t *testing.T) {
	t.Parallel()
	w := new(wreck)
	inOrder(t, []step{
		{"lose the cluster", func(step *testing.T) { w.build(step, t) }},
		{"every flushed byte is returned", w.whole},
		{"absent disks are named", w.absentDisks},
		{"corrupt blocks are replaced or named", w.corruptBlocks},
	})
}

func (w *wreck) build(t, whole *testing.T) {
	random, r := seeded(t), &racks{Cluster: rig.New(rig.Spec{BootstrapFlags: []string{"--extent-size", "256KiB"}})}
	for range 3 {
		disks := []string{tempDir(whole), tempDir(whole)}
		r.AddWith(whole, cluster.Options{Disks: disks})
		w.disks = append(w.disks, disks...)
	}
	r.settled(t)
	n1, n3 := r.Servers[0], r.Servers[2]
	// A volume stays on its disks while it fits. Only a change of their type makes it use others.
	cli(t, n1, "rebalance", "pause")
	setType := func(disk int, diskType string) {
		for _, s := range r.Servers {
			cli(t, n1, "disk", "set", s.Node+":"+s.Disks[disk], "--type", diskType)
		}
	}
	setType(0, "chosen")
	r.uris = volume(t, n1, "db", fmt.Sprint(rescueSize), "--replicas", "3", "--rack", n1.Rack, "--type", "chosen")
	w.specimen = &specimen{r, "db", make([]byte, rescueSize)}
	conn := connect(t, n1, r.uris)
	scatter := func(groups int) {
		for off := 0; off < groups*rescueGroup; off += mib {
			data := noise(random.Uint64(), 0, checksumBlock*(1+random.IntN(32)))
			copy(w.model[off:], data)
			testkit.Check(t, conn.write(int64(off), data))
		}
		testkit.Check(t, conn.flush())
	}
	copy(w.model[rescueQuiet:], page('q'))
	testkit.Check(t, conn.write(rescueQuiet, page('q')))
	scatter(4)
	setType(1, "chosen")
	setType(0, "other")
	scatter(9)
	setType(0, "chosen")
	for _, s := range r.Servers {
		if len(w.files(s, "head.img")) != 2 {
			t.Fatalf("the volume is not on both disks of %s", s.Node)
		}
	}
	mentions(t, cliRefuses(t, n1, 1, "rescue", "list", w.disks[0]), "stop the server")

	testkit.Check(t, n3.Stop())
	n3.Disks = n3.Disks[:1]
	ready(t, n3)
	scatter(11) // two more groups are allocated meanwhile, and the last never is
	w.await(t, n1, "exactly one replica is out", func(state *metapb.GetVolumeResponse) bool {
		return len(slices.DeleteFunc(state.Replicas, func(m *metapb.Replica) bool { return m.State == metapb.Replica_IN })) == 1
	})
	scatter(11)
	for _, s := range r.Servers {
		testkit.Check(t, s.Signal(syscall.SIGSTOP)) // so that none reacts to the death of another
	}
	for _, s := range r.Servers {
		s.Kill()
		testkit.Check(t, os.RemoveAll(filepath.Join(s.Dir, "data")))
	}
}

// assemble runs the command, and checks that it names every block that differs from the model.
func (w *wreck) assemble(t *testing.T, disks ...string) (report rescueReport, problems []string) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "db.raw")
	out, err := w.Servers[0].CLI(t.Context(), append([]string{"rescue", "assemble", "-o", "json", "db", file}, disks...)...)
	if jsonErr := json.Unmarshal([]byte(out), &report); jsonErr != nil {
		t.Fatal(err, jsonErr)
	}
	code := cluster.ExitCode(err)
	if _, absent := os.Stat(file); report.Whole != (code == 0) || report.Whole != (absent == nil) || report.Whole != (len(report.Ranges) == 0) {
		t.Errorf("exit code %d, %v: %s", code, absent, out)
	}
	got, err := os.ReadFile(report.File)
	testkit.Check(t, err)
	for _, r := range report.Ranges {
		copy(got[r.Offset:][:r.Length], w.model[r.Offset:])
		problems = append(problems, r.Problem)
	}
	if off := firstDifference(got, w.model); off >= 0 || len(got) != len(w.model) {
		t.Errorf("the image of %d bytes is wrong at %d, which is not named: %s", len(got), off, out)
	}
	slices.Sort(problems)
	return report, slices.Compact(problems)
}

// changes lists the names, sizes and modification times of everything on the disks.
func (w *wreck) changes(t *testing.T) (list []string) {
	for _, disk := range w.disks {
		testkit.Check(t, filepath.Walk(disk, func(path string, info fs.FileInfo, err error) error {
			if err == nil {
				list = append(list, fmt.Sprint(path, info.Size(), info.ModTime()))
			}
			return err
		}))
	}
	return list
}

func (w *wreck) whole(t *testing.T) {
	before := w.changes(t)
	list := cli(t, w.Servers[0], append([]string{"rescue", "list"}, w.disks...)...)
	mentions(t, list, "db", w.uris.VolumeID(), "48MiB", "whole", w.disks[5]+" is stale")
	staleFirst := slices.Clone(w.disks)
	slices.Reverse(staleFirst)
	for _, disks := range [][]string{staleFirst, w.disks[:5]} {
		if report, _ := w.assemble(t, disks...); !report.Whole {
			t.Errorf("from %d disks: %+v", len(disks), report)
		}
	}
	if !slices.Equal(before, w.changes(t)) {
		t.Error("rescue changed a disk")
	}
}

func (w *wreck) absentDisks(t *testing.T) {
	for _, c := range []struct {
		disks []string
		want  []string
	}{
		{w.disks[1:], []string{"unproven"}},
		{w.disks[:1], []string{"missing", "unproven"}},
		{w.disks[4:], []string{"stale", "unproven"}},
	} {
		if report, problems := w.assemble(t, c.disks...); !slices.Equal(problems, c.want) {
			t.Errorf("from %q: want %q, got %+v", c.disks, c.want, report)
		}
	}
}

// corruptBlocks damages a region that is not dirty, so that the crash has left its checksums trusted.
func (w *wreck) corruptBlocks(t *testing.T) {
	const off = rescueQuiet + 128<<10
	for n, s := range w.Servers {
		for _, path := range w.files(s, "head.img") {
			f, err := os.OpenFile(path, os.O_WRONLY, 0)
			testkit.Check(t, err)
			_, err = f.WriteAt(page('X'), off)
			testkit.Check(t, errors.Join(err, f.Close()))
		}
		report, problems := w.assemble(t, w.disks...)
		if n == 0 && (!report.Whole || report.Replaced != checksumBlock) {
			t.Errorf("with one bad replica: %+v", report)
		}
		if n == 2 && (!slices.Equal(problems, []string{"corrupt"}) || report.Ranges[0].Offset != off || report.Ranges[0].Length != checksumBlock) {
			t.Errorf("with only bad replicas: %+v", report)
		}
	}
}
