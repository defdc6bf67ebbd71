package chaos

import (
	"math/rand/v2"
	"time"
)

// trickle restarts a server behind a replica port that passes 16 KiB a second. Its replicas have
// missed writes, and their resyncs cannot finish.
func (r *run) trickle(random *rand.Rand) {
	n := r.chooseServer(random)
	n.kill()
	r.Must(n.rack.Trickle(ports.Replica, 16<<10))
	r.Pass(5 * time.Second)
	r.startServer(n)
	r.Pass(15 * time.Second)
	r.Must(n.rack.Limit(0))
}
