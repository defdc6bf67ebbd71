package lab

import "encoding/json"

// addrD is the storage namespace's address for a fourth server.
const addrD = "10.77.0.5"

// NewFourRacks is NewRacks with a fourth server, so that a drain has a target for one of three
// replicas.
func (t *T) NewFourRacks(flags ...string) []*Server {
	servers := t.NewRacks(flags...)
	t.ip(storageNS, "addr add "+addrD+"/32 dev lo")
	return append(servers, t.newServer("server4", addrD, []string{"--node", "s4", "--rack", "r4", "--join", servers[0].Metadata()}, flags))
}

// InSync returns the nodes that have a reachable, in-sync replica of a volume or snapshot,
// according to this server.
func (s *Server) InSync(name string) (nodes []string) {
	var shown struct {
		Members []struct {
			Node, State string
			Away        bool
		}
	}
	s.t.Check(json.Unmarshal([]byte(s.CLI("volume", "show", name, "-o", "json")), &shown), "gabion volume show")
	for _, m := range shown.Members {
		if m.State == "in" && !m.Away {
			nodes = append(nodes, m.Node)
		}
	}
	return nodes
}
