package consensus

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func succeeds(t *testing.T, err error) {
	t.Helper()
	testkit.Check(t, err)
}

// survivor returns a closed directory whose state is in a snapshot and the log after it.
func survivor(t *testing.T) (dir string, values map[string]string) {
	dir, m := filepath.Join(t.TempDir(), "raft"), newList()
	n := open(t, single(t, dir, m))
	lead(t, n)
	put(t, n, "in", "snapshot")
	succeeds(t, n.raft.Snapshot().Error())
	put(t, n, "after", "snapshot")
	succeeds(t, n.Close())
	return dir, m.copy()
}

// seedFrom replays a directory, and returns the seed of its next epoch.
func seedFrom(t *testing.T, dir string) Seed {
	t.Helper()
	m := newList()
	stored, err := Replay(dir, m, testLog(t))
	succeeds(t, err)
	return Seed{
		Cluster: testCluster, Epoch: block.MetadataEpoch{Number: stored.Epoch.Number + 1, ID: block.NewUUID()},
		Node: "n1", Directory: block.NewUUID(), Index: stored.Index + 1, State: m.Snapshot(), Prepare: func() error { return nil },
	}
}

// servesAlone checks that a directory elects itself, has the values, and accepts a command.
func servesAlone(t *testing.T, dir string, epoch block.MetadataEpoch, values map[string]string) {
	t.Helper()
	m := newList()
	n := open(t, single(t, dir, m))
	lead(t, n)
	if voters, _ := n.Members(); n.Epoch() != epoch || !slices.Equal(voters, []string{"n1"}) || !maps.Equal(m.copy(), values) {
		t.Fatalf("epoch %v, voters %v, values %v; want %v, n1, %v", n.Epoch(), voters, m.copy(), epoch, values)
	}
	put(t, n, "in", values["in"])
	succeeds(t, n.Close())
}

func TestRebuildCrashesAtEveryStep(t *testing.T) {
	original, values := survivor(t)
	for done := range len(new(rebuild).steps()) + 1 {
		t.Run(fmt.Sprint("after ", done), func(t *testing.T) {
			t.Parallel()
			dir := filepath.Join(t.TempDir(), "raft")
			succeeds(t, copyTree(original, dir))
			first := &rebuild{dir: dir, Seed: seedFrom(t, dir)}
			steps := first.steps()
			for _, step := range steps[:done] {
				succeeds(t, step())
			}
			switch {
			case done <= 1:
				servesAlone(t, dir, block.MetadataEpoch{}, values)
			case done == len(steps):
				servesAlone(t, dir, first.Epoch, values)
			default:
				_, _, checkErr := OriginOf(dir)
				_, openErr := Open(single(t, dir, newList()))
				if !errors.Is(checkErr, block.ErrPrecondition) || !errors.Is(openErr, block.ErrPrecondition) {
					t.Fatalf("a half-rebuilt directory is not refused: %v; %v", checkErr, openErr)
				}
			}
			second := seedFrom(t, dir)
			kept, err := Rebuild(dir, second)
			succeeds(t, err)
			servesAlone(t, dir, second.Epoch, values)
			servesAlone(t, dir, second.Epoch, values) // now with a log

			if first.kept != "" {
				kept = first.kept
			}
			old := newList()
			stored, err := Replay(kept, old, testLog(t))
			if err != nil || !stored.Epoch.IsZero() || !maps.Equal(old.copy(), values) {
				t.Errorf("the copy %q has epoch %v and values %v: %v", kept, stored.Epoch, old.copy(), err)
			}
		})
	}
}

func TestRebuildBlankDirectoryAfterFailures(t *testing.T) {
	dir, m := filepath.Join(t.TempDir(), "raft"), newList()
	m.Values["in"] = "backup"
	for _, fail := range []func(*Seed){
		func(s *Seed) { s.State = func(io.Writer) error { return block.ErrIO } },
		func(s *Seed) { s.Prepare = func() error { return block.ErrIO } },
	} {
		seed := seedFrom(t, dir)
		fail(&seed)
		_, err := Rebuild(dir, seed)
		if stored, _ := Replay(dir, newList(), testLog(t)); !errors.Is(err, block.ErrIO) || !stored.Interrupted {
			t.Fatalf("%v, %+v; want ErrIO and an interrupted directory", err, stored)
		}
	}
	seed := seedFrom(t, dir)
	seed.State = m.Snapshot()
	_, err := Rebuild(dir, seed)
	succeeds(t, err)
	servesAlone(t, dir, seed.Epoch, m.Values)
}

func TestRebuildRefusesARunningNode(t *testing.T) {
	dir := t.TempDir()
	open(t, single(t, dir, newList()))
	_, replayErr := Replay(dir, newList(), testLog(t))
	_, rebuildErr := Rebuild(dir, Seed{})
	if !errors.Is(replayErr, block.ErrInUse) || !errors.Is(rebuildErr, block.ErrInUse) {
		t.Errorf("%v; %v; want ErrInUse", replayErr, rebuildErr)
	}
}

// The released binary reads format 1 only, and ignores unknown fields.
func TestOnlyALaterEpochRaisesTheIdentityFormat(t *testing.T) {
	for format, epoch := range map[int]block.MetadataEpoch{1: {}, 2: {Number: 1, ID: block.NewUUID()}} {
		dir := t.TempDir()
		_, err := EnterEpoch(dir, "n2", testCluster, epoch)
		succeeds(t, err)
		text, err := os.ReadFile(filepath.Join(dir, identityFile))
		succeeds(t, err)
		if !strings.Contains(string(text), fmt.Sprintf(`"format": %d`, format)) || strings.Contains(string(text), "epoch") == epoch.IsZero() {
			t.Errorf("epoch %v: %s", epoch, text)
		}
		if _, err := EnterEpoch(dir, "n2", testCluster, block.MetadataEpoch{Number: 1, ID: block.NewUUID()}); !errors.Is(err, block.ErrPrecondition) {
			t.Errorf("the directory changed its epoch: %v", err)
		}
	}
}

func TestRaftPortAdmitsOnlyItsEpoch(t *testing.T) {
	dir, _ := survivor(t)
	seed := seedFrom(t, dir)
	_, err := Rebuild(dir, seed)
	succeeds(t, err)
	n := open(t, single(t, dir, newList()))
	lead(t, n)
	sibling := block.MetadataEpoch{Number: seed.Epoch.Number, ID: block.NewUUID()}
	for _, epoch := range []block.MetadataEpoch{{}, sibling} {
		conn, err := net.Dial("tcp", n.Address())
		succeeds(t, err)
		id := testCluster.InEpoch(epoch)
		_, err = conn.Write(append([]byte(greeting), id.UUID[:]...))
		succeeds(t, errors.Join(err, conn.SetDeadline(time.Now().Add(20*time.Second))))
		if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
			t.Errorf("a peer of epoch %v was not disconnected: %v", epoch, err)
		}
		succeeds(t, conn.Close())
	}

	m := newList()
	config := single(t, t.TempDir(), m)
	config.Node, config.Bootstrap = "n2", false
	_, err = EnterEpoch(config.Dir, config.Node, testCluster, seed.Epoch)
	succeeds(t, err)
	joiner := open(t, config)
	succeeds(t, n.Admit(t.Context(), "n2", joiner.Address()))
	if !joiner.fsm.applied.wait(t.Context(), put(t, n, "new", "epoch"), joiner.Failed()) || m.get("in") != "snapshot" {
		t.Errorf("a node of the same epoch has %v", m.copy())
	}
}
