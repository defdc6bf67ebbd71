package diagnosis

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// parseElectors reads words such as "A1 b2-": a name, in upper case for a voter; a rack; and "-" if
// the server is down.
func parseElectors(servers string) (list []consensus.Elector) {
	for word := range strings.FieldsSeq(servers) {
		list = append(list, consensus.Elector{Name: strings.ToLower(word[:1]), Rack: word[1:2], Voter: word[0] < 'a', Alive: !strings.HasSuffix(word, "-")})
	}
	return list
}

func TestMissedVoters(t *testing.T) {
	for servers, want := range map[string]string{
		"A1 B2 C3-":     "c",
		"A1 B2 C1 d3-":  "d", // c has taken its vote
		"A1 B2 C1 d2-":  "",  // its return would add no rack
		"a3- B1 C2 D1-": "d a",
	} {
		if got := strings.Join(missedVoters(parseElectors(servers)), " "); got != want {
			t.Errorf("%s: %q, want %q", servers, got, want)
		}
	}
}

// Each row is a step in the drain of server a. The vote is MOVING throughout a handover, because
// `gabion node drain --wait` fails as soon as it sees NEEDED.
func TestVoteOfDrainedServer(t *testing.T) {
	for servers, want := range map[string]metapb.Standing_Vote{
		"A1":            metapb.Standing_NEEDED,
		"A1 b2-":        metapb.Standing_NEEDED,
		"A1 b2":         metapb.Standing_MOVING,
		"A1 B2":         metapb.Standing_MOVING,
		"A1 B2 C3":      metapb.Standing_VOTE_UNSPECIFIED,
		"A1 B2 C3-":     metapb.Standing_NEEDED,
		"A1 B2 C3- d4":  metapb.Standing_MOVING,
		"A1 B2 C3- D4":  metapb.Standing_MOVING,
		"A1 B2 c3- D4":  metapb.Standing_VOTE_UNSPECIFIED,
		"A1 B2 C3- D4-": metapb.Standing_NEEDED,
	} {
		electors := parseElectors(servers)
		electors[0].Leaving = true
		if got := inputOf(t).Standings(Quorum{Electors: electors})["a"].GetVote(); got != want {
			t.Errorf("%s: %v, want %v", servers, got, want)
		}
	}
}

// In each row, Raft already counts all servers as voters.
func TestNeededDuringAPromotion(t *testing.T) {
	for servers, want := range map[string]string{"A1 b2 c3": "abc", "A1 B2 c3": "ab", "A1 B2 C3": "", "A1 B2 C3- d4": "abcd"} {
		q, needed := Quorum{Electors: parseElectors(servers), Voting: []string{"a", "b", "c", "d"}}, ""
		for _, e := range q.Electors {
			if q.survives(e.Name, func(name string) bool { return name != e.Name }) {
				continue
			}
			needed += e.Name
			if vote := inputOf(t).Standings(q)[e.Name].GetVote(); e.Alive && vote != metapb.Standing_NEEDED {
				t.Errorf("%s: the vote of %s is %v", servers, e.Name, vote)
			}
		}
		if needed != want {
			t.Errorf("%s: %q must not stop, want %q", servers, needed, want)
		}
	}
}

// H82: the status reports which failures the cluster tolerates, and the remedy for the others.
func TestH82Endurance(t *testing.T) {
	for _, c := range []struct{ servers, sentence, wrong string }{
		{"", "", ""},
		{"A1", "1 voter in 1 rack; cannot survive the loss of a server: start two more in other racks with --join (--disk is optional)", ""},
		{"A1 b2", "1 voter in 1 rack; cannot survive the loss of a server: start one more in another rack with --join", ""},
		{"A1 b2 c3", "1 voter in 1 rack; cannot survive the loss of a server yet: the other servers become voters", ""},
		{"A1 B2 c3", "2 voters in 2 racks; cannot survive the loss of a server yet: the other servers become voters", ""},
		{"A1 B2", "2 voters in 2 racks; cannot survive the loss of a server: start one more in another rack", ""},
		{"A1 B2 C3", "3 voters in 3 racks; survives the loss of any one server or rack", ""},
		{"A1 B1 C2 D2 E3", "5 voters in 3 racks; survives the loss of any 2 servers, or of any one rack", ""},
		{"A1 B2 C2", "3 voters in 2 racks; survives the loss of any one server, but not of rack 2: start a server in another rack with --join",
			"It has 3 voters in 2 racks, and survives the loss of any one server, but not of rack 2. Start a server in another rack"},
		{"A1 B1 C1", "3 voters in 1 rack; survives the loss of any one server, but not of rack 1: start a server in another rack", ""},
		{"A1 B2 C3-", "3 voters in 3 racks, c down; cannot survive the loss of another server: start the server of c, or a replacement with --join",
			"It has 3 voters in 3 racks, c down, and cannot survive the loss of another server. Start the server of c"},
		{"A1 B2 C3 D4 E5-", "5 voters in 5 racks, e down; survives the loss of any one server or rack", ""},
	} {
		sentence, wrong := faultTolerance(parseElectors(c.servers))
		said := strings.TrimSpace(wrong.GetProblem() + " " + wrong.GetRemedy())
		if !strings.HasPrefix(sentence, c.sentence) || c.sentence == "" != (sentence == "") || !strings.HasPrefix(said, c.wrong) || c.wrong == "" != (said == "") {
			t.Errorf("%s: %q, %q", c.servers, sentence, said)
		}
	}
}
