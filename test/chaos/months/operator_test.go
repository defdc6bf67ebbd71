package months

import (
	"slices"

	"github.com/gabion-storage/gabion/test/chaos/internal/trial"
)

// intact reports whether all hardware is in service.
func (w *world) intact() bool { return len(those(w.disks, (*disk).accepts)) == len(w.disks) }

// drain moves away what fits elsewhere, and then puts the disk back into service.
func (w *world) drain() {
	d, intact := oneOf(w, w.disks...), w.intact()
	d.draining = true
	defer func() { d.draining = false }()
	c := w.cli("disk drain", d.id)
	if _, err := w.once(c); !intact && trial.HasCode(err, "precondition") { // too few servers would be left
		w.checkRefusal(err)
		return
	}
	w.must(c)
	w.await(finishes, w.workIsDone)
	if intact && !slices.ContainsFunc(w.seen.liveObjects(), func(o *object) bool { return o.on(d) }) {
		w.do("disk drain", d.id, "--wait")
	}
	w.do("disk drain", d.id, "--undo")
}

// vacate must finish if the hardware is intact and the data fits. Otherwise the command may wait.
func (w *world) vacate() {
	n, intact := oneOf(w, those(w.disks, (*disk).accepts)...).node, w.intact()
	n.vacated = true
	if _, err := w.once(w.cli("node vacate", n.Node, "--timeout=5s")); err != nil {
		w.checkRefusal(err)
	}
	if intact {
		w.await(finishes, w.workIsDone)
		if !slices.ContainsFunc(w.seen.liveObjects(), (*object).misplaced) {
			w.do("node vacate", n.Node)
		}
	}
	w.do("node vacate", n.Node, "--undo")
	n.vacated = false
}

func (w *world) cordon() {
	n := oneOf(w, w.nodes...)
	n.cordoned = true
	w.do("node cordon", n.Node)
	w.liveOn(2)
	w.do("node uncordon", n.Node)
	n.cordoned = false
}

// swapDisk replaces a working disk by way of a free bay.
func (w *world) swapDisk() {
	old := oneOf(w, w.disks...)
	w.do("disk add", old.node.Node, w.newDisk(old.node, oneOf(w, "xfs", "ext4")).path)
	w.awaitDisks()
	old.draining = true
	w.do("disk drain", old.id)
	w.heal()
	w.do("disk drain", old.id, "--wait")
	w.must(w.cli("disk remove", old.id), "not_found")
	w.discardDisk(old)
}

func (w *world) tune() {
	relabelled := oneOf(w, w.disks...).id
	w.do("disk set", relabelled, "--type", oneOf(w, "ssd", "nvme"))
	w.do("rebalance limit", oneOf(w, "110MiB/s", "none"))
	w.do("rebalance pause")
	on(isVolume, (*world).rewrite)(w)
	w.do("rebalance resume")
	w.do("disk set", relabelled, "--type", "auto") // or the status warns of mixed volumes
}

func (w *world) changeCredentials() {
	name := w.newName("guest")
	w.do("credentials create", "read-only:"+name, "--file", w.memory(name), "--force")
	w.do("credentials renew", w.memory(name))
	w.do("credentials revoke", "read-only:"+name)
	w.do("token create")
	w.do("token revoke")
	w.do("tls set", "--certificate-lifetime", oneOf(w, "30d", "90d"))
}

func (w *world) changeTLS() {
	w.do("tls allow-plain")
	w.do("tls enable")
	w.do("tls require")
	w.do("tls rotate-ca")
}
