package bindings

import (
	"maps"
	"sync"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
)

// work is what the watches have left to do.
type work struct {
	bound     map[string]binding        // by volume id
	populated map[string]kube.Reference // unbound claims with a populator, by uid
}

func newWork() work { return work{map[string]binding{}, map[string]kube.Reference{}} }

// mirror joins the events of one pair of watches. It keeps deleted objects, because their last
// state counts, and it lasts only as long as the watches.
type mirror struct {
	changed chan struct{} // signals that there is work

	mu      sync.Mutex
	volumes map[string]reservation // of this driver, by name
	claims  map[string]binding     // by uid
	work    work
}

// reservation is what a PersistentVolume says.
type reservation struct{ volumeID, claimUID string }

func newMirror() *mirror {
	return &mirror{changed: make(chan struct{}, 1), volumes: map[string]reservation{}, claims: map[string]binding{}, work: newWork()}
}

func (m *mirror) putVolume(v kube.PersistentVolume) {
	if v.Spec.CSI.Driver != driver.Name {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.volumes[v.Metadata.Name] = reservation{v.Spec.CSI.VolumeHandle, v.Spec.ClaimRef.UID}
	m.join(m.claims[v.Spec.ClaimRef.UID])
}

func (m *mirror) putClaim(c kube.PersistentVolumeClaim) {
	b := bindingOf(c)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.claims[b.claim.UID] = b
	m.join(b)
	if needsVolume(c) {
		m.work.populated[b.claim.UID] = b.claim
		m.signal()
	}
}

// join adds work if the claim's PersistentVolume names the claim too.
func (m *mirror) join(b binding) {
	if r, ok := m.volumes[b.persistentVolume]; ok && r.claimUID == b.claim.UID {
		m.work.bound[r.volumeID] = b
		m.signal()
	}
}

func (m *mirror) signal() {
	select {
	case m.changed <- struct{}{}:
	default:
	}
}

// moveTo hands the new work over, and returns how many volumes it concerns. It replaces older work
// for the same volume or claim.
func (m *mirror) moveTo(w work) (volumes int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	maps.Copy(w.bound, m.work.bound)
	maps.Copy(w.populated, m.work.populated)
	volumes, m.work = len(m.work.bound), newWork()
	return volumes
}
