package share

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
)

// relayPort is privileged, so that no ordinary process can pose as a relay while the plugin is
// down. It is below the range from which the kernel's NFS client takes its source ports.
const relayPort = 449

// record is what a plugin needs to continue a staged volume after a restart.
type record struct {
	Volume  string     `json:"volume"`
	Client  string     `json:"client"`
	Staging string     `json:"staging"`
	Relay   netip.Addr `json:"relay"`
	// From the first answer of the metadata service:
	Cluster  string `json:"cluster,omitempty"`
	ReadOnly bool   `json:"read_only,omitempty"`
	// From the stage request, for an export:
	FSType  string            `json:"fs_type,omitempty"`
	Flags   []string          `json:"flags,omitempty"`
	Context map[string]string `json:"context,omitempty"`
	Secrets map[string]string `json:"secrets,omitempty"`
	// Fallback is what Secrets has replaced, until Secrets has opened the volume. Like Secrets, it is
	// empty for the default Secret. nil: there is none.
	Fallback map[string]string `json:"fallback,omitzero"`
}

func newRecord(id block.VolumeID, staging string, in *csispec.NodeStageVolumeRequest) record {
	m := in.GetVolumeCapability().GetMount()
	return record{
		Volume: id.String(), Client: in.GetPublishContext()[driver.AttachmentKey], Staging: staging,
		Relay:  netip.AddrFrom4([4]byte{127, 1 + rand.N[byte](254), rand.N[byte](255), 1 + rand.N[byte](254)}),
		FSType: cmp.Or(m.GetFsType(), in.GetVolumeContext()[driver.FSTypeKey]), Flags: m.GetMountFlags(),
		Context: in.GetVolumeContext(), Secrets: in.GetSecrets(),
	}
}

// mountPoint is where the NFS client is mounted below a staging path.
func mountPoint(staging string) string { return staging + "/nfs" }

// exportPoint is where the exporter mounts the volume below a staging path.
func exportPoint(staging string) string { return staging + "/volume" }

func recordPath(dir, volume string) string { return filepath.Join(dir, volume+".json") }

func (r record) save(dir string) error {
	b, err := json.Marshal(r)
	if err == nil {
		err = atomicfile.Write(recordPath(dir, r.Volume), b)
	}
	if err != nil {
		return fmt.Errorf("%w: saving the state of volume %s: %w", block.ErrIO, r.Volume, err)
	}
	return nil
}

// Records returns the state files of the shared volumes that are staged with a state directory.
func Records(dir string) (paths []string, _ error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("%w: listing the shared volumes of this node: %w", block.ErrUnavailable, err)
	}
	for _, e := range entries {
		if filepath.Ext(e.Name()) == ".json" {
			paths = append(paths, filepath.Join(dir, e.Name()))
		}
	}
	return paths, nil
}

// parseRecord never quotes the file, which may hold a secret.
func parseRecord(b []byte) (r record, id block.VolumeID, err error) {
	if json.Unmarshal(b, &r) == nil && r.Relay.Is4() && r.Relay.IsLoopback() && filepath.IsAbs(r.Staging) {
		if id.UUID, err = block.ParseUUID(r.Volume); err == nil {
			return r, id, nil
		}
	}
	return record{}, block.VolumeID{}, fmt.Errorf("%w: it is not the state of a shared volume", block.ErrCorrupt)
}

// sameRequest reports whether two records come from equal stage requests.
func (r record) sameRequest(o record) bool {
	return r.Client == o.Client && r.Staging == o.Staging && r.FSType == o.FSType && slices.Equal(r.Flags, o.Flags) &&
		maps.Equal(r.Context, o.Context) && maps.Equal(r.Secrets, o.Secrets)
}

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
