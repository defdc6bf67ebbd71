package vote

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// parse reads replicas such as "good:a corrupt:x>a | suspect:a": a condition, the content and the
// expected content. Those after the bar are not sources.
func parse(t *testing.T, text string) (replicas []block.Inspected, sources int) {
	conditions := map[string]block.Condition{
		"good": block.Good, "unchecked": block.Unchecked, "plausible": block.Plausible, "suspect": block.Suspect,
		"uncovered": block.Uncovered, "corrupt": block.Corrupt, "condemned": block.Condemned, "unreadable": block.Unreadable,
	}
	voters, _, _ := strings.Cut(text, "|")
	for word := range strings.FieldsSeq(strings.ReplaceAll(text, "|", "")) {
		word, expected, expects := strings.Cut(word, ">")
		name, content, _ := strings.Cut(word, ":")
		condition, ok := conditions[name]
		if !ok {
			t.Fatalf("no condition %q", name)
		}
		b := block.Inspected{Condition: condition, Expects: expects}
		if content != "" && content != "0" {
			b.Hash, b.Sum = uint64(content[0]), uint32(content[0])
		}
		if expects && expected != "0" {
			b.Expected = uint32(expected[0])
		}
		replicas = append(replicas, b)
	}
	return replicas, len(strings.Fields(voters))
}

func TestDecide(t *testing.T) {
	equal, differing, undo := Rules{Equal: true}, Rules{}, Rules{Preferred: true}
	for _, c := range []struct {
		name, replicas string
		rules          Rules
		winner         int
		conflict       bool
	}{
		{"one good replica beats two that agree", "corrupt:x>a corrupt:x>a good:a", equal, 2, false},
		{"unverified content has no vote against good", "uncovered:x uncovered:x good:a", equal, 2, false},
		{"old data goes by majority", "unchecked:x unchecked:a unchecked:a", equal, 1, false},
		{"a checksum is one vote among old data", "good:x unchecked:a unchecked:a", equal, 1, false},
		{"two old replicas conflict", "unchecked:a unchecked:b", equal, 0, true},
		{"three versions conflict", "good:a good:b good:c", equal, 0, true},
		{"a replica that is out only chooses what it receives", "unchecked:a unchecked:b | unchecked:b", equal, 1, true},
		{"an empty target proves nothing", "corrupt:x>0 | good:0", equal, None, false},
		{"a lost verdict does not make data good", "condemned:x uncovered:x condemned:x", equal, None, false},
		{"nor does a crash", "suspect:x condemned:x>a", differing, None, false},
		{"an only replica keeps its old data", "unchecked:a", equal, 0, false},
		{"an only replica keeps data without a checksum", "uncovered:a", equal, 0, false},
		{"a checksum identifies unverified content", "uncovered:x corrupt:y>a uncovered:a", equal, 2, false},
		{"a checksum contradicts unverified content", "uncovered:x corrupt:y>a", equal, None, false},
		{"a replica that is out has the content", "condemned:x>a | suspect:a", differing, 1, false},
		{"a replica that is out has older content", "corrupt:x>a | good:b", differing, None, false},
		{"an unreadable block is not zeros", "corrupt:x>0 unreadable", equal, None, false},
		{"all checksums are destroyed", "uncovered:x uncovered:a uncovered:a", equal, 1, false},
		{"unverified replicas that should be equal", "uncovered:a uncovered:b", equal, None, false},
		{"the replica that did not crash wins", "suspect:x plausible:y good:a", differing, 2, false},
		{"unacknowledged writes go by preference", "good:a good:b good:b", differing, 0, false},
		{"all crashed, and one lost a write", "plausible:x suspect:a suspect:a", differing, 1, false},
		{"two crashed, and one still matches", "suspect:x plausible:a", differing, 1, false},
		{"two crashed during a write", "suspect:a suspect:b", differing, 0, false},
		{"a full replica undoes a write", "plausible:a good:b good:b", undo, 0, false},
		{"a full replica does not spread unverified data", "suspect:x good:b", undo, 1, false},
		{"a full replica does not spread bad data", "corrupt:x>a suspect:b", undo, 1, false},
	} {
		replicas, sources := parse(t, c.replicas)
		c.rules.Sources = sources
		if o := Decide(replicas, c.rules); o.Winner != c.winner || o.Conflict != c.conflict {
			t.Errorf("%s: %s: %+v, want winner %d and conflict %t", c.name, c.replicas, o, c.winner, c.conflict)
		}
	}
}

func TestUnconfirmedWinners(t *testing.T) {
	for text, unconfirmed := range map[string]bool{
		"suspect:a":                     true,
		"suspect:0 | good:0":            true, // an empty target proves nothing
		"suspect:0 unreadable":          true,
		"suspect:a suspect:b":           true,
		"suspect:a corrupt:x>b":         true,
		"plausible:a":                   false,
		"uncovered:a":                   false, // ChecksumsRebuilt reports it
		"corrupt:x>a":                   false, // BlocksLost does
		"suspect:a suspect:a suspect:b": false,
		"suspect:a | good:a":            false,
		"suspect:a corrupt:x>a":         false,
		"suspect:x plausible:a":         false,
		"suspect:x good:a":              false,
	} {
		replicas, sources := parse(t, text)
		if o := Decide(replicas, Rules{Sources: sources}); o.Unconfirmed != unconfirmed {
			t.Errorf("%s: %+v", text, o)
		}
	}
}

// Whatever three replicas report, a bad block wins only if it has the content that is expected.
func TestBadContentNeverWins(t *testing.T) {
	var kinds []block.Inspected
	for condition := range block.Unreadable + 1 {
		for content := range uint32(2) {
			kinds = append(kinds, block.Inspected{Condition: condition, Hash: uint64(content + 1), Sum: content + 1, Expected: 9, Expects: condition.Bad()})
		}
	}
	for n := range len(kinds) * len(kinds) * len(kinds) {
		replicas := []block.Inspected{kinds[n%len(kinds)], kinds[n/len(kinds)%len(kinds)], kinds[n/len(kinds)/len(kinds)]}
		for _, r := range []Rules{{Sources: 3, Equal: true}, {Sources: 3}, {Sources: 3, Preferred: true}, {Sources: 2}} {
			o := Decide(replicas, r)
			if o.Winner != None && (o.Winner >= r.Sources || replicas[o.Winner].Condition.Bad()) {
				t.Fatalf("%+v under %+v: winner %d", replicas, r, o.Winner)
			}
			if o.Winner == None && (good(replicas[0]) || good(replicas[1])) {
				t.Fatalf("%+v under %+v: a good block is lost", replicas, r)
			}
		}
	}
}
