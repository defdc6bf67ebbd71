package service

import (
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// faultTolerance describes which failures the Raft quorum survives. It also returns a condition if
// the cluster tolerates less than its servers and racks would allow.
func faultTolerance(electors []consensus.Elector) (sentence string, wrong *metapb.Condition) {
	l := consensus.LossesOf(electors)
	if l.Voters == 0 {
		return "", nil // the bootstrapping server has not registered yet
	}
	voting := slices.DeleteFunc(slices.Clone(electors), func(e consensus.Elector) bool { return !e.Voter })
	voters := fmt.Sprintf("%s in %s", count(l.Voters, "voter"), count(rackCount(voting), "rack"))
	down, behind := strings.Join(downVoters(electors), " and "), strings.Join(behindVoters(electors), " and ")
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
		return voters + "; cannot survive the loss of a server" + more(len(electors)), nil
	}
	switch {
	case l.Servers <= 0:
		problem, remedy := "cannot survive the loss of another server", strings.Join(remedies, "; ")
		if l.Servers < 0 {
			problem = "may be unable to commit changes"
		}
		return fmt.Sprintf("%s; %s: %s", voters, problem, remedy),
			condition(metapb.Condition_WARNING, "metadata", fmt.Sprintf("It has %s, and %s.", voters, problem), capital(remedy)+".")
	case len(l.Fatal) == 0:
		if l.Servers == 1 {
			return voters + "; survives the loss of any one server or rack", nil
		}
		return fmt.Sprintf("%s; survives the loss of any %s, or of any one rack", voters, servers(l.Servers)), nil
	}
	problem := fmt.Sprintf("survives the loss of any %s, but not of rack %s", servers(l.Servers), strings.Join(l.Fatal, " or rack "))
	const remedy = "start a server in another rack with --join (--disk is optional)"
	if rackCount(electors) > 1 { // with one rack, racks are probably not configured
		wrong = condition(metapb.Condition_WARNING, "metadata", fmt.Sprintf("It has %s, and %s.", voters, problem), capital(remedy)+".")
	}
	return fmt.Sprintf("%s; %s: %s", voters, problem, remedy), wrong
}

// more advises how a cluster of that many servers can come to tolerate one failure.
func more(servers int) string {
	const how = " with --join (--disk is optional)"
	switch servers {
	case 1:
		return ": start two more in other racks" + how
	case 2:
		return ": start one more in another rack" + how
	}
	return " yet: the other servers become voters once they have been healthy for a while"
}

func downVoters(electors []consensus.Elector) (names []string) {
	for _, e := range electors {
		if e.Voter && !e.Alive && !e.Healthy {
			names = append(names, e.Name)
		}
	}
	return names
}

// behindVoters returns the voters that are up, but cannot be relied on to append.
func behindVoters(electors []consensus.Elector) (names []string) {
	for _, e := range electors {
		if e.Voter && !e.Alive && e.Healthy {
			names = append(names, e.Name)
		}
	}
	return names
}

// missedVoters returns the servers whose return would strengthen the quorum: voters that are down,
// then other down servers of a rack without a live voter. A failed voter soon loses its vote.
func missedVoters(electors []consensus.Elector) []string {
	names, racks := downVoters(electors), consensus.LossesOf(electors).Racks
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

func count(n int, what string) string {
	if n == 1 {
		return "1 " + what
	}
	return fmt.Sprintf("%d %ss", n, what)
}

// servers formats a number of servers to follow "any".
func servers(n int) string {
	if n == 1 {
		return "one server"
	}
	return fmt.Sprintf("%d servers", n)
}

func capital(s string) string { return strings.ToUpper(s[:1]) + s[1:] }
