package months

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/chaos/internal/trial"
)

func (w *world) backUp(v *volume) *backup {
	b := &backup{content: v.content, volume: v, id: w.decode(w.do("backup create", v.name)).ID}
	w.backups = append(w.backups, b)
	return b
}

// backupOf returns a backup that was made by hand, or the policy's newest if the volume was idle during
// its job. Without either, it makes one.
func (w *world) backupOf(v *volume) *backup {
	choices := those(w.backups, func(b *backup) bool { return b.volume == v })
	last := w.seen.find(v.id).GetSchedules().GetBackup().GetLast()
	if last != nil {
		if states := v.statesBetween(time.Unix(0, last.GetStartedAt()), time.Unix(0, last.GetFinishedAt())); len(states) == 1 {
			choices = append(choices, &backup{states[0], last.GetBackupId(), v})
		}
	}
	if len(choices) == 0 {
		return w.backUp(v)
	}
	return oneOf(w, choices...)
}

func (w *world) deleteBackup() {
	if b := oneOf(w, w.backups...); b != nil {
		w.do("backup verify", b.id)
		w.do("backup delete", b.id, "--if-exists")
		w.backups = those(w.backups, func(other *backup) bool { return other != b })
	}
}

func (w *world) restore(source *volume) {
	if v := w.restored(source, false); v != nil {
		w.verify(v)
	}
}

// restoreLive changes a volume while it is being filled.
func (w *world) restoreLive(source *volume) {
	v := w.restored(source, true)
	if v == nil {
		return
	}
	defer hold(v)()
	w.update(v)
	[]func(*volume){w.trim, w.movePrimary, w.update}[w.random.IntN(3)](v)
	w.await(finishes, func() error {
		if o := w.seen.find(v.id); o.Filling() {
			return fmt.Errorf("%s is not filled: %v", v.name, o.GetLoad())
		}
		return nil
	})
	w.verify(v)
}

// restored returns a new volume with a backup of the source, or nil if that does not fit.
func (w *world) restored(source *volume, live bool) *volume {
	b := w.backupOf(source)
	v := w.newVolume(b.size())
	v.content = b.content
	args, request := v.policy(b.id, v.name), claimRequest(v)
	if live && *releaseFlag == "" {
		args, request.Parameters["restoreLive"] = append(args, "--live"), "true"
	}
	c := w.cli("backup restore", args...)
	if v.claim != "" {
		request.Parameters["restoreBackup"], request.Parameters["restoreTarget"] = b.id, "default"
		request.Parameters["restoreNamespace"] = namespace
		c = w.createClaim(request)
	}
	if !w.obtain(c, v.anywhere()) {
		return nil
	}
	w.adopt(v)
	return v
}

// attachBackup reads a backup as an NBD export, from the directory of the target.
func (w *world) attachBackup(v *volume) {
	if *releaseFlag != "" {
		return
	}
	b := w.backUp(v)
	_, err := w.once(call{"backup attach", func(ctx context.Context) (string, error) {
		cmd := exec.CommandContext(ctx, os.Getenv("GABION_BINARY"), "backup", "attach", b.id, "--target", w.memory("backups"))
		out, err := cmd.StdoutPipe()
		if err = cmp.Or(err, cmd.Start()); err != nil {
			return "", err
		}
		uri, _ := bufio.NewReader(out).ReadString('\n') // ParseURI refuses an empty line
		target, err := client.ParseURI(strings.TrimSpace(uri))
		var conn *client.Client
		if err == nil {
			conn, err = client.Dial(ctx, target, client.Config{})
		}
		if err == nil {
			err = errors.Join(b.compare(conn), conn.Close())
		}
		return "", errors.Join(err, cmd.Process.Signal(os.Interrupt), cmd.Wait())
	}})
	if err != nil {
		w.Must(exact.broken("the attached backup %s of %s: %v", b.id, v.name, err))
	}
}

func (w *world) damageAndRestore(v *volume) {
	b := w.backupOf(v)
	w.damage(v)
	w.restoreInPlace(v, b)
	w.verify(v)
}

