package diagnosis

import (
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// portCondition describes a node whose replica port most servers fail to reach.
func (in *Input) portCondition(n *metapb.Node) *metapb.Condition {
	var witnesses []string
	for _, w := range in.View.Nodes() {
		if in.Nodes.MTUMismatch(w.GetName(), n.GetName()) > 0 {
			witnesses = append(witnesses, w.GetName())
		}
	}
	if witnesses != nil {
		return condition(metapb.Condition_ERROR, "node "+n.GetName(), losesLargePackets(witnesses), in.mtuRemedy(witnesses[0], n))
	}
	return condition(metapb.Condition_ERROR, "node "+n.GetName(),
		fmt.Sprintf("The node is up, but other servers cannot reach its replica port, %s.", n.GetReplicaAddress()),
		"Check the firewall and the network for that port. Its replicas resync automatically when it is reachable.")
}

// pathCondition describes a node that fails to reach the replica ports of some others.
func (in *Input) pathCondition(from string, to []string) *metapb.Condition {
	reached := slices.DeleteFunc(slices.Clone(to), func(node string) bool { return in.Nodes.MTUMismatch(from, node) == 0 })
	if len(reached) == len(to) {
		return condition(metapb.Condition_WARNING, "node "+from, losesLargePackets(to), in.mtuRemedy(from, in.View.Node(to[0])))
	}
	return condition(metapb.Condition_WARNING, "node "+from,
		fmt.Sprintf("The node cannot reach the replica port of node %s.", text.FirstFew(to, itemsNamed)),
		"Check the firewall and the network between these nodes.")
}

func losesLargePackets(others []string) string {
	return fmt.Sprintf("Small packets pass between this node and node %s, but large ones are lost. The probable cause is an MTU mismatch.",
		text.FirstFew(others, itemsNamed))
}

// mtuRemedy has a ping that is as large as the packets that are lost.
func (in *Input) mtuRemedy(from string, to *metapb.Node) string {
	mtu := in.Nodes.MTUMismatch(from, to.GetName())
	host, _, _ := net.SplitHostPort(to.GetReplicaAddress())
	headers := 28 // of IP and ICMP
	if strings.Contains(host, ":") {
		headers = 48
	}
	return fmt.Sprintf("Node %s uses an MTU of %d. Run `ping -M do -s %d %s` on it: if that fails, raise the MTU of the switch ports and tunnels between the nodes, or lower that of the nodes.",
		from, mtu, max(mtu-headers, 0), text.ShellWord(host))
}
