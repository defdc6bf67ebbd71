package diagnosis

import (
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const startReadmitted = "start `gabion server` on it with --join, an empty --data and its disks."

func (d *diagnoser) nodeConditions() (list []*metapb.Condition) {
	for _, n := range d.View.Nodes() {
		if c := d.outage(n.GetName()); c != nil {
			remedy := startAdvice(n)
			if query.AwaitsServer(n) {
				remedy = "It was readmitted: " + startReadmitted
			} else if !d.downWithData[n.GetName()] && !n.GetDeparture().GetKubernetes() {
				remedy = fmt.Sprintf("Start `gabion server` on it. It holds no volume data, so if it will not return, run `gabion node remove %s`.", text.ShellWord(n.GetName()))
			}
			list = append(list, condition(metapb.Condition_ERROR, "node "+n.GetName(),
				"The node is down: it has sent no heartbeat for "+d.silence(n.GetName())+".", remedy))
			c.explains(list[len(list)-1])
		}
	}
	return list
}

// silence describes the time since a node was last heard from.
func (in *Input) silence(node string) string {
	at, _ := in.Nodes.LastSeen(node)
	since := func(t time.Time) string { return in.Now.Sub(t).Round(time.Second).String() }
	switch outage := in.View.Outage(node); {
	case !at.IsZero():
		return since(at)
	case outage == nil:
		return "the whole term of the current leader"
	case outage.GetEarlier():
		return "at least " + since(time.Unix(0, outage.GetSince()))
	default:
		return since(time.Unix(0, outage.GetSince()))
	}
}

// defaultReplicaConditions reports why a volume with the default policy cannot be created.
func defaultReplicaConditions(v *metadata.View) (list []*metapb.Condition) {
	serving := map[string]bool{}
	for _, d := range v.Disks() {
		if d.GetNode() != "" || d.GetSwapping() { // a failed or swapped disk is a cause of its own
			serving[d.LastNode()] = true
		}
	}
	switch want := int(v.Cluster().GetDefaultReplicas()); {
	case len(serving) == 0:
		list = append(list, condition(metapb.Condition_ERROR, "cluster",
			"No disk is registered, so no volume can be created.", "Start a server with --disk DIR, or run `gabion disk add NODE PATH`."))
	case len(serving) < want:
		list = append(list, condition(metapb.Condition_WARNING, "cluster",
			fmt.Sprintf("New volumes get %d replicas by default, but only %s disks.", want, nodesHave(len(serving))),
			fmt.Sprintf("Create volumes with --replicas %d, add nodes, or restart the servers with --default-replicas %[1]d.", len(serving))))
	}
	return list
}

func nodesHave(n int) string {
	if n == 1 {
		return "1 node has"
	}
	return fmt.Sprintf("%d nodes have", n)
}

// cordonConditions keeps a cordon from being forgotten.
func cordonConditions(nodes ...*metapb.Node) (list []*metapb.Condition) {
	for _, n := range nodes {
		if n.GetCordoned() {
			list = append(list, condition(metapb.Condition_WARNING, "node "+n.GetName(),
				"The node is cordoned: new data and primaries go to other nodes.",
				fmt.Sprintf("Run `gabion node uncordon %s` to use it again.", text.ShellWord(n.GetName()))))
		}
	}
	return list
}

// tlsConditions reports an unfinished switch to TLS, and a CA rotation that takes long. Each server
// reports the mode off itself, since only it knows whether that was intended.
func (in *Input) tlsConditions() (list []*metapb.Condition) {
	const rotationOverdue = 10 * time.Minute
	warn := func(problem, remedy string) {
		list = append(list, condition(metapb.Condition_WARNING, "cluster", problem, remedy))
	}
	switch in.View.TLSSettings().GetMode() {
	case metapb.TLSMode_TLS_PREPARING:
		warn("TLS is not in use yet: a server has not stored the cluster CA.", "Start or remove the servers that `gabion tls status` shows as behind.")
	case metapb.TLSMode_TLS_OPTIONAL:
		warn("TLS is optional, so the servers still accept clients without credentials.", "Give every client credentials, then run `gabion tls require`.")
	}
	if age := in.Now.Sub(time.Unix(0, in.View.Security().GetRotatedAt())); in.View.RotatingCA() && age >= rotationOverdue {
		problem := fmt.Sprintf("The CA rotation that started %v ago still waits for ", age.Round(time.Minute))
		if len(in.AwaitedClients) > 0 {
			warn(problem+text.FirstFew(in.AwaitedClients, itemsNamed)+".", "Run `gabion credentials renew` with those credentials, revoke them, or run `gabion tls rotate-ca --force`.")
		} else {
			warn(problem+"a server.", "Start or remove the servers that `gabion tls status` shows as behind.")
		}
	}
	return list
}

// Quorum describes the servers of the metadata service.
type Quorum struct {
	Electors  []consensus.Elector           // Healthy: it is up; Alive: it can also append to its log
	Standings map[string]consensus.Standing // by name
	// Voting names the voters of Raft's latest configuration. The quorum can depend on a promoted
	// server before Electors, which has the acknowledged roles, shows it as a voter.
	Voting []string
	// Unconfirmed is why no leader confirms the state, or nil. If it is set, the only elector is the
	// server that answers.
	Unconfirmed error
}

// votes reports whether a server is a voter, or is being promoted.
func (q Quorum) votes(e consensus.Elector) bool { return e.Voter || slices.Contains(q.Voting, e.Name) }

// quorumConditions describes the fault tolerance, and returns the conditions of the quorum.
func (d *diagnoser) quorumConditions(q Quorum) (tolerance string, list []*metapb.Condition) {
	electors := q.Electors
	list = d.storageConditions(q)
	for _, e := range electors {
		if d.awaitsVote(e, electors) {
			list = append(list, d.each(quorumAtRisk, condition(metapb.Condition_WARNING, "node "+e.Name,
				"The node was readmitted and has no vote yet, so the metadata quorum cannot survive the loss of a server.",
				"Keep the other servers running. It gets its vote when it has been healthy for 10 s."))...)
		}
	}
	tolerance, risk := faultTolerance(electors)
	if risk == nil {
		return tolerance, list
	}
	if down, behind := weakVoters(electors); behind == nil || down != nil { // otherwise list explains it
		d.traceQuorum(risk, missedVoters(electors))
	}
	return tolerance, append(list, risk)
}

// awaitsVote reports whether a readmitted server runs, and has yet to become the third voter.
func (in *Input) awaitsVote(e consensus.Elector, all []consensus.Elector) bool {
	return e.Healthy && !e.Voter && in.View.Node(e.Name).GetReadmission() != nil && len(all) >= 3 && consensus.LossesOf(all).Voters < 3
}

// leaderlessConditions are those of a status that no leader confirms.
func (d *diagnoser) leaderlessConditions(q Quorum) []*metapb.Condition {
	return slices.Concat(
		d.each(noQuorum, condition(metapb.Condition_ERROR, "metadata",
			fmt.Sprintf("No leader confirms this status, so it may be out of date (%v).", q.Unconfirmed),
			"Check that a majority of the voters are running, can reach each other and can write to --data. "+
				"Meanwhile an open volume serves I/O only while all its in-sync replicas are reachable and it needs no new space; other I/O waits.")),
		d.storageConditions(q))
}

// storageConditions reports the servers that are up and cannot append to their Raft log, or soon
// may not.
func (d *diagnoser) storageConditions(q Quorum) (list []*metapb.Condition) {
	for _, e := range q.Electors {
		if e.Healthy {
			list = append(list, d.standing(e.Name, q.Standings[e.Name], e.Voter)...)
		}
	}
	return list
}

// standing returns the condition of one server's log, if any.
func (d *diagnoser) standing(node string, x consensus.Standing, voter bool) []*metapb.Condition {
	kind, object, effect := dataDirectory, "node "+node, " It cannot become a voter meanwhile."
	if voter {
		effect = " Its vote does not count towards the fault tolerance."
	}
	var c *metapb.Condition
	switch {
	case x.Problem != "":
		c = condition(metapb.Condition_ERROR, object, fmt.Sprintf("The server's %s.%s", x.Problem, effect),
			"If --data is full, free space on its file system; if it hangs or fails, check its device and the kernel log. The server then catches up by itself.")
	case x.Lag != "":
		kind, c = voterBehind, condition(metapb.Condition_WARNING, object,
			fmt.Sprintf("The server does not keep up with the metadata log: %s.%s", x.Lag, effect),
			"It catches up by itself. If this lasts, check its log, the disk of its --data, and that the leader can reach its --raft-port.")
	case x.Warning != "":
		c = condition(metapb.Condition_WARNING, object, fmt.Sprintf("The server's %s.", x.Warning),
			"Free space on the file system of --data before the server can no longer store metadata.")
	default:
		return nil
	}
	d.ofNode(kind, node).explains(c)
	return []*metapb.Condition{c}
}

// Standings returns the standing of each node that has a problem or is needed for the quorum.
func (in *Input) Standings(q Quorum) map[string]*metapb.Standing {
	all, electors := map[string]*metapb.Standing{}, q.Electors
	losses := consensus.LossesOf(electors)
	spare := losses.Servers
	// A handover promotes the successor first, which makes the number of voters even.
	hasSuccessor := slices.ContainsFunc(electors, func(e consensus.Elector) bool {
		return e.Alive && !e.Leaving && (!e.Voter || losses.Voters%2 == 0)
	})
	stalled := map[string]string{}
	for _, d := range in.Nodes.Disks(in.View) {
		if d.Stalled() && !d.GetLost() && !d.GetDrained() {
			stalled[d.GetNode()] = fmt.Sprintf("its disk at %s is impaired: %s", d.GetPath(), impairmentProblem(d))
		}
	}
	for _, e := range electors {
		out := &metapb.Standing{Problem: stalled[e.Name]}
		if x := q.Standings[e.Name]; e.Healthy && x.Problem != "" {
			out.Problem = x.Problem
		} else if e.Healthy && x.Lag != "" {
			out.Problem = "it does not keep up with the metadata log: " + x.Lag
		} else if in.awaitsVote(e, electors) {
			out.Problem = "it was readmitted, and has no vote yet"
		}
		switch {
		case !q.votes(e) || !e.Leader && !e.Alive || spare > 0:
		case e.Leaving && hasSuccessor && spare == 0:
			out.Vote = metapb.Standing_MOVING
		default:
			out.Vote = metapb.Standing_NEEDED
		}
		if out.GetProblem() != "" || out.GetVote() != metapb.Standing_VOTE_UNSPECIFIED {
			all[e.Name] = out
		}
	}
	return all
}

// faultTolerance describes which failures the Raft quorum survives. It also returns a condition if
// the cluster tolerates less than its servers and racks would allow.
func faultTolerance(electors []consensus.Elector) (sentence string, risk *metapb.Condition) {
	l := consensus.LossesOf(electors)
	if l.Voters == 0 {
		return "", nil // the bootstrapping server has not registered yet
	}
	voting := slices.DeleteFunc(slices.Clone(electors), func(e consensus.Elector) bool { return !e.Voter })
	voters := fmt.Sprintf("%s in %s", text.Count(l.Voters, "voter"), text.Count(rackCount(voting), "rack"))
	downVoters, behindVoters := weakVoters(electors)
	down, behind := strings.Join(downVoters, " and "), strings.Join(behindVoters, " and ")
	var remedies []string
	if down != "" {
		voters += fmt.Sprintf(", %s down", down)
		remedies = append(remedies, fmt.Sprintf("start the server of %s, or a replacement with --join", down))
	}
	if behind != "" {
		voters += fmt.Sprintf(", %s unable to keep up with the log", behind)
		remedies = append(remedies, "resolve the problem of "+behind)
	}
	if l.Servers <= 0 && remedies == nil { // one voter, or two on the way to three
		return voters + "; cannot survive the loss of a server" + growthAdvice(len(electors)), nil
	}
	switch {
	case l.Servers <= 0:
		problem, remedy := "cannot survive the loss of another server", strings.Join(remedies, "; ")
		if l.Servers < 0 {
			problem = "may be unable to commit changes"
		}
		return fmt.Sprintf("%s; %s: %s", voters, problem, remedy),
			condition(metapb.Condition_WARNING, "metadata", fmt.Sprintf("It has %s, and %s.", voters, problem), capitalise(remedy)+".")
	case len(l.Fatal) == 0:
		if l.Servers == 1 {
			return voters + "; survives the loss of any one server or rack", nil
		}
		return fmt.Sprintf("%s; survives the loss of any %s, or of any one rack", voters, anyServers(l.Servers)), nil
	}
	problem := fmt.Sprintf("survives the loss of any %s, but not of rack %s", anyServers(l.Servers), strings.Join(l.Fatal, " or rack "))
	const remedy = "start a server in another rack with --join (--disk is optional)"
	if rackCount(electors) > 1 { // with one rack, racks are probably not configured
		risk = condition(metapb.Condition_WARNING, "metadata", fmt.Sprintf("It has %s, and %s.", voters, problem), capitalise(remedy)+".")
	}
	return fmt.Sprintf("%s; %s: %s", voters, problem, remedy), risk
}

// growthAdvice advises how a cluster of that many servers can come to tolerate one failure.
func growthAdvice(servers int) string {
	const how = " with --join (--disk is optional)"
	switch servers {
	case 1:
		return ": start two more in other racks" + how
	case 2:
		return ": start one more in another rack" + how
	}
	return " yet: the other servers become voters once they have been healthy for a while"
}

// weakVoters returns the voters that are down, and those that are up but cannot be relied on to
// append.
func weakVoters(electors []consensus.Elector) (down, behind []string) {
	for _, e := range electors {
		switch {
		case !e.Voter || e.Alive:
		case e.Healthy:
			behind = append(behind, e.Name)
		default:
			down = append(down, e.Name)
		}
	}
	return down, behind
}

// missedVoters returns the servers whose return would strengthen the quorum: voters that are down,
// then other down servers of a rack without a live voter. A failed voter soon loses its vote.
func missedVoters(electors []consensus.Elector) []string {
	names, _ := weakVoters(electors)
	racks := consensus.LossesOf(electors).Racks
	for _, e := range electors {
		if !e.Voter && !e.Alive && !slices.Contains(racks, e.Rack) {
			names = append(names, e.Name)
		}
	}
	return names
}

func rackCount(electors []consensus.Elector) int {
	racks := map[string]bool{}
	for _, e := range electors {
		racks[e.Rack] = true
	}
	return len(racks)
}

// anyServers formats a number of servers to follow "any".
func anyServers(n int) string {
	if n == 1 {
		return "one server"
	}
	return fmt.Sprintf("%d servers", n)
}

func capitalise(s string) string { return strings.ToUpper(s[:1]) + s[1:] }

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

// cordons lists the cordoned nodes. Each affects the volumes whose replica it keeps from a consumer.
func (d *diagnoser) cordons() []*metapb.Condition {
	list := cordonConditions(d.View.Nodes()...)
	if list == nil {
		return nil
	}
	kept := map[string][]*metapb.Volume{} // by the condition's object
	for _, vol := range d.View.Volumes(metadata.Position{}, 0) {
		if n := d.cordonedConsumer(vol); n != nil {
			object := "node " + n.GetName()
			kept[object] = append(kept[object], vol)
		}
	}
	for _, x := range list {
		c := d.newCause(nodeCordoned, x.GetObject())
		for _, vol := range kept[x.GetObject()] {
			c.affects(vol, false)
		}
		if len(c.volumes) > 0 {
			x.Problem += " No replica follows its consumers, although their volumes ask for locality."
		}
		c.explains(x)
	}
	return list
}

// localityCondition says that a cordon keeps a replica from following the consumer, or is nil.
func (in *Input) localityCondition(vol *metapb.Volume) *metapb.Condition {
	n := in.cordonedConsumer(vol)
	if n == nil {
		return nil
	}
	return volumeCondition(metapb.Condition_WARNING, vol,
		fmt.Sprintf("No replica follows its consumer, because node %s is cordoned.", n.GetName()), cordonConditions(n)[0].GetRemedy())
}

// cordonedConsumer returns the cordoned node on which a volume with locality lacks a replica, or nil.
func (in *Input) cordonedConsumer(vol *metapb.Volume) *metapb.Node {
	id := query.ID(vol.GetId())
	n := in.View.Node(query.LocalConsumer(vol, in.View.Attachments(id)).GetNode())
	local := func(disk string) bool { return query.Disk(in.View, disk).GetNode() == n.GetName() }
	remote := func(set metadata.ReplicaSet) bool { return !slices.ContainsFunc(set.Disks, local) }
	if !n.GetCordoned() || !slices.ContainsFunc(in.View.Layout(id).Sets, remote) {
		return nil
	}
	return n
}
