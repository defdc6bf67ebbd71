package months

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// scrubInterval stands for 30 days. The leader then lists the objects every quarter of it, in
	// place of every four minutes.
	scrubInterval = 40 * time.Second
	// listingLimit and scrubLimit are how long the status may vouch for a damaged backup.
	listingLimit = scrubInterval/4 + staleLimit
	scrubLimit   = scrubInterval + listingLimit

	configFile = "gabion-backup.json"
)

// share is the path under which a server sees the target. It is a link, unless the share is missing.
func (w *world) share(name string) string { return w.memory(name + "/share") }

// writeTargets returns the path of a server's targets file.
func (w *world) writeTargets(name string) string {
	settings := fmt.Sprintf("url: %q, init: true, min-age: 0", w.share(name))
	if *releaseFlag == "" {
		settings += fmt.Sprint(", scrub-interval: ", scrubInterval)
	}
	file := w.memory(name + "/targets.yaml")
	w.Must(errors.Join(os.Symlink(w.memory("backups"), w.share(name)), os.WriteFile(file, []byte("targets: {default: {"+settings+"}}"), 0o600)))
	return file
}

// storedFile is an object of the target.
type storedFile struct {
	path      string
	writtenAt time.Time
}

// filesIn lists a directory that backups may be changing, the oldest file first.
func filesIn(dir string) (files []storedFile) {
	_ = filepath.WalkDir(dir, func(path string, entry fs.DirEntry, _ error) error {
		if entry != nil && !entry.IsDir() && !strings.Contains(entry.Name(), "~") {
			if info, err := entry.Info(); err == nil {
				files = append(files, storedFile{path, info.ModTime()})
			}
		}
		return nil
	})
	slices.SortFunc(files, func(a, b storedFile) int { return a.writtenAt.Compare(b.writtenAt) })
	return files
}

// withTarget makes an operation of a fault of the target. At least one volume has a backup then.
func withTarget(fault func(*world, *volume)) func(*world) {
	return on(isVolume, func(w *world, v *volume) {
		if *releaseFlag == "" {
			w.backUp(v)
			fault(w, v)
		}
	})
}

// damageObjects spoils some objects of a volume's backups, or lets all old objects expire.
func (w *world) damageObjects(v *volume) {
	group, _, _ := strings.Cut(w.backups[len(w.backups)-1].id, "-")
	all := filesIn(w.memory("backups"))
	ofVolume := those(all, func(f storedFile) bool {
		return strings.Contains(f.path, "/"+group+"/") || filepath.Base(f.path) == configFile
	})
	records := those(ofVolume, func(f storedFile) bool { return !strings.Contains(f.path, "/data/") })
	victims := []storedFile{oneOf(w, ofVolume...), oneOf(w, ofVolume...), oneOf(w, ofVolume[len(ofVolume)*3/4:]...), oneOf(w, records...)}
	kind, spoil, limit := oneOf(w, "flipped", "missing", "expired", "unreadable"), os.Remove, listingLimit
	switch kind {
	case "flipped":
		spoil, limit = w.flip, scrubLimit
	case "expired":
		victims = all[:1+w.random.IntN(len(all)*3/4)]
	case "unreadable": // root could read a file without permissions
		spoil = func(path string) error { return errors.Join(os.Remove(path), os.Symlink(filepath.Base(path), path)) }
	}
	w.Report("%d objects are %s, in the backups of %s", len(victims), kind, v.name)
	for _, f := range victims {
		w.Note("%s: %s: %v", kind, f.path, spoil(f.path)) // retention may have removed it
	}
	w.awaitHealing(limit)
	w.deleteDamaged()
}

// flip changes one bit, but neither the size nor the time of a file.
func (w *world) flip(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	at := w.random.IntN(len(data))
	if filepath.Base(path) == configFile && data[at] >= '0' && data[at] <= '9' { // a higher format is never replaced
		at = 0
	}
	data[at] ^= 1 << w.random.IntN(8)
	return errors.Join(os.WriteFile(path, data, 0o600), os.Chtimes(path, info.ModTime(), info.ModTime()))
}

// loseRepository empties the target, or puts another repository there. The old one may come back.
func (w *world) loseRepository(*volume) {
	dir, away := w.memory("backups"), w.memory(w.newName("away"))
	swapped := w.oneIn(2)
	w.Report("the repository is swapped: %t, or else emptied", swapped)
	w.Must(errors.Join(os.Rename(dir, away), os.Mkdir(dir, 0o700)))
	other := fmt.Appendf(nil, `{"format":2,"nonce":"%08d"}`, w.next())
	if swapped {
		w.Must(os.WriteFile(filepath.Join(dir, configFile), other, 0o600))
	}
	w.awaitStatus("the repository is gone", func() bool { return !w.seen.allIsWell() && w.seen.status.GetBackups().GetRestorable() == 0 })
	_ = w.refused(w.cli("backup create", w.backups[len(w.backups)-1].volume.name))
	w.expectNoBackups(dir, map[bool][]byte{true: other}[swapped])
	if w.oneIn(2) {
		w.Must(errors.Join(os.RemoveAll(dir), os.Rename(away, dir)))
	} else {
		w.Must(os.RemoveAll(away))
		w.do("backup init")
		w.backups = nil
	}
	w.awaitHealing(0)
}

