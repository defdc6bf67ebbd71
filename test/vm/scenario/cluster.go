package scenario

import (
	"time"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

const (
	mib = 1 << 20
	gib = 1 << 30
	tib = 1 << 40
)

// await polls slowly, because asking costs an emulated machine much.
func await(t *lab.T, what string, ok func() bool) {
	t.Eventually(2*time.Minute, what, func() bool {
		t.Pause(time.Second)
		return ok()
	})
}

// cluster starts a server, and a plugin of all services on the consumer node.
func cluster(t *lab.T, serverFlags ...string) (*lab.Server, *lab.Plugin) {
	t.LoadDriver()
	s := t.Server(serverFlags...)
	return s, t.Plugin()
}

// splitCluster is cluster with a controller plugin beside the server and a node plugin on the consumer
// node, as Kubernetes has them: a controller is not ready without the metadata service, a node
// plugin is.
func splitCluster(t *lab.T) (s *lab.Server, controller, node *lab.Plugin) {
	t.LoadDriver()
	s = t.Server()
	return s, t.ControllerPlugin(), t.NodePlugin()
}
