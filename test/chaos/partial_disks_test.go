package chaos

import (
	"fmt"
	"math/rand/v2"
	"path/filepath"

	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
)

// failRange cuts the last third off a disk's device.
func (r *run) failRange(random *rand.Rand) {
	d := r.chooseDisk(r.steady, random)
	r.Must(d.Cut(diskSize / 3 * 2 &^ (blockSize - 1)))
	r.awaitRedundancy()
	r.Must(d.Cut(0))
	d.node.kill()
	r.Must(d.Remount())
	r.startServer(d.node)
}

// refuseFiles keeps a disk from creating images. Those that it has still work.
func (r *run) refuseFiles(random *rand.Rand) {
	d := r.chooseDisk(r.steady, random)
	undo, err := loopdisk.Refuse(filepath.Join(d.Point, "volumes"))
	r.Must(err)
	func() {
		defer func() { r.Must(undo()) }()
		r.awaitRedundancy()
	}()
	d.node.kill() // or the disk would be distrusted for as long as it has failed
	r.startServer(d.node)
}

// awaitRedundancy lets a fault last, and then waits until every volume has its replicas in spite of it.
func (r *run) awaitRedundancy() {
	r.Pass(faultLasts)
	r.pauseOperations()
	r.Await("every volume is redundant while the fault lasts", func() error {
		for _, v := range query[[]struct{ Name, Health string }](r, "volume", "list") {
			if v.Health != "healthy" {
				return fmt.Errorf("%s is %s", v.Name, v.Health)
			}
		}
		for _, snapshot := range query[[]volumeView](r, "snapshot", "list") {
			out, err := r.try("volume", "show", snapshot.Name)
			if err != nil { // a scheduled backup may have deleted it
				return err
			}
			shown, states := decode[volumeView](r, out), map[string]int{}
			for _, m := range shown.Members {
				states[m.State]++
			}
			if states["out"] > 0 && states["in"] < shown.Replicas {
				return fmt.Errorf("the replicas of %s are %v", snapshot.Name, states)
			}
		}
		return nil
	})
	r.Report("  every volume is redundant; the status has %v", query[statusView](r, "status").Causes)
}
