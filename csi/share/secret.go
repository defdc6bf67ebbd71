package share

import (
	"errors"
	"maps"

	"github.com/gabion-storage/gabion/internal/block"
)

// replaceSecret stores the Secret for this node's next export. A running export does not need it.
func (v *volume) replaceSecret(secret map[string]string) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if maps.Equal(v.rec.Secrets, secret) || v.phase == gone {
		return nil
	}
	rec := v.rec
	if rec.Secrets = secret; rec.Fallback == nil {
		rec.Fallback = map[string]string{}
		maps.Copy(rec.Fallback, v.rec.Secrets)
	}
	if err := rec.save(v.svc.cfg.StateDir); err != nil {
		return err
	}
	v.rec, v.backOff = rec, backOff{}
	v.svc.cfg.Log.Info("a shared volume has a new Secret", "volume_id", v.id)
	v.svc.reportSoon()
	return nil
}

// stage stages the volume with its newest Secret, or else with the one before it.
func (e *export) stage() error {
	err := e.stageWith(e.rec.Secrets)
	if err == nil || e.rec.Fallback == nil || errors.Is(err, block.ErrCorrupt) || e.stageWith(e.rec.Fallback) != nil {
		return err
	}
	e.fellBack = true
	e.cfg.Log.Warn("the new Secret of a shared volume has not opened it; using the previous one", "volume_id", e.id, "err", err)
	return nil
}

// confirmSecret forgets the previous Secret if an export has opened the volume with the current one.
func (v *volume) confirmSecret(e *export) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.rec.Fallback != nil && !e.fellBack && maps.Equal(v.rec.Secrets, e.rec.Secrets) {
		v.rec.Fallback = nil
		_ = v.rec.save(v.svc.cfg.StateDir) // the next plugin would confirm it again
	}
}

// supersedes reports whether the Secret of a publish request can be a newer version of the staged
// one. A missing or unrelated Secret must not replace the key of a volume.
func supersedes(published, staged map[string]string) bool {
	for key := range published {
		if _, ok := staged[key]; ok {
			return true
		}
	}
	return false
}