// expectNoBackups checks that no server has started a repository in a directory, or finished a backup.
func (w *world) expectNoBackups(dir string, config []byte) {
	found, _ := os.ReadFile(filepath.Join(dir, configFile)) // it may be absent
	manifests, err := filepath.Glob(filepath.Join(dir, "backups", "*", "*.manifest"))
	if w.Must(err); !bytes.Equal(found, config) || manifests != nil {
		w.Must(oneRepository.broken("%s has the configuration %q and the backups %v", dir, found, manifests))
	}
}

// loseShare leaves one server, often the Raft leader, with a bare mount point for some operations.
func (w *world) loseShare(v *volume) {
	n := oneOf(w, w.nodes...)
	if w.look(); w.oneIn(2) {
		n = oneOf(w, those(w.nodes, func(n *node) bool { return n.Node == w.seen.status.GetLeader() })...)
	}
	w.Report("%s lacks the share; %s leads", n.Node, w.seen.status.GetLeader())
	share := w.share(n.Node)
	w.Must(errors.Join(os.Remove(share), os.Mkdir(share, 0o700), os.WriteFile(filepath.Join(share, "README"), nil, 0o600)))
	w.awaitStatus(n.Node+" lacks the share", func() bool {
		return slices.ContainsFunc(w.seen.status.GetCauses(), func(c *metapb.Cause) bool {
			return c.GetObject() == "node "+n.Node && strings.Contains(c.GetProblem(), "backup target")
		})
	})
	w.update(v)
	w.backUp(v)
	w.liveOn(2)
	w.expectNoBackups(share, nil)
	w.Must(errors.Join(os.RemoveAll(share), os.Symlink(w.memory("backups"), share)))
	w.awaitHealing(0)
}

// awaitStatus waits until the status shows a fault that a listing reveals.
func (w *world) awaitStatus(fault string, shown func() bool) {
	for deadline := time.Now().Add(listingLimit); ; w.Pass(tick) {
		late := time.Now().After(deadline)
		if w.look(); shown() {
			return
		} else if late {
			w.Must(truthful.broken("for %v %s, but the status has %v and %v", listingLimit, fault, w.seen.status.GetBackups(), w.seen.status.GetCauses()))
		}
	}
}

// deleteDamaged does what the status advises if a damaged index keeps retention from freeing space.
// The model no longer knows which of the manual backups are whole.
func (w *world) deleteDamaged() {
	w.backups = nil
	var list []struct {
		ID, State string
		Suspect   bool
	}
	w.Must(json.Unmarshal([]byte(w.do("backup list")), &list))
	for _, b := range list {
		if b.Suspect || b.State == "unreadable" {
			w.must(w.cli("backup delete", b.ID, "--if-exists"), "corrupt")
		}
	}
}

// awaitHealing waits until no volume has a problem with its backups, and all of them restore. Once
// the limit has passed, the status may not vouch for a backup that fails.
func (w *world) awaitHealing(limit time.Duration) {
	began, results := time.Now(), map[string]error{}
	for ; ; w.Pass(tick) {
		waited := time.Since(began)
		w.look()
		volumes := w.usable(isVolume)
		ailing := slices.IndexFunc(volumes, func(v *volume) bool {
			r := w.seen.find(v.id).details.GetRestorability()
			return r.GetProblem() != "" || r.GetState() == metapb.Restorability_CHECKING
		})
		var problem *metapb.Restorability
		if ailing >= 0 {
			problem = w.seen.find(volumes[ailing].id).details.GetRestorability()
		}
		switch err := w.restoreVouched(volumes, results); {
		case err != nil && waited >= limit:
			w.Must(vouched.broken("%v after the fault, %v", waited.Round(time.Second), err))
		case err == nil && ailing < 0:
			w.Report("after %v, all backups restore", waited.Round(time.Second))
			return
		case waited > limit+workLimit:
			w.Must(finishes.broken("the backups of %s have not healed: %v", volumes[ailing].name, problem))
		}
	}
}

func (w *world) expectRestorable(volumes ...*volume) {
	w.look()
	if err := w.restoreVouched(volumes, map[string]error{}); err != nil {
		w.Must(vouched.broken("%v", err))
	}
}
