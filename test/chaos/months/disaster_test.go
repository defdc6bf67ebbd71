package months

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
)

// vouchedBackup is the backup from which the status says that a volume can be restored.
type vouchedBackup struct {
	id, volume string
	states     []content // of which it may be a mixture
}

// restoreVouched restores, in a fresh cluster, the backups that the last look called restorable.
// results has the outcomes of earlier calls, by the backup's id.
func (w *world) restoreVouched(volumes []*volume, results map[string]error) (failure error) {
	var all []vouchedBackup
	for _, v := range volumes {
		if r := w.seen.find(v.id).details.GetRestorability(); r.GetState() == metapb.Restorability_RESTORABLE {
			all = append(all, vouchedBackup{r.GetBackupId(), v.name, v.statesAt(time.Unix(0, r.GetTakenAt()))})
		}
	}
	untried := slices.DeleteFunc(slices.Clone(all), func(b vouchedBackup) bool { _, tried := results[b.id]; return tried })
	if len(untried) > 0 {
		dir := w.memory(w.newName("fresh"))
		w.during(func() { w.Must(restoreElsewhere(w.Ctx, w.memory("backups"), dir, untried, results)) }, func() {})
		w.Must(os.RemoveAll(dir))
	}
	for _, b := range all {
		if err := results[b.id]; err != nil {
			failure = errors.Join(failure, fmt.Errorf("%s is called restorable from %s: %w", b.volume, b.id, err))
		}
	}
	w.Note("restored %d of %d restorable volumes in a fresh cluster: %v", len(untried), len(all), failure)
	return failure
}

// restoreAll restores the whole cluster elsewhere with one command. A volume that has never had a claim
// or a standby has no rival for its name, so it must return with its newest backup.
func (w *world) restoreAll() {
	v := w.pick(func(v *volume) bool {
		o := w.seen.find(v.id)
		return hasNoRival(v) && v.claim == "" && o.GetClaim() == nil && o.GetClaimState() == nil && o.GetLoad() == nil && !v.clone
	})
	if v == nil || *releaseFlag != "" {
		return
	}
	b, dir := vouchedBackup{w.backUp(v).id, v.name, []content{v.content}}, w.memory(w.newName("fresh"))
	w.during(func() {
		err := elsewhere(w.Ctx, w.memory("backups"), dir, func(s *cluster.Server, target string) error {
			_, refusals := s.CLI(w.Ctx, "backup", "restore", "--all", "--default-policy", "--replicas=1", "--target", target)
			if err := b.compare(w.Ctx, s, filepath.Join(dir, b.id)); err != nil {
				return exact.broken("%s after a restore of all volumes: %v", b.volume, errors.Join(err, refusals))
			}
			return nil
		})
		w.Must(errors.Join(err, os.RemoveAll(dir)))
	}, func() {})
}

func restoreElsewhere(ctx context.Context, repository, dir string, backups []vouchedBackup, results map[string]error) error {
	return elsewhere(ctx, repository, dir, func(s *cluster.Server, target string) error {
		for _, b := range backups {
			results[b.id] = b.restore(ctx, s, target, filepath.Join(dir, b.id))
		}
		return nil
	})
}

// elsewhere runs f with a fresh cluster and a copy of the repository. A restore records and repairs
// damage, which the cluster under test must find by itself.
func elsewhere(ctx context.Context, repository, dir string, f func(s *cluster.Server, target string) error) error {
	target := filepath.Join(dir, "backups")
	for _, f := range filesIn(repository) {
		link := target + f.path[len(repository):]
		if err := os.MkdirAll(filepath.Dir(link), 0o700); err != nil {
			return err
		}
		_ = os.Link(f.path, link) // retention may have removed it
	}
	s, err := cluster.Start(ctx, cluster.Options{Binary: os.Getenv("GABION_BINARY"), Dir: filepath.Join(dir, "server")})
	if err != nil {
		return err
	}
	defer s.Kill()
	return f(s, target)
}

func (b vouchedBackup) restore(ctx context.Context, s *cluster.Server, target, file string) error {
	if _, err := s.CLI(ctx, "backup", "restore", b.id, b.volume, "--default-policy", "--replicas=1", "--target", target); err != nil {
		return err
	}
	return b.compare(ctx, s, file)
}

// compare checks the restored volume against the model.
func (b vouchedBackup) compare(ctx context.Context, s *cluster.Server, file string) error {
	if _, err := s.CLI(ctx, "volume", "export", b.volume, file); err != nil {
		return err
	}
	image, err := os.ReadFile(file)
	if err = errors.Join(err, os.RemoveAll(file)); err != nil {
		return err
	}
	if !slices.ContainsFunc(b.states, func(c content) bool { return c.size() == int64(len(image)) }) {
		return fmt.Errorf("it has %d bytes", len(image))
	}
	want := make([]byte, pageSize)
	for i := range len(image) / pageSize {
		got := image[i*pageSize:][:pageSize]
		if !slices.ContainsFunc(b.states, func(c content) bool { return i < len(c) && bytes.Equal(got, c.render(want, i)) }) {
			return fmt.Errorf("offset %d has %x…%x, as none of %d states of the model", i*pageSize, got[:8], got[pageSize-8:], len(b.states))
		}
	}
	return nil
}