// restoreInPlace discards the old content if a refusal offers that.
func (w *world) restoreInPlace(v *volume, b *backup) {
	w.detach(v)
	began, moving := time.Now(), slices.ContainsFunc(w.seen.liveObjects(), (*object).awaitsMove)
	next, cost := w.rewritten(v, b.content, sameData)
	refusal := w.ask(w.cli("backup restore", b.id, v.name, "--in-place"), want{bytes: cost + snapshotOverhead, beside: v})
	switch {
	case refusal == nil:
		w.look()
		w.adopt(snapshotOf(v, w.seen.find(v.id).GetOverwrite().GetSnapshotName()))
		v.changed(next, began)
	case offersDiscard(refusal):
		next, w.demand = w.rewritten(v, b.content, bothHoles)
		if _, err := w.try(w.advised(refusal, "backup restore")); err != nil {
			if !moving || !trial.HasCode(err, "no_space") { // a move may take the room between the two commands
				w.record(helpful.broken("%v, as advised by %v", err, refusal))
			}
			w.checkRefusal(err)
			return
		}
		v.changed(next, began)
	}
}

// standby follows a volume through two backups, and is promoted.
func (w *world) standby(source *volume) {
	v := w.newVolume(source.size())
	v.content, v.claim, v.standby = source.content, "", true
	source.followed = true
	defer hold(source, v)()
	// A standby waits for space instead of being refused, so its owner provides that.
	n := v.anywhere()
	if n.bytes += v.size()/40 + snapshotOverhead; !w.makeRoom(n) {
		return
	}
	w.backUp(source)
	if w.ask(w.cli("standby create", v.policy(v.name, "--source", source.id, "--target=default", "--interval=1s")...), n) != nil {
		return
	}
	w.await(finishes, func() error {
		if o := w.seen.find(v.name); o.Standby().GetApplied() == nil {
			return fmt.Errorf("standby %s has applied no backup: %v", v.name, o.GetLoad())
		}
		return nil
	})
	w.adopt(v)
	w.update(source)
	next, _ := w.rewritten(v, source.content, sameData)
	v.change(next, func() {
		w.backUp(source)
		w.do("standby promote", v.name)
	})
	if source.claim != "" {
		w.handOverClaim(source, v)
	}
	w.verify(v)
}

// handOverClaim completes a promotion as the manual says, and retains the source without its claim.
// Until then both volumes record the claim, so their backups rightly make a restore by name ambiguous.
func (w *world) handOverClaim(source, promoted *volume) {
	w.detach(source)
	w.detach(promoted)
	promoted.name, promoted.claim, source.claim = w.newName("v"), source.claim, ""
	w.do("volume assign", promoted.id, namespace+"/"+promoted.claim)
	w.must(w.createClaim(claimRequest(promoted)))
	if w.look(); w.seen.find(promoted.name).GetId() != promoted.id || w.seen.find(source.id).GetClaim() != nil {
		w.Must(finishes.broken("the claim %s did not pass from %s to %s", promoted.claim, source.id, promoted.id))
	}
	w.backUp(promoted) // only a backup records the change, and its schedule may be daily
}

func (w *world) changeBackupPolicy() {
	w.must(w.cli("backup policy delete", "--namespace", namespace), "not_found")
	w.do("backup policy set", "--namespace", namespace, "--schedule", oneOf(w, "20s", "1m", "@daily"), "--keep=5", "--keep-daily=2", "--adopt")
}

// startOldRepository gives the target the format of earlier releases.
func (w *world) startOldRepository() {
	w.Must(os.WriteFile(filepath.Join(w.memory("backups"), configFile), []byte(`{"format":1}`), 0o600))
}

// upgradeRepository leaves two thirds of the run to the old format.
func (w *world) upgradeRepository() {
	if time.Until(w.end) < *lengthFlag/3 && len(w.backups) > 0 {
		w.do("backup upgrade")
	}
}
